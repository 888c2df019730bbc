//! Sets the status column of the settled rows that the poller's ledger passes on. A row that cannot
//! be marked yet, for example because it is locked, is retried, and is not read again meanwhile.
//!
//! A restart delivers every unmarked row again. While a row is unmarked, the later rows of its
//! ordering key therefore stay unmarked too, so that they are delivered again after it.
//!
//! In a table without identifying columns, a row is identified by its *row version*, the physical
//! tuple that every update replaces. If another client updates the row before it is marked, the row
//! is read again. The later rows of its ordering key must then be *repeated* (left unmarked and
//! read again) as well, or that old event would be the last one that consumers see for the key.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_replication::rows::RESTORE_SEARCH_PATH_SQL;
use pgoutbox_postgres_store::parked::EpochClaim;
use pgoutbox_postgres_table::{StatusColumn, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage::{self, Fault};
use postgres_protocol::escape::escape_identifier;
use tokio::time::Instant;

use super::is_table_specific;

/// The lock timeout is short, so that one locked table does not delay the marking of the others.
const MARK_LIMITS: Limits = Limits::INHERITED.with_lock(Duration::from_millis(100));

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A batch's problem is logged and reported once it has needed this many retries.
const RETRIES_UNTIL_REPORTED: u32 = 3;
/// A failing batch is split to isolate the row at fault, up to this many batches.
const MAX_FAILING_BATCHES: usize = 16;
/// With more waiting rows than this, most are marked out of order; see
/// [`MarkQueue::supersede_older_rows`]. Otherwise one locked row of a busy key would collect so
/// many rows behind it that the poller would stop reading the table.
const MAX_WAITING_ROWS: usize = 1000;

/// The rows of one page whose status column is still to be set.
#[derive(Clone, Debug)]
pub(super) struct RowsToMark {
    pub(super) table: Arc<Table>,
    pub(super) status_column: StatusColumn,
    pub(super) rows: Vec<SettledRow>,
}

#[derive(Clone, Debug)]
pub(super) struct SettledRow {
    /// The event ID, which lets an index find the row. It is `None` if that column is NULL.
    pub(super) id: Option<String>,
    /// The text that identifies the row exactly: columns such as its primary key, or else its row
    /// version.
    pub(super) identity: String,
    /// A hash of its ordering key, if it has one.
    pub(super) ordering_key: Option<u64>,
    /// A hash of its sink and destination.
    pub(super) destination: u64,
    /// Whether the row may be marked even though an earlier row of its key is not. That is safe if
    /// a newer row of the key stays unmarked, because a restart then still ends the key on its
    /// newest event.
    pub(super) is_superseded: bool,
}

/// The settled rows that wait to be marked.
#[derive(Debug, Default)]
pub(super) struct MarkQueue {
    /// The batches, in the order of delivery.
    batches: VecDeque<MarkBatch>,
    /// The ordering keys whose rows were left unmarked to be read again, until the ledger takes
    /// them.
    repeated_keys: HashSet<u64>,
}

/// Rows that one statement marks, with the state of their retries.
#[derive(Clone, Debug)]
struct MarkBatch {
    page: RowsToMark,
    next_attempt_at: Instant,
    retries: u32,
    /// The failure of the last attempt, if it is of a lasting kind.
    failure: Option<Failure>,
}

/// The result of one attempt to mark a batch.
enum MarkOutcome {
    /// All rows were marked, except those that are locked or wait behind an unmarked row.
    Done,
    /// Nothing was marked, because a row of each of these keys was updated after it was read.
    RepeatKeys(HashSet<u64>),
}

impl MarkQueue {
    pub(super) fn add(&mut self, rows: RowsToMark) {
        self.batches.push_back(MarkBatch {
            page: rows,
            next_attempt_at: Instant::now(),
            retries: 0,
            failure: None,
        });
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &RowsToMark> {
        self.batches.iter().map(|batch| &batch.page)
    }

    /// Lets the caller change the waiting batches. Each becomes due at once, because the change may
    /// remove the cause of its failure.
    pub(super) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut RowsToMark> {
        self.batches.iter_mut().map(|batch| {
            batch.next_attempt_at = Instant::now();
            &mut batch.page
        })
    }

    /// Drops the batches that fail `is_valid`, for example because their table has changed. Their
    /// rows are redelivered.
    pub(super) fn retain(&mut self, is_valid: impl Fn(&RowsToMark) -> bool) {
        self.batches.retain(|batch| is_valid(&batch.page));
    }

    /// Takes the keys that have a row which will be read again. The rows of those keys that are
    /// still in flight must stay unmarked too, so that they are read again after it.
    pub(super) fn take_repeated_keys(&mut self) -> HashSet<u64> {
        std::mem::take(&mut self.repeated_keys)
    }

    /// Returns the failure of the first batch that keeps failing, if any.
    pub(super) fn recurring_failure(&self) -> Option<Failure> {
        self.batches
            .iter()
            .filter(|batch| batch.retries >= RETRIES_UNTIL_REPORTED)
            .find_map(|batch| batch.failure.clone())
    }

    /// Writes the batches that are due. Safe to cancel.
    pub(super) async fn write(
        &mut self,
        session: &SqlSession,
        claim: &EpochClaim,
    ) -> Result<(), Failure> {
        let mut blocked_keys = HashSet::new();
        let mut index = 0;
        while let Some(batch) = self.batches.get_mut(index) {
            if batch.next_attempt_at <= Instant::now() {
                match batch.write(session, claim, &blocked_keys).await {
                    Err(failure) if !is_table_specific(&failure) => return Err(failure),
                    Err(failure) => self.on_failure(index, failure),
                    Ok(MarkOutcome::Done) => {}
                    Ok(MarkOutcome::RepeatKeys(keys)) => {
                        for batch in &mut self.batches {
                            batch.page.forget_keys(&keys);
                        }
                        self.repeated_keys.extend(keys);
                        // The rest of this batch is still to be marked.
                        continue;
                    }
                }
            }
            if let Some(batch) = self.batches.get(index) {
                // The rows that remain unmarked block their keys in all later batches.
                blocked_keys.extend(batch.page.rows.iter().filter_map(|row| row.ordering_key));
            }
            index += 1;
        }

        self.batches.retain(|batch| !batch.page.rows.is_empty());
        if self.waiting().map(|it| it.rows.len()).sum::<usize>() > MAX_WAITING_ROWS {
            self.supersede_older_rows();
        }
        Ok(())
    }

    /// Lets most waiting rows be marked out of order, by setting `is_superseded`.
    ///
    /// A restart redelivers any row that could not be marked, and that old event must not be the
    /// last one that consumers see for its key. The newest row of each key therefore keeps waiting.
    /// The same applies within each destination: if a key's rows go to topics A, A and B, the
    /// second row waits too, or A could end on the first.
    fn supersede_older_rows(&mut self) {
        let mut counts = HashMap::<_, usize>::new();
        let mut seen_keys = HashSet::new();
        for row in self.waiting().flat_map(|it| &it.rows) {
            *counts.entry((row.ordering_key, row.destination)).or_default() += 1;
        }

        // Visit the newest rows first. Each count is removed, so that only the newest row gets it.
        for row in self.batches.iter_mut().flat_map(|it| &mut it.page.rows).rev() {
            let count = counts.remove(&(row.ordering_key, row.destination));
            let is_newest_of_several = count.is_some_and(|count| count > 1);
            let is_newest_of_key = seen_keys.insert(row.ordering_key);
            row.is_superseded = !is_newest_of_key && !is_newest_of_several;
        }
    }

    /// Schedules a retry of the batch at `index`. After a lasting failure, it splits the batch in
    /// half.
    fn on_failure(&mut self, index: usize, failure: Failure) {
        let may_split =
            self.batches.iter().filter(|it| it.failure.is_some()).count() < MAX_FAILING_BATCHES;
        let Some(batch) = self.batches.get_mut(index) else { return };
        let should_log = batch.back_off();
        if should_log {
            warn!(table = %batch.page.table.name, %failure, "cannot update the status column of delivered rows; retrying");
        }

        // Only a lasting failure is kept for `recurring_failure` to report. A temporary one, such
        // as a lock timeout, is just retried.
        batch.failure = Some(failure).filter(pgoutbox_postgres_client::is_persistent);
        let count = batch.page.rows.len();
        if batch.failure.is_some() && count > 1 && may_split {
            let mut rest = batch.clone();
            rest.page.rows = batch.page.rows.split_off(count / 2);
            self.batches.insert(index + 1, rest);
        }
    }
}

impl MarkBatch {
    /// Marks and removes the rows that are not locked and follow no unmarked row of their key.
    /// `blocked_keys` are the keys that have unmarked rows in earlier batches.
    async fn write(
        &mut self,
        session: &SqlSession,
        claim: &EpochClaim,
        blocked_keys: &HashSet<u64>,
    ) -> Result<MarkOutcome, Failure> {
        let is_unblocked = |row: &&SettledRow| {
            row.is_superseded || row.ordering_key.is_none_or(|key| !blocked_keys.contains(&key))
        };
        let mut ready = Vec::from_iter(self.page.rows.iter().filter(is_unblocked));
        // This becomes `Some` if a row is locked. The inner value is the locker's process ID, if
        // that is known.
        let mut locker = None;
        let mut vanished_rows = HashSet::new();

        // The statement marks all rows or none, so remove those that it cannot mark until it
        // succeeds.
        while !ready.is_empty() {
            let MarkObstacles { locked: locked_rows, pid, missing } =
                self.page.write(session, claim, &ready).await?;
            if !missing.is_empty() {
                let keys = self.page.keys_of_updated_rows(session, &missing).await?;
                if !keys.is_empty() {
                    return Ok(MarkOutcome::RepeatKeys(keys));
                }
                // Each missing row was deleted, was marked by another client, or has no key to keep
                // in order. Stop tracking these rows.
                ready.retain(|row| !missing.contains(&row.identity));
                vanished_rows.extend(missing);
                continue;
            }
            if locked_rows.is_empty() {
                break;
            }

            // Leave out the locked rows, and the later rows of their keys.
            let mut locked_keys = HashSet::new();
            ready.retain(|row| {
                if locked_rows.contains(&row.identity) {
                    if let Some(key) = row.ordering_key
                        && !sabotage::active(Fault::MarkPastLock)
                    {
                        locked_keys.insert(key);
                    }
                    return false;
                }
                row.is_superseded || row.ordering_key.is_none_or(|key| !locked_keys.contains(&key))
            });
            locker = Some(pid);
        }

        // Every row that is left in `ready` is marked now.
        self.failure = None;
        if ready.len() == self.page.rows.len() {
            self.page.rows.clear();
        } else if !ready.is_empty() || !vanished_rows.is_empty() {
            let marked: HashSet<_> = ready.iter().map(|row| row.identity.clone()).collect();
            self.page.rows.retain(|row| {
                !marked.contains(&row.identity) && !vanished_rows.contains(&row.identity)
            });
        }

        if let Some(pid) = locker
            && self.back_off()
        {
            let RowsToMark { table, rows, .. } = &self.page;
            warn!(table = %table.name, rows = rows.len(), pid, "delivered rows are locked; their status column is updated later");
        }
        Ok(MarkOutcome::Done)
    }

    /// Schedules the next attempt. Returns `true` for the one retry that should be logged.
    fn back_off(&mut self) -> bool {
        self.next_attempt_at = Instant::now() + RETRY_INTERVAL;
        self.retries += 1;
        self.retries == RETRIES_UNTIL_REPORTED
    }
}

/// The rows that kept a statement from marking its batch. Both sets are empty after a success.
#[derive(Default)]
struct MarkObstacles {
    /// The identities of the rows that are locked.
    locked: HashSet<String>,
    /// A process that has locked one of them.
    pid: Option<String>,
    /// The row versions that no longer exist. Empty unless rows are identified by their version.
    missing: HashSet<String>,
}

impl RowsToMark {
    /// Stops tracking the rows of these keys, which stay unmarked and are therefore read again.
    pub(super) fn forget_keys(&mut self, keys: &HashSet<u64>) {
        self.rows.retain(|row| row.ordering_key.is_none_or(|key| !keys.contains(&key)));
    }

    /// Returns the ordering keys of the `missing` row versions whose row still exists unmarked, and
    /// so was updated. The other rows were deleted or marked by another client.
    async fn keys_of_updated_rows(
        &self,
        session: &SqlSession,
        missing: &HashSet<String>,
    ) -> Result<HashSet<u64>, Failure> {
        let Self { table, status_column: mark, rows } = self;
        let missing_rows: Vec<_> =
            rows.iter().filter(|row| missing.contains(&row.identity)).collect();
        let ids: Vec<String> = missing_rows.iter().filter_map(|row| row.id.clone()).collect();
        let sql = format!(
            "SELECT DISTINCT {} FROM {} WHERE {} AND {}",
            escape_identifier(&table.id_column),
            table.name.sql(),
            table.id_in_sql(&ids),
            mark.is_unmarked_sql()
        );
        let found = session
            .query_text_rows(
                &format!("finding updated rows of `{}`", table.name),
                MARK_LIMITS,
                &sql,
            )
            .await?;
        let unsent_ids: HashSet<&str> = found.iter().filter_map(|row| row.get(0)).collect();

        // A row without an ID cannot be looked up, so it is assumed to be updated and unmarked.
        let is_unsent =
            |row: &&SettledRow| row.id.as_deref().is_none_or(|id| unsent_ids.contains(id));
        Ok(missing_rows.into_iter().filter(is_unsent).filter_map(|row| row.ordering_key).collect())
    }

    /// Marks all of `rows`, or none and returns those that are locked or missing.
    ///
    /// The statement checks the fencing epoch. A later session may have deleted a parked event in
    /// order to read its row again, and marking that row would then lose the event.
    async fn write(
        &self,
        session: &SqlSession,
        claim: &EpochClaim,
        rows: &[&SettledRow],
    ) -> Result<MarkObstacles, Failure> {
        let Self { table, status_column: mark, .. } = self;
        let ids: Vec<_> = rows.iter().filter_map(|row| row.id.clone()).collect();
        let or_null = if ids.len() < rows.len() {
            format!(" OR {} IS NULL", escape_identifier(&table.id_column))
        } else {
            String::new()
        };
        let name = table.name.sql();
        let identity = table.row_identity_sql();
        let identities = text_array(rows.iter().map(|row| &row.identity));
        // The statement must find the `required` rows, or it marks none. Only rows that are
        // identified by their version are required, because a missing one may have been updated.
        let required =
            if table.is_identified_by_version() { &identities } else { "ARRAY[]::text[]" };

        // The statement has four steps:
        // - `wanted` finds the rows that are still unmarked, provided that the table's name still
        //   refers to the same table.
        // - `missing` lists the `required` rows that were not found.
        // - `free` checks the fencing epoch, and locks the rows that no other transaction has
        //   locked.
        // - `marked` updates the rows, but only if all are free and none is missing.
        //
        // The result lists the locked rows with their locker's process ID, and the missing rows.
        //
        // `ctid = ANY (…)` fetches rows directly. A `ctid` is unique only within a partition, so
        // `(tableoid, ctid)` is tested too, and `IS TRUE` keeps the planner from turning
        // that test into a join. `RESTORE_SEARCH_PATH_SQL` undoes the relay's own
        // `search_path`, because the application's triggers may use unqualified names. The commit
        // is asynchronous: if a crash undoes it, the rows are unmarked and are delivered again.
        let sql = format!(
            "{RESTORE_SEARCH_PATH_SQL}SET LOCAL synchronous_commit = off;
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
            table.id_in_sql(&ids), mark.is_unmarked_sql(), table.has_same_oid_sql(),
            claim.lock_epoch_sql(), mark.assignment()
        );
        let obstacle_rows = session
            .query_text_rows(
                &format!("updating the status column of `{}`", table.name),
                MARK_LIMITS,
                &sql,
            )
            .await?;

        let mut unmarked = MarkObstacles::default();
        for row in &obstacle_rows {
            let identity = row.get(0).unwrap_or_default().to_owned();
            let is_missing = row.get(2) == Some("t");
            if is_missing {
                unmarked.missing.insert(identity);
            } else {
                unmarked.locked.insert(identity);
                unmarked.pid = unmarked.pid.or(row.get(1).map(str::to_owned));
            }
        }
        Ok(unmarked)
    }
}

/// Marks up to `max_rows` unmarked rows that meet the SQL `condition` and are not locked. Returns
/// how many it marked.
///
/// This is for rows that need no delivery, because the stored state already counts them as
/// processed or leaves them out. They do not pass through the ledger, and their order does not
/// matter.
pub(super) async fn mark_where(
    session: &SqlSession,
    claim: &EpochClaim,
    table: &Table,
    mark: &StatusColumn,
    condition: &str,
    max_rows: u64,
) -> Result<u64, Failure> {
    let name = table.name.sql();
    // `due` locks the rows, unless the session has lost its fencing epoch. A trigger could override
    // the update, so only the rows whose status column is really set afterwards are counted.
    let sql = format!(
        "{RESTORE_SEARCH_PATH_SQL}SET LOCAL synchronous_commit = off;
         WITH due AS MATERIALIZED (
             SELECT tableoid AS part, ctid AS location FROM {name} WHERE {} AND {condition} AND {} LIMIT {max_rows} FOR NO KEY UPDATE SKIP LOCKED
         ), marked AS (
             UPDATE {name} SET {}
             WHERE ctid = ANY (ARRAY(SELECT location FROM due)) AND ((tableoid, ctid) IN (SELECT part, location FROM due)) IS TRUE
             RETURNING {} AS is_sent
         )
         SELECT count(*) FROM marked WHERE is_sent",
        mark.is_unmarked_sql(), claim.has_epoch_sql(), mark.assignment(), mark.is_marked_sql()
    );
    let rows = session
        .query_text_rows(
            &format!("updating the status column of `{}`", table.name),
            MARK_LIMITS,
            &sql,
        )
        .await?;
    Ok(rows.first().and_then(|row| row.get(0)?.parse().ok()).unwrap_or(0))
}
