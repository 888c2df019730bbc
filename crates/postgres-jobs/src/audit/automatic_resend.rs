//! Submits the background audit's resend, as the same jobs that `pgoutbox audit --resend` stores.
//!
//! A relay has room for only one job, and an operator's resend has precedence.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_client::functions::wal_end;
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_postgres_store::resend_job::ResendLayout;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::Router;

use crate::resend::{self, ResendFilter, ResendJob, ResendTable, SelectedRow};

/// How long an ended job is not replaced, so that the command that follows it can read its result.
const RESULT_LIFETIME: Duration = Duration::from_secs(60);

/// The audit's access to the resend jobs of all the relay's shards.
pub(super) struct AutomaticResend {
    /// The slot name and the configuration of each shard.
    shards: Vec<(String, Config<PostgresConfig>)>,
}

impl AutomaticResend {
    pub(super) fn new(config: &Config<PostgresConfig>) -> Self {
        let with_slot_name =
            |shard: Config<PostgresConfig>| Some((shard.source.slot.clone()?, shard));
        Self { shards: config.all_shards().into_iter().filter_map(with_slot_name).collect() }
    }

    /// Whether a shard has a job that is open or has only just ended.
    pub(super) async fn must_wait(&self, session: &SqlSession) -> Result<bool, Failure> {
        self.has_job_within(session, RESULT_LIFETIME.min(sabotage::max_wait())).await
    }

    /// Whether a shard has a job that is open, or that has ended less than `period` ago.
    pub(super) async fn has_job_within(
        &self,
        session: &SqlSession,
        period: Duration,
    ) -> Result<bool, Failure> {
        for (slot, _) in &self.shards {
            let Some(job) = resend::read(session, slot).await? else { continue };
            let is_recent = |end| Timestamp::now().seconds_since(end) < period.as_secs_f64();
            if job.progress.ended_at.is_none_or(is_recent) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the slot name and the job of each shard that has any of `rows`.
    pub(super) async fn plan(
        &self,
        session: &SqlSession,
        rows: Vec<SelectedRow>,
    ) -> Result<Vec<(String, ResendJob)>, Failure> {
        let mut jobs = Vec::new();
        if rows.is_empty() {
            return Ok(jobs);
        }
        // An ID from a `char(n)` column is padded with spaces, but a resend compares it without
        // them.
        let mut ids = Vec::new();
        for row in &rows {
            ids.extend([row.id.clone(), row.id.trim_end_matches(' ').to_owned()]);
        }
        ids.dedup();

        let request = ResendJob {
            filter: ResendFilter { ids, rows: Some(rows), ..ResendFilter::default() },
            asked_at: Timestamp::now(),
            lsn: wal_end(session).await?,
            layout: Some(ResendLayout::default()),
            ..ResendJob::default()
        };
        for (slot, config) in &self.shards {
            let job = plan_shard(session, config, request.clone()).await?;
            if job.events > 0 {
                jobs.push((slot.clone(), job));
            }
        }
        Ok(jobs)
    }

    /// Stores either all `jobs` or none, and returns whether it stored them. It stores none if a
    /// shard has an open job, or if another process has taken over the relay.
    pub(super) async fn submit(
        &self,
        session: &SqlSession,
        jobs: &[(String, ResendJob)],
        latest_session: &LatestSession,
    ) -> Result<bool, Failure> {
        // The jobs are checked again, because planning can take long.
        if self.must_wait(session).await? || !latest_session.is_current(session).await? {
            return Ok(false);
        }
        let busy_slot = resend::submit_all(session, jobs).await?;
        Ok(busy_slot.is_none())
    }
}

/// Returns `job` with the numbers of events and keys that it selects in one shard.
async fn plan_shard(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    mut job: ResendJob,
) -> Result<ResendJob, Failure> {
    let mut router = Router::new(config);
    let tables = ResendTable::all(session, config, &mut router, &job.filter, job.only).await?;
    for table in &tables {
        let name = table.table.name.to_string();
        let Some(rows) = &mut job.filter.rows else { break };
        // The later events of a key are unknown if the table does not show the order of its rows.
        if !table.has_order {
            rows.retain(|row| row.table != name);
        }
        let has_selected_rows = rows.iter().any(|row| row.table == name);
        if has_selected_rows {
            let totals =
                table.count(session, /* slot */ None, /* parts */ &[], |_, _, _| {}).await?;
            job.events += totals.events;
            job.keys += totals.keys;
        }
    }
    Ok(job)
}
