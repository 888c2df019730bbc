//! Runs the surveys of pinned tables for the poller and the WAL guard.
//!
//! Surveys run in background tasks, so that an open transaction on one table does not delay the
//! others. [`Survey`](crate::progress::Survey) decides their steps.

// Has the queries that measure a table's unprocessed rows.
mod measure;
mod hazard;
// Runs a batch of surveys on one connection, in a background task.
mod task;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{ServerRun, Table};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::progress::{SurveyGoal, SurveyOutcome, SurveyRequest};

/// How long to wait before a failed survey is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The surveys of one session. Dropping it cancels them.
#[derive(Debug)]
pub struct Surveys {
    runner: task::SurveyRunner,
    /// The surveys that are wanted, by table OID. A task abandons a job that is no longer in this
    /// map.
    jobs: HashMap<u32, Arc<SurveyJob>>,
    tasks: JoinSet<()>,
}

/// One survey, shared with the task that updates its outcome.
#[derive(Debug)]
struct SurveyJob {
    request: SurveyRequest,
    outcome: Mutex<SurveyOutcome>,
}

impl Surveys {
    /// Creates an empty set of surveys, which notify `changed` of new outcomes. A survey fails if
    /// the server has restarted or failed over, so that it no longer matches `server_run`.
    pub fn new(
        settings: &Settings,
        application_name: &str,
        server_run: &ServerRun,
        changed: Arc<Notify>,
    ) -> Self {
        let name = format!("{application_name} backfill");
        let runner = task::SurveyRunner {
            settings: settings.clone(),
            application_name: name,
            server_run: server_run.clone(),
            changed,
        };
        Self { runner, jobs: HashMap::new(), tasks: JoinSet::new() }
    }

    /// Starts or continues the `wanted` surveys, cancels all others, and returns the outcomes so
    /// far. A survey starts over if its table has changed, or some time after it has failed.
    ///
    /// Each [`SurveyGoal`] says whether to measure the range of rows for a backfill, or only to
    /// list the unprocessed rows of a table that cannot be backfilled. `state` is the relay's
    /// stored state, which defines the unprocessed rows.
    pub fn sync(
        &mut self,
        state: &State,
        wanted: Vec<(Arc<Table>, SurveyGoal)>,
    ) -> Vec<(Arc<Table>, SurveyOutcome)> {
        // Remove the tasks that have finished.
        while self.tasks.try_join_next().is_some() {}

        let mut earlier_jobs = std::mem::take(&mut self.jobs);
        let mut new_jobs = Vec::new();
        let mut outcomes = Vec::new();
        for (table, goal) in wanted {
            let request = SurveyRequest::new(state, table, goal);
            let existing = earlier_jobs
                .remove(&request.table.oid)
                .filter(|job| job.request.is_equivalent_to(&request));
            let outcome =
                existing.as_ref().map_or(SurveyOutcome::Running, |job| job.outcome.lock().clone());
            let is_retry_due =
                matches!(&outcome, SurveyOutcome::Failed(_, at) if at.elapsed() >= RETRY_DELAY);
            let job = match existing {
                Some(job) if !is_retry_due => job,
                _ => {
                    let job = Arc::new(SurveyJob {
                        request,
                        outcome: Mutex::new(SurveyOutcome::Running),
                    });
                    new_jobs.push(Arc::clone(&job));
                    job
                }
            };
            // If a failed survey has just started over, this call still returns its failure.
            outcomes.push((Arc::clone(&job.request.table), outcome));
            self.jobs.insert(job.request.table.oid, job);
        }

        if !new_jobs.is_empty() {
            self.tasks.spawn(self.runner.clone().run(new_jobs));
        }
        outcomes
    }
}
