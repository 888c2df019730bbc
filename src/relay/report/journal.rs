//! What the page shows beyond the present: the latest events, what happened, and figures of the last hour.
//!
//! All of it has a fixed size, and the relay's parts write to it as things happen. An event costs one look at a
//! number: only a few are kept each second, and more while somebody looks.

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

/// Things that happened, the latest ones.
const HAPPENINGS: usize = 200;

/// Longest text of one, in characters.
const LONGEST: usize = 500;

/// Who has asked within this time looks still.
const LOOKS_SECONDS: f64 = 10.0;

/// What a text's colour says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Tone {
    #[default]
    Plain,
    Good,
    Warning,
    Bad,
}

/// Something that happened to a relay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Happening {
    #[serde(skip)]
    number: u64,
    pub at: Timestamp,
    pub tone: Tone,
    pub text: String,
}

/// What goes to one destination of a sink, or to all of them; kept only while somebody looks.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Traffic {
    pub sink: String,
    /// `None` for all of the sink's.
    pub destination: Option<String>,
    /// Acknowledged events a second.
    pub rate: f64,
    /// Read, and not acknowledged yet.
    pub waiting: u64,
    /// When the oldest of these was committed.
    pub oldest: Option<Timestamp>,
    /// 99 of 100 events took no longer from commit to acknowledgement, in seconds.
    pub p99: Option<f64>,
    /// What last went wrong there; it stays when that is over.
    pub last_error: Option<Happening>,
}

/// The memory of one process about its relay; cheap to clone. A reload hands it on.
#[derive(Clone, Debug)]
pub struct Journal(Arc<Books>);

#[derive(Debug)]
struct Books {
    /// Numbers what is written. It begins with the time, so that a later process goes on with higher ones.
    next: AtomicU64,
    /// When somebody last asked, in microseconds.
    looked_at: AtomicI64,
    has_payloads: AtomicBool,
    delivered: Shelf,
    /// What was not: so that those delivered do not push them out.
    others: Shelf,
    happenings: Mutex<VecDeque<Happening>>,
    traffic: Mutex<(Timestamp, Vec<Traffic>)>,
    hour: Mutex<Hour>,
}

impl Default for Journal {
    fn default() -> Self {
        let begin = u64::try_from(Timestamp::now().as_micros()).unwrap_or_default();
        Self(Arc::new(Books {
            next: AtomicU64::new(begin),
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
    /// Whether payloads may be shown; of events from now on.
    pub fn allow_payloads(&self, are_allowed: bool) {
        self.0.has_payloads.store(are_allowed, Ordering::Relaxed);
    }

    /// What became of an event, if one more is wanted at present.
    pub fn see(&self, event: &OutboxEvent, destination: &str, outcome: SeenOutcome, why: &str) {
        let shelf = self.shelf(outcome);
        if shelf.takes_one() {
            let has_payload = self.0.has_payloads.load(Ordering::Relaxed);
            let event = SeenEvent::new(event, destination, outcome, why, has_payload);
            shelf.put(SeenEvent { number: self.number(), ..event });
        }
    }

    /// Whether [`Self::see`] would keep an event that came to this: for what is not free to find out.
    pub fn wants(&self, outcome: SeenOutcome) -> bool {
        self.shelf(outcome).has_room()
    }

    fn shelf(&self, outcome: SeenOutcome) -> &Shelf {
        match outcome {
            SeenOutcome::Acknowledged => &self.0.delivered,
            SeenOutcome::Refused | SeenOutcome::Waits | SeenOutcome::Dropped => &self.0.others,
        }
    }

    /// Writes down what happened.
    pub fn note(&self, tone: Tone, text: impl Into<String>) {
        let number = self.number();
        let at = Timestamp::now();
        let text = shortened(text.into());
        push(&self.0.happenings, Happening { number, at, tone, text }, HAPPENINGS);
    }

    /// What happened past `number`, oldest first.
    pub fn happenings(&self, number: u64) -> Vec<Happening> {
        self.0.happenings.lock().iter().filter(|it| it.number > number).cloned().collect()
    }

    /// Events past `number`, oldest first.
    pub fn events(&self, number: u64) -> Vec<SeenEvent> {
        let mut events = [self.0.delivered.after(number), self.0.others.after(number)].concat();
        events.sort_by_key(|event| event.number);
        events
    }

    /// The number of what was written last.
    pub fn last(&self) -> u64 {
        self.0.next.load(Ordering::Relaxed) - 1
    }

    /// Somebody looks: more events are kept for the next look.
    pub fn look(&self) {
        self.0.looked_at.store(Timestamp::now().as_micros(), Ordering::Relaxed);
        self.make_room(seen::FOR_A_LOOK);
    }

    /// Whether somebody looks, or has a moment ago.
    pub fn is_watched(&self) -> bool {
        let looked_at = Timestamp::from_micros(self.0.looked_at.load(Ordering::Relaxed));
        Timestamp::now().seconds_since(looked_at) < LOOKS_SECONDS
    }

    fn make_room(&self, events: u32) {
        self.0.delivered.make_room(events);
        self.0.others.make_room(events);
    }

    /// Takes the figures of a moment, about once a second.
    pub fn remember(&self, point: HourPoint) {
        self.make_room(seen::FOR_A_SECOND);
        self.0.hour.lock().push(point);
    }

    /// Figures of the last hour, oldest first.
    pub fn hour(&self) -> Vec<HourPoint> {
        self.0.hour.lock().points().cloned().collect()
    }

    /// Takes what goes where.
    pub fn show_traffic(&self, traffic: Vec<Traffic>) {
        *self.0.traffic.lock() = (Timestamp::now(), traffic);
    }

    /// What goes where; empty if nobody has said so lately.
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
    /// One that belongs to no list.
    pub fn now(tone: Tone, text: String) -> Self {
        Self { number: 0, at: Timestamp::now(), tone, text: shortened(text) }
    }
}

/// Adds `item` behind the others; the oldest makes room.
fn push<T>(list: &Mutex<VecDeque<T>>, item: T, most: usize) {
    let mut list = list.lock();
    if list.len() >= most {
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
