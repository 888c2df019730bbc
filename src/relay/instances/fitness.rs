//! Decides whether this instance is worse than another one, from the results of their sink tests.
//!
//! A fault alone says little, because an outage gives it to every instance. So an instance that has
//! never *passed* a test, by finding no fault, compares its faults with those of its *references*.
//! The reference is the active instance or, until that has a test result, each standby that has
//! passed. A fault is *shared* if the references have it too.
//!
//! | From | When | To |
//! |---|---|---|
//! | `Untested` | A test finds a fault | `NotYetCompared` |
//! | `Untested`, `NotYetCompared` | The instance takes over | `Fit` |
//! | `NotYetCompared` | A reference lacks the fault | `Worse` |
//! | `Fit`, but never passed | A reference lacks the fault both before and after a test | `Worse` |
//! | Any | The instance passes, or all its faults are shared | `Fit` |

use super::roster::InstanceEntry;

/// The results of this process's sink tests, and what follows from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SinkTestHistory {
    /// Whether a test has ever found no fault. Any later fault then counts as an outage.
    pub has_passed: bool,
    pub fitness: Fitness,
    has_run_session: bool,
    /// The result of the latest test. It is `None` while no tests run, because the other instances
    /// must not compare themselves with an old result.
    faults: Option<Vec<TestedFault>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Fitness {
    #[default]
    Untested,
    /// No other instance is known to deliver better.
    Fit,
    /// The instance has this fault, and no reference has been tested yet.
    NotYetCompared(TestedFault),
    Worse(UnsharedFault),
}

/// A fault that a sink test has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestedFault {
    pub sink: String,
    /// Identifies the fault across instances.
    pub digest: String,
    pub error: String,
    pub fix: Option<String>,
}

/// A fault that this instance has, and a reference lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsharedFault {
    pub fault: TestedFault,
    /// The name of that reference.
    pub better_instance: String,
}

impl UnsharedFault {
    pub fn describe(&self) -> String {
        format!("sink `{}` fails here, but not on `{}`", self.fault.sink, self.better_instance)
    }
}

impl SinkTestHistory {
    /// Whether this instance should test its sinks, for its own fitness or as a reference.
    /// `is_waiting` says that another process owns the stream, even if `others` does not list it.
    pub(in crate::relay) fn needs_test(&self, others: &[InstanceEntry], is_waiting: bool) -> bool {
        let is_suspect = matches!(self.fitness, Fitness::NotYetCompared(_) | Fitness::Worse(_));
        let needs_own_result = !self.has_passed && (is_waiting || is_suspect || !others.is_empty());
        let needs_reference = |other: &InstanceEntry| {
            !other.has_passed && other.faults.as_ref().is_some_and(|faults| !faults.is_empty())
        };
        needs_own_result || others.iter().any(needs_reference)
    }

    /// Records the result of a test. The other instances are given as they were at its start and
    /// at its end.
    pub(in crate::relay) fn record_test(
        &mut self,
        faults: Vec<TestedFault>,
        others_before: &[InstanceEntry],
        others_after: &[InstanceEntry],
    ) {
        self.has_passed = self.has_passed || faults.is_empty();
        match (faults.first(), &self.fitness) {
            _ if self.has_passed => self.fitness = Fitness::Fit,
            (Some(fault), Fitness::Untested | Fitness::NotYetCompared(_)) => {
                self.fitness = Fitness::NotYetCompared(fault.clone());
            }
            // When an outage ends, a reference may notice first. So a fit instance becomes worse
            // only if its fault persists in a test that began after the reference had recovered.
            (_, Fitness::Fit)
                if matches!(compare(&faults, others_before), Some(Fitness::Worse(_))) =>
            {
                self.fitness = compare(&faults, others_after).unwrap_or(Fitness::Fit);
            }
            _ => {}
        }
        self.faults = Some(faults);
        self.reconsider(others_after);
    }

    /// Repeats the comparison if this instance is not fit. Nothing changes while no reference has a
    /// test result.
    pub(in crate::relay) fn reconsider(&mut self, others: &[InstanceEntry]) {
        if self.fitness != Fitness::Fit
            && let Some(faults) = &self.faults
            && let Some(fitness) = compare(faults, others)
        {
            self.fitness = fitness;
        }
    }

    pub(in crate::relay) fn stop_testing(&mut self) {
        self.faults = None;
    }

    /// Records that this instance has taken the stream. It is presumed fit unless it is known to be
    /// worse.
    pub(in crate::relay) fn record_session(&mut self) {
        self.has_run_session = true;
        if !matches!(self.fitness, Fitness::Worse(_)) {
            self.fitness = Fitness::Fit;
        }
    }

    /// Whether this instance is fit although it has faults.
    pub(in crate::relay) fn shares_outage(&self) -> bool {
        self.fitness == Fitness::Fit && self.faults.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Whether this instance should leave the stream to one of the `others`. `config_digest` is the
    /// hash of its own configuration. See
    /// [`InstanceChannel::must_yield`](super::InstanceChannel::must_yield).
    pub(super) fn must_yield(&self, config_digest: &str, others: &[InstanceEntry]) -> bool {
        match self.fitness {
            Fitness::Fit => false,
            // A relay that restarts after a crash must not wait for its own predecessor, so it
            // yields only to an instance with another configuration.
            Fitness::Untested | Fitness::NotYetCompared(_) => {
                others.iter().any(|other| other.config_digest != config_digest)
            }
            // An instance that was already left to deliver alone reconnects without delay. Any
            // other worse instance waits for a while, even if the roster is empty at the moment.
            Fitness::Worse(_) => !self.has_run_session || !others.is_empty(),
        }
    }

    pub(super) fn fault_digests(&self) -> Option<Vec<String>> {
        let faults = self.faults.as_ref()?;
        Some(faults.iter().map(|fault| fault.digest.clone()).collect())
    }
}

/// Returns `Fit` or `Worse` for an instance with `faults`, or `None` if no reference has a test
/// result.
fn compare(faults: &[TestedFault], others: &[InstanceEntry]) -> Option<Fitness> {
    // The active instance is preferred, because a standby may have crashed and left an outdated
    // result.
    let has_active_result = others.iter().any(|other| other.is_active && other.faults.is_some());
    let is_reference =
        |other: &InstanceEntry| if has_active_result { other.is_active } else { other.has_passed };
    let mut fitness = None;
    for reference in others.iter().filter(|other| is_reference(other)) {
        let Some(shared) = &reference.faults else { continue };
        if let Some(fault) = faults.iter().find(|fault| !shared.contains(&fault.digest)) {
            let better_instance = reference.name.clone();
            return Some(Fitness::Worse(UnsharedFault { fault: fault.clone(), better_instance }));
        }
        fitness = Some(Fitness::Fit);
    }
    fitness
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "same";

    fn faults(digest: &str) -> Vec<TestedFault> {
        vec![TestedFault { digest: digest.to_owned(), ..TestedFault::default() }]
    }

    /// Returns a roster with an active instance whose test has found these faults.
    fn active_with(digests: &[&str]) -> Vec<InstanceEntry> {
        vec![InstanceEntry {
            is_active: true,
            config_digest: CONFIG.to_owned(),
            faults: Some(digests.iter().map(|&it| it.to_owned()).collect()),
            ..InstanceEntry::default()
        }]
    }

    fn tested_alone(digest: &str) -> SinkTestHistory {
        let mut history = SinkTestHistory::default();
        history.record_test(faults(digest), &[], &[]);
        history
    }

    #[test]
    fn a_fault_that_the_active_instance_lacks_makes_an_instance_worse_until_it_passes() {
        let mut history = tested_alone("typo");
        history.reconsider(&active_with(&["outage"]));
        // The instance stays worse when its reference disappears.
        history.reconsider(&[]);
        assert!(history.must_yield(CONFIG, &[]));

        // Once it has delivered alone, it no longer yields.
        history.record_session();
        assert!(matches!(history.fitness, Fitness::Worse(_)));
        assert!(!history.must_yield(CONFIG, &[]));

        history.record_test(Vec::new(), &[], &[]);
        assert_eq!(history.fitness, Fitness::Fit);
        assert!(!history.needs_test(&active_with(&[]), /* is_waiting */ true));
    }

    #[test]
    fn the_end_of_a_shared_outage_makes_no_instance_worse() {
        let [outage, healthy] = [active_with(&["outage"]), active_with(&[])];
        let mut history = tested_alone("outage");
        history.reconsider(&outage);
        assert!(history.shares_outage());

        // The active instance recovers during a test in which this one still finds the fault.
        history.reconsider(&healthy);
        history.record_test(faults("outage"), &outage, &healthy);
        assert_eq!(history.fitness, Fitness::Fit);

        // This fault has outlasted the outage.
        history.record_test(faults("outage"), &healthy, &healthy);
        assert!(matches!(history.fitness, Fitness::Worse(_)));
    }

    #[test]
    fn a_standby_is_a_reference_only_until_the_active_instance_has_a_result() {
        let crashed = InstanceEntry {
            has_passed: true,
            faults: Some(Vec::new()),
            ..InstanceEntry::default()
        };
        let mut others = vec![crashed];
        let mut history = tested_alone("outage");
        history.reconsider(&others);
        assert!(matches!(history.fitness, Fitness::Worse(_)));

        others.extend(active_with(&["outage"]));
        history.reconsider(&others);
        assert!(history.shares_outage());
    }

    #[test]
    fn an_uncompared_instance_yields_only_to_another_configuration() {
        let history = tested_alone("outage");
        assert!(!history.must_yield(CONFIG, &[]));
        assert!(!history.must_yield(CONFIG, &active_with(&[])));
        assert!(history.must_yield("changed", &active_with(&[])));
    }
}
