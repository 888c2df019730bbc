//! Defines the histories of the core's simulation: their settings and their actions.
//!
//! Histories are generated from a seed, or scripted in a test. Items marked "Never generated" occur
//! only in scripts. An action that does not apply does nothing, so a failing history can be shrunk
//! by removing any of its actions.
//!
//! The *standby* here is the database's synchronous standby server.

use std::fmt;

#[derive(Clone, Debug)]
pub struct History {
    pub settings: Vec<Setting>,
    pub actions: Vec<Action>,
}

/// Formats the history as a call of `replay`, which can be pasted into a regression test to run it
/// again.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replay(&{:?}, &{:?});", self.settings, self.actions)
    }
}

/// A deviation from the default configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Setting {
    /// Sets the routes' policy `refused`, for rejected events, to this value.
    Refused(&'static str),
    /// The routes send rejected events to a dead-letter topic.
    DeadLetterTopic,
    /// The route of this topic has `refused: halt`, whatever the policy of the others. Never
    /// generated.
    HaltingRoute(Topic),
    /// Sets `parking.max_attempts` to [`MAX_ATTEMPTS`].
    AttemptLimit,
    /// Sets the policy `on_unmatched`, for events without a route, to this value.
    OnUnmatched(&'static str),
    /// The window holds 4 events instead of 64.
    SmallWindow,
    /// Sets `parking.max_events` to 3.
    SmallStore,
    /// Sets `parking.max_events` to 2,000, so that a key can have more parked events than the relay
    /// reads back at once. Never generated.
    MediumStore,
    /// Sets `max_rate` to 20 events per second.
    RateLimit,
    /// The Kafka client is faulty: it reports events as purged from its queue, and sends them
    /// anyway. Never generated.
    LeakyClient,
    /// A resend starts sending without waiting until the table's existing rows are confirmed. This
    /// lets a short history mix first deliveries with resent events. Never generated.
    ResendDuringBacklog,
    /// The store keeps receipts.
    Receipts,
    /// A webhook takes RabbitMQ's place. It has a limit on concurrent requests, can fail with an
    /// unknown outcome, and deduplicates resent events.
    Webhook,
    /// With [`Setting::Webhook`], that sink sends several events in one request, like the sink for
    /// an SQS FIFO queue.
    RequestBatches,
    /// The payloads' JSON Schema is in a registry, which has two versions of it. A relay process
    /// knows only the first version until it refreshes the schema.
    Registry,
    /// The relay parks events once an outage has lasted too long, as when the database limits the
    /// age of its WAL. The WAL budget is unlimited.
    MaxOutage,
    /// Kafka's client sends batches with sequence numbers, and its broker forgets a producer whose
    /// last record is two hours old.
    KafkaBatches,
    /// With [`Setting::KafkaBatches`], the broker forgets a producer after this many minutes
    /// instead. Never generated.
    ProducerExpiryMinutes(u32),
    /// Kafka's client reads the tails of its partitions, to find what an earlier session has sent.
    /// Commit times then follow the simulated clock.
    KafkaTails,
}

/// The limit of [`Setting::AttemptLimit`].
pub const MAX_ATTEMPTS: u32 = 2;

/// An error after which Kafka's client retries a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchError {
    NotLeader,
    /// The leader writes the batch, but its replicas do not confirm that in time.
    TimedOutAfterAppend,
}

/// What goes wrong when Kafka's client reads the tail of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TailFault {
    Hangs,
    Fails,
    /// The relay lacks the ACL `Read`.
    Denied,
    /// The last record is not readable, as behind another producer's open transaction.
    EndsEarly,
    TooFewReplicas,
}

impl TailFault {
    pub const ALL: [Self; 5] =
        [Self::Hangs, Self::Fails, Self::Denied, Self::EndsEarly, Self::TooFewReplicas];
}

/// How a destination misbehaves while its broker is up. Kafka only hangs or is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Degradation {
    Hangs,
    Slow,
    Throttles,
    /// The destination fails the events of this key and of all higher keys.
    FailsKeys(Key),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Broker {
    Kafka,
    RabbitMq,
}

/// Initially, topics 0 and 1 belong to Kafka; 2 and 3 stand for RabbitMQ exchanges.
pub type Topic = usize;
pub const TOPIC_COUNT: usize = 4;

impl Broker {
    pub const ALL: [Self; 2] = [Self::Kafka, Self::RabbitMq];

    /// Returns the broker to which the topic is routed initially.
    pub fn of_topic(topic: Topic) -> Self {
        Self::ALL[topic / 2]
    }
}

/// An event's aggregate ID, from 0 to 3, or [`NO_KEY`].
pub type Key = u8;
/// Stands for a NULL aggregate ID.
pub const NO_KEY: Key = 4;

/// How the router and the brokers treat an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Valid,
    /// The broker rejects it, until [`Action::AcceptPoison`].
    Poison,
    /// The sink's client rejects it without sending it, until [`Action::AcceptPoison`].
    Unsendable,
    /// The router rejects it, for one of two reasons: an event with an even ID exceeds
    /// `max_event_size`, and one with an odd ID violates the JSON Schema instead.
    Oversized,
    /// With [`Setting::Registry`], only the schema's second version accepts it.
    Evolved,
    /// No route matches it.
    Unmatched,
    /// Its route drops it.
    Filtered,
    /// A migration has replaced the column of its key, so its row has a column hold until
    /// [`ConfigEdit::SetFormerColumns`].
    Migrated,
}

/// One step of a history.
///
/// A `usize` without further explanation selects one of the items to which the action can apply,
/// such as the messages in flight. It is an index that wraps around, so every value is valid.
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
    /// Performs `RunSource`, `RunSink` for both sinks, and `RunStore`.
    Run,
    /// Commits the application's open transaction, and lets the core read as many changes as it
    /// accepts.
    RunSource,
    /// The broker answers the reads of tails, and stores and acknowledges every message in flight.
    /// The core then takes the sink's updates.
    RunSink(Broker),
    /// The store executes its pending jobs, and the core takes the answers.
    RunStore,

    /// A message in flight reaches the broker, which stores or rejects it.
    Write(Broker, usize),
    /// The broker acknowledges a message that it has stored.
    Ack(Broker, usize),
    /// Writes everything in flight, but acknowledges and reports only one message.
    AckOnly(Broker, usize),
    /// RabbitMQ nacks a message.
    Nack(usize),
    /// Kafka answers a batch with an error. This and the next two actions need
    /// [`Setting::KafkaBatches`].
    FailBatch(usize, BatchError),
    /// From now on, records are this many minutes old when Kafka's client gets them.
    Backdate(u32),
    /// The broker forgets the producer however recent its records are, which the sink cannot
    /// foresee. Never generated.
    EvictProducer,
    /// Kafka answers one read of a tail. This and the next three actions need
    /// [`Setting::KafkaTails`].
    ReadTail(usize),
    /// Every read of a tail has this fault from now on.
    FailReads(TailFault),
    AllowReads,
    /// Sets whether Kafka's retention is so short that an event is late after a few seconds, and
    /// gets the send time as its timestamp.
    ShortenRetention(bool),
    /// The core takes the sinks' updates.
    Updates,
    ResetConnection(Broker),
    BrokerDown(Broker),
    BrokerUp(Broker),
    /// The broker denies access to the topic.
    Deny(Topic),
    /// The topic loses its replicas, or the queue its quorum.
    Unavailable(Topic),
    Degrade(Topic, Degradation),
    /// Checks that destinations are isolated: it degrades the topic, commits events to it, and
    /// asserts that healthy events are still delivered promptly. The check is skipped unless
    /// the relay is idle.
    Isolate(Topic, Degradation),
    /// Ends `Deny`, `Unavailable` and `Degrade`.
    Allow(Topic),
    /// Checks that an idle relay reports `blocked` and parks nothing in an outage. This broker's
    /// topics become unavailable, the other broker goes down, and this many events are committed.
    Outage(Broker, u8),
    /// Runs `Outage`, and then exceeds the WAL budget. The confirmed position must pass every
    /// event. If the flag is set, both brokers are down.
    LongOutage(Broker, u8, bool),
    /// Other tables write this many bytes of WAL.
    OtherWal(u64),
    /// The confirmed position must have passed every event. Never generated.
    ExpectConfirmed,
    /// The sink must have this many unacknowledged messages. Never generated.
    ExpectInFlight(Broker, usize),
    /// Delivers everything that waits, and checks that every key and the confirmed position keep
    /// moving. Never generated.
    ExpectSteadyCatchUp,
    /// Kafka must have stored exactly the events with these IDs, in this order. Never generated.
    ExpectRecords(&'static [usize]),
    /// The store must have exactly this many rows. Never generated.
    ExpectStored(usize),
    /// The relay's latest status must have the state with this name. Never generated.
    ExpectState(&'static str),
    /// Sets whether events of the kinds `Poison` and `Unsendable` are accepted.
    AcceptPoison(bool),
    AddPartition,
    /// Starts a refresh of the schema if one is due, or else answers the pending one.
    RefreshSchema,
    /// Like `RefreshSchema`, but the registry refuses the pending refresh.
    FailSchemaRefresh,
    /// Adds or removes a latest schema version with an encryption rule. A restart of the relay also
    /// removes it.
    SetEncryptionRule(bool),

    /// The store executes its next job.
    Execute(Execution),
    /// The core takes the store's next answer.
    Answer,
    /// The store queues an answer which says that all its writes so far are durable. This does
    /// nothing while the standby is lost.
    ReportDurable,

    /// An operator pauses the broker's sink.
    Pause(Broker),
    Resume(Broker),
    /// An operator makes the relay reread the store's content.
    Refresh,
    /// An operator retries all parked events.
    RetryAll,
    /// An operator retries one rejected or stored event.
    Retry(usize),
    /// An operator skips one rejected or stored event.
    Skip(usize),
    /// An operator erases one rejected or stored event, which may be skipped already.
    Erase(usize),
    /// An operator skips the unroutable events, and dead letters that fill a small store.
    SkipUndeliverable,
    /// Starts or continues a resend. The number has two uses, so that one random value can vary
    /// both cases:
    ///
    /// - If no resend is running, an even number requests a resend of the key with that number, and
    ///   an odd number a resend of all keys.
    /// - A running resend advances by some steps. A higher number gives more steps.
    Resend(Key),
    CancelResend,
    FailResendQuery,
    /// The application deletes the nth newest row during a resend.
    DeleteRow(usize),
    /// Commits begin to wait for a synchronous standby. The slot streams them, but queries do not
    /// see them.
    LoseStandby,
    RestoreStandby,

    /// The source reports that its stream has ended.
    LoseSource,
    /// The relay is told to disconnect from its source.
    Disconnect,
    Stop,
    /// The relay stops its session for a standby, which takes over while this process keeps
    /// running.
    MakeWay,
    Crash,
    /// The process freezes and another takes over. The first resumes when the second exits.
    Takeover,
    /// Another process takes over as early as it can, while this one keeps running. As with
    /// `Takeover`, this one's next action follows its successor's exit.
    Supersede(Loss),
    /// Restarts the process with a changed configuration, unless a superseded process is alive.
    Reconfigure(ConfigEdit),
    /// Starts a session that reads up to this many unconfirmed events from their table instead of
    /// the WAL.
    ReadTable(usize),
    /// Ends all faults, and resumes the paused sinks.
    Heal,
}

impl Action {
    /// Returns whether the action counts as a fault, which means that it might keep a resend from
    /// reaching a key's newest event. Even `Wait` counts, because a request may time out
    /// meanwhile.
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
                | Self::Updates
                | Self::AcceptPoison(_)
                | Self::Execute(Execution::Complete)
                | Self::Answer
                | Self::ReportDurable
                | Self::Resend(_)
        )
    }
}

/// How a running relay loses its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Its connection hangs, and its ownership expires.
    Expiry,
    /// Its connection is closed.
    Disconnection,
}

/// A change of the configuration. Repeating it undoes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigEdit {
    RenameSinks,
    /// Routes the topic to the other broker.
    MoveRoute(Topic),
    RemoveRoute(Topic),
    /// Removes the aggregate type from the ordering key.
    ChangeKey,
    /// Names the column that has the key of [`Kind::Migrated`] events, which releases them.
    SetFormerColumns,
}

/// The outcome of a store job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    Complete,
    /// Fails without an effect.
    Failed,
    /// Commits, but the connection is lost before the result arrives.
    Uncertain,
    /// Succeeds in part. A job that reads parked events returns only one. A job that parks events
    /// omits the oversized ones: their payloads are not in memory, and it does not find the
    /// outbox rows from which to copy them.
    Partial,
    /// A job that parks events omits the first of them, as if another event were already stored at
    /// the same place. Never generated.
    OmitsFirst,
}
