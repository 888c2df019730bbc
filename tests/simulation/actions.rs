//! A history is a configuration and a list of actions. An action that does not apply does nothing, so any subsequence
//! of a history is a history too.

use std::fmt;

#[derive(Clone, Debug)]
pub struct History {
    pub settings: Vec<Setting>,
    pub actions: Vec<Action>,
}

/// Prints the body of a regression test.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replay(&{:?}, &{:?});", self.settings, self.actions)
    }
}

/// A deviation from the default configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Setting {
    Refused(&'static str),
    DeadLetterTopic,
    /// The route of this topic has `refused: halt`, whatever the policy of the others. Never generated.
    HaltingRoute(Topic),
    AttemptLimit,
    OnUnmatched(&'static str),
    SmallWindow,
    SmallStore,
    /// Sets `parking.max_events` to 2,000, which is several pages of a key. Never generated.
    MediumStore,
    RateLimit,
    /// A faulty Kafka client, which reports events as withdrawn and sends them anyway. Never generated.
    LeakyClient,
    /// The resender does not wait for the table's backlog, which lets a short history mix live and resent events.
    /// Never generated.
    ResendDuringBacklog,
    Receipts,
    /// A webhook takes RabbitMQ's place. It has request slots, ambiguous failures, and deduplicates resent events.
    Webhook,
    /// The JSON Schema is in a registry. Each process starts with its first version.
    Registry,
    /// Kafka's client sends batches with sequence numbers, and its broker forgets a producer whose last record is two hours old.
    KafkaBatches,
    /// That broker forgets a producer after this many minutes instead. Never generated.
    ProducerExpiryMinutes(u32),
}

/// An error after which Kafka's client retries a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchError {
    NotLeader,
    /// The leader writes the batch, but its replicas do not confirm that in time.
    TimedOutAfterAppend,
}

/// How a destination misbehaves while its broker is up. Kafka only hangs or is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Degradation {
    Hangs,
    Slow,
    Throttles,
    /// It fails for the keys from this one up.
    FailsKeys(Key),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Broker {
    Kafka,
    RabbitMq,
}

/// Initially, topics 0 and 1 belong to Kafka; 2 and 3 stand for RabbitMQ exchanges.
pub type Topic = usize;
pub const TOPICS: usize = 4;

impl Broker {
    pub const ALL: [Self; 2] = [Self::Kafka, Self::RabbitMq];

    pub fn of(topic: Topic) -> Self {
        Self::ALL[topic / 2]
    }
}

pub type Key = u8;
/// Stands for a NULL aggregate ID.
pub const NO_KEY: Key = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Valid,
    /// The broker rejects it, until [`Action::AcceptPoison`].
    Poison,
    /// The same, but the client rejects it without sending it.
    Unsendable,
    /// The router rejects it. An even ID is above `max_event_size`, and an odd one violates the JSON Schema.
    Oversized,
    /// With [`Setting::Registry`], only the schema's second version accepts it.
    Evolved,
    /// No route matches it.
    Unmatched,
    /// Its route drops it.
    Filtered,
}

/// A `usize` without further explanation selects among the candidates, modulo their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds an event to the application's open transaction.
    Insert(Key, Topic, Kind),
    Commit,
    /// The core reads up to this many changes, or a keepalive.
    Read(usize),
    /// The confirmed position reaches the slot.
    SavePosition,
    /// Advances the clock by this many milliseconds.
    Wait(u64),
    /// `RunSource`, `RunSink` for both sinks, and `RunStore`.
    Run,
    /// Commits, and reads as much as the core accepts.
    RunSource,
    /// Writes, acknowledges and reports everything in flight.
    RunSink(Broker),
    /// Executes and answers the pending jobs.
    RunStore,

    /// A message in flight reaches the broker, which stores or rejects it.
    Write(Broker, usize),
    Ack(Broker, usize),
    /// Writes everything in flight, but acknowledges and reports only one message.
    AckOnly(Broker, usize),
    /// RabbitMQ nacks a message.
    Nack(usize),
    /// Kafka answers a batch with an error. This and the next two actions need [`Setting::KafkaBatches`].
    FailBatch(usize, BatchError),
    /// From now on, records are this many minutes old when Kafka's client gets them.
    Backdate(u32),
    /// The broker forgets the producer however recent its records are, which the sink cannot foresee. Never generated.
    EvictProducer,
    /// The core takes the sinks' reports.
    Reports,
    ResetConnection(Broker),
    BrokerDown(Broker),
    BrokerUp(Broker),
    Deny(Topic),
    /// The topic loses its replicas, or the queue its quorum.
    Unavailable(Topic),
    Degrade(Topic, Degradation),
    /// If the relay is idle: degrades the topic under load, and checks that other events stay timely.
    Isolate(Topic, Degradation),
    /// Ends `Deny`, `Unavailable` and `Degrade`.
    Allow(Topic),
    /// If the relay is idle: all topics of this broker become unavailable, the other broker goes down, and this many
    /// events are committed. The relay must report `blocked` and park nothing.
    Outage(Broker, u8),
    /// The same, with this broker up or down, and then more WAL than the budget. The position must pass every event.
    LongOutage(Broker, u8, bool),
    /// Other tables write this many bytes of WAL.
    OtherWal(u64),
    /// The position must have passed every event. Never generated.
    ExpectConfirmed,
    /// The sink must have this many unacknowledged messages. Never generated.
    ExpectInFlight(Broker, usize),
    /// Delivers everything that waits, and checks that every key and the confirmed position keep moving. Never generated.
    ExpectSteadyCatchUp,
    /// The store must have exactly this many rows. Never generated.
    ExpectStored(usize),
    AcceptPoison(bool),
    AddPartition,
    /// Starts a refresh of the schema if one is due, or else answers the pending one.
    RefreshSchema,

    /// The store executes its next job.
    Execute(Execution),
    /// The core takes the store's next answer.
    Answer,
    /// The store finds that all writes so far are durable, and queues that answer. This needs the standby.
    ReportDurable,

    Refresh,
    RetryAll,
    Retry(usize),
    Skip(usize),
    /// Skips the events that only an operator can resolve.
    SkipUndeliverable,
    /// Requests a resend, or lets the open one take some steps.
    Resend(Key),
    CancelResend,
    FailResendQuery,
    /// The application deletes the nth newest row during a resend.
    DeleteRow(usize),
    /// Commits begin to wait for a synchronous standby. The slot streams them, but queries do not see them.
    LoseStandby,
    RestoreStandby,

    LoseSource,
    Disconnect,
    Stop,
    Crash,
    /// The process freezes and another takes over. The first resumes when the second exits.
    Takeover,
    /// Restarts the process with a changed configuration, unless another process is frozen.
    Reconfigure(Edit),
    /// Starts a session that reads up to this many unconfirmed events from their table instead of the WAL.
    ReadTable(usize),
    /// Ends all faults.
    Heal,
}

impl Action {
    /// Whether it can keep a resend from completing a key. A wait can, because a request may time out.
    pub fn is_fault(self) -> bool {
        !matches!(
            self,
            Self::Insert(_, _, Kind::Valid)
                | Self::Commit
                | Self::Read(_)
                | Self::SavePosition
                | Self::Run
                | Self::RunSource
                | Self::RunSink(_)
                | Self::RunStore
                | Self::Write(..)
                | Self::Ack(..)
                | Self::AckOnly(..)
                | Self::Reports
                | Self::AcceptPoison(_)
                | Self::Execute(Execution::Complete)
                | Self::Answer
                | Self::ReportDurable
                | Self::Resend(_)
        )
    }
}

/// A change of the configuration. Repeating it undoes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit {
    RenameSinks,
    MoveRoute(Topic),
    RemoveRoute(Topic),
    ChangeKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    Complete,
    /// Fails without an effect.
    Failed,
    /// Commits, but the connection is lost before the result arrives.
    Uncertain,
    /// A load has room for one event; a write does not find the rows of oversized events.
    Partial,
    /// A write omits its first event, as if another event's row had its place. Never generated.
    OmitsFirst,
}
