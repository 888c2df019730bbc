//! Runs a batch of *surveys* on one connection. A survey waits for the transactions that write to a table, and then
//! measures the rows to backfill. Each table proceeds as soon as its own writers have ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::SurveyJob;
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::source::progress::{Outcome, Survey, SurveyStep, Writer};
use crate::postgres::table::Incarnation;
use crate::primitives::failure::Failure;

/// Lists the open transactions that write to any relation in this database.
const WRITERS: &str = "\
SELECT relation::bigint, virtualtransaction AS transaction, pid FROM pg_locks
WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND granted
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The longest pause between two queries of `pg_locks`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// The inputs of a background task that runs surveys.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) settings: Settings,
    pub(super) name: String,
    /// Detects a restart or failover of the server, which fails the surveys.
    pub(super) incarnation: Incarnation,
    /// This is notified after the outcomes were updated.
    pub(super) changed: Arc<Notify>,
}

struct RunningSurvey {
    /// The request and its latest outcome, shared with the requester.
    job: Arc<SurveyJob>,
    survey: Survey,
}

impl Server {
    /// Runs the jobs to their end. If the connection fails, every unfinished job gets that failure as its outcome.
    pub(super) async fn run(self, jobs: Vec<Arc<SurveyJob>>) {
        let mut unfinished =
            jobs.into_iter().map(|job| RunningSurvey { job, survey: Survey::default() }).collect();
        if let Err(failure) = self.finish(&mut unfinished).await {
            for survey in unfinished {
                *survey.job.outcome.lock() = Outcome::Failed(failure.clone(), Instant::now());
            }
            self.changed.notify_one();
        }
    }

    /// Advances the surveys until each has ended or was canceled, and removes those from `unfinished`.
    async fn finish(&self, unfinished: &mut Vec<RunningSurvey>) -> Result<(), Failure> {
        let session = connect(&self.settings, &self.name).await?;
        let began = Instant::now();
        while !unfinished.is_empty() {
            let writers: Vec<Writer> =
                session.read("listing open transactions", WRITERS, &[]).await?;
            self.incarnation.verify(&session).await?;

            for mut survey in std::mem::take(unfinished) {
                // The requester cancels a job by dropping its reference.
                if Arc::strong_count(&survey.job) == 1 {
                    continue;
                }
                let outcome = survey.step(&session, &self.incarnation, &writers).await;
                let outcome =
                    outcome.unwrap_or_else(|failure| Outcome::Failed(failure, Instant::now()));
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
    async fn step(
        &mut self,
        session: &SqlSession,
        server_run: &Incarnation,
        writers: &[Writer],
    ) -> Result<Outcome, Failure> {
        let request = &self.job.request;
        match self.survey.step(Instant::now(), request, writers) {
            SurveyStep::Wait(outcome) => Ok(outcome),
            SurveyStep::Measure => {
                Ok(self.survey.measured(request.target(session, server_run).await?))
            }
            SurveyStep::Inventory => request.inventory(session, server_run).await,
        }
    }
}
