//! Keeps the recent history that the web UI shows: a sample of the latest events, the activity log, the traffic of each
//! destination, and the statistics of the last hour. The relay's parts write to it, and all of it has a bounded size.
//!
//! Events are sampled against a *quota*, which is refilled a little every second, and further whenever the UI polls.
//! Once the quota is used up, an event costs only one atomic load.
//!
//! Sampled events and log entries share one sequence of *numbers*, so that the UI can ask for what is new.

mod hour;
mod seen;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::hour::Hour;
pub use self::hour::HourPoint;
use self::seen::Shelf;
pub use self::seen::{SeenEvent, SeenOutcome};
use crate::outbox::OutboxEvent;
use crate::primitives::timestamp::Timestamp;

/// How many of the latest entries the activity log keeps.
const HAPPENINGS: usize = 200;

/// The text of an activity entry is truncated to this length.
const LONGEST: usize = 500;

/// How long after its last poll the web UI counts as open. Traffic statistics expire after the same time.
const LOOKS_SECONDS: f64 = 10.0;

/// The severity of a message, which determines its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Tone {
    #[default]
    Plain,
    Good,
    Warning,
    Bad,
}

/// An entry of the activity log, such as a change of state or a lost connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Happening {
    #[serde(skip)]
    number: u64,
    pub at: Timestamp,
    pub tone: Tone,
    pub text: String,
}

/// The delivery statistics of one destination or a whole sink. They are kept only while the web UI is open.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Traffic {
    pub sink: String,
    /// This is `None` for the total of the sink.
    pub destination: Option<String>,
    /// The number of acknowledged events per second.
    pub rate: f64,
    /// The number of events that are read but not acknowledged.
    pub waiting: u64,
    /// When the oldest waiting event was committed.
    pub oldest: Option<Timestamp>,
    /// The 99th percentile of the time from commit to acknowledgement, in seconds.
    pub p99: Option<f64>,
    /// The most recent failure, which stays here after it is resolved.
    pub last_error: Option<Happening>,
}

/// A shared handle to the relay's recent history. It is cheap to clone, and survives a reload.
#[derive(Clone, Debug)]
pub struct Journal(Arc<Books>);

#[derive(Debug)]
struct Books {
    /// The next sequence number. It starts at the current time in µs, so that numbers keep rising across restarts.
    next: AtomicU64,
    /// When the web UI last polled.
    looked_at: AtomicI64,
    has_payloads: AtomicBool,
    delivered: Shelf,
    /// The sample of undelivered events. It is separate, so that the many delivered events do not evict them.
    others: Shelf,
    happenings: Mutex<VecDeque<Happening>>,
    /// The latest traffic statistics, with the time at which they were set.
    traffic: Mutex<(Timestamp, Vec<Traffic>)>,
    hour: Mutex<Hour>,
}

impl Default for Journal {
    fn default() -> Self {
        let first_number = u64::try_from(Timestamp::now().as_micros()).unwrap_or_default();
        Self(Arc::new(Books {
            next: AtomicU64::new(first_number),
            looked_at: AtomicI64::new(0),
            has_payloads: AtomicBool::new(false),
            delivered: Shelf::default(),
            others: Shelf::default(),
            happenings: Mutex::default(),
            traffic: Mutex::default(),
            hour: Mutex::default(),
        }))
    }
}

impl Journal {
    /// Sets whether the events that are sampled from now on include the start of their payload.
    pub fn allow_payloads(&self, are_allowed: bool) {
        self.0.has_payloads.store(are_allowed, Ordering::Relaxed);
    }

    /// Adds an event to the sample if the quota allows it. `why` explains the outcome, and may be empty.
    pub fn see(&self, event: &OutboxEvent, destination: &str, outcome: SeenOutcome, why: &str) {
        let sample = self.shelf(outcome);
        if sample.takes_one() {
            let has_payload = self.0.has_payloads.load(Ordering::Relaxed);
            let event = SeenEvent::new(event, destination, outcome, why, has_payload);
            sample.put(SeenEvent { number: self.number(), ..event });
        }
    }

    /// Whether [`Self::sample_event`] would keep an event with this outcome, so that a caller can avoid costly arguments.
    pub fn wants(&self, outcome: SeenOutcome) -> bool {
        self.shelf(outcome).has_room()
    }

    fn shelf(&self, outcome: SeenOutcome) -> &Shelf {
        match outcome {
            SeenOutcome::Acknowledged => &self.0.delivered,
            SeenOutcome::Refused | SeenOutcome::Waits | SeenOutcome::Dropped => &self.0.others,
        }
    }

    /// Appends an entry to the activity log.
    pub fn note(&self, tone: Tone, text: impl Into<String>) {
        let number = self.number();
        let at = Timestamp::now();
        let text = shortened(text.into());
        push(&self.0.happenings, Happening { number, at, tone, text }, HAPPENINGS);
    }

    /// Returns the log entries with a sequence number above `number`, oldest first.
    pub fn happenings(&self, number: u64) -> Vec<Happening> {
        self.0.happenings.lock().iter().filter(|it| it.number > number).cloned().collect()
    }

    /// Returns the sampled events with a sequence number above `number`, oldest first.
    pub fn events(&self, number: u64) -> Vec<SeenEvent> {
        let mut events = [self.0.delivered.after(number), self.0.others.after(number)].concat();
        events.sort_by_key(|event| event.number);
        events
    }

    /// Returns the sequence number of the newest event or log entry.
    pub fn last(&self) -> u64 {
        self.0.next.load(Ordering::Relaxed) - 1
    }

    /// Records that the web UI has polled, and refills the quota so that its next poll finds more events.
    pub fn look(&self) {
        self.0.looked_at.store(Timestamp::now().as_micros(), Ordering::Relaxed);
        self.make_room(seen::FOR_A_LOOK);
    }

    /// Whether the web UI has polled recently.
    pub fn is_watched(&self) -> bool {
        let looked_at = Timestamp::from_micros(self.0.looked_at.load(Ordering::Relaxed));
        Timestamp::now().seconds_since(looked_at) < LOOKS_SECONDS
    }

    fn make_room(&self, events: u32) {
        self.0.delivered.make_room(events);
        self.0.others.make_room(events);
    }

    /// Adds a point to the last hour's statistics, and refills the quota. It is called about once a second.
    pub fn remember(&self, point: HourPoint) {
        self.make_room(seen::FOR_A_SECOND);
        self.0.hour.lock().push(point);
    }

    /// Returns the statistics of the last hour, oldest first.
    pub fn hour(&self) -> Vec<HourPoint> {
        self.0.hour.lock().points().cloned().collect()
    }

    /// Replaces the traffic statistics of all sinks.
    pub fn show_traffic(&self, traffic: Vec<Traffic>) {
        *self.0.traffic.lock() = (Timestamp::now(), traffic);
    }

    /// Returns the traffic statistics, or nothing if they have not been updated recently.
    pub fn traffic(&self) -> Vec<Traffic> {
        let (at, traffic) = &*self.0.traffic.lock();
        let is_old = Timestamp::now().seconds_since(*at) > LOOKS_SECONDS;
        if is_old { Vec::new() } else { traffic.clone() }
    }

    fn number(&self) -> u64 {
        self.0.next.fetch_add(1, Ordering::Relaxed)
    }
}

impl Happening {
    /// Creates an entry with the current time for use outside the log, so it has no sequence number.
    pub fn now(tone: Tone, text: String) -> Self {
        Self { number: 0, at: Timestamp::now(), tone, text: shortened(text) }
    }
}

/// Appends `item`, and evicts the oldest item if the list is full.
fn push<T>(list: &Mutex<VecDeque<T>>, item: T, max_len: usize) {
    let mut list = list.lock();
    if list.len() >= max_len {
        list.pop_front();
    }
    list.push_back(item);
}

fn shortened(text: String) -> String {
    match text.char_indices().nth(LONGEST) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

#[cfg(test)]
mod tests;
