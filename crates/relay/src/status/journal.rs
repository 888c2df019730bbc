//! Keeps the *journal*, the recent history in memory that the web UI shows: a sample of the latest
//! events, the activity log, the traffic of each destination, and the statistics of the last hour.
//! The relay's parts write to it, and all of it has a bounded size.
//!
//! Events are sampled against a *quota*, which is refilled a little every second, and further
//! whenever the UI polls. Once the quota is used up, sampling an event costs only one atomic load.
//!
//! Sampled events and log entries share one sequence of *numbers*, so that the UI can ask for what
//! is new.
//!
//! - `hour` keeps the last hour's statistics, as the points of the UI's charts.
//! - `seen` keeps the sampled events and their quota.

mod hour;
mod seen;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use pgoutbox_config::RouteConfig;
use pgoutbox_outbox::OutboxEvent;
use pgoutbox_primitives::metrics::LatencyHistogram;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::displayed_payload;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::hour::HourHistory;
pub use self::hour::HourPoint;
use self::seen::EventSample;
pub use self::seen::{SampledEvent, SampledOutcome};

/// How many of the latest entries the activity log keeps.
const MAX_ACTIVITY_ENTRIES: usize = 200;

/// The text of an activity entry is truncated to this length.
const MAX_ENTRY_CHARS: usize = 500;

/// How long after its last poll the web UI counts as open. Traffic statistics expire after the same
/// time.
const UI_TIMEOUT_SECONDS: f64 = 10.0;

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
pub struct ActivityEntry {
    /// The entry's sequence number, or 0 if it is not part of the log.
    #[serde(skip)]
    number: u64,
    pub at: Timestamp,
    pub tone: Tone,
    pub text: String,
    /// If `text` ends with a cause, this is the part before it. While the web UI lists that
    /// cause as a current problem, it shows this part in place of `text`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub brief: Option<String>,
}

/// The delivery statistics of one destination or a whole sink. They are kept only while the web UI
/// is open.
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
    pub last_error: Option<ActivityEntry>,
    /// Divides the total of a sink by table and route. It is empty for a destination.
    pub paths: Vec<PathTraffic>,
    /// Divides the total of a sink by route. Unlike `paths`, this covers every table. It is empty
    /// for a destination.
    pub routes: Vec<RouteTraffic>,
}

/// The delivery statistics of one route. The fields are as in [`PathTraffic`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteTraffic {
    pub route: u16,
    pub rate: f64,
    pub queued: u64,
}

/// The delivery statistics of the events that come from one table and take one route.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PathTraffic {
    /// The table's name, with its schema.
    pub table: String,
    /// The route's index in the configuration.
    pub route: u16,
    /// The number of acknowledged events per second.
    pub rate: f64,
    /// The number of events that are queued for the sink or in flight, which excludes held and
    /// parked events.
    pub queued: u64,
}

/// A shared handle to the relay's recent history. It is cheap to clone, and survives a reload.
#[derive(Clone, Debug)]
pub struct Journal(Arc<JournalState>);

#[derive(Debug)]
struct JournalState {
    /// The next sequence number. It starts at the current time in µs, so that numbers keep rising
    /// across restarts.
    next_number: AtomicU64,
    /// When the web UI last polled.
    last_poll_micros: AtomicI64,
    /// Wakes the driver when the web UI polls.
    ui_poll: Notify,
    /// Whether sampled events include the start of their payload.
    keeps_payloads: AtomicBool,
    /// The routes that have `omit`, whose members a sampled payload must not show.
    omitting_routes: Mutex<Vec<RouteConfig>>,
    /// The sample of acknowledged events.
    delivered: EventSample,
    /// The sample of undelivered events. It is separate, so that the many delivered events do not
    /// evict them.
    undelivered: EventSample,
    activity: Mutex<VecDeque<ActivityEntry>>,
    /// The latest traffic statistics, with the time at which they were set.
    traffic: Mutex<(Timestamp, Vec<Traffic>)>,
    hour: Mutex<HourHistory>,
    /// The delivery latencies since the last point of `hour`.
    latencies: Mutex<LatencyHistogram>,
}

impl Default for Journal {
    fn default() -> Self {
        let first_number = u64::try_from(Timestamp::now().as_micros()).unwrap_or_default();
        Self(Arc::new(JournalState {
            next_number: AtomicU64::new(first_number),
            last_poll_micros: AtomicI64::new(0),
            ui_poll: Notify::new(),
            keeps_payloads: AtomicBool::new(false),
            omitting_routes: Mutex::default(),
            delivered: EventSample::default(),
            undelivered: EventSample::default(),
            activity: Mutex::default(),
            traffic: Mutex::default(),
            hour: Mutex::default(),
            latencies: Mutex::default(),
        }))
    }
}

impl Journal {
    /// Sets whether the events that are sampled from now on include the start of their payload.
    pub fn allow_payloads(&self, are_allowed: bool) {
        self.0.keeps_payloads.store(are_allowed, Ordering::Relaxed);
    }

    /// Removes the members that `routes` omit from the payloads that are sampled from now on.
    pub fn omit_members_of(&self, routes: &[RouteConfig]) {
        let omitting = routes.iter().filter(|route| !route.omit.is_empty());
        *self.0.omitting_routes.lock() = omitting.cloned().collect();
    }

    /// Adds an event to the sample if the quota allows it. `why` explains the outcome, and may be
    /// empty.
    pub fn sample_event(
        &self,
        event: &OutboxEvent,
        destination: &str,
        outcome: SampledOutcome,
        why: &str,
    ) {
        let sample = self.sample_for(outcome);
        if sample.try_take_quota() {
            let has_payload = self.0.keeps_payloads.load(Ordering::Relaxed);
            let payload = has_payload.then(|| {
                displayed_payload(event, &self.0.omitting_routes.lock()).unwrap_or_default()
            });
            let event = SampledEvent::new(event, destination, outcome, why, payload.as_deref());
            sample.put(SampledEvent { number: self.take_number(), ..event });
        }
    }

    /// Whether [`Self::sample_event`] would keep an event with this outcome, so that a caller can
    /// avoid costly arguments.
    pub fn would_sample(&self, outcome: SampledOutcome) -> bool {
        self.sample_for(outcome).has_quota()
    }

    /// Returns the sample for this outcome. An event is undelivered if it was rejected, waits
    /// behind an earlier event of its key, or was dropped by the configuration.
    fn sample_for(&self, outcome: SampledOutcome) -> &EventSample {
        match outcome {
            SampledOutcome::Acknowledged => &self.0.delivered,
            SampledOutcome::Refused | SampledOutcome::Waits | SampledOutcome::Dropped => {
                &self.0.undelivered
            }
        }
    }

    /// Appends an entry to the activity log.
    pub fn log_activity(&self, tone: Tone, text: impl Into<String>) {
        self.append(ActivityEntry::now(tone, text.into()));
    }

    /// Appends an entry that says what has happened, and then why.
    pub fn log_with_cause(&self, tone: Tone, brief: &str, cause: &str) {
        let entry = ActivityEntry::now(tone, format!("{brief}: {cause}"));
        self.append(ActivityEntry { brief: Some(brief.to_owned()), ..entry });
    }

    fn append(&self, entry: ActivityEntry) {
        let entry = ActivityEntry { number: self.take_number(), ..entry };
        push_bounded(&self.0.activity, entry, MAX_ACTIVITY_ENTRIES);
    }

    /// Returns the log entries with a sequence number above `number`, oldest first.
    pub fn activity_after(&self, number: u64) -> Vec<ActivityEntry> {
        self.0.activity.lock().iter().filter(|it| it.number > number).cloned().collect()
    }

    /// Returns the sampled events with a sequence number above `number`, oldest first.
    pub fn events_after(&self, number: u64) -> Vec<SampledEvent> {
        let mut events =
            [self.0.delivered.after(number), self.0.undelivered.after(number)].concat();
        events.sort_by_key(|event| event.number);
        events
    }

    /// Returns the sequence number of the newest event or log entry.
    pub fn last_number(&self) -> u64 {
        self.0.next_number.load(Ordering::Relaxed) - 1
    }

    /// Records that the web UI has polled, and refills the quota so that its next poll finds more
    /// events.
    pub fn on_ui_poll(&self) {
        self.0.last_poll_micros.store(Timestamp::now().as_micros(), Ordering::Relaxed);
        self.refill_quota(seen::QUOTA_PER_UI_POLL);
        self.0.ui_poll.notify_one();
    }

    /// Waits until [`Self::is_watched`] holds. Only one task may wait at a time.
    pub async fn wait_until_watched(&self) {
        while !self.is_watched() {
            self.0.ui_poll.notified().await;
        }
    }

    /// Whether the web UI has polled recently.
    pub fn is_watched(&self) -> bool {
        let looked_at = Timestamp::from_micros(self.0.last_poll_micros.load(Ordering::Relaxed));
        Timestamp::now().seconds_since(looked_at) < UI_TIMEOUT_SECONDS
    }

    /// Raises the quota of each sample to `events`, unless it is already higher.
    fn refill_quota(&self, events: u32) {
        self.0.delivered.refill_quota(events);
        self.0.undelivered.refill_quota(events);
    }

    /// Records the time from an event's commit to its acknowledgement.
    pub fn record_latency(&self, seconds: f64) {
        self.0.latencies.lock().add(seconds);
    }

    /// Returns the latencies that were recorded since the last call.
    pub fn take_latencies(&self) -> LatencyHistogram {
        std::mem::take(&mut *self.0.latencies.lock())
    }

    /// Adds a point to the last hour's statistics, and refills the quota. It is called about once a
    /// second.
    pub fn record_statistics(&self, point: HourPoint) {
        self.refill_quota(seen::QUOTA_PER_SECOND);
        self.0.hour.lock().push(point);
    }

    /// Returns the statistics of the last hour, oldest first.
    pub fn hour(&self) -> Vec<HourPoint> {
        self.0.hour.lock().points().cloned().collect()
    }

    pub fn set_traffic(&self, traffic: Vec<Traffic>) {
        *self.0.traffic.lock() = (Timestamp::now(), traffic);
    }

    /// Returns the traffic statistics, or nothing if they have not been updated recently.
    pub fn traffic(&self) -> Vec<Traffic> {
        let (at, traffic) = &*self.0.traffic.lock();
        let is_old = Timestamp::now().seconds_since(*at) > UI_TIMEOUT_SECONDS;
        if is_old { Vec::new() } else { traffic.clone() }
    }

    fn take_number(&self) -> u64 {
        self.0.next_number.fetch_add(1, Ordering::Relaxed)
    }
}

impl ActivityEntry {
    /// Creates an entry with the current time. It has no sequence number unless it is logged.
    pub fn now(tone: Tone, text: String) -> Self {
        Self { number: 0, at: Timestamp::now(), tone, text: truncate_text(text), brief: None }
    }
}

/// Appends `item`, and evicts the oldest item if the list is full.
fn push_bounded<T>(list: &Mutex<VecDeque<T>>, item: T, max_len: usize) {
    let mut list = list.lock();
    if list.len() >= max_len {
        list.pop_front();
    }
    list.push_back(item);
}

fn truncate_text(text: String) -> String {
    match text.char_indices().nth(MAX_ENTRY_CHARS) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

#[cfg(test)]
mod tests;
