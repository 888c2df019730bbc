//! Counts the histories that reach each situation, so that a generator that no longer reaches one fails the test.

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
    KeyIncomplete, KeyRepaired, WalPressure, ParkingCapped, SlotReleased,
}

#[derive(Debug)]
pub struct Coverage<S = Reached>(Vec<u64>, PhantomData<S>);

impl<S: Situation> Default for Coverage<S> {
    fn default() -> Self {
        Self(vec![0; S::ALL.len()], PhantomData)
    }
}

impl<S: Situation> Coverage<S> {
    pub fn mark(&mut self, situation: S) {
        self.mark_if(situation, true);
    }

    pub fn mark_if(&mut self, situation: S, is_reached: bool) {
        self.0[situation.index()] |= u64::from(is_reached);
    }

    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(sum, count)| *sum += count);
    }

    pub fn assert_each_at_least(&self, minimum: u64) {
        for (situation, count) in S::ALL.iter().zip(&self.0) {
            assert!(*count >= minimum, "only {count} histories reached {situation:?}");
        }
    }
}

impl<S: Situation> fmt::Display for Coverage<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        S::ALL
            .iter()
            .zip(&self.0)
            .try_for_each(|(situation, count)| writeln!(f, "{count:>9} {situation:?}"))
    }
}
