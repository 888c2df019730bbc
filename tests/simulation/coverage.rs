//! Counts the histories that reach each situation, so that a generator that no longer reaches one fails the test.

use std::fmt;

macro_rules! situations {
    ($($name:ident),* $(,)?) => {
        #[derive(Clone, Copy, Debug)]
        pub enum Reached { $($name),* }
        const ALL: &[Reached] = &[$(Reached::$name),*];
    };
}

situations! {
    Duplicate, ReorderedAck, AckAfterGiveBack, Nack, ResetInFlight, SinkFull, DeniedTopic, DeadLetterSent, NewPartition,
    Parked, ParkedUnroutable, HaltedCopy, DeadLetterStored, Discarded, DeliveredFromStore, FailedJob, UncertainWrite,
    MissingRow, Fenced, Skipped, Retried, ResendChecked, ResendCaughtUp, WindowFull, CrashWithPendingJob,
    WriteAfterTakeover, CleanStop, Reconnect, Rerouted, UnroutedAndRouted, TableReadParked, TableReadBeforeParked,
    Outage, Lookahead, Withdrawn, SkippedInDoubt,
}

#[derive(Debug)]
pub struct Coverage([u64; ALL.len()]);

impl Default for Coverage {
    fn default() -> Self {
        Self([0; ALL.len()])
    }
}

impl Coverage {
    pub fn mark(&mut self, situation: Reached) {
        self.mark_if(situation, true);
    }

    pub fn mark_if(&mut self, situation: Reached, is_reached: bool) {
        self.0[situation as usize] |= u64::from(is_reached);
    }

    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }

    pub fn assert_each_at_least(&self, minimum: u64) {
        for (situation, count) in ALL.iter().zip(self.0) {
            assert!(count >= minimum, "only {count} histories reached {situation:?}");
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ALL.iter()
            .zip(self.0)
            .try_for_each(|(situation, count)| writeln!(f, "{count:>9} {situation:?}"))
    }
}
