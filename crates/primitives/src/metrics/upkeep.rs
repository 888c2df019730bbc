//! Keeps the current failures of the background jobs that maintain outbox tables, for the list of
//! problems. Their texts are not exported to Prometheus.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::failure::{Failure, FailureClass};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpkeepJob {
    /// Sets the status column of processed rows.
    Marking,
    /// Deletes expired rows.
    Retention,
}

/// Why the latest attempt of a job has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpkeepFailure {
    pub job: UpkeepJob,
    /// The table as `schema.table`, or `None` if the job has failed as a whole.
    pub table: Option<String>,
    pub error: String,
    pub fix: Option<String>,
}

/// Identifies a failure by its job and its table.
type Key = (UpkeepJob, Option<String>);

/// The failed attempts since each job's last success. A value is `None` after a single transient
/// failure, which is not worth reporting.
#[derive(Debug, Default)]
pub struct UpkeepFailures(Mutex<BTreeMap<Key, Option<UpkeepFailure>>>);

impl UpkeepFailures {
    /// Records a failed attempt. Returns whether it is the first since the last success.
    pub fn record(&self, job: UpkeepJob, table: Option<String>, failure: &Failure) -> bool {
        let key = (job, table.clone());
        let mut failures = self.0.lock();
        let is_first = !failures.contains_key(&key);
        let is_lasting = !is_first || failure.class() != FailureClass::Transient;
        let fix = failure.known_fix().map(str::to_owned);
        let described = UpkeepFailure { job, table, error: failure.to_string(), fix };
        failures.insert(key, is_lasting.then_some(described));
        is_first
    }

    /// Records a successful attempt.
    pub fn clear(&self, job: UpkeepJob, table: Option<String>) {
        self.0.lock().remove(&(job, table));
    }

    /// Records that `job` has completed a run over `tables`. Only their failures remain.
    pub fn retain_tables(&self, job: UpkeepJob, tables: &[String]) {
        self.0.lock().retain(|(failed_job, table), _| {
            *failed_job != job || table.as_ref().is_some_and(|table| tables.contains(table))
        });
    }

    /// Forgets all failures of `job`, because it has stopped.
    pub fn forget(&self, job: UpkeepJob) {
        self.retain_tables(job, &[]);
    }

    pub fn list(&self) -> Vec<UpkeepFailure> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str) -> Option<String> {
        Some(name.to_owned())
    }

    #[test]
    fn a_transient_failure_is_listed_from_its_repetition_until_a_success() {
        let failures = UpkeepFailures::default();
        let timeout = Failure::transient("timeout");
        assert!(failures.record(UpkeepJob::Marking, table("a"), &timeout));
        assert!(failures.list().is_empty());
        assert!(!failures.record(UpkeepJob::Marking, table("a"), &timeout));
        assert_eq!(failures.list().len(), 1);
        failures.clear(UpkeepJob::Marking, table("a"));
        assert!(failures.list().is_empty());
    }

    #[test]
    fn a_job_forgets_only_its_own_failures_of_tables_that_are_gone() {
        let failures = UpkeepFailures::default();
        let denied = Failure::fixable("permission denied");
        failures.record(UpkeepJob::Marking, table("kept"), &denied);
        failures.record(UpkeepJob::Marking, table("gone"), &denied);
        failures.record(UpkeepJob::Retention, table("gone"), &denied);
        failures.retain_tables(UpkeepJob::Marking, &["kept".to_owned()]);
        let listed = Vec::from_iter(failures.list().into_iter().map(|it| (it.job, it.table)));
        assert_eq!(
            listed,
            [(UpkeepJob::Marking, table("kept")), (UpkeepJob::Retention, table("gone"))]
        );
    }
}
