//! Prepares backfills in the background, so that an open transaction on one table does not delay the others.
//!
//! 1. Wait for the table's current writers. A row inserted before the publication covered it reaches no slot.
//! 2. Take a snapshot and the range of the order column.
//! 3. Wait for the writers again, so that no row within the range commits behind the backfill's cursor.

mod writers;
mod measure;
mod task;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::client::Settings;
use super::store::state::{State, Target};
use super::table::{Incarnation, Progress, Table};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Before a failed survey is repeated.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Surveys {
    server: task::Server,
    jobs: HashMap<u32, Arc<SurveyJob>>,
    tasks: JoinSet<()>,
}

/// What to find out about a table's unpublished rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Target,
    /// For a table that cannot be backfilled automatically.
    Inventory,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    Running,
    /// An open transaction has delayed it for some time.
    Blocked(Failure),
    Failed(Failure, Instant),
    Target(Target),
    /// If the slot streams all these rows, which it does before `end`, then `progress` holds without a backfill.
    Inventory {
        progress: Progress,
        end: Lsn,
        digests: Arc<[u64]>,
    },
    TooManyRows,
}

#[derive(Debug)]
struct SurveyJob {
    table: Arc<Table>,
    goal: Goal,
    /// An SQL condition for the rows.
    unsent: String,
    /// A status column selects them.
    is_by_mark: bool,
    outcome: Mutex<Outcome>,
}

impl Surveys {
    /// `changed` is notified of new outcomes.
    pub fn new(
        settings: &Settings,
        application_name: &str,
        incarnation: &Incarnation,
        changed: Arc<Notify>,
    ) -> Self {
        let name = format!("{application_name} backfill");
        let server = task::Server {
            settings: settings.clone(),
            name,
            incarnation: incarnation.clone(),
            changed,
        };
        Self { server, jobs: HashMap::new(), tasks: JoinSet::new() }
    }

    /// Surveys exactly these tables, and returns the outcomes so far. A survey starts over if its table has changed.
    pub fn sync(
        &mut self,
        state: &State,
        wanted: Vec<(Arc<Table>, Goal)>,
    ) -> Vec<(Arc<Table>, Outcome)> {
        while self.tasks.try_join_next().is_some() {}
        let (mut earlier, mut new, mut outcomes) =
            (std::mem::take(&mut self.jobs), Vec::new(), Vec::new());
        for (table, goal) in wanted {
            let fresh = SurveyJob {
                unsent: state.unsent(&table),
                is_by_mark: state.mark(&table).is_some(),
                table,
                goal,
                outcome: Mutex::new(Outcome::Running),
            };
            let known = earlier.remove(&fresh.table.oid).filter(|job| job.answers(&fresh));
            let outcome = known.as_ref().map_or(Outcome::Running, |job| job.outcome.lock().clone());
            let is_due = matches!(&outcome, Outcome::Failed(_, at) if at.elapsed() >= RETRY);
            let job = known.filter(|_| !is_due).unwrap_or_else(|| {
                let job = Arc::new(fresh);
                new.push(Arc::clone(&job));
                job
            });
            outcomes.push((Arc::clone(&job.table), outcome));
            self.jobs.insert(job.table.oid, job);
        }
        if !new.is_empty() {
            self.tasks.spawn(self.server.clone().run(new));
        }
        outcomes
    }
}

impl Outcome {
    /// What delays the survey.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Blocked(failure) | Self::Failed(failure, _) => Some(failure),
            _ => None,
        }
    }
}

impl SurveyJob {
    fn answers(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.table, &other.table);
        (self.goal, &self.unsent) == (other.goal, &other.unsent)
            && (&ours.name, &ours.fingerprint, ours.order_number())
                == (&theirs.name, &theirs.fingerprint, theirs.order_number())
    }
}
