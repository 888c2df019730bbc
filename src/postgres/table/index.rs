//! The indexes by which the relay finds rows.

use super::{Mark, Table};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

// By the predicate's parse tree, because deparsing it would wait for a lock on the table.
const IS_INDEXED: &str = "\
SELECT EXISTS (
           SELECT FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = $2
           WHERE indrelid = class.oid AND indisvalid
             AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0]))
FROM pg_class AS class
WHERE class.oid = $1";

#[derive(Clone, Debug)]
pub struct Index {
    /// The column for [`Table::has_index`].
    pub column: String,
    /// The text after the table's name in `CREATE INDEX`.
    pub keys: String,
}

impl Table {
    /// Whether an index starts with `column`, or has it in its predicate. A dropped table needs none.
    pub async fn has_index(&self, session: &SqlSession, column: &str) -> Result<bool, Failure> {
        let doing = "checking for an index";
        let row = session.query_opt(doing, IS_INDEXED, &[&self.oid, &column]).await?;
        Ok(row.is_none_or(|row| row.get(0)))
    }

    /// The index that finds new rows, by `mark` or else by transaction.
    pub fn index(&self, mark: Option<&Mark>) -> Option<Index> {
        let Some(mark) = mark else {
            let (xid, order) = self.transaction_columns()?;
            return Some(Index { column: self.xid.clone()?, keys: format!("({xid}, {order})") });
        };
        // All shards use one index.
        let filter = self.filter.as_ref().filter(|_| self.shard_key.is_none());
        let filter = filter.map(|it| format!(" AND {it}")).unwrap_or_default();
        let order = self.mark_index_order();
        let is_unsent = mark.is_unsent();
        let keys = format!("({order}) WHERE {is_unsent}{filter}");
        Some(Index { column: mark.column.clone(), keys })
    }

    /// The index for a long backfill.
    pub fn order_index(&self) -> Option<Index> {
        Some(Index { column: self.order.clone()?, keys: format!("({})", self.order_sql()?) })
    }
}
