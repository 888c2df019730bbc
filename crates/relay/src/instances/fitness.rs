//! Decides whether this instance is worse than another one, from their latest sink tests.
//!
//! A fault alone says little, because an outage gives it to every instance. So an instance is
//! *worse* only if it has a fault that the active instance lacks, or if another instance's faults
//! are a strict subset of its own. A worse standby is not ready, and a worse active instance *makes
//! way*: it stops its session, so that a better standby takes over.
//!
//! | From | When | To |
//! |---|---|---|
//! | `Untested` | A test finds a fault | `NotYetCompared` |
//! | `Untested`, `NotYetCompared` | The instance takes over | `Fit` |
//! | `NotYetCompared` | Another instance is better | `Worse` |
//! | `Fit` | Another instance has been better for [`PATIENCE`] | `Worse` |
//! | Any | A test finds no fault, or a comparison finds no better instance | `Fit` |
//!
//! Equal faults move nothing, and a strict subset cannot hold in both directions, so the stream
//! does not move back and forth during an outage.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::sabotage;
use tokio::time::Instant;

use super::roster::{FaultId, InstanceEntry};
use crate::ownership::Ownership;

/// How long a difference between the instances must last before it counts, because they notice the
/// beginning and the end of a shared outage at different times.
const PATIENCE: Duration = Duration::from_secs(20);

/// Derives this instance's [`Fitness`] from its sink tests and from those of the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FitnessTracker {
    pub fitness: Fitness,
    /// Whether the sinks should be tested now.
    pub needs_test: bool,
    /// The result of the latest test. It is `None` while no tests run, because the other instances
    /// must not compare themselves with an old result.
    faults: Option<Vec<TestedFault>>,
    /// Since when every comparison has found a better instance.
    behind_since: Option<Instant>,
    /// Since when each sink of the running session has been down without interruption.
    down_since: BTreeMap<String, Instant>,
    /// Whether this instance has been active, and has seen no other instance since.
    is_left_alone: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    #[default]
    Untested,
    /// No other instance is known to deliver better.
    Fit,
    /// The instance has this fault, and no other instance has a comparable result yet.
    NotYetCompared(TestedFault),
    Worse(UnsharedFault),
}

/// A fault that a sink test has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestedFault {
    pub id: FaultId,
    pub error: String,
    pub fix: Option<String>,
}

/// A fault that this instance has, and a better one lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsharedFault {
    pub fault: TestedFault,
    /// The name of that better instance.
    pub better_instance: String,
}

impl UnsharedFault {
    pub fn describe(&self) -> String {
        format!("sink `{}` fails here, but not on `{}`", self.fault.id.sink, self.better_instance)
    }
}

/// What this instance knows at one moment, apart from the results of its own tests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation<'a> {
    pub others: &'a [InstanceEntry],
    pub ownership: &'a Ownership,
    /// The names of this instance's sinks that accept no events, and are not paused.
    pub down_sinks: &'a [String],
    pub now: Instant,
}

impl FitnessTracker {
    /// Records the result of a test. The next [observation](Self::observe) compares it.
    pub(super) fn record_test(&mut self, faults: Vec<TestedFault>) {
        match (faults.first(), &self.fitness) {
            (None, _) => {
                self.fitness = Fitness::Fit;
                self.behind_since = None;
            }
            (Some(fault), Fitness::Untested | Fitness::NotYetCompared(_)) => {
                self.fitness = Fitness::NotYetCompared(fault.clone());
            }
            (Some(_), Fitness::Fit | Fitness::Worse(_)) => {}
        }
        self.faults = Some(faults);
    }

    /// Updates the fitness, and decides whether tests are needed.
    pub(super) fn observe(&mut self, observation: Observation<'_>) {
        let Observation { others, ownership, down_sinks, now } = observation;
        let is_active = ownership.is_owner();
        self.is_left_alone = others.is_empty() && (is_active || self.is_left_alone);

        self.down_since.retain(|sink, _| is_active && down_sinks.contains(sink));
        if is_active {
            for sink in down_sinks {
                self.down_since.entry(sink.clone()).or_insert(now);
            }
        }

        // An instance that has taken the stream is presumed fit unless it is known to be worse.
        if is_active && !matches!(self.fitness, Fitness::Worse(_)) {
            self.fitness = Fitness::Fit;
        }
        self.needs_test = self.is_test_needed(observation);
        if !self.needs_test {
            self.faults = None;
        }

        let verdict = self.faults.as_ref().and_then(|faults| compare(faults, others, is_active));
        self.apply_verdict(verdict, now);
    }

    /// Whether this instance is fit although it has faults.
    pub(crate) fn shares_outage(&self) -> bool {
        self.fitness == Fitness::Fit && self.has_faults()
    }

    /// Whether this instance should leave a free stream to one of the `others`. `config_digest` is
    /// the hash of its own configuration.
    pub(super) fn must_yield(&self, config_digest: &str, others: &[InstanceEntry]) -> bool {
        match self.fitness {
            Fitness::Fit => false,
            // A relay that restarts after a crash must not wait for its own predecessor, so it
            // yields only to an instance with another configuration.
            Fitness::Untested | Fitness::NotYetCompared(_) => {
                others.iter().any(|other| other.config_digest != config_digest)
            }
            // An instance that was left to deliver alone reconnects without delay. Any other waits
            // even if the roster is empty, because the better instance may be restarting.
            Fitness::Worse(_) => !self.is_left_alone,
        }
    }

    /// Returns why this active instance should make way now, if it should. One of its sinks must
    /// have been down for [`PATIENCE`], and must work on a standby that has no other fault, and
    /// that [can replace](InstanceEntry::can_replace) an instance with `config_digest`.
    pub(super) fn reason_to_make_way(
        &self,
        config_digest: &str,
        others: &[InstanceEntry],
        now: Instant,
    ) -> Option<UnsharedFault> {
        let (Fitness::Worse(_), Some(faults)) = (&self.fitness, &self.faults) else { return None };
        let stays_down = |fault: &TestedFault| {
            self.down_since.get(&fault.id.sink).is_some_and(|since| now >= *since + patience())
        };

        for standby in others {
            if standby.can_replace(config_digest)
                && let Some(theirs) = standby.tested_faults()
                && is_subset(&theirs, faults)
                && let Some(fault) =
                    faults.iter().find(|fault| !fault.id.is_among(&theirs) && stays_down(fault))
            {
                let better_instance = standby.name.clone();
                return Some(UnsharedFault { fault: fault.clone(), better_instance });
            }
        }
        None
    }

    pub(super) fn fault_ids(&self) -> Option<Vec<FaultId>> {
        self.faults.as_deref().map(ids_of)
    }

    pub(super) fn has_faults(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| !faults.is_empty())
    }

    fn is_test_needed(&self, observation: Observation<'_>) -> bool {
        let Observation { others, ownership, down_sinks, .. } = observation;
        // A waiting instance knows of the stream's holder, even if that has no entry yet.
        let knows_of_others = !others.is_empty() || ownership.is_waiting();
        match self.fitness {
            Fitness::Untested => knows_of_others,
            Fitness::NotYetCompared(_) | Fitness::Worse(_) => true,
            Fitness::Fit => {
                let is_any_down = !down_sinks.is_empty() || *ownership == Ownership::LacksBroker;
                let has_trouble = is_any_down || self.has_faults();
                knows_of_others && (has_trouble || others.iter().any(InstanceEntry::has_faults))
            }
        }
    }

    /// Adopts the result of a comparison. The fitness stands if there was nothing to compare with.
    fn apply_verdict(&mut self, verdict: Option<Fitness>, now: Instant) {
        if matches!(verdict, Some(Fitness::Worse(_))) {
            let behind_since = *self.behind_since.get_or_insert(now);
            if self.fitness == Fitness::Fit && now < behind_since + patience() {
                return;
            }
        } else {
            self.behind_since = None;
        }
        if let Some(verdict) = verdict {
            self.fitness = verdict;
        }
    }
}

/// Returns `Fit` or `Worse` for an instance with `faults`, or `None` if no other instance has a
/// comparable result.
fn compare(faults: &[TestedFault], others: &[InstanceEntry], is_active: bool) -> Option<Fitness> {
    let mut verdict = None;
    for other in others {
        let Some(theirs) = other.tested_faults() else { continue };
        match faults.iter().find(|fault| !fault.id.is_among(&theirs)) {
            None => verdict = Some(Fitness::Fit),
            Some(fault) if other.is_active || is_subset(&theirs, faults) => {
                let better_instance = other.name.clone();
                let unshared_fault = UnsharedFault { fault: fault.clone(), better_instance };
                return Some(Fitness::Worse(unshared_fault));
            }
            // Each has a fault that the other lacks, which counts in favour of the active instance.
            Some(_) if is_active => verdict = Some(Fitness::Fit),
            Some(_) => {}
        }
    }
    verdict
}

/// Whether an instance with the `own` faults has each of `theirs` too.
fn is_subset(theirs: &[FaultId], own: &[TestedFault]) -> bool {
    let own = ids_of(own);
    theirs.iter().all(|fault| fault.is_among(&own))
}

fn ids_of(faults: &[TestedFault]) -> Vec<FaultId> {
    faults.iter().map(|fault| fault.id.clone()).collect()
}

/// Returns [`PATIENCE`], which tests can shorten.
fn patience() -> Duration {
    PATIENCE.min(sabotage::max_wait().saturating_mul(2))
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod model;
