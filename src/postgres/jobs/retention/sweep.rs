//! Goes through a table's file, some blocks at a time: an outbox has no index that would find old rows.
//!
//! Each look and each DELETE is a short transaction of its own. Neither waits long for a lock, so nobody waits long for it.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::proof::KeptRows;
use super::readers::TableReader;
use super::table::CleanedTable;
use crate::postgres::client::{HasSqlState as _, SqlSession, SqlState};
use crate::postgres::replication::quote::{dollar_quote, literal};
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::postgres::store::parked::needed_rows;
use crate::postgres::store::resend_job::is_resending;
use crate::postgres::table::scan::{BlockScan, REWRITTEN, ScanLimits, TableFile};
use crate::postgres::table::sql::Condition;
use crate::primitives::failure::Failure;

const DELETING: &str = "deleting expired rows";

const LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_millis(200),
    statement_timeout: Duration::from_secs(5),
    max_blocks: 8192,
};

// A DELETE that a crash undoes is repeated by the next pass.
const ASYNCHRONOUS: &str = "SET LOCAL synchronous_commit = off;";

/// Most rows of one DELETE, unless the fewest blocks have more.
const ROWS: u64 = 5000;

/// Rows per transaction when each needs a subtransaction. More than 64 would slow down every snapshot on the server.
const SUBTRANSACTIONS: usize = 60;

/// The SQLSTATEs of timeouts and deadlocks.
const IN_THE_WAY: [SqlState; 3] =
    [SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED];

/// A table's rows, or those of one partition.
#[derive(Debug)]
pub(super) struct Sweep {
    /// Selects the expired rows.
    scan: BlockScan,
    /// The quoted name.
    table: String,
    is_expired: Condition,
    /// Every relay has published it.
    is_published: Condition,
    /// A relay has not, or a parked event or a resend needs it: in the order of the readers, and then those two.
    needed: Vec<Condition>,
    /// Its status is neither `unsent` nor `sent`.
    has_other_status: Condition,
    kept: KeptRows,
    lock: String,
    was_rewritten: bool,
    /// Some blocks were not examined.
    pub(super) has_skipped: bool,
}

/// Old rows of some blocks, or of all.
#[derive(Clone, Debug, Default)]
pub(super) struct OldRows {
    /// Nobody needs them.
    pub(super) free: u64,
    pub(super) unpublished: u64,
    /// See [`Sweep::needed`]: a row may be in several.
    pub(super) needed: Vec<u64>,
    pub(super) with_other_status: u64,
    pub(super) unaccounted: u64,
    pub(super) uncompared: u64,
    /// Published and uncompared, because an older transaction is open.
    pub(super) behind_transaction: u64,
    /// A constraint or a trigger has rejected their deletion, with this error.
    pub(super) rejected: u64,
    pub(super) rejection: Option<String>,
}

impl OldRows {
    pub(super) fn add(&mut self, more: &Self) {
        self.free += more.free;
        self.unpublished += more.unpublished;
        self.with_other_status += more.with_other_status;
        self.unaccounted += more.unaccounted;
        self.uncompared += more.uncompared;
        self.behind_transaction += more.behind_transaction;
        self.rejected += more.rejected;
        self.rejection = self.rejection.take().or_else(|| more.rejection.clone());
        self.needed.resize(more.needed.len().max(self.needed.len()), 0);
        self.needed.iter_mut().zip(&more.needed).for_each(|(sum, more)| *sum += more);
    }
}

/// What came of some blocks.
enum Swept {
    Found(OldRows),
    /// The range had too many rows for one DELETE, and is shorter now.
    Shrunk,
    /// Somebody else cleans the table.
    Busy,
}

impl Sweep {
    /// `part` selects the rows in `files`.
    pub(super) fn new(
        table: &CleanedTable,
        readers: &[TableReader],
        kept: KeptRows,
        part: &Condition,
        files: Vec<TableFile>,
    ) -> Self {
        let rows = &table.table;
        let name = table.table.name.sql();
        let published = || readers.iter().map(|reader| Condition::from_sql(&reader.published));
        let is_parked = Condition::from_sql(format!(
            "concat({}) IN ({})",
            escape_identifier(&rows.id),
            needed_rows(rows)
        ));
        let other_status = TableReader::other_status(readers, rows);
        let has_other_status =
            Condition::any(other_status.map(|it| Condition::from_sql(it.condition())));
        let lock = literal(&format!("pgoutbox clean {name}"));
        let is_old =
            format!("{} < now() - interval '{} seconds'", table.time, table.keep.as_secs());
        let is_expired = part.and(&Condition::from_sql(is_old));
        Self {
            scan: BlockScan::new(rows, files, is_expired.clone(), LIMITS),
            table: name,
            is_expired,
            needed: published()
                .map(|it| it.negated())
                .chain([is_parked, Condition::from_sql(is_resending(rows))])
                .collect(),
            is_published: Condition::all(published()).and(&has_other_status.negated()),
            has_other_status,
            kept,
            lock: format!("pg_try_advisory_xact_lock(hashtextextended({lock}, 0))"),
            was_rewritten: false,
            has_skipped: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.was_rewritten || self.scan.is_done()
    }

    pub(super) fn share(&self) -> f64 {
        self.scan.fraction_done()
    }

    /// Looks at the next blocks, and deletes what is free there as long as the SQL condition `deletes` holds. `None` if it
    /// does not, or if somebody else cleans the table.
    pub(super) async fn step(
        &mut self,
        session: &SqlSession,
        deletes: Option<&str>,
    ) -> Result<Option<OldRows>, Failure> {
        let nothing = OldRows::default();
        let found = match self.sweep(session, deletes).await {
            Ok(Swept::Found(found)) => found,
            Ok(Swept::Busy) => return Ok(None),
            Ok(Swept::Shrunk) => return Ok(Some(nothing)),
            Err(failure) if failure.is(SqlState::QUERY_CANCELED) && self.scan.shrink(8) => {
                return Ok(Some(nothing));
            }
            // Those that cannot be had now are there the next time.
            Err(failure) if failure.is_any(&IN_THE_WAY) => {
                self.has_skipped = true;
                nothing
            }
            Err(failure) => return Err(failure),
        };
        match self.scan.advance(session).await {
            Err(failure) if failure.peer_code() == Some(REWRITTEN) => {
                self.was_rewritten = true;
                self.has_skipped = true;
            }
            advanced => advanced?,
        }
        Ok(Some(found))
    }

    async fn sweep(
        &mut self,
        session: &SqlSession,
        deletes: Option<&str>,
    ) -> Result<Swept, Failure> {
        let found = self.look(session).await?;
        let Some(is_current) = deletes.filter(|_| found.free > 0) else {
            return Ok(Swept::Found(found));
        };
        if found.free > ROWS && self.scan.shrink(found.free.div_ceil(ROWS)) {
            return Ok(Swept::Shrunk);
        }
        let Self { lock, table, scan, .. } = &*self;
        let sql = format!(
            "{TRIGGER_PATH}{ASYNCHRONOUS} SELECT {lock} AND {is_current};
             WITH gone AS (DELETE FROM {table} WHERE {} AND (SELECT {lock} AND {is_current}) RETURNING 1)
             SELECT count(*) FROM gone",
            scan.current_rows().and(&self.is_free())
        );
        let limits = scan.statement_limits();
        let answer = match session.texts(DELETING, limits, &sql).await {
            Err(failure) if is_rejection(&failure) => {
                let (free, rejected) = self.delete_singly(session, is_current).await?;
                let rejection = Some(failure.to_string());
                return Ok(Swept::Found(OldRows { free, rejected, rejection, ..found }));
            }
            answer => answer?,
        };
        let text = |row: usize| answer.get(row).and_then(|row| row.get(0)).unwrap_or_default();
        if text(0) != "t" {
            return Ok(Swept::Busy);
        }
        Ok(Swept::Found(OldRows { free: text(1).parse().unwrap_or(0), ..found }))
    }

    /// Deletes each free row in a subtransaction, and returns how many were deleted and how many remain.
    async fn delete_singly(
        &mut self,
        session: &SqlSession,
        is_current: &str,
    ) -> Result<(u64, u64), Failure> {
        let Self { lock, table, scan, is_expired, .. } = &*self;
        let limits = scan.statement_limits();
        let range = scan.current_rows();
        let is_free = self.is_free();
        // Newest first, because an event may reference an earlier one.
        let sql = format!(
            "SELECT tableoid, ctid FROM {table} WHERE {range} AND {is_free} ORDER BY ctid DESC"
        );
        let rows = session.texts(DELETING, limits, &sql).await?;
        for chunk in rows.chunks(SUBTRANSACTIONS) {
            let values = chunk.iter().filter_map(|row| {
                Some(format!("({}::oid, {}::tid)", literal(row.get(0)?), literal(row.get(1)?)))
            });
            let body = format!(
                "DECLARE pgoutbox_row record;
                 BEGIN FOR pgoutbox_row IN SELECT * FROM (VALUES {}) AS found (part, location) WHERE {lock} AND {is_current} LOOP
                     BEGIN
                         DELETE FROM {table} WHERE {is_expired} AND ctid = pgoutbox_row.location AND tableoid = pgoutbox_row.part AND {is_free};
                     EXCEPTION WHEN integrity_constraint_violation OR plpgsql_error THEN NULL;
                     END;
                 END LOOP; END",
                values.collect::<Vec<_>>().join(", ")
            );
            let quote = dollar_quote(&body);
            let sql = format!(
                "{TRIGGER_PATH}{ASYNCHRONOUS} SET CONSTRAINTS ALL IMMEDIATE; DO {quote} {body} {quote}"
            );
            session.execute(DELETING, limits, &sql).await?;
        }
        let left = self.look(session).await?.free;
        Ok(((rows.len() as u64).saturating_sub(left), left))
    }

    async fn look(&mut self, session: &SqlSession) -> Result<OldRows, Failure> {
        let kinds = [
            &self.is_free(),
            &self.is_published.negated(),
            &self.has_other_status,
            &self.kept.unaccounted.and(&self.is_published),
            &self.kept.uncompared,
            &self
                .kept
                .behind_transaction
                .and(&self.is_published)
                .and(&self.kept.unaccounted.negated()),
        ];
        let columns: Vec<_> = kinds.into_iter().chain(&self.needed).map(Condition::count).collect();
        let mut counts: Vec<u64> = Vec::new();
        let take = |row: &SimpleQueryRow| {
            counts.extend(
                (0..row.len())
                    .map(|at| row.get(at).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0)),
            );
            Ok(())
        };
        self.scan.read(session, &columns, take).await?;
        let number = |column: usize| counts.get(column).copied().unwrap_or(0);
        let needed = (6..columns.len()).map(number).collect();
        let [free, unpublished, with_other_status, unaccounted, uncompared, behind_transaction] =
            [0, 1, 2, 3, 4, 5].map(number);
        Ok(OldRows {
            free,
            unpublished,
            with_other_status,
            unaccounted,
            uncompared,
            behind_transaction,
            needed,
            ..OldRows::default()
        })
    }

    fn is_free(&self) -> Condition {
        let KeptRows { unaccounted, uncompared, .. } = &self.kept;
        let reasons = self.needed.iter().rev().take(2).chain([unaccounted, uncompared]);
        self.is_published.and(&Condition::any(reasons.cloned()).negated())
    }
}

/// Whether a constraint or a PL/pgSQL trigger has rejected a row.
fn is_rejection(failure: &Failure) -> bool {
    failure.peer_code().is_some_and(|code| code.starts_with("23") || code.starts_with("P0"))
}
