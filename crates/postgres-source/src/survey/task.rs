//! Runs a batch of surveys on one connection. Each table proceeds as soon as its own writers have
//! ended.
//!
//! The *requester*, [`Surveys`](super::Surveys), spawns one such task for each batch, and reads the
//! outcomes from the *jobs*. A [`SurveyJob`] holds one table's request and its latest outcome, and
//! is shared with the task.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_postgres_table::ServerRun;
use pgoutbox_primitives::failure::Failure;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::SurveyJob;
use crate::progress::{Survey, SurveyOutcome, SurveyStep, Writer};

/// Lists the open transactions that write to any relation in this database.
const WRITERS_SQL: &str = "\
SELECT relation::bigint, virtualtransaction AS transaction, pid FROM pg_locks
WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND granted
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The longest pause between two queries of `pg_locks`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// The inputs of a background task that runs surveys.
#[derive(Clone, Debug)]
pub(super) struct SurveyRunner {
    pub(super) settings: Settings,
    pub(super) application_name: String,
    /// Detects a restart or failover of the server, which fails the surveys.
    pub(super) server_run: ServerRun,
    /// The task signals this after it has updated the jobs' outcomes, so that the requester reads
    /// them again.
    pub(super) changed: Arc<Notify>,
}

struct RunningSurvey {
    /// The request and its latest outcome, shared with the requester.
    job: Arc<SurveyJob>,
    /// The state machine that decides the survey's next step.
    survey: Survey,
}

impl SurveyRunner {
    /// Runs the jobs to their end. If the connection fails, every unfinished job gets that failure
    /// as its outcome.
    pub(super) async fn run(self, jobs: Vec<Arc<SurveyJob>>) {
        let mut unfinished =
            jobs.into_iter().map(|job| RunningSurvey { job, survey: Survey::default() }).collect();
        if let Err(failure) = self.run_to_completion(&mut unfinished).await {
            for survey in unfinished {
                *survey.job.outcome.lock() = SurveyOutcome::Failed(failure.clone(), Instant::now());
            }
            self.changed.notify_one();
        }
    }

    /// Advances the surveys until each has ended or was canceled, and removes those from
    /// `unfinished`.
    async fn run_to_completion(&self, unfinished: &mut Vec<RunningSurvey>) -> Result<(), Failure> {
        let session = connect(&self.settings, &self.application_name).await?;
        let began = Instant::now();
        while !unfinished.is_empty() {
            let writers: Vec<Writer> =
                session.read("listing open transactions", WRITERS_SQL, &[]).await?;
            self.server_run.verify(&session).await?;

            for mut survey in std::mem::take(unfinished) {
                // The requester cancels a job by dropping its reference.
                if Arc::strong_count(&survey.job) == 1 {
                    continue;
                }
                let outcome = survey.step(&session, &self.server_run, &writers).await;
                let outcome = outcome
                    .unwrap_or_else(|failure| SurveyOutcome::Failed(failure, Instant::now()));
                let is_final = outcome.is_final();
                *survey.job.outcome.lock() = outcome;
                if !is_final {
                    unfinished.push(survey);
                }
            }
            self.changed.notify_one();
            // Back off: pause for a quarter of the time spent so far.
            sleep((began.elapsed() / 4).min(LONGEST_PAUSE)).await;
        }
        Ok(())
    }
}

impl RunningSurvey {
    /// Runs the survey's next step, and returns its outcome so far. `writers` are the current
    /// writers of all tables.
    async fn step(
        &mut self,
        session: &SqlSession,
        server_run: &ServerRun,
        writers: &[Writer],
    ) -> Result<SurveyOutcome, Failure> {
        let request = &self.job.request;
        match self.survey.step(Instant::now(), request, writers) {
            SurveyStep::Wait(outcome) => Ok(outcome),
            SurveyStep::Measure => {
                let found = request.measure_extent(session, server_run).await?;
                let outcome = self.survey.on_measured(found);
                let Some(check) = request.due_hazard_check(&outcome) else { return Ok(outcome) };
                let hazard = request.find_hazard(session, check).await?;
                Ok(hazard.map_or(outcome, SurveyOutcome::Unsafe))
            }
            // An inventory lists the digests of the table's unprocessed rows, and ends the survey.
            SurveyStep::Inventory => request.take_inventory(session, server_run).await,
        }
    }
}
