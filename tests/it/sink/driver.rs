//! Feeds one sink through the core's scheduler and records its reports, for tests of broker-specific behavior.
//!
//! [`super::conformance`] tests the guarantees, with the whole relay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::metrics::{Metrics, SinkMetrics};
use pgoutbox::internals::outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use pgoutbox::internals::relay::Order;
use pgoutbox::internals::routing::{
    Content, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex,
};
use pgoutbox::internals::sink::{DeliveryId, Mailbox, Outcome, Report, Sink, SinkClient};
use tokio::time::{Instant, timeout, timeout_at};

use crate::support::next_move;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What happens to a rejected event.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Policy {
    Drop,
    /// It waits, with the later events of its key, until the test retries or settles it.
    Park,
}

#[derive(Clone, Debug)]
pub(crate) struct Returned {
    pub(crate) id: u64,
    pub(crate) code: String,
    pub(crate) failure: Failure,
}

/// Events are numbered from 0.
pub(crate) struct SinkDriver {
    sink: Sink,
    mailbox: Mailbox,
    order: Order<u64>,
    events: Vec<RoutedEvent>,
    parked: BTreeSet<u64>,
    blocked: BTreeMap<Option<String>, String>,
    pub(crate) policy: Policy,
    /// Whether returned events are retried.
    pub(crate) tries_again: bool,
    pub(crate) metrics: SinkMetrics,
    pub(crate) acked: BTreeSet<u64>,
    pub(crate) poison: Vec<(u64, Failure)>,
    pub(crate) returned: Vec<Returned>,
    pub(crate) withdrawn: Vec<u64>,
    pub(crate) resets: usize,
}

impl SinkDriver {
    pub(crate) async fn new<S: SinkClient + 'static, F: Future<Output = Result<S, Failure>>>(
        policy: Policy,
        start: impl FnOnce(Mailbox, SinkMetrics) -> F,
    ) -> Result<Self, Failure> {
        let mailbox = Mailbox::default();
        let metrics = Metrics::new("test", ["sink"]).unwrap().sink("sink").unwrap().clone();
        let sink = Box::new(start(mailbox.clone(), metrics.clone()).await?);
        let (events, parked, blocked, acked, poison, returned, withdrawn) = Default::default();
        Ok(Self {
            order: Order::new(sink.lanes()),
            sink,
            mailbox,
            events,
            parked,
            blocked,
            policy,
            tries_again: true,
            metrics,
            acked,
            poison,
            returned,
            withdrawn,
            resets: 0,
        })
    }

    pub(crate) fn push(&mut self, events: impl IntoIterator<Item = RoutedEvent>) {
        let first = self.events.len() as u64;
        self.events.extend(events);
        self.schedule(first..self.events.len() as u64);
    }

    pub(crate) fn retry(&mut self) {
        let parked = std::mem::take(&mut self.parked);
        self.schedule(parked);
    }

    /// Skips a parked event.
    pub(crate) fn settle(&mut self, number: u64) {
        self.parked.remove(&number);
        self.retry();
    }

    pub(crate) fn give_back(&mut self) {
        self.sink.give_back();
    }

    pub(crate) fn hurry(&mut self) {
        self.sink.hurry();
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    pub(crate) fn out(&self) -> usize {
        self.order.out().len()
    }

    pub(crate) fn parked(&self) -> usize {
        self.parked.len()
    }

    pub(crate) fn unsettled(&self) -> usize {
        self.order.unsettled()
    }

    pub(crate) fn settled(&self) -> usize {
        self.events.len() - self.unsettled() - self.parked()
    }

    pub(crate) fn is_acked(&self, number: u64) -> bool {
        self.acked.contains(&number)
    }

    pub(crate) fn returns(&self, code: &str) -> usize {
        self.returned.iter().filter(|it| it.code == code).count()
    }

    /// The code with which a destination, or the whole sink, is blocked.
    pub(crate) fn blocked(&self, destination: Option<&str>) -> Option<&str> {
        self.blocked.get(&destination.map(str::to_owned)).map(String::as_str)
    }

    pub(crate) async fn run_to_end(&mut self) {
        self.run_until("all are settled or parked", |it| it.unsettled() == 0).await;
    }

    pub(crate) async fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let what =
                format!("{what}; {} unsettled, blocked: {:?}", self.unsettled(), self.blocked);
            next_move(&what, self.step()).await;
        }
    }

    pub(crate) async fn run_for(&mut self, duration: Duration) {
        timeout(duration, self.run_until("a report", |_| false)).await.ok();
    }

    pub(crate) async fn stop(self) {
        self.sink.stop(Duration::from_secs(5)).await;
    }

    async fn step(&mut self) {
        let due = self.order.next_due().unwrap_or(Instant::now() + Duration::from_secs(3600));
        timeout_at(due, self.mailbox.arrived()).await.ok();
        let mut reports = Vec::new();
        let now = Instant::now();
        self.mailbox.take(&mut reports);
        for report in reports {
            match report {
                Report::Outcome(id, outcome) => self.record(id, outcome, now),
                Report::Reset(pace) => {
                    self.order.reset(pace, now);
                    self.resets += 1;
                }
                Report::Withdrawn(ids) => self
                    .withdrawn
                    .extend(ids.iter().filter_map(|id| Some(self.order.get(*id)?.event))),
                Report::Room | Report::Stalled { .. } => {}
                Report::Relane(lane) => {
                    self.order.relane(lane, now, |n| self.sink.lane(&self.events[*n as usize]));
                }
                Report::Blocked { destination, failure } => {
                    self.blocked.insert(destination, code(&failure));
                }
                Report::Unblocked { destination } => {
                    self.blocked.remove(&destination);
                }
            }
        }
        self.order.wake(now);
        self.schedule([]);
    }

    fn record(&mut self, id: DeliveryId, outcome: Outcome, now: Instant) {
        let number = self.order.get(id).expect("a delivery has one outcome").event;
        match outcome {
            Outcome::Acknowledged | Outcome::Appended(_) => {
                self.acked.insert(number);
            }
            Outcome::Rejected(failure) => {
                self.parked.extend((self.policy == Policy::Park).then_some(number));
                self.poison.push((number, failure));
            }
            Outcome::Returned(failure) => {
                self.returned.push(Returned { id: number, code: code(&failure), failure });
                if self.tries_again {
                    return assert!(
                        self.order.give_back(id, now + RETRY_PAUSE),
                        "{number} was not in flight"
                    );
                }
            }
        }
        self.order.settle(id, self.is_acked(number), now);
    }

    fn schedule(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let event = |n: u64| &self.events[n as usize];
        let now = Instant::now();
        for number in numbers {
            let (lane, is_open) = self.sink.lane(event(number));
            self.order.push(number, lane, is_open, now);
        }
        if !self.parked.is_empty() {
            let key = |n| (&event(n).destination, &event(n).key);
            let behind = self
                .order
                .take_if(now, |n, _| self.parked.range(..n).any(|it| key(*it) == key(*n)));
            self.parked.extend(behind);
        }
        while let Some((id, lane, number)) = self.order.next()
            && self.sink.enqueue(id, lane, event(*number))
        {
            self.order.sent();
        }
        self.sink.seal();
    }
}

fn code(failure: &Failure) -> String {
    failure.peer_code().unwrap_or("?").to_owned()
}

/// An event without keys, and with its ID in a header.
pub(crate) fn routed(destination: Destination, id: &str, body: impl Into<Bytes>) -> RoutedEvent {
    let missing = || RoleSource::Missing;
    RoutedEvent {
        id: Bytes::copy_from_slice(id.as_bytes()),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination,
        key: None,
        value: Some(body.into()),
        content: Content::Text,
        timestamp_micros: Some(1_700_000_000_000_000),
        partition: None,
        headers: Headers {
            names: Arc::new([Box::from("id")]),
            values: [(0, Some(Bytes::copy_from_slice(id.as_bytes())))].into_iter().collect(),
        },
        event: OutboxEvent {
            shape: Arc::new(Shape {
                declarations: Vec::new(),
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
