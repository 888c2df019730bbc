//! Defines the indexes that polling and backfills need, and checks whether a table has them.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::{StatusColumn, Table};

/// Returns a row if one of the tables `$1` has neither a valid partial index with column `$2` in
/// its predicate, nor a valid full index that starts with `$2`. A foreign table can have no index.
///
/// Deparsing the predicate would wait for a lock on the table. So the query searches its parse
/// tree, `indpred`, in which `:varattno N` refers to column N. A full index has a NULL `indpred`,
/// so `coalesce` tests its first column, `indkey[0]`.
const LACKS_INDEX: &str = "\
SELECT FROM pg_class AS class
WHERE class.oid = ANY ($1::bigint[]::oid[]) AND class.relkind <> 'f' AND NOT EXISTS (
           SELECT FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = $2
           WHERE indrelid = class.oid AND indisvalid
             AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0]))
LIMIT 1";

/// Finds whether table `$1` has a valid index, partial or not, that starts with column number `$2`.
const HAS_LEADING_COLUMN: &str =
    "SELECT EXISTS (SELECT FROM pg_index WHERE indrelid = $1 AND indisvalid AND indkey[0] = $2)";

/// An index that a table should have.
#[derive(Clone, Debug)]
pub struct Index {
    /// The column to pass to [`Table::has_index`] to find out whether such an index exists.
    pub column: String,
    /// The indexed columns or expressions, in SQL.
    keys: String,
    /// The SQL condition of a partial index.
    predicate: Option<String>,
}

impl Index {
    /// Returns the text after the table's name in `CREATE INDEX`.
    pub fn definition(&self) -> String {
        format!("({}){}", self.keys, self.where_clause())
    }

    /// Returns the definition with which TimescaleDB locks one chunk of a hypertable at a time.
    pub fn definition_per_chunk(&self) -> String {
        format!("({}) WITH (timescaledb.transaction_per_chunk){}", self.keys, self.where_clause())
    }

    fn where_clause(&self) -> String {
        self.predicate.as_ref().map_or_default(|predicate| format!(" WHERE {predicate}"))
    }
}

impl Table {
    /// Returns whether an index starts with `column`, or has it in its predicate. Returns true for
    /// a dropped table, which needs no index. A hypertable needs one on every chunk too.
    #[boxed]
    pub async fn has_index(&self, session: &SqlSession, column: &str) -> Result<bool, Failure> {
        let doing = "checking for an index";
        let has_children = !self.is_partitioned && self.member_oids.len() > 1;
        let has_chunks = has_children && publication::is_hypertable(session, &self.name).await?;
        let oids: Vec<i64> = match has_chunks {
            true => self.member_oids.iter().copied().map(i64::from).collect(),
            false => vec![i64::from(self.oid)],
        };
        let unindexed = session.query_opt(doing, LACKS_INDEX, &[&oids, &column]).await?;
        Ok(unindexed.is_none())
    }

    /// Whether the rows are sorted by a creation time with which no index starts. Polling by a
    /// status column then sorts all unmarked rows for every page.
    pub async fn lacks_time_index(&self, session: &SqlSession) -> Result<bool, Failure> {
        let Some(column) = self.sorting_time().map(|time| i32::from(time.attnum())) else {
            return Ok(false);
        };
        let doing = "checking for an index";
        let row = session.query_one(doing, HAS_LEADING_COLUMN, &[&self.oid, &column]).await?;
        let has_index: bool = row.get(0);
        Ok(!has_index)
    }

    /// Returns the index that finds new rows by `status_column`, or else by the `xid` and order
    /// columns. Returns `None` if no status column is given and the table lacks either of these
    /// columns.
    pub fn polling_index(&self, status_column: Option<&StatusColumn>) -> Option<Index> {
        let Some(status_column) = status_column else {
            let (xid, order) = self.xid_and_order_sql()?;
            return Some(Index {
                column: self.xid_column.clone()?,
                keys: format!("{xid}, {order}"),
                predicate: None,
            });
        };

        // The index needs only the rows that pass the publication's row filter. If the table is
        // sharded, however, that filter selects a single shard, so it is left out of the
        // index, which all shards share.
        let filter = if self.shard_key.is_none() { self.filter.as_ref() } else { None };
        let filter = filter.map_or_default(|it| format!(" AND {it}"));
        // The index is partial: it has only the rows that the relay has not marked yet.
        let keys = self.unmarked_index_keys();
        let is_unmarked = status_column.is_unmarked_sql();
        let predicate = Some(format!("{is_unmarked}{filter}"));
        Some(Index { column: status_column.column.clone(), keys, predicate })
    }

    /// Returns the index on the sort column, which speeds up a long backfill.
    pub fn order_index(&self) -> Option<Index> {
        let column = self.sort_column()?;
        Some(Index { keys: escape_identifier(&column), predicate: None, column })
    }
}
