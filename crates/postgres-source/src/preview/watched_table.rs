//! Finds and fetches the new rows of one table for the preview.
//!
//! A round first lists the locations of the new rows in one scan, and then fetches their values in
//! pages. No transaction stays open while a page is sent, so a slow sink holds neither a lock nor a
//! snapshot.
//!
//! The scan selects the row versions whose `xmin` is not older than the oldest transaction that
//! was running before the previous scan. It thus finds the rows of every transaction that has
//! committed since. Testing `xmin` for visibility in the previous snapshot would miss rows that
//! were written under a savepoint. They have the ID of a subtransaction, which a snapshot does not
//! list as running. That ID is always higher than its parent's, so the scan does find them.
//!
//! Updated rows have a new `xmin` too, so the rows whose keys are [known](super::known_rows) are
//! left out.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::HashSet;
use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_replication::quote::{literal, text_array};
use pgoutbox_postgres_table::Table;
use pgoutbox_postgres_table::page::{self, PageLimits, PageQuery, PolledRow};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::known_rows::{KnownRows, ROWS_ABOVE_FLOOR, RowKey};

/// How many new rows one scan keeps in memory. The next round lists the rest.
const MAX_LISTED_ROWS: usize = 50_000;

/// The preview fails if a table has more than this many rows without a rank. This bounds the memory
/// that their digests take.
const MAX_UNRANKED_ROWS: usize = 10_000_000;

/// After this many new rows without a rank, the digests of deleted rows are dropped.
const UNRANKED_ROWS_BETWEEN_CLEANUPS: usize = 1_000_000;

/// Scans use no parallel workers. The preview limits its load by the time that a query takes, which
/// reflects the server's work only if a single process does it.
const SERIAL_SCAN: Limits = Limits::SCAN.with(QuerySetting::NoParallelWorkers);

/// An SQL expression for a row's partition and physical position.
const LOCATION: &str = "concat(tableoid, ' ', ctid)";

#[derive(Debug)]
pub(super) struct WatchedTable {
    table: Arc<Table>,
    known: KnownRows,
    /// How many rows without a rank were known when the keys were last read from the table.
    unranked_after_cleanup: usize,
    /// Every row of a transaction with a lower ID has been shown, or existed at the start. The
    /// next scan ignores those transactions.
    shown_before_xid: u64,
    /// The existing rows that the user asked to see. It is `None` if there are none, or once they
    /// are shown.
    backlog: Option<InitialRows>,
}

#[derive(Debug)]
struct InitialRows {
    /// An SQL condition for the rows.
    condition: String,
    /// The digests of the rows that were shown. `known` cannot track this, because it counts every
    /// existing row as known from the start.
    shown: HashSet<i64>,
}

/// The new rows that one scan found, in the order in which they are shown.
#[derive(Debug, Default)]
pub(super) struct Listing {
    rows: VecDeque<NewRow>,
    /// The scan found more than [`MAX_LISTED_ROWS`].
    is_truncated: bool,
}

#[derive(Debug)]
struct NewRow {
    /// The value of [`LOCATION`].
    location: String,
    key: RowKey,
}

/// The column that ranks a table's rows, quoted for SQL.
#[derive(Debug, PartialEq, Eq)]
enum RankColumn {
    Identity(String),
    CreationTime(String),
}

impl WatchedTable {
    /// Notes the rows that exist, so that only later ones and those that meet the SQL condition
    /// `backlog` are shown. `oldest_running_xid` must have been read before this call.
    pub(super) async fn open(
        session: &SqlSession,
        table: Arc<Table>,
        backlog: Option<String>,
        oldest_running_xid: u64,
    ) -> Result<Self, Failure> {
        let mut watched = Self {
            known: KnownRows::with_floor(initial_floor(session, &table).await?),
            table,
            unranked_after_cleanup: 0,
            shown_before_xid: oldest_running_xid,
            backlog: backlog.map(|condition| InitialRows { condition, shown: HashSet::default() }),
        };
        watched.known = watched.read_keys(session, |_| true).await?;
        watched.unranked_after_cleanup = watched.known.unranked_count();
        Ok(watched)
    }

    /// Switches to a new description of the table. Returns `None` if that identifies rows
    /// differently, so that the remembered digests are useless.
    pub(super) fn with_description(self, table: &Arc<Table>) -> Option<Self> {
        let has_same_keys = digest_sql(table) == digest_sql(&self.table)
            && RankColumn::of(table) == RankColumn::of(&self.table);
        has_same_keys.then(|| Self { table: Arc::clone(table), ..self })
    }

    /// Frees memory by raising the floor and, occasionally, by dropping the keys of deleted rows.
    ///
    /// `next_xid` is the server's next transaction ID, read after the last row was shown. The
    /// transactions before it may still commit rows with low ranks, so a higher floor takes
    /// effect only once their rows have been shown.
    pub(super) async fn forget_old_rows(
        &mut self,
        session: &SqlSession,
        next_xid: u64,
    ) -> Result<(), Failure> {
        self.known.raise_floor(self.shown_before_xid, next_xid);
        let cleanup_at = self.unranked_after_cleanup + UNRANKED_ROWS_BETWEEN_CLEANUPS;
        if self.known.unranked_count() >= cleanup_at {
            self.known = self.read_keys(session, |key| self.known.contains(key)).await?;
            self.unranked_after_cleanup = self.known.unranked_count();
        }
        Ok(())
    }

    /// Lists the new rows, and fetches their first page. A failure leaves a transaction open, so
    /// the caller must close the session.
    ///
    /// Both use one snapshot. Otherwise another consumer that deletes rows in order could remove
    /// the first listed row in every round, and the preview would show nothing.
    pub(super) async fn begin_round(
        &mut self,
        session: &SqlSession,
        limits: PageLimits,
    ) -> Result<(Listing, Vec<PolledRow>), Failure> {
        let context = error_context(&self.table);
        // Take the lock before the snapshot. A table that is rewritten after a snapshot looks empty
        // in it.
        let begin = format!(
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY;
             LOCK TABLE {} IN ACCESS SHARE MODE",
            self.table.name.sql()
        );
        session.begin(&context, Limits::SCAN, &begin).await?;
        let mut listing = self.list_new_rows(session).await?;
        let first_page = self.read_page(session, &listing, limits).await?;
        session.commit(&context).await?;
        let first_page = self.take_rows(first_page, &mut listing);
        Ok((listing, first_page))
    }

    async fn list_new_rows(&self, session: &SqlSession) -> Result<Listing, Failure> {
        let table = &self.table;
        let in_backlog = self.backlog.as_ref().map_or("false", |backlog| &backlog.condition);
        let is_recent = written_since_sql(self.shown_before_xid);
        // The columns are the rank, the digest, the location, and whether the row is in the
        // backlog.
        let sql = format!(
            "SELECT {}, {LOCATION}, ({in_backlog}) IS TRUE FROM {}
             WHERE (({in_backlog}) OR {} AND {is_recent}) AND ({})
             ORDER BY {}",
            key_columns_sql(table),
            table.name.sql(),
            self.is_above_floor_sql(),
            table.filter.as_deref().unwrap_or("true"),
            order_sql(table)
        );

        let mut listing = Listing::default();
        let add_if_new = |row: &SimpleQueryRow| {
            let key = parse_key(row)?;
            let location = row.get(2).unwrap_or_default();
            let is_in_backlog = row.get(3) == Some("t");
            let is_new = match &self.backlog {
                Some(backlog) if is_in_backlog => !backlog.shown.contains(&key.digest),
                _ => !self.known.contains(key),
            };
            if is_new {
                listing.push(NewRow { location: location.to_owned(), key });
            }
            Ok(())
        };
        session.for_each_text_row(&error_context(table), SERIAL_SCAN, &sql, add_if_new).await?;
        Ok(listing)
    }

    /// Fetches the first rows of `listing`, removes them from it, and counts them as shown.
    ///
    /// The page ends before a row that was updated or deleted after the scan, so it may be empty.
    /// The next scan finds an updated row again, which keeps it ahead of the later ones.
    pub(super) async fn fetch_page(
        &mut self,
        session: &SqlSession,
        listing: &mut Listing,
        limits: PageLimits,
    ) -> Result<Vec<PolledRow>, Failure> {
        let page = self.read_page(session, listing, limits).await?;
        Ok(self.take_rows(page, listing))
    }

    /// Reads the rows that are now at the first locations of `listing`.
    async fn read_page(
        &self,
        session: &SqlSession,
        listing: &Listing,
        limits: PageLimits,
    ) -> Result<Vec<PolledRow>, Failure> {
        let wanted: Vec<&NewRow> = listing.rows.iter().take(limits.rows).collect();
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        // A migration that replaces a column can lose a row's value, and leave the new column
        // blank. `PageQuery::read` rejects such a row if the migration came after `caught_up_xid`.
        // The preview should show the row, so it passes `u64::MAX`, which no migration follows.
        let query = PageQuery {
            caught_up_xid: u64::MAX,
            ..PageQuery::new(fetch_sql(&self.table, &wanted))
        };
        // The check for a restart or failover protects stored progress, of which the preview has
        // none.
        let server_run = None;
        Ok(query.read(session, &self.table, server_run, limits).await?.rows)
    }

    /// Keeps the rows of `page` as long as they are the listed ones, and counts those as shown.
    fn take_rows(&mut self, page: Vec<PolledRow>, listing: &mut Listing) -> Vec<PolledRow> {
        let mut rows = Vec::new();
        for (index, row) in (0..).zip(page) {
            let Some(&NewRow { key, .. }) = listing.rows.front() else { break };
            // `fetch_sql` returns the row's index in the listing as `place`, and its digest as
            // `identity`.
            if row.place != index || row.identity != Some(key.digest.to_string()) {
                break;
            }
            listing.rows.pop_front();
            self.known.insert(key);
            if let Some(backlog) = &mut self.backlog {
                backlog.shown.insert(key.digest);
            }
            rows.push(row);
        }
        rows
    }

    /// Records that a complete listing was shown. `oldest_running_xid` was read before its scan.
    pub(super) fn complete_round(&mut self, oldest_running_xid: u64) {
        self.shown_before_xid = oldest_running_xid;
        self.backlog = None;
    }

    async fn read_keys(
        &self,
        session: &SqlSession,
        is_known: impl Fn(RowKey) -> bool,
    ) -> Result<KnownRows, Failure> {
        let table = &self.table;
        let sql = format!(
            "SELECT {} FROM {} WHERE {}",
            key_columns_sql(table),
            table.name.sql(),
            self.is_above_floor_sql()
        );
        let mut known = KnownRows::with_floor(self.known.floor());
        let add = |row: &SimpleQueryRow| {
            let key = parse_key(row)?;
            if is_known(key) {
                known.insert(key);
            }
            if known.unranked_count() > MAX_UNRANKED_ROWS {
                return Err(too_many_unranked_rows(table));
            }
            Ok(())
        };
        session.for_each_text_row(&error_context(table), SERIAL_SCAN, &sql, add).await?;
        Ok(known)
    }

    /// An SQL condition for the rows that the floor does not exclude. It can use an index.
    fn is_above_floor_sql(&self) -> String {
        match (RankColumn::of(&self.table), self.known.floor()) {
            (Some(RankColumn::Identity(column)), Some(floor)) => {
                format!("({column} >= {floor} OR {column} IS NULL)")
            }
            (Some(RankColumn::CreationTime(column)), Some(floor)) => format!(
                "({column} >= timestamptz 'epoch' + interval '{floor} microseconds' OR {column} IS NULL)"
            ),
            _ => "true".to_owned(),
        }
    }
}

impl Listing {
    /// Whether every new row that the scan found has been fetched.
    pub(super) fn is_complete(&self) -> bool {
        self.rows.is_empty() && !self.is_truncated
    }

    fn push(&mut self, row: NewRow) {
        if self.rows.len() < MAX_LISTED_ROWS {
            self.rows.push_back(row);
        } else {
            self.is_truncated = true;
        }
    }
}

impl RankColumn {
    /// Prefers the identity column, unless its sequence may assign values out of order.
    fn of(table: &Table) -> Option<Self> {
        match table.order_sql() {
            Some(column) if table.unordered_sequence.is_none() => Some(Self::Identity(column)),
            _ => table.created_at_sql().map(Self::CreationTime),
        }
    }

    /// An SQL expression for the rank as a `bigint`.
    fn rank_sql(&self) -> String {
        match self {
            Self::Identity(column) => format!("{column}::bigint"),
            Self::CreationTime(column) => format!(
                "CASE WHEN isfinite({column}) THEN (extract(epoch FROM {column}) * 1000000)::bigint END"
            ),
        }
    }
}

/// Returns an SQL condition for the row versions of transaction `xid` and all later ones, whose age
/// is at most that of `xid`.
///
/// A frozen row keeps its 32-bit `xmin`, which after a wraparound can appear to be in the future.
/// The minimum age of 1 excludes such rows.
pub(super) fn written_since_sql(xid: u64) -> String {
    format!("age(xmin) BETWEEN 1 AND (SELECT age('{xid}'::xid8::xid))")
}

/// The rank that leaves about [`ROWS_ABOVE_FLOOR`] existing rows above it.
async fn initial_floor(session: &SqlSession, table: &Table) -> Result<Option<i64>, Failure> {
    let Some(rank_column) = RankColumn::of(table) else { return Ok(None) };
    let name = table.name.sql();
    let query = match &rank_column {
        RankColumn::Identity(column) => {
            format!("SELECT max({column})::numeric - {ROWS_ABOVE_FLOOR} FROM {name}")
        }
        RankColumn::CreationTime(column) => format!(
            "SELECT {} FROM (SELECT {column} FROM {name} WHERE {column} IS NOT NULL
                             ORDER BY {column} DESC OFFSET {ROWS_ABOVE_FLOOR} LIMIT 1) AS floor",
            rank_column.rank_sql()
        ),
    };
    let rows = session.query_text_rows(&error_context(table), SERIAL_SCAN, &query).await?;
    Ok(rows.first().and_then(|row| row.get(0)?.parse().ok()))
}

/// Returns the rank and the digest as a select list, which [`parse_key`] reads. Without the
/// aliases, an output column could get the name of a table column, and `ORDER BY` would then sort
/// by the output column.
fn key_columns_sql(table: &Table) -> String {
    let rank = RankColumn::of(table).map_or("NULL".to_owned(), |column| column.rank_sql());
    format!("{rank} AS pgoutbox_rank, {} AS pgoutbox_digest", digest_sql(table))
}

fn parse_key(row: &SimpleQueryRow) -> Result<RowKey, Failure> {
    let number = |column: usize| row.get(column).and_then(|text| text.parse().ok());
    let digest = number(1).ok_or_else(|| Failure::definite("unexpected query result"))?;
    Ok(RowKey { rank: number(0), digest })
}

/// Returns an SQL expression for a row's digest, as text. It hashes the event ID, the identity
/// value and the creation time, but not the payload, which another consumer of the outbox may
/// clear. If the table has no ID column, the whole event must be hashed instead.
fn digest_sql(table: &Table) -> String {
    if !table.has_column(&table.id_column) {
        return table.event_hash_sql();
    }
    let columns =
        [Some(escape_identifier(&table.id_column)), table.order_sql(), table.created_at_sql()];
    let columns: Vec<String> = columns.into_iter().flatten().collect();
    format!("hashtextextended(ROW({})::text, 0)::text", columns.join(", "))
}

/// Returns the `ORDER BY` list. If the table has an identity column or a creation time, the rows
/// are sorted by that, as polling by a status column sorts them (`unmarked_order_sql`). Otherwise
/// the rows of the oldest transaction come first.
fn order_sql(table: &Table) -> String {
    if table.has_sort_column() {
        table.unmarked_order_sql()
    } else {
        format!("age(xmin) DESC, {}", table.tiebreaker_sql())
    }
}

/// A query for the `wanted` rows by their physical position. Each row's sort key (`place`) is its
/// index in `wanted`.
fn fetch_sql(table: &Table, wanted: &[&NewRow]) -> String {
    let mut indexes = serde_json::Map::new();
    let mut ctids = Vec::new();
    for (index, NewRow { location, .. }) in wanted.iter().enumerate() {
        indexes.insert(location.clone(), index.into());
        ctids.extend(location.split_once(' ').map(|(_, ctid)| ctid));
    }
    // The query looks up each row's location in this JSON object to get its index.
    let indexes = literal(&serde_json::Value::Object(indexes).to_string());
    let place = format!("({indexes}::jsonb ->> {LOCATION})::integer");
    // Another partition can have a row with the same `ctid`. That row is not in the JSON object, so
    // its `place` is NULL.
    format!(
        "SELECT * FROM ({} WHERE ctid = ANY ({}::tid[])) AS candidates WHERE place IS NOT NULL",
        page::select_rows_sql(table, &place, Some(&digest_sql(table))),
        text_array(ctids)
    )
}

fn error_context(table: &Table) -> String {
    format!("previewing `{}`", table.name)
}

fn too_many_unranked_rows(table: &Table) -> Failure {
    let message = format!(
        "table `{}` has over {MAX_UNRANKED_ROWS} rows without an identity value or a `created_at`, \
         so the preview cannot tell new rows from updated ones",
        table.name
    );
    Failure::fixable(message).fix("use logical replication, or delete the rows that were sent")
}
