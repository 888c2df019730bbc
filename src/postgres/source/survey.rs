//! Prepares backfills in the background, so that an open transaction on one table does not delay the others.
//! [`Survey`](crate::postgres::source::progress::Survey) has the procedure.

mod measure;
mod task;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::postgres::client::Settings;
use crate::postgres::source::progress::{Goal, Outcome, SurveyRequest};
use crate::postgres::store::state::State;
use crate::postgres::table::{Incarnation, Table};

/// Before a failed survey is repeated.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Surveys {
    server: task::Server,
    jobs: HashMap<u32, Arc<SurveyJob>>,
    tasks: JoinSet<()>,
}

#[derive(Debug)]
struct SurveyJob {
    request: SurveyRequest,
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
            let fresh = SurveyRequest::new(state, table, goal);
            let known = earlier.remove(&fresh.table.oid).filter(|job| job.request.answers(&fresh));
            let outcome = known.as_ref().map_or(Outcome::Running, |job| job.outcome.lock().clone());
            let is_due = matches!(&outcome, Outcome::Failed(_, at) if at.elapsed() >= RETRY);
            let job = known.filter(|_| !is_due).unwrap_or_else(|| {
                let job =
                    Arc::new(SurveyJob { request: fresh, outcome: Mutex::new(Outcome::Running) });
                new.push(Arc::clone(&job));
                job
            });
            outcomes.push((Arc::clone(&job.request.table), outcome));
            self.jobs.insert(job.request.table.oid, job);
        }
        if !new.is_empty() {
            self.tasks.spawn(self.server.clone().run(new));
        }
        outcomes
    }
}
