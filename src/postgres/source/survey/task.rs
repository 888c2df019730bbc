//! Runs a batch of surveys on one connection. Each table proceeds as soon as its own writers have ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::SurveyJob;
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::source::progress::{Outcome, Survey, SurveyStep, Writer};
use crate::postgres::table::Incarnation;
use crate::primitives::failure::Failure;

const WRITERS: &str = "\
SELECT relation::bigint, virtualtransaction AS transaction, pid FROM pg_locks
WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND granted
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// The longest pause between two queries of `pg_locks`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) settings: Settings,
    pub(super) name: String,
    pub(super) incarnation: Incarnation,
    pub(super) changed: Arc<Notify>,
}

struct RunningSurvey {
    job: Arc<SurveyJob>,
    survey: Survey,
}

impl Server {
    pub(super) async fn run(self, jobs: Vec<Arc<SurveyJob>>) {
        let mut open =
            jobs.into_iter().map(|job| RunningSurvey { job, survey: Survey::default() }).collect();
        if let Err(failure) = self.finish(&mut open).await {
            for survey in open {
                *survey.job.outcome.lock() = Outcome::Failed(failure.clone(), Instant::now());
            }
            self.changed.notify_one();
        }
    }

    async fn finish(&self, open: &mut Vec<RunningSurvey>) -> Result<(), Failure> {
        let session = connect(&self.settings, &self.name).await?;
        let began = Instant::now();
        while !open.is_empty() {
            let current: Vec<Writer> =
                session.read("listing open transactions", WRITERS, &[]).await?;
            self.incarnation.verify(&session).await?;
            // A job without another reference is no longer wanted.
            for mut survey in
                std::mem::take(open).into_iter().filter(|it| Arc::strong_count(&it.job) > 1)
            {
                let outcome = survey.step(&session, &self.incarnation, &current).await;
                let outcome =
                    outcome.unwrap_or_else(|failure| Outcome::Failed(failure, Instant::now()));
                let is_open = !outcome.is_final();
                *survey.job.outcome.lock() = outcome;
                open.extend(is_open.then_some(survey));
            }
            self.changed.notify_one();
            sleep((began.elapsed() / 4).min(LONGEST_PAUSE)).await;
        }
        Ok(())
    }
}

impl RunningSurvey {
    async fn step(
        &mut self,
        session: &SqlSession,
        incarnation: &Incarnation,
        current: &[Writer],
    ) -> Result<Outcome, Failure> {
        let request = &self.job.request;
        match self.survey.step(Instant::now(), request, current) {
            SurveyStep::Wait(outcome) => Ok(outcome),
            SurveyStep::Measure => {
                Ok(self.survey.measured(request.target(session, incarnation).await?))
            }
            SurveyStep::Inventory => request.inventory(session, incarnation).await,
        }
    }
}
