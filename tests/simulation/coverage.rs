//! Counts the histories that reach each situation, so that a generator that no longer reaches one fails the test.
//! Also counts the events that were exempted from a check.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

pub trait Situation: Copy + fmt::Debug + Send + 'static {
    const ALL: &[Self];
    fn index(self) -> usize;
}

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
    Duplicate, ReorderedAck, AckAfterGiveBack, Nack, ResetInFlight, SinkFull, DeniedTopic, DeadLetterSent, NewPartition,
    Parked, ParkedUnroutable, HaltedCopy, DeadLetterStored, Discarded, DeliveredFromStore, FailedJob, UncertainWrite,
    MissingRow, Fenced, Skipped, Retried, ResendChecked, ResendCaughtUp, WindowFull, CrashWithPendingJob,
    WriteAfterTakeover, CleanStop, Reconnect, CarriedReceipts, Rerouted, UnroutedAndRouted, TableReadParked, TableReadBeforeParked,
    Outage, Lookahead, Withdrawn, SkippedInDoubt, BreakerOpen, TimedOut, Isolated, ResendRestarted,
    KeyIncomplete, KeyRepaired, WalPressure, ParkingCapped, SlotReleased, ResendAwaitedVisibility, ResendAwaitedBacklog,
    ReconfiguredAfterTakeover, DurableAheadOfStream, ProducerExpired, OutOfOrderSequence, ImplicitAck, StaleBatches,
}

/// Why a check was not applied to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// A relay had sent the event before it was superseded, and the broker received it afterwards.
    InFlightAtTakeover,
    /// A superseded relay answered the request to skip the event.
    SkipAnsweredAfterTakeover,
    /// A key ends on this old event, which a superseded relay had in flight.
    LastRecordOfSupersededRelay,
    /// A key ends on this old event, and is listed for its destination.
    KeyListedAsIncomplete,
    /// The event arrived out of order, or its key ends on it. A resend had not finished that key when
    /// it listed the whole table as incomplete.
    TableListedAsIncomplete,
    /// The event may have arrived out of order, because Kafka had evicted its producer. Only scripted histories have evictions.
    ProducerEvicted,
}

#[derive(Debug)]
pub struct Coverage<S = Reached> {
    /// The number of histories, by the index of their situation.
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
    pub fn mark(&mut self, situation: S) {
        self.mark_if(situation, true);
    }

    pub fn mark_if(&mut self, situation: S, is_reached: bool) {
        self.histories[situation.index()] |= u64::from(is_reached);
    }

    pub fn exempt(&mut self, reason: Exemption, events: usize) {
        *self.exempted_events.entry(reason).or_default() += events;
    }

    pub fn add(&mut self, other: &Self) {
        self.histories.iter_mut().zip(&other.histories).for_each(|(sum, count)| *sum += count);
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
