//! Defines the interface between the relay and its sinks.
//!
//! The relay enqueues events in order ([`SinkClient::enqueue`]), and the sink reports through a
//! [`Mailbox`], in batches and in any order. `enqueue` never blocks: it declines an event if there
//! is no room. A sink never resends an event after it has reported it. The relay decides what to
//! send, and when.
//!
//! ```text
//!  relay ── enqueue ──▶ sink ──▶ broker client ──▶ broker
//!    ▲                                               │
//!    └──── Mailbox: SinkUpdate::Outcome, SinkUpdate::Reset ◀─┘
//! ```
//!
//! A *delivery* is one event for one sink. The relay takes deliveries back from a sink with a
//! [`Recall`]. In a *test start*, as for `pgoutbox check`, a
//! sink connects and checks its settings, but creates and sends nothing.
//!
//! A *transient* [`Failure`] ends by itself, and a *fixable* one needs an operator. Its *scope*
//! says whether the event, the destination or the whole sink is at fault. It is *in doubt* if the
//! receiver may have the event nevertheless.
//!
//! In a [*reset*](SinkUpdate::Reset), a sink gives up its deliveries in flight, and the relay
//! enqueues them again. The reset names a [`Pace`], which limits the events in flight per lane: to
//! the sink's [`LaneLimit`] (`Normal`), or to one (`OneByOne`).
//!
//! Each broker's sink has a crate of its own. The submodules are:
//!
//! - `stdout`, a sink that prints its events, and `null`, a sink for benchmarks and tests, which
//!   discards them;
//! - `request`, the common part of the HTTP, NATS, SQS and SNS sinks, which send one request per
//!   event or batch;
//! - `mailbox`, which carries a sink's updates to the relay, and says when the sink may accept
//!   events;
//! - `start`, which defines how a configured sink is started, and runs test starts;
//! - `broker_wait`, which says how long a start waits for the broker;
//! - `fault`, which compares startup failures, so that a reload can tell a new failure from an
//!   existing one;
//! - `identity`, which identifies the Kafka cluster that has acknowledged an event;
//! - `pasted`, a test helper that runs the commands of a fix in a shell, as an operator who pastes
//!   them would.

#[cfg(feature = "internals")]
pub mod pasted;
mod identity;
pub mod losses;
pub mod mailbox;
pub mod null;
pub mod request;
pub mod stdout;
mod fault;
mod broker_wait;
pub mod start;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::BuildHasher;
use std::time::Duration;

pub use broker_wait::BrokerWait;
pub use fault::SinkFault;
use futures_util::future::BoxFuture;
pub use identity::ClusterIdentity;
pub use losses::TopicLosses;
pub use mailbox::Mailbox;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::RoutedEvent;

/// The error code of a message that RabbitMQ returned because no queue is bound for it. The failure
/// counts as transient if the sink is about to declare such a queue.
pub const NO_ROUTE: &str = "NO_ROUTE";

/// Identifies a delivery. The relay assigns the numbers in commit order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId(pub u64);

/// Identifies an ordered send queue. By default, events of one lane never overtake each other.
///
/// For Kafka, a lane is a topic's partition. For the other sinks, it is the hash of the ordering
/// key, and an event without a key has a lane of its own. Two events with the same ordering key and
/// destination are always in the same lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lane(pub u64);

/// How many events of one lane may be in flight in a sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneLimit {
    /// There is no limit, because the sink writes all events in the order in which it gets them.
    Unlimited,
    /// A lane has one event in flight until its first acknowledgement, and then any number, unless
    /// the [`Pace`] is `OneByOne`. A Kafka broker accepts any first sequence number from a new
    /// producer, so a second batch could otherwise overtake a rejected first one.
    SlowStart,
    /// The limit is this number, at least 1. Each ordering key has a lane, which the relay discards
    /// when it is empty.
    Fixed(usize),
}

/// The location of a Kafka record within its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordOffset {
    pub partition: u32,
    pub offset: u64,
}

/// Whether the broker already has an event from an earlier session. See [`SinkClient::find`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The broker has this record of the event. The relay settles the event without sending it.
    Found(RecordOffset),
    /// The event must be sent. This is also the answer in any doubt.
    Absent,
    /// The sink does not know yet. The relay offers no event of the lane until the sink sends
    /// [`SinkUpdate::Relane`] for it, which it must do within a bounded time.
    Wait,
}

/// A Kafka record, as its receipt describes it.
#[derive(Clone, Debug)]
pub struct ReceiptedRecord {
    pub sink: String,
    pub cluster: ClusterIdentity,
    pub topic: String,
    pub location: RecordOffset,
    /// When the record was acknowledged.
    pub at: Timestamp,
}

/// How a delivery ended. If it is unknown whether the broker has the event, the sink reports either
/// a [`SinkUpdate::Reset`], or [`Outcome::Returned`] with a failure that is marked as in doubt.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The broker has stored the event.
    Acknowledged,
    /// The broker has stored the event at this partition and offset.
    Appended(RecordOffset),
    /// The broker has not accepted the event for now, as with a nack, an unroutable message or a
    /// timeout. The relay retries only this event, after a backoff, and does not repeat the later
    /// events of its lane. Only a sink that has a lane per ordering key ([`LaneLimit::Fixed`]) may
    /// report this.
    Returned(Failure),
    /// The broker does not have the event, and an immediate retry would not help. The failure's
    /// class says whether the event itself is at fault.
    Rejected(Failure),
}

/// The current limit on the events in flight per lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The sink's [`LaneLimit`] applies.
    Normal,
    /// A lane always has at most one event in flight, so that a rejection identifies the event that
    /// caused it.
    OneByOne,
}

/// A message from a sink to the relay.
#[derive(Clone, Debug)]
pub enum SinkUpdate {
    Outcome(DeliveryId, Outcome),
    /// Announces that this many following updates are the outcomes of one request, which counts
    /// once in the relay's limits and circuit breakers. Any other outcome had a request of its own.
    /// See [`SinkUpdate::of_request`].
    Batch(usize),
    /// The sink has given up all its deliveries in flight, for example because it has replaced its
    /// Kafka producers. The relay must enqueue again, in order and at this pace, every delivery
    /// that was neither acknowledged nor rejected. If there is none, only the pace changes.
    /// With [`LaneLimit::SlowStart`], each lane starts again with one event in flight.
    ///
    /// The broker may already have stored the deliveries that were given up, unless a preceding
    /// [`SinkUpdate::Withdrawn`] named them.
    Reset(Pace),
    /// The broker does not have these deliveries, and will never receive them. A reset follows.
    Withdrawn(Vec<DeliveryId>),
    /// The sink has room again, after [`SinkClient::enqueue`] declined an event.
    Room,
    /// The relay must call [`SinkClient::lane`] again for the events that wait in this lane,
    /// because the answer may have changed. For example, a topic's partitions have become
    /// known, or the topic accepts events again. It also ends a [`Lookup::Wait`].
    Relane(Lane),
    /// A destination, or with `None` the whole sink, accepts no events. This replaces an earlier
    /// update for the same destination. The failure's class says whether that blocks or halts
    /// the relay.
    Blocked {
        destination: Option<String>,
        failure: Failure,
    },
    Unblocked {
        destination: Option<String>,
    },
    /// A Kafka partition of `destination` has stopped acknowledging its events. The relay opens the
    /// circuit breaker of the partition's lane, and so holds further events back, until the
    /// partition's next acknowledgement.
    Stalled {
        lane: Lane,
        destination: String,
        failure: Failure,
    },
}

impl SinkUpdate {
    /// Builds the updates for the outcomes of one request. They must enter the mailbox in one call
    /// of [`Mailbox::put_all`].
    pub fn of_request(outcomes: Vec<(DeliveryId, Outcome)>) -> impl Iterator<Item = Self> {
        let announcement = (outcomes.len() > 1).then_some(Self::Batch(outcomes.len()));
        let outcomes = outcomes.into_iter().map(|(id, outcome)| Self::Outcome(id, outcome));
        announcement.into_iter().chain(outcomes)
    }
}

pub type Sink = Box<dyn SinkClient>;

/// What a sink has learned in a test start. `pgoutbox check` prints it.
#[derive(Clone, Debug, Default)]
pub struct TestStartDetails {
    /// Descriptions of the missing broker objects that `pgoutbox run` would create.
    pub missing: Vec<String>,
    /// The largest message body that the broker accepts, if that limit is the same for all
    /// destinations.
    pub max_body_bytes: Option<usize>,
    pub warnings: Vec<Failure>,
    /// Limitations of the broker's deployment that affect every destination. They are shown as
    /// notes, not as warnings.
    pub notes: Vec<Failure>,
}

/// The properties of a sink that never change while it runs.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    pub lane_limit: LaneLimit,
    /// The sink's limit on events in flight, if it has one, which the relay divides among the
    /// destinations. Such a sink must have `LaneLimit::Fixed(1)`.
    pub concurrency: Option<usize>,
    /// The most events in one request, for a sink with a `concurrency`. The relay enqueues up to
    /// this many events of one destination and then calls [`SinkClient::end_batch`]. The sink does
    /// not mix them with other events, and reports their outcomes with [`SinkUpdate::of_request`].
    pub batch_size: usize,
    /// How long the receiver may work on a request, for a sink with a `concurrency`. If a request
    /// is cancelled, the relay keeps its lanes closed for the rest of that time.
    pub request_timeout: Duration,
    /// Whether the receiver may discard an event that it has already received.
    pub deduplicates: bool,
}

impl Capabilities {
    /// Describes a sink that streams its events to a broker, which keeps every one of them.
    pub const fn streaming(lane_limit: LaneLimit) -> Self {
        Self {
            lane_limit,
            concurrency: None,
            batch_size: 1,
            request_timeout: Duration::ZERO,
            deduplicates: false,
        }
    }
}

/// What a sink can tell an operator. Nothing here affects delivery.
#[derive(Debug, Default)]
pub struct SinkDiagnostics {
    /// Describes the quota that the broker is enforcing, if any.
    pub throttling: Option<String>,
    /// The topics whose partition count has changed recently, so that keys have moved.
    pub repartitioned_topics: Vec<String>,
    /// The topics that were recently recreated or truncated, and so have lost records.
    pub recreated_topics: Vec<String>,
    /// The exchanges that were recently deleted while in use, and so have lost their bindings.
    pub recreated_exchanges: Vec<String>,
    /// When the first of those exchanges was created again.
    pub exchanges_recreated_at: Option<Timestamp>,
    pub test_start: TestStartDetails,
}

/// What the relay tells its sinks about the stream. A sink ignores what it has no use for.
#[derive(Clone, Copy, Debug)]
pub enum SessionNews<'a> {
    /// A session begins, and none of its events is enqueued yet.
    Began(&'a DeduplicationScope),
    /// No candidate for [`SinkClient::find`] remains in this session, or the session has ended. The
    /// relay does not call `find` again before the next `Began`, and no lane waits for an answer.
    /// This news may be repeated.
    CaughtUp,
    /// The latest record of each Kafka partition, of all sinks, so that a sink can notice a topic
    /// that no longer has it. They were acknowledged before the session began.
    LatestRecords(&'a [ReceiptedRecord]),
    /// The oldest unconfirmed event was read at most this long ago. The events of that period
    /// would be sent again if the session ended now, so the Kafka sink must not
    /// retire their topics yet.
    UnconfirmedAge(Duration),
    /// An operator has fixed something, so every backoff ends. The relay then enqueues the events
    /// to retry.
    RetryRequested,
}

/// Why the relay takes deliveries back from a sink. Each reason asks for more than those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recall {
    /// The relay cannot afford to wait for [stalled](SinkUpdate::Stalled) lanes, for example
    /// because their deliveries fill its window. The sink gives them up only once they have timed
    /// out, so this may have no effect.
    Stalled,
    /// The whole sink is unreachable or blocked, and the relay wants to park or skip its
    /// deliveries. The sink *withdraws* them from its client, and accepts nothing until the broker
    /// answers again. The broker can still store what was transmitted before.
    Outage,
    /// Another instance, or another lane, may carry newer events of the same keys from now on. The
    /// sink *aborts* its deliveries: it closes the connections that still carry any, without
    /// waiting for the broker. A sink that has nothing left to transmit keeps its connections.
    LostStream,
}

pub trait SinkClient: Debug + Send + Sync {
    /// The relay asks once, when it takes the sink into use.
    fn capabilities(&self) -> Capabilities;

    /// The relay asks a few times per second, never for each event.
    fn status(&self) -> SinkDiagnostics {
        SinkDiagnostics::default()
    }

    /// The Kafka cluster that acknowledges the deliveries, for their receipts.
    fn cluster(&self) -> Option<&ClusterIdentity> {
        None
    }

    fn inform(&mut self, _news: SessionNews<'_>) {}

    /// Returns the event's lane, and whether events of that lane may be enqueued now. By default
    /// each ordering key is a lane, as is each event without one.
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let hash_of_id = || foldhash::fast::FixedState::default().hash_one(&event.id);
        let is_open = true;
        (Lane(event.ordering_key.unwrap_or_else(hash_of_id)), is_open)
    }

    /// Whether a new assignment of events to lanes is pending, because a topic's partition count
    /// has changed. The old one stays in use until [`SinkClient::adopt_new_lanes`].
    fn has_new_lanes(&self) -> bool {
        false
    }

    /// Switches to the pending assignment of events to lanes. Call it only just before all
    /// unconfirmed events are enqueued again from the beginning. Otherwise, an event could
    /// arrive after later ones of its key.
    fn adopt_new_lanes(&mut self) {}

    /// Says, without blocking, whether an earlier session has already delivered the event. From
    /// [`SessionNews::Began`] to [`SessionNews::CaughtUp`], the relay asks about every event just
    /// before it would enqueue it, in the lane's order. A sink with a
    /// [`concurrency`](Capabilities::concurrency) is never asked.
    ///
    /// Only a *candidate* may be found: an event from the stream that an earlier session may have
    /// read, and that the relay does not repeat on purpose. The sink also sees the other events,
    /// because once an event is sent, all later ones of its key must be sent too.
    ///
    /// The relay asks again about an absent event that it could not enqueue, or must enqueue again.
    /// The event must then still be absent.
    fn find(&mut self, _lane: Lane, _event: &RoutedEvent, _is_candidate: bool) -> Lookup {
        Lookup::Absent
    }

    /// Accepts one event for the lane that [`SinkClient::lane`] gave it. Returns `false` if there
    /// is no room now, in which case a [`SinkUpdate::Room`] or [`SinkUpdate::Reset`] follows. A
    /// sink that ever resets must ask [`Mailbox::admit`] first.
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool;

    /// Signals that the relay has no more events to enqueue for now, so that the sink can send
    /// those it has buffered.
    fn end_batch(&mut self) {}

    /// Takes deliveries back from the client, without blocking. If that gives up any, a
    /// [`SinkUpdate::Reset`] follows once the client will transmit none of them again.
    ///
    /// The relay repeats this call freely. [`Mailbox::begin_recall`] filters the repetitions, and
    /// [`Mailbox::end_recall`] lets a relay that waits for the recall release its stream.
    fn recall(&mut self, reason: Recall);

    /// Keeps sending the enqueued events for at most `grace`, and closes the sink. The broker may
    /// or may not have the events that it has not acknowledged by then.
    fn stop(self: Box<Self>, _grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// The parts of the deduplication IDs that come from the relay's stored state. A receiver must not
/// take an event for a duplicate of one from another scope.
#[derive(Clone, Debug, Default)]
pub struct DeduplicationScope {
    /// A random text that distinguishes this relay from those of other databases, or `None` if the
    /// relay has stored none.
    pub salt: Option<String>,
    /// How often `pgoutbox recover` has requested a table's processed rows again, by schema and
    /// then by table name.
    pub recoveries: BTreeMap<String, BTreeMap<String, u32>>,
}
