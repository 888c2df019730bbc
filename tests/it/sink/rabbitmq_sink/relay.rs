//! The least relay that keeps the sink's contract: one event a key, again after a return.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox::internals::config::{AmqpUrl, RabbitMqConfig, Sasl, TlsFiles};
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::metrics::{Metrics, SinkMetrics};
use pgoutbox::internals::outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use pgoutbox::internals::routing::{
    Content, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex,
};
use pgoutbox::internals::sink::rabbitmq::{RabbitMqSink, Start};
use pgoutbox::internals::sink::{DeliveryId, Lane, Mailbox, Outcome, Report};
use tokio::time::{Instant, sleep_until};

use crate::support::next_move;

/// The pause after a return.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Waiting,
    Out,
    /// Came back, and waits for its time.
    Back(Instant),
    Settled,
    /// Never to be sent again.
    Poison,
}

/// How a delivery came back.
#[derive(Clone, Debug)]
pub(crate) struct Returned {
    pub(crate) id: u64,
    pub(crate) code: String,
    pub(crate) failure: Failure,
}

pub(crate) struct Relay {
    sink: RabbitMqSink,
    mailbox: Mailbox,
    events: Vec<(RoutedEvent, State)>,
    blocked: BTreeMap<Option<String>, String>,
    pub(crate) metrics: SinkMetrics,
    pub(crate) poison: Vec<(u64, Failure)>,
    pub(crate) returned: Vec<Returned>,
    pub(crate) resets: usize,
    pub(crate) acked: usize,
    /// Most events of one key that are out.
    per_key: usize,
    /// Whether what comes back is sent again.
    pub(crate) tries_again: bool,
}

/// A sink's settings for these servers.
pub(crate) fn config(urls: &[String]) -> RabbitMqConfig {
    RabbitMqConfig {
        servers: urls.iter().map(|url| AmqpUrl::parse(url).expect("a URL")).collect(),
        password: None,
        sasl: Sasl::Plain,
        tls: TlsFiles::default(),
        heartbeat: Duration::from_secs(10),
        confirm_timeout: Duration::from_secs(30),
        max_unsettled_per_key: 1,
        max_message_size: None,
        management: None,
        create: None,
    }
}

impl Relay {
    pub(crate) fn is_connected(&self) -> bool {
        self.mailbox.is_connected()
    }

    pub(crate) async fn start(url: String) -> Self {
        Self::with(&config(&[url]), &[]).await.expect("the sink starts")
    }

    /// As `check` starts a sink.
    pub(crate) async fn trial(
        config: &RabbitMqConfig,
        exchanges: &[&str],
    ) -> Result<Self, Failure> {
        Self::started(config, exchanges, true).await
    }

    pub(crate) async fn with(config: &RabbitMqConfig, exchanges: &[&str]) -> Result<Self, Failure> {
        Self::started(config, exchanges, false).await
    }

    async fn started(
        config: &RabbitMqConfig,
        exchanges: &[&str],
        is_trial: bool,
    ) -> Result<Self, Failure> {
        let exchanges: Vec<String> = exchanges.iter().map(ToString::to_string).collect();
        let mailbox = Mailbox::default();
        let metrics = Metrics::new("test", ["rabbit"]).expect("metrics");
        let metrics = metrics.sink("rabbit").expect("sink").clone();
        let sink = RabbitMqSink::start(Start {
            config,
            name: "rabbit",
            connection_name: "pgoutbox:test",
            exchanges: &exchanges,
            queues: &[],
            is_trial,
            needs_broker: true,
            mailbox: mailbox.clone(),
            metrics: metrics.clone(),
        })
        .await?;
        Ok(Self {
            sink,
            mailbox,
            events: Vec::new(),
            blocked: BTreeMap::new(),
            metrics,
            poison: Vec::new(),
            returned: Vec::new(),
            resets: 0,
            acked: 0,
            per_key: config.max_unsettled_per_key,
            tries_again: true,
        })
    }

    pub(crate) fn push(&mut self, events: impl IntoIterator<Item = RoutedEvent>) {
        self.events.extend(events.into_iter().map(|event| (event, State::Waiting)));
        self.send();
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

    /// Lets the sink do what it does, for a while.
    pub(crate) async fn run_for(&mut self, duration: Duration) {
        let run = async {
            loop {
                self.step().await;
            }
        };
        tokio::time::timeout(duration, run).await.ok();
    }

    /// Why a destination, or with `None` the sink, does not move.
    pub(crate) fn blocked(&self, destination: Option<&str>) -> Option<&str> {
        self.blocked.get(&destination.map(str::to_owned)).map(String::as_str)
    }

    /// Deliveries that are not settled, and not poison.
    pub(crate) fn unsettled(&self) -> usize {
        let is_open = |state: &State| !matches!(state, State::Settled | State::Poison);
        self.events.iter().filter(|(_, state)| is_open(state)).count()
    }

    /// How often deliveries came back with this code.
    pub(crate) fn returns(&self, code: &str) -> usize {
        self.returned.iter().filter(|returned| returned.code == code).count()
    }

    pub(crate) fn is_acked(&self, id: u64) -> bool {
        self.events[id as usize].1 == State::Settled
    }

    pub(crate) async fn run_to_end(&mut self) {
        self.run_until("all are settled", |relay| relay.unsettled() == 0).await;
    }

    pub(crate) async fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let (left, blocked) = (self.unsettled(), &self.blocked);
            let what = format!("{what}; {left} unsettled, blocked: {blocked:?}");
            next_move(&what, self.step()).await;
        }
    }

    pub(crate) async fn stop(self, grace: Duration) -> Mailbox {
        self.sink.stop(grace).await;
        self.mailbox
    }

    async fn step(&mut self) {
        let back = self.events.iter().filter_map(|(_, state)| match state {
            State::Back(until) => Some(*until),
            _ => None,
        });
        let due = back.min();
        tokio::select! {
            () = self.mailbox.arrived() => {}
            () = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            } => {}
        }
        let mut reports = Vec::new();
        self.mailbox.take(&mut reports);
        for report in reports {
            self.take(report);
        }
        let now = Instant::now();
        for (_, state) in &mut self.events {
            if matches!(state, State::Back(until) if *until <= now) {
                *state = State::Waiting;
            }
        }
        self.send();
    }

    fn take(&mut self, report: Report) {
        match report {
            Report::Outcome(DeliveryId(id), outcome) => self.end(id, outcome),
            Report::Reset(_) => {
                self.resets += 1;
                for (_, state) in &mut self.events {
                    if *state == State::Out {
                        *state = State::Waiting;
                    }
                }
            }
            Report::Room | Report::Withdrawn(_) => {}
            Report::Relane(_) => panic!("lanes never change"),
            Report::Blocked { destination, failure } => {
                let code = failure.peer_code().unwrap_or("?").to_owned();
                self.blocked.insert(destination, code);
            }
            Report::Unblocked { destination } => {
                self.blocked.remove(&destination);
            }
        }
    }

    fn end(&mut self, id: u64, outcome: Outcome) {
        let state = &mut self.events[id as usize].1;
        assert_eq!(*state, State::Out, "{id}: {outcome:?}");
        match outcome {
            Outcome::Acknowledged | Outcome::Appended(_) => {
                *state = State::Settled;
                self.acked += 1;
            }
            Outcome::Rejected(failure) => {
                *state = State::Poison;
                self.poison.push((id, failure));
            }
            Outcome::Returned(failure) => {
                *state = match self.tries_again {
                    true => State::Back(Instant::now() + PAUSE),
                    false => State::Poison,
                };
                let code = failure.peer_code().unwrap_or("?").to_owned();
                self.returned.push(Returned { id, code, failure });
            }
        }
    }

    fn send(&mut self) {
        let mut busy: HashMap<Lane, usize> = HashMap::new();
        let mut sent = false;
        for (id, (event, state)) in self.events.iter_mut().enumerate() {
            if matches!(state, State::Settled | State::Poison) {
                continue;
            }
            let before = busy.entry(self.sink.lane(event)).or_default();
            *before += 1;
            let is_free = *before <= self.per_key;
            if *state == State::Waiting && is_free {
                if !self.sink.enqueue(DeliveryId(id as u64), event) {
                    break;
                }
                *state = State::Out;
                sent = true;
            }
        }
        if sent {
            self.sink.seal();
        }
    }
}

/// An event with this id, key and body.
pub(crate) fn event(
    exchange: &str,
    routing_key: &str,
    id: &str,
    key: Option<u64>,
    body: impl Into<Bytes>,
) -> RoutedEvent {
    let missing = || RoleSource::Missing;
    RoutedEvent {
        id: Bytes::copy_from_slice(id.as_bytes()),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination: Destination::Exchange {
            exchange: Arc::from(exchange),
            routing_key: Arc::from(routing_key),
        },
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
            }),
            tuple: Tuple::from_values([]),
        },
        transaction: Transaction {
            commit_time_micros: 1_700_000_000_000_000,
            ..Default::default()
        },
        ordering_key: key,
    }
}
