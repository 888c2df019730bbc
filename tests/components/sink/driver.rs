//! Provides [`SinkDriver`], which runs one real sink without a database, for tests of
//! broker-specific behavior. It feeds events through the core's lane scheduler, and records the
//! sink's updates. `tests/it/sink/conformance.rs` tests the guarantees with the whole relay.
//!
//! A sink reports an event as *acknowledged* if it was delivered, as *rejected* if it can never be
//! delivered, and as *returned* if the attempt failed but a retry may succeed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use pgoutbox_outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::{Metrics, SinkMetrics};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::core::DeliveryQueue;
use pgoutbox_routing::{ContentKind, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex};
use pgoutbox_sink::{
    DeliveryId, Mailbox, Outcome, Pace, Recall, SessionNews, Sink, SinkClient, SinkUpdate,
};
use tokio::time::{Instant, timeout, timeout_at};

use crate::support::with_stall_timeout;

/// The Unix time of every [`routed_event`]. It is two days ago, which is too old for the Kafka
/// sink's pipelining, but within a topic's default retention.
pub(crate) static EVENT_TIME_SECONDS: LazyLock<i64> =
    LazyLock::new(|| Timestamp::now().as_micros() / 1_000_000 - 2 * 24 * 3600);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// What happens to a rejected event.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Policy {
    Drop,
    /// The event waits, with the later events of its key, until the test retries or skips it.
    Park,
}

/// One failed attempt after which the sink returned the event.
#[derive(Clone, Debug)]
pub(crate) struct ReturnedEvent {
    /// The event's number.
    pub(crate) id: u64,
    /// The broker's error code, or `?` if the failure has none.
    pub(crate) code: String,
    pub(crate) failure: Failure,
}

/// Drives one sink. Events are identified by number, counting from 0 in the order in which they
/// were pushed.
pub(crate) struct SinkDriver {
    sink: Sink,
    mailbox: Mailbox,
    /// The core's lane scheduler, which holds the numbers of the queued and in-flight events.
    order: DeliveryQueue<u64>,
    /// Every pushed event, indexed by its number.
    events: Vec<RoutedEvent>,
    parked: BTreeSet<u64>,
    /// Maps each blocked destination to the broker's error code. The key `None` stands for the
    /// whole sink.
    blocked: BTreeMap<Option<String>, String>,
    pub(crate) policy: Policy,
    /// Whether returned events are retried. If not, they are settled without a delivery.
    pub(crate) retries_returned: bool,
    pub(crate) metrics: SinkMetrics,
    pub(crate) acked: BTreeSet<u64>,
    /// The number of each rejected event, with the reason.
    pub(crate) poison: Vec<(u64, Failure)>,
    pub(crate) returned: Vec<ReturnedEvent>,
    /// The events that the sink gave up in a reset, if it knew that the broker would never get
    /// them.
    pub(crate) withdrawn: Vec<u64>,
    /// How often the sink has discarded its in-flight events and asked for them to be enqueued
    /// again.
    pub(crate) resets: usize,
}

impl SinkDriver {
    /// Starts a sink by calling `start` with the mailbox and the metrics that it must report to.
    pub(crate) async fn new<S: SinkClient + 'static, F: Future<Output = Result<S, Failure>>>(
        policy: Policy,
        start: impl FnOnce(Mailbox, SinkMetrics) -> F,
    ) -> Result<Self, Failure> {
        let mailbox = Mailbox::default();
        let relay_name = "test";
        let sink_name = "sink";
        let metrics =
            Metrics::new(relay_name, [sink_name]).unwrap().sink(sink_name).unwrap().clone();
        let sink = Box::new(start(mailbox.clone(), metrics.clone()).await?);
        Ok(Self {
            order: DeliveryQueue::new(sink.capabilities().lane_limit),
            sink,
            mailbox,
            events: Vec::new(),
            parked: BTreeSet::new(),
            blocked: BTreeMap::new(),
            policy,
            retries_returned: true,
            metrics,
            acked: BTreeSet::new(),
            poison: Vec::new(),
            returned: Vec::new(),
            withdrawn: Vec::new(),
            resets: 0,
        })
    }

    /// Numbers and queues `events`, and sends as many as the sink accepts.
    pub(crate) fn push(&mut self, events: impl IntoIterator<Item = RoutedEvent>) {
        let first = self.events.len() as u64;
        self.events.extend(events);
        self.queue_and_send(first..self.events.len() as u64);
    }

    pub(crate) fn retry_parked(&mut self) {
        let parked = std::mem::take(&mut self.parked);
        self.queue_and_send(parked);
    }

    /// Skips a parked event, and retries all others.
    pub(crate) fn skip_parked(&mut self, number: u64) {
        self.parked.remove(&number);
        self.retry_parked();
    }

    /// Asks the sink to give up its in-flight events, as the relay does during an outage. The sink
    /// answers with a reset.
    pub(crate) fn recall_in_flight(&mut self) {
        self.sink.recall(Recall::Outage);
    }

    /// Ends the sink's backoffs, as the relay does after an operator has fixed something.
    pub(crate) fn end_backoffs(&mut self) {
        self.sink.inform(SessionNews::RetryRequested);
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    /// Whether the sink asks for one event at a time, to find the cause of a rejection.
    pub(crate) fn is_isolating(&self) -> bool {
        self.order.pace() == Pace::OneByOne
    }

    pub(crate) fn in_flight_count(&self) -> usize {
        self.order.in_flight_ids().len()
    }

    pub(crate) fn parked_count(&self) -> usize {
        self.parked.len()
    }

    /// Returns how many events are queued or in flight.
    pub(crate) fn unsettled_count(&self) -> usize {
        self.order.outstanding_count()
    }

    /// Returns how many events were acknowledged, dropped or skipped. Unlike in the relay, parked
    /// events do not count.
    pub(crate) fn settled_count(&self) -> usize {
        self.events.len() - self.unsettled_count() - self.parked_count()
    }

    pub(crate) fn is_acked(&self, number: u64) -> bool {
        self.acked.contains(&number)
    }

    /// Returns how many attempts the sink has returned with the broker's error `code`.
    pub(crate) fn returned_count(&self, code: &str) -> usize {
        self.returned.iter().filter(|it| it.code == code).count()
    }

    /// Returns the broker's error code if `destination` is blocked. Pass `None` to ask about the
    /// whole sink.
    pub(crate) fn blocked_code(&self, destination: Option<&str>) -> Option<&str> {
        self.blocked.get(&destination.map(str::to_owned)).map(String::as_str)
    }

    pub(crate) async fn run_until_settled(&mut self) {
        self.run_until("all are settled or parked", |it| it.unsettled_count() == 0).await;
    }

    /// Handles updates until `done` returns true. If the sink stalls, this panics with `what`, the
    /// awaited condition.
    pub(crate) async fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let what = format!(
                "{what}; {} unsettled, blocked: {:?}",
                self.unsettled_count(),
                self.blocked
            );
            with_stall_timeout(&what, self.step()).await;
        }
    }

    /// Handles updates until `duration` has passed.
    pub(crate) async fn run_for(&mut self, duration: Duration) {
        timeout(duration, self.run_until("an update", |_| false)).await.ok();
    }

    pub(crate) async fn stop(self) {
        self.sink.stop(Duration::from_secs(5)).await;
    }

    /// Waits for an update or for the next retry to be due, handles all updates, and sends the
    /// events that are ready.
    async fn step(&mut self) {
        // If no retry is pending, an hour stands for no deadline.
        let due = self.order.next_due().unwrap_or(Instant::now() + Duration::from_secs(3600));
        timeout_at(due, self.mailbox.wait_for_update()).await.ok();

        let mut updates = Vec::new();
        let now = Instant::now();
        self.mailbox.take(&mut updates);
        for update in updates {
            match update {
                SinkUpdate::Outcome(id, outcome) => self.record_outcome(id, outcome, now),
                SinkUpdate::Reset(pace) => {
                    self.order.reset(pace, now);
                    self.resets += 1;
                }
                SinkUpdate::Withdrawn(ids) => {
                    for id in ids {
                        if let Some(delivery) = self.order.get(id) {
                            self.withdrawn.push(delivery.event);
                        }
                    }
                }
                // `Room` means that the sink accepts events again, and the end of this method sends
                // them anyway. `Stalled` would open a circuit breaker, which this
                // driver does not have. `Batch` matters only to breakers and limits.
                SinkUpdate::Room | SinkUpdate::Stalled { .. } | SinkUpdate::Batch(_) => {}
                SinkUpdate::Relane(lane) => {
                    // The events in this lane may now belong elsewhere, for example because a
                    // topic's partitions are known.
                    self.order
                        .reassign_lane(lane, now, |n| self.sink.lane(&self.events[*n as usize]));
                }
                SinkUpdate::Blocked { destination, failure } => {
                    self.blocked.insert(destination, broker_error_code(&failure));
                }
                SinkUpdate::Unblocked { destination } => {
                    self.blocked.remove(&destination);
                }
            }
        }

        self.order.resume_due_lanes(now);
        self.queue_and_send([]);
    }

    fn record_outcome(&mut self, id: DeliveryId, outcome: Outcome, now: Instant) {
        let number = self.order.get(id).expect("a delivery has one outcome").event;
        match outcome {
            // `Appended` is an acknowledgement that also says where the broker has stored the
            // event.
            Outcome::Acknowledged | Outcome::Appended(_) => {
                self.acked.insert(number);
            }
            Outcome::Rejected(failure) => {
                if self.policy == Policy::Park {
                    self.parked.insert(number);
                }
                self.poison.push((number, failure));
            }
            Outcome::Returned(failure) => {
                self.returned.push(ReturnedEvent {
                    id: number,
                    code: broker_error_code(&failure),
                    failure,
                });
                if self.retries_returned {
                    let was_in_flight = self.order.requeue(id, now + RETRY_DELAY);
                    assert!(was_in_flight, "{number} was not in flight");
                    return;
                }
            }
        }
        self.order.end_delivery(id, self.is_acked(number), now);
    }

    /// Queues the events `numbers` in their lanes, and then passes ready events to the sink until
    /// it declines one.
    fn queue_and_send(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let event = |n: u64| &self.events[n as usize];
        let now = Instant::now();
        for number in numbers {
            let (lane, lane_accepts_events) = self.sink.lane(event(number));
            self.order.push(number, lane, lane_accepts_events, now);
        }

        // Park every queued event that has an earlier parked event with the same destination and
        // key.
        if !self.parked.is_empty() {
            let key = |n| (&event(n).destination, &event(n).key);
            let behind_parked = self.order.take_if(now, |queued, _| {
                let mut earlier_parked = self.parked.range(..queued);
                earlier_parked.any(|earlier| key(*earlier) == key(*queued))
            });
            self.parked.extend(behind_parked);
        }

        while let Some((id, lane, number)) = self.order.peek_ready()
            && self.sink.enqueue(id, lane, event(*number))
        {
            self.order.record_next_sent();
        }
        // No more events follow for now, so the sink can send those that it has buffered.
        self.sink.end_batch();
    }
}

fn broker_error_code(failure: &Failure) -> String {
    failure.error_code().unwrap_or("?").to_owned()
}

/// Builds an event with the header `id` and an arbitrary fixed time. It has neither a message key
/// nor an ordering key.
pub(crate) fn routed_event(
    destination: Destination,
    id: &str,
    body: impl Into<Bytes>,
) -> RoutedEvent {
    let missing = || RoleSource::Missing;
    RoutedEvent {
        id: Bytes::copy_from_slice(id.as_bytes()),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination,
        key: None,
        value: Some(body.into()),
        content: ContentKind::Text,
        timestamp_micros: Some(*EVENT_TIME_SECONDS * 1_000_000),
        has_default_timestamp: false,
        partition: None,
        headers: Headers {
            names: Arc::new([Box::from("id")]),
            // Each value is paired with the index of its name.
            values: [(0, Some(Bytes::copy_from_slice(id.as_bytes())))].into_iter().collect(),
        },
        // The source row is an empty placeholder, with no columns and no value for any of the five
        // roles.
        event: OutboxEvent {
            shape: Arc::new(Shape {
                declarations: Vec::new(),
                bindings: Default::default(),
                schema: String::new(),
                table: String::new(),
                columns: Vec::new(),
                roles: [missing(), missing(), missing(), missing(), missing()],
                created_at: None,
                receipt_time: None,
            }),
            tuple: Tuple::from_values([]),
        },
        transaction: Transaction {
            commit_time_micros: 1_700_000_000_000_000,
            ..Default::default()
        },
        ordering_key: None,
    }
}
