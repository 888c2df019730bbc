//! Sets the status column of settled rows. A row that cannot be marked yet is retried, and is not read again meanwhile.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::Instant;
use tracing::warn;

use super::is_of_table;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::text_array;
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::postgres::store::parked::ParkingHolder;
use crate::postgres::table::{Mark, Table};
use crate::primitives::failure::Failure;

const RETRY: Duration = Duration::from_secs(1);
/// The retry that is logged.
const LOGGED: u32 = 3;
/// A failing batch is split to isolate the row at fault, up to this many batches.
const MOST_BATCHES: usize = 16;

/// Rows of one page.
#[derive(Clone, Debug)]
pub(super) struct MarkedRows {
    pub(super) table: Arc<Table>,
    pub(super) mark: Mark,
    /// Each row's event ID and [identity](Table::identity).
    pub(super) rows: Vec<(Option<String>, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    batches: VecDeque<Attempt>,
}

#[derive(Clone, Debug)]
struct Attempt {
    rows: MarkedRows,
    due: Instant,
    retries: u32,
    failure: Option<Failure>,
}

impl Marks {
    pub(super) fn add(&mut self, rows: MarkedRows) {
        self.batches.push_back(Attempt { rows, due: Instant::now(), retries: 0, failure: None });
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &MarkedRows> {
        self.batches.iter().map(|batch| &batch.rows)
    }

    /// Gives up on rows whose table has changed. They are redelivered.
    pub(super) fn retain(&mut self, is_valid: impl Fn(&MarkedRows) -> bool) {
        self.batches.retain(|batch| is_valid(&batch.rows));
    }

    /// An error that keeps recurring.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.batches
            .iter()
            .filter(|batch| batch.retries >= LOGGED)
            .find_map(|batch| batch.failure.clone())
    }

    /// Writes the batches that are due. Safe to cancel.
    pub(super) async fn write(
        &mut self,
        session: &SqlSession,
        holder: &ParkingHolder,
    ) -> Result<(), Failure> {
        for _ in 0..self.batches.len() {
            let Some(batch) = self.batches.front().filter(|batch| batch.due <= Instant::now())
            else {
                self.batches.rotate_left(1);
                continue;
            };
            match batch.rows.write(session, holder).await {
                Err(failure) if !is_of_table(&failure) => return Err(failure),
                written => self.requeue_first(written),
            }
        }
        Ok(())
    }

    fn requeue_first(&mut self, written: Result<Unmarked, Failure>) {
        let Some(mut batch) = self.batches.pop_front() else { return };
        (batch.due, batch.retries) = (Instant::now() + RETRY, batch.retries + 1);
        let (table, rows) = (&batch.rows.table.name, &mut batch.rows.rows);
        match written {
            Ok(unmarked) if unmarked.identities.is_empty() => return,
            Ok(Unmarked { identities, pid }) => {
                rows.retain(|(_, identity)| identities.contains(identity));
                batch.failure = None;
                if batch.retries == LOGGED {
                    warn!(%table, rows = rows.len(), pid, "delivered rows are locked; their status column is updated later");
                }
            }
            Err(failure) => {
                if batch.retries == LOGGED {
                    warn!(%table, %failure, "cannot update the status column of delivered rows; retrying");
                }
                // A lock on the table is reported as a gap.
                batch.failure = Some(failure).filter(crate::postgres::client::is_lasting);
                if batch.failure.is_some() && rows.len() > 1 && self.batches.len() < MOST_BATCHES {
                    let rest = rows.split_off(rows.len() / 2);
                    self.batches.push_back(batch.clone());
                    batch.rows.rows = rest;
                }
            }
        }
        self.batches.push_back(batch);
    }
}

struct Unmarked {
    identities: HashSet<String>,
    /// A process that has locked one of them.
    pid: Option<String>,
}

impl MarkedRows {
    /// Fenced, because a successor may have removed an event's parked copy in order to read its row.
    async fn write(
        &self,
        session: &SqlSession,
        holder: &ParkingHolder,
    ) -> Result<Unmarked, Failure> {
        let Self { table, mark, rows } = self;
        let ids: Vec<_> = rows.iter().filter_map(|(id, _)| id.clone()).collect();
        let or_null = if ids.len() < rows.len() {
            format!(" OR {} IS NULL", escape_identifier(&table.id))
        } else {
            String::new()
        };
        let (name, identity) = (table.name.sql(), table.identity());
        let sql = format!(
            "{TRIGGER_PATH}SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '100ms';
             WITH wanted AS MATERIALIZED (
                 SELECT tableoid AS part, ctid AS location, {identity} AS identity, xmax AS locker FROM {name}
                 WHERE ({}{or_null}) AND {identity} = ANY ({}) AND {} AND {}
             ), free AS MATERIALIZED (
                 SELECT tableoid AS part, ctid AS location FROM {name}
                 WHERE ctid = ANY (ARRAY(SELECT location FROM wanted)) AND ((tableoid, ctid) IN (SELECT part, location FROM wanted)) IS TRUE AND {}
                 FOR NO KEY UPDATE SKIP LOCKED
             ), marked AS (
                 UPDATE {name} SET {}
                 WHERE ctid = ANY (ARRAY(SELECT location FROM free)) AND ((tableoid, ctid) IN (SELECT part, location FROM free)) IS TRUE
             )
             SELECT identity, (SELECT min(pid) FROM pg_stat_get_activity(NULL) WHERE backend_xid = locker)
             FROM wanted WHERE ((part, location) IN (SELECT part, location FROM free)) IS NOT TRUE",
            table.has_id_in(&ids), text_array(rows.iter().map(|(_, identity)| identity)), mark.is_unsent(), table.is_same(),
            holder.locks_epoch(), mark.assignment()
        );
        let left =
            session.texts(&format!("updating the status column of `{}`", table.name), &sql).await?;
        Ok(Unmarked {
            identities: left.iter().filter_map(|row| row.get(0).map(str::to_owned)).collect(),
            pid: left.iter().find_map(|row| row.get(1).map(str::to_owned)),
        })
    }
}

/// Marks up to `most` unsent rows that meet `condition` and are not locked. Returns how many.
pub(super) async fn mark_where(
    session: &SqlSession,
    holder: &ParkingHolder,
    table: &Table,
    mark: &Mark,
    condition: &str,
    most: u64,
) -> Result<u64, Failure> {
    let name = table.name.sql();
    let sql = format!(
        "{TRIGGER_PATH}SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '100ms';
         WITH due AS MATERIALIZED (
             SELECT tableoid AS part, ctid AS location FROM {name} WHERE {} AND {condition} AND {} LIMIT {most} FOR NO KEY UPDATE SKIP LOCKED
         ), marked AS (
             UPDATE {name} SET {}
             WHERE ctid = ANY (ARRAY(SELECT location FROM due)) AND ((tableoid, ctid) IN (SELECT part, location FROM due)) IS TRUE
             RETURNING {} AS is_sent
         )
         SELECT count(*) FROM marked WHERE is_sent",
        mark.is_unsent(), holder.has_epoch(), mark.assignment(), mark.is_sent()
    );
    let rows =
        session.texts(&format!("updating the status column of `{}`", table.name), &sql).await?;
    Ok(rows.first().and_then(|row| row.get(0)?.parse().ok()).unwrap_or(0))
}
