//! Runs a batch of surveys on one connection. Each table proceeds as soon as its own writers have ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::writers::{self, Writer, Writers};
use super::{Goal, Outcome, SurveyJob};
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::store::state::Target;
use crate::postgres::table::Incarnation;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// An open transaction is reported after this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// The longest pause between two queries of `pg_locks`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) settings: Settings,
    pub(super) name: String,
    pub(super) incarnation: Incarnation,
    pub(super) changed: Arc<Notify>,
}

struct Survey {
    job: Arc<SurveyJob>,
    /// `None` until the wait begins.
    writers: Option<(Writers, Instant)>,
    /// Set during the second wait.
    target: Option<Target>,
}

impl Server {
    pub(super) async fn run(self, jobs: Vec<Arc<SurveyJob>>) {
        let mut open =
            jobs.into_iter().map(|job| Survey { job, writers: None, target: None }).collect();
        if let Err(failure) = self.finish(&mut open).await {
            for survey in open {
                *survey.job.outcome.lock() = Outcome::Failed(failure.clone(), Instant::now());
            }
            self.changed.notify_one();
        }
    }

    async fn finish(&self, open: &mut Vec<Survey>) -> Result<(), Failure> {
        let (session, began) = (connect(&self.settings, &self.name).await?, Instant::now());
        while !open.is_empty() {
            let current = writers::current(&session).await?;
            self.incarnation.verify(&session).await?;
            // A job without another reference is no longer wanted.
            for mut survey in
                std::mem::take(open).into_iter().filter(|it| Arc::strong_count(&it.job) > 1)
            {
                let outcome = survey.step(&session, &self.incarnation, &current).await;
                let outcome =
                    outcome.unwrap_or_else(|failure| Outcome::Failed(failure, Instant::now()));
                let is_open = matches!(outcome, Outcome::Running | Outcome::Blocked(_));
                *survey.job.outcome.lock() = outcome;
                open.extend(is_open.then_some(survey));
            }
            self.changed.notify_one();
            sleep((began.elapsed() / 4).min(LONGEST_PAUSE)).await;
        }
        Ok(())
    }
}

impl Survey {
    async fn step(
        &mut self,
        session: &SqlSession,
        incarnation: &Incarnation,
        current: &[Writer],
    ) -> Result<Outcome, Failure> {
        let table = &self.job.table;
        let (writers, since) =
            self.writers.get_or_insert_with(|| (Writers::of(table, current), Instant::now()));
        writers.update(table, current);
        let skip = if self.target.is_some() { Fault::SkipSecondWait } else { Fault::SkipFirstWait };
        if let Some(blocker) = writers.blocker(table).filter(|_| !sabotage::active(skip)) {
            return Ok(if since.elapsed() < PATIENCE {
                Outcome::Running
            } else {
                Outcome::Blocked(blocker)
            });
        }
        if let Some(target) = self.target.take() {
            // The writers that have just ended may also have rows before the range.
            let Target { writers_before, range, has_unordered, .. } =
                self.job.target(session, incarnation).await?;
            let lowest = range.map_or(i64::MAX, |(first, _)| first);
            let range = target.range.map(|(first, last)| (first.min(lowest), last));
            let has_unordered = has_unordered || target.has_unordered;
            return Ok(Outcome::Target(Target { writers_before, range, has_unordered, ..target }));
        }
        if self.job.goal == Goal::Inventory {
            return self.job.inventory(session, incarnation).await;
        }
        let target = self.job.target(session, incarnation).await?;
        if target.is_empty() {
            return Ok(Outcome::Target(target));
        }
        (self.target, self.writers) = (Some(target), None);
        Ok(Outcome::Running)
    }
}
