//! Sets the status column of settled rows. A row that cannot be marked yet is retried, and is not read again meanwhile.
//!
//! The later rows of its key stay unmarked too, so that a restart repeats them after it.
//!
//! In a table without a key, a row is identified by its version. If another client updates the row before it is marked, it
//! is read again. The later rows of its key must then be repeated as well, or the key would end on that old event.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::Instant;
use tracing::warn;

use super::is_of_table;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::text_array;
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::postgres::store::parked::ParkingHolder;
use crate::postgres::table::{Mark, Table};
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// One locked table must not delay the marks of the others.
const MARK_LIMITS: Limits = Limits::INHERITED.with_lock(Duration::from_millis(100));

const RETRY: Duration = Duration::from_secs(1);
/// The retry that is logged.
const LOGGED: u32 = 3;
/// A failing batch is split to isolate the row at fault, up to this many batches.
const MOST_BATCHES: usize = 16;
/// With this many rows left, only a key's newest row for the same destination stays behind an unmarkable one, or one busy key would suspend its table.
const MAX_HELD: usize = 1000;

/// Rows of one page.
#[derive(Clone, Debug)]
pub(super) struct MarkedRows {
    pub(super) table: Arc<Table>,
    pub(super) mark: Mark,
    pub(super) rows: Vec<SettledRow>,
}

#[derive(Clone, Debug)]
pub(super) struct SettledRow {
    pub(super) id: Option<String>,
    /// See [`Table::identity`].
    pub(super) identity: String,
    pub(super) ordering_key: Option<u64>,
    /// A hash of its sink and destination.
    pub(super) destination: u64,
    /// It is marked regardless of the earlier rows of its key.
    pub(super) is_superseded: bool,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    /// In the order of delivery.
    batches: VecDeque<Attempt>,
    /// The ordering keys whose rows were left unmarked to be read again, until the ledger takes them.
    repeated_keys: HashSet<u64>,
}

#[derive(Clone, Debug)]
struct Attempt {
    rows: MarkedRows,
    due: Instant,
    retries: u32,
    failure: Option<Failure>,
}

/// The result of one attempt to mark a batch.
enum Written {
    /// Every row that could be marked was.
    Done,
    /// Nothing was marked, because a row of each of these keys was updated after it was read.
    RepeatKeys(HashSet<u64>),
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

    /// The keys whose rows in flight must be read again, because an earlier row of theirs will be.
    pub(super) fn take_repeated_keys(&mut self) -> HashSet<u64> {
        std::mem::take(&mut self.repeated_keys)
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
        let mut blocked = HashSet::new();
        let mut index = 0;
        while let Some(batch) = self.batches.get_mut(index) {
            if batch.due <= Instant::now() {
                match batch.write(session, holder, &blocked).await {
                    Err(failure) if !is_of_table(&failure) => return Err(failure),
                    Err(failure) => self.on_failure(index, failure),
                    Ok(Written::Done) => {}
                    Ok(Written::RepeatKeys(keys)) => {
                        for batch in &mut self.batches {
                            batch.rows.forget_keys(&keys);
                        }
                        self.repeated_keys.extend(keys);
                        // The rest of this batch is still to be marked.
                        continue;
                    }
                }
            }
            let left = self.batches.get(index).into_iter().flat_map(|it| &it.rows.rows);
            blocked.extend(left.filter_map(|row| row.ordering_key));
            index += 1;
        }
        self.batches.retain(|batch| !batch.rows.rows.is_empty());
        if self.waiting().map(|it| it.rows.len()).sum::<usize>() > MAX_HELD {
            self.supersede();
        }
        Ok(())
    }

    /// Releases all rows but the newest of each key, and the newest of each destination that has an earlier row of that key.
    fn supersede(&mut self) {
        let mut counts = HashMap::<_, usize>::new();
        let mut keys = HashSet::new();
        for row in self.waiting().flat_map(|it| &it.rows) {
            *counts.entry((row.ordering_key, row.destination)).or_default() += 1;
        }
        for row in self.batches.iter_mut().flat_map(|it| &mut it.rows.rows).rev() {
            let ends_destination = counts.remove(&(row.ordering_key, row.destination)) > Some(1);
            row.is_superseded = !keys.insert(row.ordering_key) && !ends_destination;
        }
    }

    fn on_failure(&mut self, index: usize, failure: Failure) {
        let may_split =
            self.batches.iter().filter(|it| it.failure.is_some()).count() < MOST_BATCHES;
        let Some(batch) = self.batches.get_mut(index) else { return };
        if batch.back_off() {
            warn!(table = %batch.rows.table.name, %failure, "cannot update the status column of delivered rows; retrying");
        }
        // A lock on the table is reported as a gap.
        batch.failure = Some(failure).filter(crate::postgres::client::is_lasting);
        let count = batch.rows.rows.len();
        if batch.failure.is_some() && count > 1 && may_split {
            let mut rest = batch.clone();
            rest.rows.rows = batch.rows.rows.split_off(count / 2);
            self.batches.insert(index + 1, rest);
        }
    }
}

impl Attempt {
    /// Marks and removes the rows that are not locked, and follow no unmarked row. `blocked` has the keys of earlier batches.
    async fn write(
        &mut self,
        session: &SqlSession,
        holder: &ParkingHolder,
        blocked: &HashSet<u64>,
    ) -> Result<Written, Failure> {
        let is_free = |row: &&SettledRow| {
            row.is_superseded || row.ordering_key.is_none_or(|it| !blocked.contains(&it))
        };
        let mut ready = Vec::from_iter(self.rows.rows.iter().filter(is_free));
        let mut locker = None;
        let mut gone = HashSet::new();
        while !ready.is_empty() {
            let Unmarked { identities, pid, missing } =
                self.rows.write(session, holder, &ready).await?;
            if !missing.is_empty() {
                let keys = self.rows.keys_of_updated_rows(session, &missing).await?;
                if !keys.is_empty() {
                    return Ok(Written::RepeatKeys(keys));
                }
                ready.retain(|row| !missing.contains(&row.identity));
                gone.extend(missing);
                continue;
            }
            if identities.is_empty() {
                break;
            }
            let mut keys = HashSet::new();
            ready.retain(|row| {
                let is_locked = identities.contains(&row.identity);
                keys.extend(
                    row.ordering_key
                        .filter(|_| is_locked && !sabotage::active(Fault::MarkPastLock)),
                );
                !is_locked
                    && (row.is_superseded || row.ordering_key.is_none_or(|it| !keys.contains(&it)))
            });
            locker = Some(pid);
        }
        self.failure = None;
        if ready.len() == self.rows.rows.len() {
            self.rows.rows.clear();
        } else if !ready.is_empty() || !gone.is_empty() {
            let marked: HashSet<_> = ready.iter().map(|row| row.identity.clone()).collect();
            self.rows
                .rows
                .retain(|row| !marked.contains(&row.identity) && !gone.contains(&row.identity));
        }
        if let Some(pid) = locker
            && self.back_off()
        {
            let MarkedRows { table, rows, .. } = &self.rows;
            warn!(table = %table.name, rows = rows.len(), pid, "delivered rows are locked; their status column is updated later");
        }
        Ok(Written::Done)
    }

    /// Returns whether to log this retry.
    fn back_off(&mut self) -> bool {
        (self.due, self.retries) = (Instant::now() + RETRY, self.retries + 1);
        self.retries == LOGGED
    }
}

#[derive(Default)]
struct Unmarked {
    /// The rows that are locked.
    identities: HashSet<String>,
    /// A process that has locked one of them.
    pid: Option<String>,
    /// The row versions that no longer exist. Empty unless rows are identified by their version.
    missing: HashSet<String>,
}

impl MarkedRows {
    /// Stops tracking the rows of these keys, which stay unmarked and are therefore read again.
    pub(super) fn forget_keys(&mut self, keys: &HashSet<u64>) {
        self.rows.retain(|row| row.ordering_key.is_none_or(|key| !keys.contains(&key)));
    }

    /// The keys of the `missing` row versions whose event is still unsent. The other rows were deleted or marked.
    async fn keys_of_updated_rows(
        &self,
        session: &SqlSession,
        missing: &HashSet<String>,
    ) -> Result<HashSet<u64>, Failure> {
        let Self { table, mark, rows } = self;
        let missing_rows: Vec<_> =
            rows.iter().filter(|row| missing.contains(&row.identity)).collect();
        let ids: Vec<String> = missing_rows.iter().filter_map(|row| row.id.clone()).collect();
        let sql = format!(
            "SELECT DISTINCT {} FROM {} WHERE {} AND {}",
            escape_identifier(&table.id),
            table.name.sql(),
            table.has_id_in(&ids),
            mark.is_unsent()
        );
        let found = session
            .texts(&format!("finding updated rows of `{}`", table.name), MARK_LIMITS, &sql)
            .await?;
        let unsent_ids: HashSet<&str> = found.iter().filter_map(|row| row.get(0)).collect();

        // A row without an ID cannot be looked up, so it may have been updated.
        let is_unsent =
            |row: &&SettledRow| row.id.as_deref().is_none_or(|id| unsent_ids.contains(id));
        Ok(missing_rows.into_iter().filter(is_unsent).filter_map(|row| row.ordering_key).collect())
    }

    /// Marks all of `rows`, or none and returns those that are locked or missing.
    ///
    /// Fenced, because a successor may have removed an event's parked copy in order to read its row.
    async fn write(
        &self,
        session: &SqlSession,
        holder: &ParkingHolder,
        rows: &[&SettledRow],
    ) -> Result<Unmarked, Failure> {
        let Self { table, mark, .. } = self;
        let ids: Vec<_> = rows.iter().filter_map(|row| row.id.clone()).collect();
        let or_null = if ids.len() < rows.len() {
            format!(" OR {} IS NULL", escape_identifier(&table.id))
        } else {
            String::new()
        };
        let name = table.name.sql();
        let identity = table.identity();
        let identities = text_array(rows.iter().map(|row| &row.identity));
        let required =
            if table.is_identified_by_version() { &identities } else { "ARRAY[]::text[]" };
        let sql = format!(
            "{TRIGGER_PATH}SET LOCAL synchronous_commit = off;
             WITH wanted AS MATERIALIZED (
                 SELECT tableoid AS part, ctid AS location, {identity} AS identity, xmax AS locker FROM {name}
                 WHERE ({}{or_null}) AND {identity} = ANY ({identities}) AND {} AND {}
             ), missing AS MATERIALIZED (
                 SELECT unnest({required}) AS identity EXCEPT SELECT identity FROM wanted
             ), free AS MATERIALIZED (
                 SELECT tableoid AS part, ctid AS location FROM {name}
                 WHERE ctid = ANY (ARRAY(SELECT location FROM wanted)) AND ((tableoid, ctid) IN (SELECT part, location FROM wanted)) IS TRUE AND {}
                 FOR NO KEY UPDATE SKIP LOCKED
             ), marked AS (
                 UPDATE {name} SET {}
                 WHERE ctid = ANY (ARRAY(SELECT location FROM free)) AND ((tableoid, ctid) IN (SELECT part, location FROM free)) IS TRUE
                   AND (SELECT count(*) FROM free) = (SELECT count(*) FROM wanted) AND NOT EXISTS (SELECT FROM missing)
             )
             SELECT identity, (SELECT min(pid) FROM pg_stat_get_activity(NULL) WHERE backend_xid = locker), false AS is_missing
             FROM wanted WHERE ((part, location) IN (SELECT part, location FROM free)) IS NOT TRUE
             UNION ALL SELECT identity, NULL, true FROM missing",
            table.has_id_in(&ids), mark.is_unsent(), table.is_same(),
            holder.locks_epoch(), mark.assignment()
        );
        let left = session
            .texts(&format!("updating the status column of `{}`", table.name), MARK_LIMITS, &sql)
            .await?;
        let mut unmarked = Unmarked::default();
        for row in &left {
            let identity = row.get(0).unwrap_or_default().to_owned();
            let is_missing = row.get(2) == Some("t");
            if is_missing {
                unmarked.missing.insert(identity);
            } else {
                unmarked.identities.insert(identity);
                unmarked.pid = unmarked.pid.or(row.get(1).map(str::to_owned));
            }
        }
        Ok(unmarked)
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
        "{TRIGGER_PATH}SET LOCAL synchronous_commit = off;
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
    let rows = session
        .texts(&format!("updating the status column of `{}`", table.name), MARK_LIMITS, &sql)
        .await?;
    Ok(rows.first().and_then(|row| row.get(0)?.parse().ok()).unwrap_or(0))
}
