//! The least relay that keeps the sink's contract.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox::internals::config::KafkaConfig;
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::metrics::Metrics;
use pgoutbox::internals::outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use pgoutbox::internals::routing::{
    Content, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex,
};
use pgoutbox::internals::sink::kafka::{KafkaSink, Start};
use pgoutbox::internals::sink::{DeliveryId, Lane, Mailbox, Outcome, Pace, Report};

use super::broker::{Broker, Topic};
use crate::support::next_move;

/// What becomes of a poison event.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Policy {
    /// Its lane is held until the test settles it.
    Halt,
    /// It is settled.
    Drop,
    /// It leaves its lane, with the later events of its key, until the test has them tried again.
    Park,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Waiting,
    Out,
    Settled,
    Poison,
    Parked,
}

pub(crate) struct Relay {
    sink: KafkaSink,
    mailbox: Mailbox,
    events: Vec<(RoutedEvent, State)>,
    pace: Pace,
    warm: HashSet<Lane>,
    blocked: BTreeMap<Option<String>, String>,
    pub(crate) policy: Policy,
    pub(crate) poison: Vec<(u64, Failure)>,
    pub(crate) resets: usize,
    /// Events that the sink has reported as never written.
    pub(crate) withdrawn: Vec<u64>,
}

impl Relay {
    pub(crate) fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    pub(crate) async fn start(broker: &Broker, topics: &[&Topic]) -> Self {
        Self::with(&broker.config(), topics).await.expect("the sink starts")
    }

    /// As `check` starts a sink.
    pub(crate) async fn trial(config: &KafkaConfig, topics: &[&Topic]) -> Result<Self, Failure> {
        Self::started(config, topics, true).await
    }

    pub(crate) async fn with(config: &KafkaConfig, topics: &[&Topic]) -> Result<Self, Failure> {
        Self::started(config, topics, false).await
    }

    async fn started(
        config: &KafkaConfig,
        topics: &[&Topic],
        is_trial: bool,
    ) -> Result<Self, Failure> {
        let topics: Vec<String> = topics.iter().map(ToString::to_string).collect();
        let mailbox = Mailbox::default();
        let metrics = Metrics::new("test", ["kafka"]).expect("metrics");
        let sink = KafkaSink::start(Start {
            config,
            name: "kafka",
            client_id: "pgoutbox:test",
            window_bytes: 1 << 20,
            max_event_size: 1 << 20,
            topics: &topics,
            is_trial,
            needs_broker: true,
            mailbox: mailbox.clone(),
            metrics: metrics.sink("kafka").expect("sink").clone(),
        })
        .await?;
        Ok(Self {
            sink,
            mailbox,
            events: Vec::new(),
            pace: Pace::SlowStart,
            warm: HashSet::new(),
            blocked: BTreeMap::new(),
            policy: Policy::Halt,
            poison: Vec::new(),
            resets: 0,
            withdrawn: Vec::new(),
        })
    }

    pub(crate) fn push(&mut self, events: impl IntoIterator<Item = RoutedEvent>) {
        for event in events {
            let is_parked = self.is_parked(&event);
            let state = if is_parked { State::Parked } else { State::Waiting };
            self.events.push((event, state));
        }
        self.send();
    }

    /// Whether an earlier event of its key is parked.
    fn is_parked(&self, event: &RoutedEvent) -> bool {
        let is_it = |(other, state): &(RoutedEvent, State)| {
            *state == State::Parked
                && (&other.destination, &other.key) == (&event.destination, &event.key)
        };
        self.events.iter().any(is_it)
    }

    /// Wants back what is out, as a relay does that parks it.
    pub(crate) fn give_back(&mut self) {
        self.sink.give_back();
    }

    /// Somebody has mended something.
    pub(crate) fn hurry(&mut self) {
        self.sink.hurry();
    }

    pub(crate) fn out(&self) -> usize {
        self.events.iter().filter(|(_, state)| *state == State::Out).count()
    }

    pub(crate) fn parked(&self) -> usize {
        self.events.iter().filter(|(_, state)| *state == State::Parked).count()
    }

    /// Tries everything that is parked again, in order.
    pub(crate) fn retry(&mut self) {
        for (_, state) in &mut self.events {
            if *state == State::Parked {
                *state = State::Waiting;
            }
        }
        self.send();
    }

    pub(crate) fn settle(&mut self, id: u64) {
        self.events[id as usize].1 = State::Settled;
        self.send();
    }

    pub(crate) fn blocked(&self, topic: &Topic) -> Option<String> {
        self.blocked.get(&Some(topic.to_string())).cloned()
    }

    pub(crate) fn settled(&self) -> usize {
        self.events.iter().filter(|(_, state)| *state == State::Settled).count()
    }

    /// Until everything is settled or parked.
    pub(crate) async fn run_to_end(&mut self) {
        self.run_until(|relay| relay.settled() + relay.parked() == relay.events.len()).await;
    }

    pub(crate) async fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let what = format!("{} settled; blocked: {:?}", self.settled(), self.blocked);
            next_move(&what, self.step()).await;
        }
    }

    pub(crate) async fn run_for(&mut self, duration: Duration) {
        let run = async {
            loop {
                self.step().await;
            }
        };
        tokio::time::timeout(duration, run).await.ok();
    }

    pub(crate) async fn stop(self) {
        self.sink.stop(Duration::from_secs(5)).await;
    }

    async fn step(&mut self) {
        self.mailbox.arrived().await;
        let mut reports = Vec::new();
        self.mailbox.take(&mut reports);
        for report in reports {
            self.take(report);
        }
        self.send();
    }

    fn take(&mut self, report: Report) {
        match report {
            Report::Outcome(DeliveryId(id), outcome) => self.settle_by(id, outcome),
            Report::Reset(pace) => {
                self.pace = pace;
                self.resets += 1;
                self.warm.clear();
                for (_, state) in &mut self.events {
                    if *state == State::Out {
                        *state = State::Waiting;
                    }
                }
            }
            Report::Withdrawn(ids) => self.withdrawn.extend(ids.iter().map(|id| id.0)),
            Report::Room | Report::Relane(_) => {}
            Report::Blocked { destination, failure } => {
                let code = failure.peer_code().unwrap_or("?").to_owned();
                self.blocked.insert(destination, code);
            }
            Report::Unblocked { destination } => {
                self.blocked.remove(&destination);
            }
        }
    }

    fn settle_by(&mut self, id: u64, outcome: Outcome) {
        let (event, state) = &mut self.events[id as usize];
        match outcome {
            Outcome::Acknowledged | Outcome::Appended(_) => {
                *state = State::Settled;
                let (lane, _) = self.sink.lane(event);
                self.warm.insert(lane);
            }
            Outcome::Rejected(failure) => {
                *state = match self.policy {
                    Policy::Drop => State::Settled,
                    Policy::Halt => State::Poison,
                    Policy::Park => State::Parked,
                };
                self.poison.push((id, failure));
                if self.policy == Policy::Park {
                    self.park_behind(id);
                }
            }
            Outcome::Returned(_) => {}
        }
    }

    /// Parks the later events of its key.
    fn park_behind(&mut self, id: u64) {
        let (first, later) = self.events[id as usize..].split_first_mut().expect("it is there");
        for (event, state) in later {
            if (&event.destination, &event.key) == (&first.0.destination, &first.0.key) {
                assert!(*state != State::Settled, "one overtook it");
                *state = State::Parked;
            }
        }
    }

    fn send(&mut self) {
        let mut out: HashMap<Lane, usize> = HashMap::new();
        let mut closed: HashSet<Lane> = HashSet::new();
        for (id, (event, state)) in self.events.iter_mut().enumerate() {
            if matches!(state, State::Settled | State::Parked) {
                continue;
            }
            let (lane, is_open) = self.sink.lane(event);
            let sent = out.entry(lane).or_default();
            match state {
                State::Out => *sent += 1,
                State::Waiting if !closed.contains(&lane) => {
                    let single = self.pace == Pace::OneByOne || !self.warm.contains(&lane);
                    if !is_open || (single && *sent > 0) {
                        closed.insert(lane);
                        continue;
                    }
                    if !self.sink.enqueue(DeliveryId(id as u64), lane, event) {
                        return;
                    }
                    *state = State::Out;
                    *sent += 1;
                }
                _ => {
                    closed.insert(lane);
                }
            }
        }
    }
}

/// An event of `topic` with this key and value, and one header.
pub(crate) fn event(topic: &Topic, key: &str, value: Vec<u8>) -> RoutedEvent {
    let missing = || RoleSource::Missing;
    RoutedEvent {
        id: Bytes::from_static(b"id"),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination: Destination::Topic(Arc::clone(topic)),
        key: Some(Bytes::copy_from_slice(key.as_bytes())),
        value: Some(Bytes::from(value)),
        content: Content::Text,
        timestamp_micros: Some(1_700_000_000_000_000),
        partition: None,
        headers: Headers {
            names: Arc::new([Box::from("id")]),
            values: [(0, Some(Bytes::from_static(b"id")))].into_iter().collect(),
        },
        event: OutboxEvent {
            shape: Arc::new(Shape {
                declarations: Vec::new(),
                schema: String::new(),
                table: String::new(),
                columns: Vec::new(),
                roles: [missing(), missing(), missing(), missing(), missing()],
                created_at: None,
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
