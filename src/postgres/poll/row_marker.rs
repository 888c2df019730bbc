//! Marks published rows of tables that are read from the WAL, for those who have jobs or alerts on such a column.
//!
//! `pgoutbox.relay` says which rows are published, so nothing has to be noted for each event, and what a crash has left is
//! marked later. Parked events get their mark once they are sent. No confirmation waits for any of this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::polled_table::{PolledTable, PollingWay};
use super::status_column::RowMark;
use crate::config::{Config, SourceConfig, SourceMode, TableConfig};
use crate::postgres::client::{Settings, SqlSession, connect, renew_after};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::replication::rows::Rows;
use crate::postgres::store::parked::parked_ids;
use crate::primitives::failure::Failure;

/// Rows that are looked at by one statement.
const ROWS: u64 = 1000;

/// How long the connection stays while nothing more is published.
const IDLE: Duration = Duration::from_secs(5);

/// Parked events are sent without a word to this task.
const LOOK: Duration = Duration::from_secs(60);

/// The code of a missing privilege.
const DENIED: &str = "42501";

// A snapshot that is older than the numbers of transactions reach back says nothing about rows without such a column.
const PUBLISHED: &str = "\
SELECT published_to::text
FROM pgoutbox.relay
WHERE slot = $1 AND polled IS NULL
  AND pg_snapshot_xmax(pg_current_snapshot())::text::bigint - pg_snapshot_xmin(published_to)::text::bigint
      < 2000000000";

/// A task of a session that reads a slot.
#[derive(Debug)]
pub struct RowMarker {
    settings: Settings,
    application_name: String,
    source: SourceConfig,
    slot: String,
    /// Tables that could not be marked the last time.
    failed: BTreeSet<String>,
}

impl RowMarker {
    /// `None` if no table has a mark, or nothing says what is published.
    pub fn new(settings: &Settings, config: &Config) -> Option<Self> {
        let source = &config.source;
        let slot = source.slot.clone()?;
        source.kinds().any(|table| table.mark.is_some()).then(|| Self {
            settings: settings.clone(),
            application_name: format!("pgoutbox:{} marks", config.name),
            source: source.clone(),
            slot,
            failed: BTreeSet::new(),
        })
    }

    /// Works until it is dropped; `published` tells when there may be something to do.
    pub async fn run(mut self, published: Arc<Notify>) {
        loop {
            if let Err(failure) = self.work(&published).await {
                debug!(%failure, "status column updates postponed");
            }
            // Without a connection: a server in smart shutdown waits for each.
            drop(timeout(LOOK, published.notified()).await);
        }
    }

    /// Marks rows for as long as more of them are published.
    async fn work(&mut self, published: &Notify) -> Result<(), Failure> {
        let session = connect(&self.settings, &self.application_name).await?;
        let renew_at = Instant::now() + renew_after(self.source.wal_sender_timeout);
        let tables = marked_tables(&session, &self.source).await?;
        loop {
            let row = session
                .query_opt("reading the published position", PUBLISHED, &[&self.slot])
                .await?;
            if let Some(seen) = row.and_then(|row| row.get::<_, Option<String>>(0)) {
                for table in &tables {
                    let marked = self.mark_table(&session, table, &seen).await;
                    self.report(table, marked);
                }
            }
            if Instant::now() >= renew_at || timeout(IDLE, published.notified()).await.is_err() {
                return Ok(());
            }
        }
    }

    /// One line for each table that begins to fail.
    fn report(&mut self, table: &TableConfig, marked: Result<(), Failure>) {
        let name = TableName::from(table);
        match marked {
            Ok(()) => drop(self.failed.remove(&name.sql())),
            Err(failure) if self.failed.insert(name.sql()) => {
                let fix = failure.known_fix().unwrap_or_default();
                warn!(table = %name, %failure, fix, "cannot update the status column of sent rows; delivery continues");
            }
            Err(failure) => {
                debug!(table = %name, %failure, "still cannot update the status column of sent rows");
            }
        }
    }

    async fn mark_table(
        &self,
        session: &SqlSession,
        config: &TableConfig,
        seen: &str,
    ) -> Result<(), Failure> {
        let source = &self.source;
        let table = PolledTable::describe(session, source, config, SourceMode::Table, None).await?;
        let PollingWay::Mark(mark) = &table.way else { return Ok(()) };
        let rows = Rows::describe(session, source, config).await?;
        let is_seen = rows.surely_seen_by(seen);
        let mut waiting = 0;
        loop {
            let began = Instant::now();
            let sql = self.statement(&rows, mark, &is_seen, waiting);
            let doing = format!("updating the status column of `{}`", table.name);
            let answer =
                session.texts(&doing, &sql).await.map_err(|failure| match failure.peer_code() {
                    Some(DENIED) => {
                        failure.fix(format!("`{}`", mark.grant(&table.name, &self.settings)))
                    }
                    _ => failure,
                })?;
            let count = |column| answer.first()?.get(column)?.parse::<u64>().ok();
            let (published, marked) = (count(0).unwrap_or(0), count(1).unwrap_or(0));
            // Behind a whole page that is not published yet there is hardly anything that is.
            if published == 0 {
                return Ok(());
            }
            waiting += published.saturating_sub(marked);
            // Others get at least half of the server's time, however many rows there are at first.
            sleep(began.elapsed()).await;
        }
    }

    /// Marks what is due of the next rows without a mark, after those that wait because they are parked. Gives how many of the
    /// rows are published, and how many got their mark.
    fn statement(&self, rows: &Rows, mark: &RowMark, is_seen: &str, waiting: u64) -> String {
        let RowMark { is_unsent, set, order, id, .. } = mark;
        let (table, parked) = (rows.table.sql(), parked_ids(rows, &self.slot));
        format!(
            "SET LOCAL timezone = 'UTC'; SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '1s';
             WITH page AS MATERIALIZED (
                 SELECT tableoid AS part, ctid AS place, concat({id}) AS id, {is_seen} AS is_published
                 FROM {table} WHERE {is_unsent} ORDER BY {order} OFFSET {waiting} LIMIT {ROWS}
             ), due AS MATERIALIZED (
                 SELECT part, place FROM page
                 WHERE is_published AND NOT EXISTS (SELECT FROM ({parked}) AS parked (id) WHERE parked.id = page.id)
             ), marked AS (
                 UPDATE {table} AS sent SET {set} FROM due
                 WHERE sent.ctid = due.place AND sent.tableoid = due.part
                 RETURNING 1
             )
             SELECT (SELECT count(*) FROM page WHERE is_published), (SELECT count(*) FROM marked)"
        )
    }
}

/// The outbox tables whose rows are to be marked.
pub async fn marked_tables(
    session: &SqlSession,
    source: &SourceConfig,
) -> Result<Vec<TableConfig>, Failure> {
    let tables = publication::tables(session, source).await?;
    Ok(tables.iter().filter(|table| table.mark.is_some()).cloned().collect())
}
