//! Measures, in simulated time, how fast the core delivers a backlog through a sink that sends
//! batches, as to an SQS FIFO queue.
//!
//! The histories of the other tests have five keys and a tiny window, so these tests drive the core
//! directly, with the default limits.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem};

use parking_lot::Mutex;
use pgoutbox_config::Config;
use pgoutbox_outbox::{Tuple, Value};
use pgoutbox_primitives::failure::{Failure, FailureKind, FailureScope};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::backend::Storage;
use pgoutbox_relay::core::{Core, Dispatch, Effects, Input, Now, Pipeline, TICK_INTERVAL};
use pgoutbox_relay::source::{Batch, Health};
use pgoutbox_relay::status::journal::Journal;
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{
    Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Outcome, Recall, SinkClient, SinkUpdate,
};
use tokio::time::Instant;

use crate::actions::Kind;
use crate::fixtures::METRICS;
use crate::source::Wal;
use crate::store::MemoryStore;

const KEYS: usize = 10_000;
/// How many destinations share a quota of the whole sink. The other tests use one destination.
const SHARING_DESTINATIONS: usize = 100;
const BATCH_SIZE: usize = 10;
const MAX_CALLS_IN_FLIGHT: usize = 32;
const ROUND_TRIP_MS: usize = 20;
const CALLS_PER_SECOND: usize = 300;
const TRANSACTION_EVENTS: usize = 100;
const MAX_CHANGES_PER_READ: usize = 500;
const MAX_DURATION_MS: usize = 60_000;

#[test]
fn a_quota_of_300_calls_per_second_delivers_2400_events_per_second_without_parking() {
    for quota in Quota::variants(FailureScope::Destination) {
        for events_per_key in [1, 3] {
            let rate = events_per_second(events_per_key * KEYS, Some(quota));
            assert!(rate >= 2400, "{rate} events/s with {events_per_key} per key and {quota:?}");
        }
    }
}

#[test]
fn a_quota_that_many_destinations_share_parks_nothing() {
    for quota in Quota::variants(FailureScope::Sink) {
        let rate = events_per_second(3 * KEYS, Some(quota));
        assert!(rate >= 1500, "{rate} events/s with {quota:?}");
    }
}

#[test]
fn without_a_quota_the_core_keeps_up_with_a_plain_client() {
    // This is the rate of a client without a relay, which always has `MAX_CALLS_IN_FLIGHT` full
    // batches in flight.
    let plain_rate = MAX_CALLS_IN_FLIGHT * BATCH_SIZE * 1000 / ROUND_TRIP_MS;
    let rate = events_per_second(2 * KEYS, None);
    assert!((plain_rate * 8 / 10..=plain_rate).contains(&rate), "{rate} of {plain_rate} events/s");
}

/// Delivers a backlog, and returns its rate. Panics if an event is parked, lost, repeated or out of
/// order.
fn events_per_second(event_count: usize, quota: Option<Quota>) -> usize {
    let mut now = Now { instant: Instant::now(), wall: Timestamp::from_micros(0) };
    let saved_calls = quota.map_or(0, |quota| quota.max_saved_calls);
    let queue = Arc::new(Mutex::new(Queue { quota, saved_calls, ..Queue::default() }));
    let mut pipeline = pipeline_to(&queue, now.instant);
    let window = pipeline.window().clone();

    let mut wal = Wal::default();
    let start = wal.advance();
    let (_, mut content) = MemoryStore::default().open(start, &mut wal);
    // Without receipts, any store job means that an event is being parked.
    content.takes_receipts = false;
    let is_shared = quota.is_some_and(|quota| quota.scope == FailureScope::Sink);
    commit_backlog(&mut wal, event_count, if is_shared { SHARING_DESTINATIONS } else { 1 });
    let mut stream = wal.stream(start);
    let mut core = Core::new(&mut pipeline, start, Storage::Ready(content), now);
    let mut effects = Effects { confirm: start, ..Effects::default() };

    for elapsed_ms in 1..MAX_DURATION_MS {
        now.instant += Duration::from_millis(1);
        now.wall = Timestamp::from_micros(elapsed_ms as i64 * 1000);
        let has_answers = queue.lock().advance_to(elapsed_ms);
        if has_answers {
            core.step(now, Input::SinkUpdates, &mut effects);
        }
        while stream.received() < wal.end() && core.accepts_batch() {
            let reserved_bytes = 1;
            let share = window.try_reserve(reserved_bytes).unwrap();
            let batch = Batch { share, changes: stream.read(&wal, MAX_CHANGES_PER_READ) };
            core.step(now, Input::Batches(&mut iter::once(batch)), &mut effects);
        }
        if effects.wake_at.is_some_and(|at| at <= now.instant) {
            core.step(now, Input::Wake, &mut effects);
        }
        if elapsed_ms.is_multiple_of(TICK_INTERVAL.as_millis() as usize) {
            core.step(now, Input::Tick(Health::default()), &mut effects);
        }

        assert!(effects.store_jobs.is_empty(), "events are parked with {quota:?}");
        if stream.received() == wal.end() && core.unsettled() == 0 {
            assert_eq!(queue.lock().stored_per_key.values().sum::<usize>(), event_count);
            return event_count * 1000 / elapsed_ms;
        }
    }
    panic!("{} events remain with {quota:?}", core.unsettled());
}

fn pipeline_to(queue: &Arc<Mutex<Queue>>, now: Instant) -> Pipeline {
    // The sink can be configured as Kafka, because the core learns its behavior from the simulated
    // client.
    let text = "source: {postgres: {url: unused, slot: simulation}}
sinks: {kafka: {kafka: {brokers: 'unused:1'}}}
routes: [{sink: kafka, topic: '${aggregate_type}'}]";
    let config = Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap();
    let journal = Journal::default();
    let metrics = METRICS.with(Arc::clone);
    let mut dispatch = Dispatch::new(config.max_rate, journal.clone(), /* seed */ 0);
    let sink = Box::new(QueueClient { queue: Arc::clone(queue), unsent: Vec::new() });
    let mailbox = queue.lock().mailbox.clone();
    dispatch.add_sink(
        "kafka".to_owned(),
        sink,
        mailbox,
        metrics.sink("kafka").unwrap().clone(),
        now,
    );
    Pipeline::new(&config, dispatch, metrics, journal)
}

/// Commits events whose key is their ID modulo [`KEYS`], and spreads the keys over the
/// destinations.
fn commit_backlog(wal: &mut Wal, event_count: usize, destination_count: usize) {
    for _ in 0..event_count / TRANSACTION_EVENTS {
        // The key and the topic, both 0 here, are replaced below.
        wal.uncommitted = vec![(0, 0, Kind::Valid); TRANSACTION_EVENTS];
        wal.commit();
    }
    for (id, event) in wal.events.iter_mut().enumerate() {
        let key = (id % KEYS).to_string();
        let topic = format!("jobs{}", id % KEYS % destination_count);
        let id = id.to_string();
        let columns = [id.as_str(), topic.as_str(), key.as_str(), "created", "{}"];
        event.row.tuple = Tuple::from_values(columns.map(|text| Value::Text(text.as_bytes())));
    }
}

/// A token bucket that gains [`CALLS_PER_SECOND`].
#[derive(Clone, Copy, Debug)]
struct Quota {
    refill_interval_ms: usize,
    /// The size of the bucket: how many unused calls can be saved up for a burst.
    max_saved_calls: usize,
    /// Whether the quota is that of one destination, or of the whole sink.
    scope: FailureScope,
}

impl Quota {
    /// Returns a small bucket, a large bucket, and a quota that is renewed once per second.
    fn variants(scope: FailureScope) -> [Self; 3] {
        [
            Self { refill_interval_ms: 10, max_saved_calls: 30, scope },
            Self { refill_interval_ms: 10, max_saved_calls: CALLS_PER_SECOND, scope },
            Self { refill_interval_ms: 1000, max_saved_calls: CALLS_PER_SECOND, scope },
        ]
    }
}

/// The simulated receiver, which enforces the quota and checks the order of each key's events.
#[derive(Debug, Default)]
struct Queue {
    mailbox: Mailbox,
    quota: Option<Quota>,
    /// How many calls the quota still allows before its next refill.
    saved_calls: usize,
    now_ms: usize,
    responses: VecDeque<Response>,
    stored_per_key: HashMap<usize, usize>,
}

#[derive(Debug)]
struct Response {
    arrives_at_ms: usize,
    outcomes: Vec<(DeliveryId, Outcome)>,
}

/// One event of a batch.
#[derive(Debug)]
struct Entry {
    delivery: DeliveryId,
    event_id: usize,
}

impl Queue {
    /// Refills the quota, and reports the responses that are due. Returns whether there were any.
    fn advance_to(&mut self, now_ms: usize) -> bool {
        self.now_ms = now_ms;
        if let Some(quota) = self.quota
            && now_ms.is_multiple_of(quota.refill_interval_ms)
        {
            let gained = CALLS_PER_SECOND * quota.refill_interval_ms / 1000;
            self.saved_calls = quota.max_saved_calls.min(self.saved_calls + gained);
        }
        let due = self.responses.partition_point(|response| response.arrives_at_ms <= now_ms);
        for response in self.responses.drain(..due) {
            self.mailbox.put_all(SinkUpdate::of_request(response.outcomes));
        }
        due > 0
    }

    /// Stores one batch, or throttles it, and schedules the response.
    fn call(&mut self, entries: &[Entry]) {
        let outcome = if let Some(quota) = self.quota
            && self.saved_calls == 0
        {
            let failure = Failure::transient("throttled").with_kind(FailureKind::Throttled);
            Outcome::Returned(failure.with_scope(quota.scope))
        } else {
            self.saved_calls = self.saved_calls.saturating_sub(1);
            for Entry { event_id, .. } in entries {
                // The keys take turns, so `event_id / KEYS` events of this key precede the event.
                let stored = self.stored_per_key.entry(event_id % KEYS).or_default();
                assert_eq!(
                    *stored,
                    event_id / KEYS,
                    "event {event_id} is repeated or out of order"
                );
                *stored += 1;
            }
            Outcome::Acknowledged
        };
        let outcomes = entries.iter().map(|entry| (entry.delivery, outcome.clone())).collect();
        self.responses.push_back(Response { arrives_at_ms: self.now_ms + ROUND_TRIP_MS, outcomes });
    }
}

/// A sink that batches only what the core enqueues in one step.
#[derive(Debug)]
struct QueueClient {
    queue: Arc<Mutex<Queue>>,
    unsent: Vec<Entry>,
}

impl SinkClient for QueueClient {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            concurrency: Some(MAX_CALLS_IN_FLIGHT * BATCH_SIZE),
            batch_size: BATCH_SIZE,
            ..Capabilities::streaming(LaneLimit::Fixed(1))
        }
    }

    /// Does nothing, because these tests have one session and no outage.
    fn recall(&mut self, _: Recall) {}

    fn enqueue(&mut self, delivery: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        let event_id = String::from_utf8_lossy(&event.id).parse().unwrap();
        self.unsent.push(Entry { delivery, event_id });
        true
    }

    fn end_batch(&mut self) {
        for entries in mem::take(&mut self.unsent).chunks(BATCH_SIZE) {
            self.queue.lock().call(entries);
        }
    }
}
