//! What all sinks have in common.
//!
//! A sink is handed events in order ([`SinkClient::enqueue`]) and reports through a [`Mailbox`], in batches and
//! in any order. `enqueue` never waits: it takes as many events as there is room for. A sink never sends
//! an event again by itself after it has reported it: what to send, and when, is decided by the relay
//! with [`crate::relay::core::order`].
//!
//! ```text
//!  relay ── enqueue ──▶ sink ──▶ broker client ──▶ broker
//!    ▲                                               │
//!    └──── Mailbox: Report::Outcome, Report::Reset ◀─┘
//! ```

#[cfg(test)]
mod pasted;
pub mod kafka;
pub mod mailbox;
pub mod null;
pub mod rabbitmq;
mod request;
mod http;
#[cfg(feature = "nats")]
mod nats;
pub mod stdout;
mod fault;
pub mod start;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::BuildHasher;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::primitives::failure::Failure;
use crate::routing::RoutedEvent;
pub use kafka::{ClusterIdentity, MAX_IN_FLIGHT};
pub use mailbox::Mailbox;

/// The code of a message that RabbitMQ returned because no queue is bound for it. The class is `Transient` if the sink is
/// about to declare such a queue.
pub const NO_ROUTE: &str = "NO_ROUTE";

/// Number of a delivery (one event to one sink), given by the relay in commit order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId(pub u64);

/// What a sink sends in order: events of one lane never overtake each other.
///
/// For Kafka a topic's partition; for RabbitMQ the hash of the ordering key, or a lane of its own for an
/// event without one. Two events of one ordering key and destination are always in one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lane(pub u64);

/// How many events of one lane a sink may be handed at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lanes {
    /// Any number: everything leaves in the order in which it came.
    Unlimited,
    /// As [`Pace`] says.
    SlowStart,
    /// This many, at least one. There are as many lanes as there are ordering keys, and an empty one is
    /// forgotten.
    Fixed(usize),
}

/// The place of a record in its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordOffset {
    pub partition: u32,
    pub offset: u64,
}

/// How a delivery ended. One that may or may not have been written has no outcome: a [`Report::Reset`]
/// follows, after which it is sent again.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The broker has stored it.
    Acknowledged,
    /// The same, for a broker that says where.
    Appended(RecordOffset),
    /// The broker does not have it, and would not take it now (a nack, no route). It alone is sent again
    /// after a pause, so only a sink with [`Lanes::Fixed`] may report this.
    Returned(Failure),
    /// The broker does not have it, and another try at once would change nothing. The failure's class says whether
    /// the event itself is to blame.
    Rejected(Failure),
}

/// How many events of one lane may be with the broker at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// One per lane until its first ack, then as many as there is room for.
    SlowStart,
    /// Always one per lane: a refusal then names its event.
    OneByOne,
}

/// One thing that a sink reports to the relay.
#[derive(Clone, Debug)]
pub enum Report {
    Outcome(DeliveryId, Outcome),
    /// Nothing is with the broker client any more: every delivery that was handed over and has not been
    /// reported as `Acknowledged` or `Rejected` must be handed over again, in order, at this pace. If
    /// nothing is out, only the pace changes. Acks before the reset do not count as a lane's first ack
    /// after it.
    ///
    /// The broker may have those deliveries, unless [`Report::Withdrawn`] named them.
    Reset(Pace),
    /// Precedes a reset: the broker does not have these deliveries, and will never receive them.
    Withdrawn(Vec<DeliveryId>),
    /// `enqueue` may take something again, after it took less than it was given.
    Room,
    /// [`SinkClient::lane`] may now give another answer for events that wait in this lane (a topic's partitions
    /// became known, or a closed topic takes events again): ask again.
    Relane(Lane),
    /// A destination (or, with `None`, the whole sink) is blocked; replaces an earlier report for the same
    /// destination. The failure's class says whether the relay is `blocked` or `halted` by it.
    Blocked {
        destination: Option<String>,
        failure: Failure,
    },
    Unblocked {
        destination: Option<String>,
    },
    /// A partition of `destination` hangs. Its circuit breaker is open until its next acknowledgement.
    Stalled {
        lane: Lane,
        destination: String,
        failure: Failure,
    },
}

pub type Sink = Box<dyn SinkClient>;

/// What a trial start has learned, for `check`.
#[derive(Clone, Debug, Default)]
pub struct TrialDetails {
    /// What `run` would create, in words.
    pub missing: Vec<String>,
    /// The largest message body that the broker takes, in bytes, if that is the same for all.
    pub largest: Option<usize>,
    pub warnings: Vec<Failure>,
    /// Limits of the broker's deployment that no destination can avoid. They are reported without a warning.
    pub notes: Vec<Failure>,
}

/// A running sink.
pub trait SinkClient: Debug + Send + Sync {
    /// The lane in which `event` must keep its order, and whether events of that lane may be handed over
    /// now. By default each ordering key is a lane, as is each event without one.
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        let own = || foldhash::fast::FixedState::default().hash_one(&event.id);
        (Lane(event.ordering_key.unwrap_or_else(own)), true)
    }

    /// Whether events would have other lanes from now on (a topic has more partitions). They keep theirs
    /// until [`SinkClient::take_new_lanes`].
    fn has_new_lanes(&self) -> bool {
        false
    }

    /// Tells the sink that a restart would repeat only the events that were read within the last `age`.
    fn set_unconfirmed_age(&mut self, _age: Duration) {}

    /// Topics whose partitions changed a short time ago, so that keys have moved.
    fn changed_topics(&self) -> Vec<String> {
        Vec::new()
    }

    /// Topics that lost their records a short time ago.
    fn recreated_topics(&self) -> Vec<String> {
        Vec::new()
    }

    /// The Kafka cluster that acknowledges the deliveries, for their receipts.
    fn cluster(&self) -> Option<&ClusterIdentity> {
        None
    }

    /// Gives events their new lanes. Call it only before everything that is not confirmed is handed over
    /// again from the beginning: otherwise an event could come after later ones of its key.
    fn take_new_lanes(&mut self) {}

    /// How many events of one lane it may be handed at once.
    fn lanes(&self) -> Lanes;

    /// The most requests in flight, which the relay shares among destinations. Requires `Lanes::Fixed(1)`.
    fn concurrency(&self) -> Option<usize> {
        None
    }

    /// Whether the receiver may discard an event that it has already received.
    fn deduplicates(&self) -> bool {
        false
    }

    /// The connections to each broker, which adaptive batching fills. It changes only with a [`Report::Reset`].
    fn connections(&self) -> usize {
        1
    }

    /// Called at the start of each session.
    fn set_recoveries(&mut self, _: &Recoveries) {}

    /// Describes the quota that the broker is enforcing, if any.
    fn throttling(&self) -> Option<String> {
        None
    }

    /// The window is full. Withdraws the deliveries of [stalled](Report::Stalled) lanes once they have timed out.
    fn withdraw_stalled(&mut self) {}

    /// Hands one event over, in the lane that [`SinkClient::lane`] gave it. `false`: there is no room now, and a
    /// [`Report::Room`] or [`Report::Reset`] follows.
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool;

    /// Says that everything there is for now has been handed over.
    fn seal(&mut self) {}

    /// Ends every backoff, because an operator has fixed something. Called before the events to retry are handed over.
    fn hurry(&mut self) {}

    /// Withdraws all deliveries from the client, so that they can be parked or skipped. A [`Report::Reset`] follows once
    /// the client will transmit none of them again; the broker can still store what was transmitted before.
    ///
    /// Only for a sink that is unreachable or blocked as a whole. It accepts nothing until the broker answers again, and
    /// then reports [`Report::Room`]. A sink that holds no deliveries does nothing.
    fn give_back(&mut self) {}

    fn trial_details(&self) -> TrialDetails {
        TrialDetails::default()
    }

    /// Sends what was handed over, for at most `grace`, and closes. What has not been acknowledged by then
    /// may or may not be with the broker.
    fn stop(self: Box<Self>, _grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// By schema and table: how often `recover` has asked for published rows again.
pub type Recoveries = BTreeMap<String, BTreeMap<String, u32>>;
