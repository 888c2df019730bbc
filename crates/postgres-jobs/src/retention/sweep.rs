//! Counts and deletes the expired rows of a table or partition, for one pass of retention.
//!
//! An outbox has no index that would find old rows, so the sweep scans one range of blocks at a
//! time. Each count and each DELETE is a short transaction with a short lock timeout, so it never
//! blocks the application for long.
//!
//! An expired row is *deletable* if every reader has processed it, no parked event, resend or
//! framework needs it, and the comparison with the receipts gives no reason to keep it.

use std::time::Duration;

use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::{dollar_quote, literal};
use pgoutbox_postgres_replication::rows::RESTORE_SEARCH_PATH_SQL;
use pgoutbox_postgres_store::extra_row::cleaned::count_cleaned_rows_sql;
use pgoutbox_postgres_store::parked::referenced_ids_sql;
use pgoutbox_postgres_store::resend_job::is_resending_sql;
use pgoutbox_postgres_table::scan::{BlockScan, REWRITTEN, ScanLimits, TableFile};
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::proof::KeptRows;
use super::readers::TableReader;
use super::table::CleanedTable;

const DELETING: &str = "deleting expired rows";

const SCAN_LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_millis(200),
    statement_timeout: Duration::from_secs(5),
    max_blocks: 8192,
};

/// Deletions need not be durable, because the next pass repeats a DELETE that a crash has undone.
const ASYNCHRONOUS_COMMIT: &str = "SET LOCAL synchronous_commit = off;";

/// A range of blocks with more deletable rows than this is shortened, unless it already has the
/// minimum length.
const MAX_ROWS_PER_DELETE: u64 = 5000;

/// Rows per transaction when each needs a subtransaction. More than 64 would slow down every
/// snapshot on the server.
const MAX_SUBTRANSACTIONS: usize = 60;

/// The SQLSTATEs of timeouts and deadlocks.
const CONTENTION_SQLSTATES: [SqlState; 3] =
    [SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED];

/// After a statement timeout, the range of blocks is shortened by this factor.
const TIMEOUT_SHRINK_FACTOR: u64 = 8;

/// A scan in progress over a table or one of its partitions.
#[derive(Debug)]
pub(super) struct DeletionScan {
    scan: BlockScan,
    /// The table's name, quoted for SQL.
    table: String,
    is_expired: Condition,
    /// Selects the rows that every reader has processed, except those in `has_other_status`.
    is_processed: Condition,
    /// Selects the rows that are still needed. There is one condition for each reader's
    /// unprocessed rows, then one for the rows that parked events need, and finally one for
    /// those that a resend needs.
    needed: Vec<Condition>,
    /// Selects the rows that may be undelivered because they have, or had, a status that is
    /// neither `unsent` nor `sent`.
    has_other_status: Condition,
    /// Selects the rows of a framework's [unfinished work](super::unfinished).
    is_unfinished: Condition,
    /// The rows that lack a receipt, or have not been compared with the receipts.
    kept: KeptRows,
    /// An SQL expression that tries to take the advisory lock for cleaning this table.
    lock: String,
    /// A statement that records the rows of the `WITH` query `gone` as deleted by retention.
    count_gone: String,
    /// Whether the table was rewritten, such as by `VACUUM FULL`, which ends the sweep.
    was_rewritten: bool,
    /// Whether some blocks were not examined.
    pub(super) has_skipped_blocks: bool,
}

/// The numbers of expired rows in one or more ranges of blocks, by the reason for which they are
/// kept.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpiredRowCounts {
    /// The rows that can be deleted. After a DELETE, this counts those that were.
    pub(super) deletable: u64,
    pub(super) unprocessed: u64,
    /// One count for each condition in [`DeletionScan::needed`]. A row can be part of several
    /// counts.
    pub(super) needed: Vec<u64>,
    pub(super) with_other_status: u64,
    /// The rows of a framework's unfinished work.
    pub(super) unfinished: u64,
    /// The processed rows that lack a receipt.
    pub(super) unaccounted: u64,
    /// The rows that have not been compared with the receipts.
    pub(super) uncompared: u64,
    /// The processed rows that are uncompared because they were written after the oldest open
    /// transaction began. The comparison covers only older rows, which all its queries see.
    pub(super) behind_transaction: u64,
    /// The rows whose deletion a constraint or a trigger has rejected.
    pub(super) rejected: u64,
    /// The error message of the first such rejection.
    pub(super) rejection: Option<String>,
}

impl ExpiredRowCounts {
    pub(super) fn add(&mut self, more: &Self) {
        self.deletable += more.deletable;
        self.unprocessed += more.unprocessed;
        self.with_other_status += more.with_other_status;
        self.unfinished += more.unfinished;
        self.unaccounted += more.unaccounted;
        self.uncompared += more.uncompared;
        self.behind_transaction += more.behind_transaction;
        self.rejected += more.rejected;
        self.rejection = self.rejection.take().or_else(|| more.rejection.clone());
        self.needed.resize(more.needed.len().max(self.needed.len()), 0);
        for (sum, count) in self.needed.iter_mut().zip(&more.needed) {
            *sum += count;
        }
    }
}

/// The outcome of sweeping one range of blocks.
enum SweepOutcome {
    Found(ExpiredRowCounts),
    /// The range had too many rows for one DELETE, and is shorter now.
    Shrunk,
    /// Nothing was deleted, because another process is cleaning the table or the readers' states
    /// are outdated.
    Busy,
}

impl DeletionScan {
    /// Prepares a sweep of `files`, each of which is a partition or an unpartitioned table. The
    /// statements name the whole table, so the condition `part` restricts them to those files.
    /// The deletions are counted for the set of shards `set_name`.
    pub(super) fn new(
        set_name: &str,
        table: &CleanedTable,
        readers: &[TableReader],
        kept: KeptRows,
        part: &Condition,
        files: Vec<TableFile>,
    ) -> Self {
        let outbox = &table.table;
        let name = table.table.name.sql();
        let processed_by_reader =
            || readers.iter().map(|reader| Condition::from_sql(&reader.processed));
        // A parked event that was too large to copy into `pgoutbox.parked` refers to its outbox row
        // by ID, so that row must stay. `concat` converts the ID to text.
        let is_parked = Condition::from_sql(format!(
            "concat({}) IN ({})",
            escape_identifier(&outbox.id_column),
            referenced_ids_sql(outbox)
        ));
        let other_status = TableReader::other_status(readers, outbox);
        let has_other_status =
            Condition::any(other_status.map(|it| Condition::from_sql(it.condition())));
        let lock = literal(&format!("pgoutbox clean {name}"));
        let is_old = format!(
            "{} < now() - interval '{} seconds'",
            table.time_column,
            table.expiry_age().as_secs()
        );
        let is_expired = part.and(&Condition::from_sql(is_old));

        Self {
            scan: BlockScan::new(outbox, files, is_expired.clone(), SCAN_LIMITS),
            table: name,
            is_expired,
            needed: processed_by_reader()
                .map(|it| it.negated())
                .chain([is_parked, Condition::from_sql(is_resending_sql(outbox))])
                .collect(),
            is_processed: Condition::all(processed_by_reader()).and(&has_other_status.negated()),
            has_other_status,
            is_unfinished: Condition::any(table.unfinished_work.as_ref().map(|it| it.rows.clone())),
            kept,
            lock: format!("pg_try_advisory_xact_lock(hashtextextended({lock}, 0))"),
            count_gone: count_cleaned_rows_sql(set_name, "gone"),
            was_rewritten: false,
            has_skipped_blocks: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.was_rewritten || self.scan.is_done()
    }

    pub(super) fn fraction_done(&self) -> f64 {
        self.scan.fraction_done()
    }

    /// Counts the expired rows in the next range of blocks and, if a `delete_guard` is given,
    /// deletes the deletable ones.
    ///
    /// The sweep's conditions were built from the readers' stored states, which may have become
    /// invalid since. `delete_guard` is an SQL condition that is true while those states are valid.
    /// Returns `None` if the guard is false, or if another process is cleaning the table.
    pub(super) async fn step(
        &mut self,
        session: &SqlSession,
        delete_guard: Option<&str>,
    ) -> Result<Option<ExpiredRowCounts>, Failure> {
        let nothing = ExpiredRowCounts::default();
        let found = match self.sweep_range(session, delete_guard).await {
            Ok(SweepOutcome::Found(found)) => found,
            Ok(SweepOutcome::Busy) => return Ok(None),
            Ok(SweepOutcome::Shrunk) => return Ok(Some(nothing)),
            Err(failure)
                if failure.is(SqlState::QUERY_CANCELED)
                    && self.scan.shrink(TIMEOUT_SHRINK_FACTOR) =>
            {
                // `shrink` has shortened the range, so the next step tries again. It returns
                // `false` at the minimum length.
                return Ok(Some(nothing));
            }
            // These blocks are left to the next pass.
            Err(failure) if failure.is_any(&CONTENTION_SQLSTATES) => {
                self.has_skipped_blocks = true;
                nothing
            }
            Err(failure) => return Err(failure),
        };

        match self.scan.advance(session).await {
            Err(failure) if failure.error_code() == Some(REWRITTEN) => {
                self.was_rewritten = true;
                self.has_skipped_blocks = true;
            }
            advanced => advanced?,
        }
        Ok(Some(found))
    }

    async fn sweep_range(
        &mut self,
        session: &SqlSession,
        delete_guard: Option<&str>,
    ) -> Result<SweepOutcome, Failure> {
        let found = self.count_expired(session).await?;
        let Some(guard) = delete_guard else { return Ok(SweepOutcome::Found(found)) };
        if found.deletable == 0 {
            return Ok(SweepOutcome::Found(found));
        }
        if found.deletable > MAX_ROWS_PER_DELETE
            && self.scan.shrink(found.deletable.div_ceil(MAX_ROWS_PER_DELETE))
        {
            return Ok(SweepOutcome::Shrunk);
        }

        // `RESTORE_SEARCH_PATH_SQL` gives the application's triggers their usual `search_path`. The
        // first result row says whether the lock and the guard allow the DELETE, and the
        // second has the number of deleted rows.
        let Self { lock, table, scan, count_gone, .. } = &*self;
        let sql = format!(
            "{RESTORE_SEARCH_PATH_SQL}{ASYNCHRONOUS_COMMIT} SELECT {lock} AND {guard};
             WITH gone AS (DELETE FROM {table} WHERE {} AND (SELECT {lock} AND {guard}) RETURNING tableoid),
                  counted AS ({count_gone})
             SELECT count(*) FROM gone",
            scan.current_rows().and(&self.is_deletable())
        );
        let limits = scan.statement_limits();
        let answer = match session.query_text_rows(DELETING, limits, &sql).await {
            Err(failure) if is_rejection(&failure) => {
                let (deleted, rejected) = self.delete_row_by_row(session, guard).await?;
                let rejection = Some(failure.to_string());
                return Ok(SweepOutcome::Found(ExpiredRowCounts {
                    deletable: deleted,
                    rejected,
                    rejection,
                    ..found
                }));
            }
            answer => answer?,
        };
        let text = |row: usize| answer.get(row).and_then(|row| row.get(0)).unwrap_or_default();
        let was_allowed = text(0) == "t";
        if !was_allowed {
            return Ok(SweepOutcome::Busy);
        }
        Ok(SweepOutcome::Found(ExpiredRowCounts {
            deletable: text(1).parse().unwrap_or(0),
            ..found
        }))
    }

    /// Deletes each deletable row in its own subtransaction, so that one rejected deletion does not
    /// undo the others. Returns how many rows were deleted, and how many remain.
    async fn delete_row_by_row(
        &mut self,
        session: &SqlSession,
        guard: &str,
    ) -> Result<(u64, u64), Failure> {
        let Self { lock, table, scan, is_expired, count_gone, .. } = &*self;
        let limits = scan.statement_limits();
        let range = scan.current_rows();
        let is_deletable = self.is_deletable();
        // The newest rows are deleted first, because an event may reference an earlier one.
        let sql = format!(
            "SELECT tableoid, ctid FROM {table} WHERE {range} AND {is_deletable} ORDER BY ctid DESC"
        );
        let rows = session.query_text_rows(DELETING, limits, &sql).await?;

        for chunk in rows.chunks(MAX_SUBTRANSACTIONS) {
            let values = chunk.iter().filter_map(|row| {
                Some(format!("({}::oid, {}::tid)", literal(row.get(0)?), literal(row.get(1)?)))
            });
            // This `DO` block checks each row again, and ignores the error if a constraint or
            // trigger rejects its deletion.
            let body = format!(
                "DECLARE pgoutbox_row record;
                 BEGIN FOR pgoutbox_row IN SELECT * FROM (VALUES {}) AS found (part, location) WHERE {lock} AND {guard} LOOP
                     BEGIN
                         WITH gone AS (
                             DELETE FROM {table} WHERE {is_expired} AND ctid = pgoutbox_row.location AND tableoid = pgoutbox_row.part AND {is_deletable}
                             RETURNING tableoid)
                         {count_gone};
                     EXCEPTION WHEN integrity_constraint_violation OR plpgsql_error THEN NULL;
                     END;
                 END LOOP; END",
                values.collect::<Vec<_>>().join(", ")
            );
            // With `SET CONSTRAINTS`, a deferred constraint rejects a row within its
            // subtransaction, instead of failing the commit.
            let quote = dollar_quote(&body);
            let sql = format!(
                "{RESTORE_SEARCH_PATH_SQL}{ASYNCHRONOUS_COMMIT} SET CONSTRAINTS ALL IMMEDIATE; DO {quote} {body} {quote}"
            );
            session.execute(DELETING, limits, &sql).await?;
        }

        let left = self.count_expired(session).await?.deletable;
        Ok(((rows.len() as u64).saturating_sub(left), left))
    }

    async fn count_expired(&mut self, session: &SqlSession) -> Result<ExpiredRowCounts, Failure> {
        let kinds = [
            &self.is_deletable(),
            &self.is_processed.negated(),
            &self.has_other_status,
            &self.kept.unaccounted.and(&self.is_processed),
            &self.kept.uncompared,
            // A row is blamed on an open transaction only if it is processed, and not already
            // known to lack a receipt.
            &self
                .kept
                .behind_transaction
                .and(&self.is_processed)
                .and(&self.kept.unaccounted.negated()),
            &self.is_unfinished,
        ];
        let first_needed_column = kinds.len();
        let columns: Vec<_> = kinds.into_iter().chain(&self.needed).map(Condition::count).collect();

        let mut counts: Vec<u64> = Vec::new();
        let on_row = |row: &SimpleQueryRow| {
            for column in 0..row.len() {
                let count = row.get(column).and_then(|text| text.parse::<u64>().ok());
                counts.push(count.unwrap_or(0));
            }
            Ok(())
        };
        self.scan.read(session, &columns, on_row).await?;

        // The columns are in the order of `kinds`, followed by those of `needed`.
        let count = |column: usize| counts.get(column).copied().unwrap_or(0);
        Ok(ExpiredRowCounts {
            deletable: count(0),
            unprocessed: count(1),
            with_other_status: count(2),
            unaccounted: count(3),
            uncompared: count(4),
            behind_transaction: count(5),
            unfinished: count(6),
            needed: (first_needed_column..columns.len()).map(count).collect(),
            ..ExpiredRowCounts::default()
        })
    }

    fn is_deletable(&self) -> Condition {
        let KeptRows { unaccounted, uncompared, .. } = &self.kept;
        // These are the last two conditions of `needed`. `is_processed` already covers the others.
        let needed_by_resend_or_parking = self.needed.iter().rev().take(2);
        let reasons =
            needed_by_resend_or_parking.chain([unaccounted, uncompared, &self.is_unfinished]);
        self.is_processed.and(&Condition::any(reasons.cloned()).negated())
    }
}

/// Returns whether a constraint (SQLSTATE class 23) or a PL/pgSQL trigger (class P0) has rejected a
/// row.
fn is_rejection(failure: &Failure) -> bool {
    failure.error_code().is_some_and(|code| code.starts_with("23") || code.starts_with("P0"))
}
