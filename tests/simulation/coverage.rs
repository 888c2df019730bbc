//! Counts how many histories reach each situation, such as a duplicate or a full window, and how
//! many events were exempted from a check.
//!
//! The simulations assert a minimum for each situation, so a generator that stops reaching one
//! fails the test.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

/// An enum of the situations that one simulation must reach.
pub trait Situation: Copy + fmt::Debug + Send + 'static {
    const ALL: &[Self];
    /// Returns the index of this situation in [`Self::ALL`].
    fn index(self) -> usize;
}

/// Defines the enum `Reached` with these variants, and implements [`Situation`] for it.
macro_rules! situations {
    ($($name:ident),* $(,)?) => {
        #[derive(Clone, Copy, Debug)]
        pub enum Reached { $($name),* }

        impl $crate::coverage::Situation for Reached {
            const ALL: &[Self] = &[$(Self::$name),*];

            fn index(self) -> usize {
                self as usize
            }
        }
    };
}
pub(crate) use situations;

situations! {
    // A broker stored an event twice, or acknowledged messages out of order.
    Duplicate, ReorderedAck,
    // An acknowledgment arrived after the relay had taken the events in flight back from the sink.
    AckAfterGiveBack,
    // A sink got a nack, lost its connection with events in flight, had no room, or was denied a
    // topic.
    Nack, ResetInFlight, SinkFull, DeniedTopic,
    // A dead letter reached its topic, or a session was reopened to use a new partition.
    DeadLetterSent, NewPartition,
    // The store held a parked event, a parked event without a route, a halted event (stored only
    // for operators to see), or a dead letter.
    Parked, ParkedUnroutable, HaltedCopy, DeadLetterStored,
    // A rejected event was dropped by policy, or a parked one was delivered.
    Discarded, DeliveredFromStore,
    // A store job failed, had an unknown outcome, or was fenced. With `MissingRow`, it could not
    // park an oversized event, because the outbox row from which it copies the payload was gone.
    FailedJob, UncertainWrite, MissingRow, Fenced,
    // An operator skipped, erased or retried an event.
    Skipped, Erased, Retried,
    // The check of a key's last record found a resent event.
    ResendChecked,
    // New events of a key arrived during its resend, which has to send them again after the old
    // ones.
    ResendCaughtUp,
    // The window was full, or the process crashed while a store job was pending.
    WindowFull, CrashWithPendingJob,
    // A broker stored a message from a relay after another process had taken over.
    WriteAfterTakeover,
    // The relay aborted messages in flight, or was superseded while it was running and had some.
    Aborted, SupersededInFlight,
    // A session ended because it was asked to stop, or because it lost its source.
    CleanStop, Reconnect,
    // A session ended for a standby, while one sink was down and another was not.
    MadeWayInPartialOutage,
    // A session lost its source before its receipts were stored, so they were carried over to the
    // next session.
    CarriedReceipts,
    // Parked events got new routes, or one key had parked events both with and without a route.
    Rerouted, UnroutedAndRouted,
    // A table read parked events, or began while later events were parked.
    TableReadParked, TableReadBeforeParked,
    // No destination accepted events, or the core probed the destinations behind a full window.
    Outage, Lookahead,
    // Unsent events were purged from a sink's client, or an operator who skipped events was warned
    // that they may have been delivered.
    Withdrawn, SkippedInDoubt,
    // A circuit breaker opened, a request timed out, or a check proved that a hanging, slow or
    // failing topic did not block other events.
    BreakerOpen, TimedOut, Isolated,
    // A resend resumed after an interruption, left a key incomplete, or completed such a key.
    ResendRestarted, KeyIncomplete, KeyRepaired,
    // The WAL budget forced parking, that parking filled the store, or it let the slot advance.
    WalPressure, ParkingCapped, SlotReleased,
    // A resend waited until its queries could see the commits that were already streamed, or until
    // earlier events were confirmed.
    ResendAwaitedVisibility, ResendAwaitedBacklog,
    // The configuration changed in a history in which one process had taken over from another.
    ReconfiguredAfterTakeover,
    // While the core awaited a barrier, the store reported a durable position ahead of the stream.
    DurableAheadOfStream,
    // Kafka expired a producer's state, or rejected a sequence number.
    ProducerExpired, OutOfOrderSequence,
    // librdkafka reported a failed batch as delivered because a later one had succeeded, or batches
    // were in flight for so long that the broker might have forgotten their producer.
    ImplicitAck, StaleBatches,
    // An event was found in the tail of its Kafka partition, or the read of a tail failed or took
    // too long.
    EventFound, TailReadFailed, TailReadTimedOut,
    // An event was sent again because its key's tail had a repeat, or was sent with the send time.
    RepeatInTail, LateRecord,
}

/// Why a check was not applied to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// A relay had sent the event before it froze, and the broker received it after a takeover.
    InFlightInFrozenRelay,
    /// A superseded relay answered the request to skip the event.
    SkipAnsweredAfterTakeover,
    /// A key ends on this old event, which a frozen relay had in flight.
    LastRecordOfFrozenRelay,
    /// A key ends on this old event, but a resend has listed the key as incomplete for that
    /// destination.
    KeyListedAsIncomplete,
    /// A resend stopped in the middle of this event's key, and recorded the whole table as
    /// incomplete instead of single keys. The event may therefore arrive out of order, or
    /// remain the last record of its key.
    TableListedAsIncomplete,
    /// The event may have arrived out of order, because Kafka had dropped its producer's sequence
    /// numbers without warning. That happens only in histories that a test spells out, and
    /// never in random ones.
    ProducerEvicted,
    /// The event was repeated because its key's records in the tail already had a repeat or a
    /// resent event.
    RepeatInTail,
    /// The event was repeated because it was held while a much later event started the read of its
    /// partition.
    OlderThanTail,
    /// The event was repeated, and is or was parked.
    RepeatOfParkedEvent,
    /// The event was repeated in an outage, where it may have been a lookahead probe.
    RepeatDuringLookahead,
    /// The record does not count as the last one of its key, which has since been found in another
    /// partition.
    LeftInFormerPartition,
}

/// The counts of one history, or the sum over many.
#[derive(Debug)]
pub struct Coverage<S = Reached> {
    /// How many histories reached each situation, in the order of [`Situation::ALL`].
    histories: Vec<u64>,
    exempted_events: BTreeMap<Exemption, usize>,
    situations: PhantomData<S>,
}

impl<S: Situation> Default for Coverage<S> {
    fn default() -> Self {
        Self {
            histories: vec![0; S::ALL.len()],
            exempted_events: BTreeMap::new(),
            situations: PhantomData,
        }
    }
}

impl<S: Situation> Coverage<S> {
    /// Records that this history has reached the situation. Repeated calls count once.
    pub fn record(&mut self, situation: S) {
        self.record_if(situation, true);
    }

    pub fn record_if(&mut self, situation: S, is_reached: bool) {
        if is_reached {
            self.histories[situation.index()] = 1;
        }
    }

    pub fn has_reached(&self, situation: S) -> bool {
        self.histories[situation.index()] > 0
    }

    pub fn exempt(&mut self, reason: Exemption, events: usize) {
        *self.exempted_events.entry(reason).or_default() += events;
    }

    pub fn add(&mut self, other: &Self) {
        for (sum, count) in self.histories.iter_mut().zip(&other.histories) {
            *sum += count;
        }
        for (reason, events) in &other.exempted_events {
            self.exempt(*reason, *events);
        }
    }

    pub fn print_exemptions(&self) {
        for (reason, events) in &self.exempted_events {
            println!("{events:>9} events exempted: {reason:?}");
        }
    }

    pub fn assert_each_at_least(&self, minimum: u64) {
        for (situation, count) in S::ALL.iter().zip(&self.histories) {
            assert!(*count >= minimum, "only {count} histories reached {situation:?}");
        }
    }
}

impl<S: Situation> fmt::Display for Coverage<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        S::ALL
            .iter()
            .zip(&self.histories)
            .try_for_each(|(situation, count)| writeln!(f, "{count:>9} {situation:?}"))
    }
}
