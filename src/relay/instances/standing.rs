//! Decides whether this instance is worse than another one, from the results of their sink tests.
//!
//! A fault alone says little, because an outage gives it to every instance. So an instance that has
//! never passed its test compares its faults with those of its *references*: the active instance
//! or, while no active one has a result, the standbys that have passed.
//!
//! ```text
//!  Untested ── fault ──▶ Doubtful ── a reference lacks it ──▶ Worse
//!     │                     │                                  │ ▲
//!     │ passes, or          │ passes, is shared,       passes, │ │ a reference lacks a
//!     │ takes over          │ or takes over       or is shared │ │ fault throughout a test
//!     ▼                     ▼                                  ▼ │
//!     └──────────────────────────── Fit ─────────────────────────┘
//! ```

use super::roster::InstanceEntry;

/// The results of this process's sink tests, and what follows from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Whether a test has ever found no fault. Any later fault then counts as an outage.
    pub has_passed: bool,
    pub verdict: Verdict,
    has_run_session: bool,
    /// The result of the latest test. It is `None` while no tests run, because the others must not
    /// compare themselves with an old result.
    faults: Option<Vec<TestedFault>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    #[default]
    Untested,
    /// No other instance is known to deliver better.
    Fit,
    /// The instance has this fault, and no reference has been tested yet.
    Doubtful(TestedFault),
    Worse(Shortcoming),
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
pub struct Shortcoming {
    pub fault: TestedFault,
    /// The name of that reference.
    pub better_instance: String,
}

impl Shortcoming {
    pub fn describe(&self) -> String {
        format!("sink `{}` fails here, but not on `{}`", self.fault.sink, self.better_instance)
    }
}

impl Standing {
    /// Whether this instance should test its sinks, for its own verdict or as a reference.
    /// `is_waiting` says that another process holds the stream, even if that has no entry.
    pub(in crate::relay) fn needs_test(&self, others: &[InstanceEntry], is_waiting: bool) -> bool {
        let is_suspect = matches!(self.verdict, Verdict::Doubtful(_) | Verdict::Worse(_));
        let needs_verdict = !self.has_passed && (is_waiting || is_suspect || !others.is_empty());
        let needs_reference = |other: &InstanceEntry| {
            !other.has_passed && other.faults.as_ref().is_some_and(|faults| !faults.is_empty())
        };
        needs_verdict || others.iter().any(needs_reference)
    }

    /// Records the result of a test. `before` and `after` are the other instances at its start and
    /// at its end.
    pub(in crate::relay) fn record_test(
        &mut self,
        faults: Vec<TestedFault>,
        before: &[InstanceEntry],
        after: &[InstanceEntry],
    ) {
        self.has_passed = self.has_passed || faults.is_empty();
        match (faults.first(), &self.verdict) {
            _ if self.has_passed => self.verdict = Verdict::Fit,
            (Some(fault), Verdict::Untested | Verdict::Doubtful(_)) => {
                self.verdict = Verdict::Doubtful(fault.clone());
            }
            // When an outage ends, a reference may notice first. So a fit instance becomes worse
            // only if its fault persists in a test that began after that.
            (_, Verdict::Fit) if matches!(compare(&faults, before), Some(Verdict::Worse(_))) => {
                self.verdict = compare(&faults, after).unwrap_or(Verdict::Fit);
            }
            _ => {}
        }
        self.faults = Some(faults);
        self.reconsider(after);
    }

    /// Revises a doubtful or worse verdict. It stands while no reference has been tested.
    pub(in crate::relay) fn reconsider(&mut self, others: &[InstanceEntry]) {
        if self.verdict != Verdict::Fit
            && let Some(faults) = &self.faults
            && let Some(verdict) = compare(faults, others)
        {
            self.verdict = verdict;
        }
    }

    pub(in crate::relay) fn stop_testing(&mut self) {
        self.faults = None;
    }

    /// Records that this instance has taken the stream. Without evidence, it is presumed fit.
    pub(in crate::relay) fn record_session(&mut self) {
        self.has_run_session = true;
        if !matches!(self.verdict, Verdict::Worse(_)) {
            self.verdict = Verdict::Fit;
        }
    }

    /// Whether this instance is fit although it has faults.
    pub(in crate::relay) fn shares_outage(&self) -> bool {
        self.verdict == Verdict::Fit && self.faults.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// See [`InstanceChannel::must_yield`](super::InstanceChannel::must_yield).
    pub(super) fn must_yield(&self, config_digest: &str, others: &[InstanceEntry]) -> bool {
        match self.verdict {
            Verdict::Fit => false,
            // A relay that restarts after a crash must not wait for its own predecessor, so only a
            // change of the configuration raises suspicion.
            Verdict::Untested | Verdict::Doubtful(_) => {
                others.iter().any(|other| other.config_digest != config_digest)
            }
            // An instance that was left to deliver alone reconnects without delay.
            Verdict::Worse(_) => !self.has_run_session || !others.is_empty(),
        }
    }

    pub(super) fn fault_digests(&self) -> Option<Vec<String>> {
        let faults = self.faults.as_ref()?;
        Some(faults.iter().map(|fault| fault.digest.clone()).collect())
    }
}

/// Returns `Fit` or `Worse` for an instance with `faults`, or `None` if no reference is tested.
fn compare(faults: &[TestedFault], others: &[InstanceEntry]) -> Option<Verdict> {
    // The active instance is preferred, because a standby's result may be left from a crash.
    let has_active_result = others.iter().any(|other| other.is_active && other.faults.is_some());
    let is_reference =
        |other: &InstanceEntry| if has_active_result { other.is_active } else { other.has_passed };
    let mut verdict = None;
    for reference in others.iter().filter(|other| is_reference(other)) {
        let Some(shared) = &reference.faults else { continue };
        if let Some(fault) = faults.iter().find(|fault| !shared.contains(&fault.digest)) {
            let better_instance = reference.name.clone();
            return Some(Verdict::Worse(Shortcoming { fault: fault.clone(), better_instance }));
        }
        verdict = Some(Verdict::Fit);
    }
    verdict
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

    fn tested_alone(digest: &str) -> Standing {
        let mut standing = Standing::default();
        standing.record_test(faults(digest), &[], &[]);
        standing
    }

    #[test]
    fn a_fault_that_the_active_instance_lacks_makes_an_instance_worse_until_it_passes() {
        let mut standing = tested_alone("typo");
        standing.reconsider(&active_with(&["outage"]));
        standing.reconsider(&[]);
        assert!(standing.must_yield(CONFIG, &[]));

        standing.record_session();
        assert!(matches!(standing.verdict, Verdict::Worse(_)));
        assert!(!standing.must_yield(CONFIG, &[]));

        standing.record_test(Vec::new(), &[], &[]);
        assert_eq!(standing.verdict, Verdict::Fit);
        assert!(!standing.needs_test(&active_with(&[]), /* is_waiting */ true));
    }

    #[test]
    fn the_end_of_a_shared_outage_makes_no_instance_worse() {
        let [outage, healthy] = [active_with(&["outage"]), active_with(&[])];
        let mut standing = tested_alone("outage");
        standing.reconsider(&outage);
        assert!(standing.shares_outage());

        standing.reconsider(&healthy);
        standing.record_test(faults("outage"), &outage, &healthy);
        assert_eq!(standing.verdict, Verdict::Fit);

        // This fault has outlasted the outage.
        standing.record_test(faults("outage"), &healthy, &healthy);
        assert!(matches!(standing.verdict, Verdict::Worse(_)));
    }

    #[test]
    fn a_standby_is_a_reference_only_until_the_active_instance_has_a_result() {
        let crashed = InstanceEntry {
            has_passed: true,
            faults: Some(Vec::new()),
            ..InstanceEntry::default()
        };
        let mut others = vec![crashed];
        let mut standing = tested_alone("outage");
        standing.reconsider(&others);
        assert!(matches!(standing.verdict, Verdict::Worse(_)));

        others.extend(active_with(&["outage"]));
        standing.reconsider(&others);
        assert!(standing.shares_outage());
    }

    #[test]
    fn an_uncompared_instance_yields_only_to_another_configuration() {
        let standing = tested_alone("outage");
        assert!(!standing.must_yield(CONFIG, &[]));
        assert!(!standing.must_yield(CONFIG, &active_with(&[])));
        assert!(standing.must_yield("changed", &active_with(&[])));
    }
}
