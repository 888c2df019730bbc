//! Goes through a table's file, some blocks at a time: an outbox has no index that would find old rows.
//!
//! Each look and each DELETE is a short transaction of its own. Neither waits long for a lock, so nobody waits long for it.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::Instant;

use super::proof::KeptRows;
use super::readers::TableReader;
use super::table::CleanedTable;
use crate::postgres::client::{CANCELED, LOCKED, SqlSession};
use crate::postgres::replication::quote::{dollar_quote, literal};
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::postgres::store::parked::needed_rows;
use crate::primitives::failure::Failure;

const DELETING: &str = "deleting expired rows";

/// Blocks that are looked at at once: as many as take a moment.
const BLOCKS: (i64, i64) = (8, 8192);
const MOMENT: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(200));

// Only a scan by place reads just these blocks. What is lost of a DELETE in a crash is deleted again.
const PINNED: &str = "\
SET LOCAL lock_timeout = '200ms';
SET LOCAL statement_timeout = '5s';
SET LOCAL synchronous_commit = off;
SET LOCAL row_security = off;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_indexscan = off;
SET LOCAL enable_bitmapscan = off;
";

/// Most rows of one DELETE, unless the fewest blocks have more.
const ROWS: u64 = 5000;

/// Rows per transaction when each needs a subtransaction. More than 64 would slow down every snapshot on the server.
const SUBTRANSACTIONS: usize = 60;

/// The SQLSTATEs of timeouts and deadlocks.
const IN_THE_WAY: [&str; 3] = [CANCELED, LOCKED, "40P01"];

/// A table's rows, or those of one partition.
#[derive(Debug)]
pub(super) struct Sweep {
    /// `FROM` and `WHERE` of the rows that are old enough, but for their place.
    old: String,
    /// Every relay has published it.
    is_published: String,
    /// A relay has not, or a parked event needs it: in the order of the readers, and then the events.
    needed: Vec<String>,
    /// Its status is neither `unsent` nor `sent`.
    has_other_status: String,
    kept: KeptRows,
    lock: String,
    next: i64,
    end: i64,
    blocks: i64,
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
        self.rejected += more.rejected;
        self.rejection = self.rejection.take().or_else(|| more.rejection.clone());
        self.needed.resize(more.needed.len().max(self.needed.len()), 0);
        self.needed.iter_mut().zip(&more.needed).for_each(|(sum, more)| *sum += more);
    }
}

/// What came of some blocks.
enum Swept {
    Found(OldRows),
    /// There are too many rows for one DELETE.
    Many(u64),
    /// Somebody else cleans the table.
    Busy,
}

impl Sweep {
    /// `part` is one more condition in SQL, and `end` the number of blocks.
    pub(super) fn new(
        table: &CleanedTable,
        readers: &[TableReader],
        kept: KeptRows,
        part: &str,
        end: i64,
    ) -> Self {
        let (rows, name) = (&*table.table, table.table.name.sql());
        let published: Vec<_> = readers.iter().map(|reader| &*reader.published).collect();
        let is_parked =
            format!("concat({}) IN ({})", escape_identifier(&rows.id), needed_rows(rows));
        let unpublished = published.iter().map(|it| format!("NOT {it}"));
        let has_other_status = TableReader::other_status(readers, rows)
            .map_or("false".to_owned(), |it| it.condition());
        let lock = literal(&format!("pgoutbox clean {name}"));
        Self {
            old: format!(
                "FROM {name} WHERE ({part}) AND {} < now() - interval '{} seconds'",
                table.time,
                table.keep.as_secs()
            ),
            needed: unpublished.chain([is_parked]).collect(),
            is_published: format!("{} AND NOT ({has_other_status})", published.join(" AND ")),
            has_other_status,
            kept,
            lock: format!("pg_try_advisory_xact_lock(hashtextextended({lock}, 0))"),
            next: 0,
            end,
            blocks: 64,
            has_skipped: false,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.next >= self.end
    }

    pub(super) fn share(&self) -> f64 {
        (self.next as f64 / self.end.max(1) as f64).min(1.0)
    }

    /// Looks at the next blocks, and deletes what is free there as long as the SQL condition `deletes` holds. `None` if it
    /// does not, or if somebody else cleans the table.
    pub(super) async fn step(
        &mut self,
        session: &SqlSession,
        deletes: Option<&str>,
    ) -> Result<Option<OldRows>, Failure> {
        let (began, to, (least, most)) = (Instant::now(), self.next + self.blocks, BLOCKS);
        let nothing = OldRows::default();
        let found = match self.sweep(session, deletes, to).await {
            Ok(Swept::Found(found)) => found,
            Ok(Swept::Busy) => return Ok(None),
            // The same again, with fewer blocks.
            Ok(Swept::Many(rows)) => {
                let fitting = self.blocks.unsigned_abs() * ROWS / rows;
                self.blocks = fitting.cast_signed().max(least);
                return Ok(Some(nothing));
            }
            Err(failure) if failure.peer_code() == Some(CANCELED) && self.blocks > least => {
                self.blocks = (self.blocks / 8).max(least);
                return Ok(Some(nothing));
            }
            // Those that cannot be had now are there the next time.
            Err(failure) if failure.peer_code().is_some_and(|it| IN_THE_WAY.contains(&it)) => {
                self.has_skipped = true;
                nothing
            }
            Err(failure) => return Err(failure),
        };
        let (took, (short, long)) = (began.elapsed(), MOMENT);
        self.next = to;
        if took > long {
            self.blocks = (self.blocks / 2).max(least);
        } else if took < short {
            self.blocks = (self.blocks * 2).min(most);
        }
        Ok(Some(found))
    }

    async fn sweep(
        &self,
        session: &SqlSession,
        deletes: Option<&str>,
        to: i64,
    ) -> Result<Swept, Failure> {
        let there = format!("{} AND ctid >= '({},0)' AND ctid < '({to},0)'", self.old, self.next);
        let found = self.look(session, &there).await?;
        let Some(is_current) = deletes.filter(|_| found.free > 0) else {
            return Ok(Swept::Found(found));
        };
        if found.free > ROWS && to - self.next > BLOCKS.0 {
            return Ok(Swept::Many(found.free));
        }
        let Self { lock, .. } = self;
        let sql = format!(
            "{TRIGGER_PATH}{PINNED}SELECT {lock} AND {is_current};
             WITH gone AS (DELETE {there} AND {} AND (SELECT {lock} AND {is_current}) RETURNING 1)
             SELECT count(*) FROM gone",
            self.is_free()
        );
        let answer = match session.texts(DELETING, &sql).await {
            Err(failure) if is_rejection(&failure) => {
                let (free, rejected) = self.delete_singly(session, &there, is_current).await?;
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
        &self,
        session: &SqlSession,
        there: &str,
        is_current: &str,
    ) -> Result<(u64, u64), Failure> {
        let (lock, is_free) = (&self.lock, self.is_free());
        // Newest first, because an event may reference an earlier one.
        let sql = format!("{PINNED}SELECT tableoid, ctid {there} AND {is_free} ORDER BY ctid DESC");
        let rows = session.texts(DELETING, &sql).await?;
        for chunk in rows.chunks(SUBTRANSACTIONS) {
            let values = chunk.iter().filter_map(|row| {
                Some(format!("({}::oid, {}::tid)", literal(row.get(0)?), literal(row.get(1)?)))
            });
            let body = format!(
                "DECLARE pgoutbox_row record;
                 BEGIN FOR pgoutbox_row IN SELECT * FROM (VALUES {}) AS found (part, location) WHERE {lock} AND {is_current} LOOP
                     BEGIN
                         DELETE {} AND ctid = pgoutbox_row.location AND tableoid = pgoutbox_row.part AND {is_free};
                     EXCEPTION WHEN integrity_constraint_violation OR plpgsql_error THEN NULL;
                     END;
                 END LOOP; END",
                values.collect::<Vec<_>>().join(", "),
                self.old
            );
            let quote = dollar_quote(&body);
            let sql = format!(
                "{TRIGGER_PATH}{PINNED}SET CONSTRAINTS ALL IMMEDIATE; DO {quote} {body} {quote}"
            );
            session.batch(DELETING, &sql).await?;
        }
        let left = self.look(session, there).await?.free;
        Ok(((rows.len() as u64).saturating_sub(left), left))
    }

    async fn look(&self, session: &SqlSession, there: &str) -> Result<OldRows, Failure> {
        let count = |condition: &String| format!("count(*) FILTER (WHERE {condition})");
        let counts: Vec<_> = self.needed.iter().map(count).collect();
        let sql = format!(
            "{PINNED}SELECT {}, {}, {}, {}, {}, {} {there}",
            count(&self.is_free()),
            count(&format!("NOT ({})", self.is_published)),
            count(&self.has_other_status),
            count(&format!("{} AND {}", self.kept.unaccounted, self.is_published)),
            count(&self.kept.uncompared),
            counts.join(", ")
        );
        let answer = session.texts("counting expired rows", &sql).await?;
        let number = |column| answer.first()?.get(column)?.parse().ok();
        let number = |column: usize| number(column).unwrap_or(0);
        let needed = (5..counts.len() + 5).map(number).collect();
        let [free, unpublished, with_other_status, unaccounted, uncompared] =
            [0, 1, 2, 3, 4].map(number);
        Ok(OldRows {
            free,
            unpublished,
            with_other_status,
            unaccounted,
            uncompared,
            needed,
            ..OldRows::default()
        })
    }

    fn is_free(&self) -> String {
        let is_parked = self.needed.last().map_or("false", String::as_str);
        let KeptRows { unaccounted, uncompared } = &self.kept;
        format!(
            "{} AND NOT ({is_parked}) AND NOT {unaccounted} AND NOT {uncompared}",
            self.is_published
        )
    }
}

/// Whether a constraint or a PL/pgSQL trigger has rejected a row.
fn is_rejection(failure: &Failure) -> bool {
    failure.peer_code().is_some_and(|code| code.starts_with("23") || code.starts_with("P0"))
}
