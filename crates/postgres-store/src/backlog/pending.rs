//! Counts and discards a relay's *pending events*: its parked events, its scheduled events and its
//! open resend.
//!
//! The relay sends these even if every outbox row is processed. A restored production database
//! needs that, but a staging copy must not send them. `pgoutbox recover` therefore reports them,
//! and discards them only on request.

use std::fmt;
use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::parked::ParkedFilter;
use serde::Deserialize;

use crate::parked::EpochClaim;
use crate::schema::{TableState, table_state};
use crate::{parked, resend_job};

/// The timeouts for emptying a schedule table, which may be large.
const DELETE_LIMITS: Limits = Limits::INHERITED.with_statement(Duration::from_secs(10 * 60));

/// A summary of one relay's pending events.
#[derive(Clone, Copy, Debug)]
pub struct PendingEvents {
    /// The number of parked events, or `None` if they could not be counted.
    parked: Option<u64>,
    /// The number of rows in the schedule tables, which all shards share, or `None` if they could
    /// not be counted.
    scheduled: Option<u64>,
    has_open_resend: bool,
}

impl PendingEvents {
    /// Counts the pending events, to report them to the operator. A count that fails is reported as
    /// unknown, so that it cannot prevent a recovery.
    #[boxed]
    pub async fn count(session: &SqlSession, source: &PostgresConfig) -> Self {
        let slot = source.slot.as_deref().unwrap_or_default();
        let resend = resend_job::read(session, slot).await;
        Self {
            parked: count_parked(session, slot).await.ok(),
            scheduled: count_scheduled(session, source).await.ok(),
            has_open_resend: matches!(resend, Ok(Some(job)) if job.is_open()),
        }
    }

    /// Whether the events could be counted, and there are none.
    pub fn is_empty(&self) -> bool {
        self.parked == Some(0) && self.scheduled == Some(0) && !self.has_open_resend
    }

    /// Skips the parked events and dead letters, deletes the scheduled events, and ends an open
    /// resend. Call this in the transaction in which `claim` took ownership of the relay.
    #[boxed]
    pub async fn discard(
        session: &SqlSession,
        source: &PostgresConfig,
        claim: &EpochClaim,
    ) -> Result<(), Failure> {
        let every_event = ParkedFilter { all: true, ..ParkedFilter::default() };
        let reason = "discarded with `--discard-pending`";
        let skipped_by = "pgoutbox recover";
        parked::skip(session, claim, &every_event, reason, skipped_by).await?;

        // Unlike `TRUNCATE`, `DELETE` does not block the application's inserts, and the relay's
        // role may run it.
        for table in schedule_tables(session, source).await? {
            let sql = format!("DELETE FROM {}", table.sql());
            session.execute("deleting scheduled events", DELETE_LIMITS, &sql).await?;
        }

        // A canceled resend continues until each started key has reached its newest event. Give the
        // resend an end time too, so that it sends nothing.
        let had_open_resend = resend_job::cancel(session, &claim.slot).await?;
        if had_open_resend && let Some(mut job) = resend_job::read(session, &claim.slot).await? {
            job.progress.waits = None;
            job.progress.ended_at = Some(Timestamp::now());
            resend_job::save(session, &claim.slot, &job).await?;
        }
        Ok(())
    }
}

/// Formats a list such as `5 parked events and 1 scheduled event`.
impl fmt::Display for PendingEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        for (count, noun) in [(self.parked, "parked event"), (self.scheduled, "scheduled event")] {
            match count {
                Some(0) => {}
                Some(count) => parts.push(counted(count, noun)),
                None => parts.push(format!("an unknown number of {noun}s")),
            }
        }
        if self.has_open_resend {
            parts.push("the rest of an open resend".to_owned());
        }
        f.write_str(&parts.join(" and "))
    }
}

async fn count_parked(session: &SqlSession, slot: &str) -> Result<u64, Failure> {
    // The column `fate` has an event's state.
    let sql = format!(
        "SELECT count(*) AS events FROM pgoutbox.parked WHERE slot = {} AND fate = 'parked'",
        literal(slot)
    );
    fetch_count(session, &sql).await
}

async fn count_scheduled(session: &SqlSession, source: &PostgresConfig) -> Result<u64, Failure> {
    let mut total = 0;
    for table in schedule_tables(session, source).await? {
        let sql = format!("SELECT count(*) AS events FROM {}", table.sql());
        total += fetch_count(session, &sql).await?;
    }
    Ok(total)
}

/// Runs a query that returns one row with the column `events`.
async fn fetch_count(session: &SqlSession, sql: &str) -> Result<u64, Failure> {
    #[derive(Deserialize)]
    struct Count {
        events: u64,
    }

    let count: Count = session.fetch_one("counting pending events", Limits::COUNT, sql).await?;
    Ok(count.events)
}

/// Returns the configured schedule tables, except those that `init` has not created yet.
async fn schedule_tables(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Vec<TableName>, Failure> {
    let mut tables = Vec::new();
    for outbox in &source.tables {
        let Some(schedule) = &outbox.schedule else { continue };
        let state = table_state(session, &schedule.table, /* required_columns */ &[]).await?;
        if state != TableState::Missing {
            tables.push(TableName { schema: "pgoutbox".to_owned(), table: schedule.table.clone() });
        }
    }
    Ok(tables)
}
