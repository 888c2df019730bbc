//! An outbox table's rows as SQL finds them: in what order they were inserted, which of them are events, and
//! which of them a snapshot does not see.

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;
use tokio_postgres::types::ToSql;

use super::quote::{TableName, literal};
use crate::config::{ColumnConfig, SourceConfig, TableConfig};
use crate::failure::Failure;
use crate::outbox::Role;
use crate::postgres::SqlSession;

// Identities and serials count up with each insert; an xid8 that defaults to the current transaction
// is the writer's. `pg_get_expr` gives both as text, with an empty `search_path` always the same. A row filter
// counts for nothing where the same publication has the table in another way too, as in `pg_publication_tables`,
// which takes long if it has thousands.
const COLUMNS: &str = "\
SELECT (array_agg(name ORDER BY place) FILTER (WHERE counts_up))[1] AS order,
       (array_agg(name ORDER BY place) FILTER (WHERE is_writer))[1] AS xid,
       (SELECT pg_get_expr(entry.prqual, entry.prrelid)
        FROM pg_publication AS publication
        JOIN pg_publication_rel AS entry ON entry.prpubid = publication.oid
        JOIN pg_class AS class ON class.oid = entry.prrelid
        JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
        WHERE publication.pubname = $3::text::name
          AND NOT publication.puballtables
          AND schema.nspname = $1::text::name
          AND class.relname = $2::text::name
          AND NOT EXISTS (SELECT FROM pg_publication_namespace
                          WHERE pnpubid = publication.oid AND pnnspid = schema.oid)) AS filter
FROM (
    SELECT attribute.attname AS name,
           attribute.attnum AS place,
           attribute.attidentity <> '' OR value.text LIKE 'nextval(%' AS counts_up,
           attribute.atttypid = 'xid8'::regtype AND value.text = 'pg_current_xact_id()' AS is_writer
    FROM pg_class AS class
    JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
    JOIN pg_attribute AS attribute ON attribute.attrelid = class.oid
    LEFT JOIN pg_attrdef AS entry ON entry.adrelid = class.oid AND entry.adnum = attribute.attnum
    CROSS JOIN LATERAL (SELECT pg_get_expr(entry.adbin, entry.adrelid) AS text) AS value
    WHERE schema.nspname = $1::text::name
      AND class.relname = $2::text::name
      AND attribute.attnum > 0
      AND NOT attribute.attisdropped) AS attributes";

/// Makes a transaction print values as they are read for events, whatever the role or a pooler's other clients have set.
pub const TEXT_FORMAT: &str = "\
SET LOCAL datestyle = 'ISO, MDY'; SET LOCAL intervalstyle = 'postgres'; SET LOCAL extra_float_digits = 1;
SET LOCAL bytea_output = 'hex'; SET LOCAL timezone = 'UTC';
";

// A unique index does not span inheritance children.
const UNIQUE_KEY: &str = "\
SELECT key.columns
FROM pg_index AS index
JOIN pg_class AS class ON class.oid = index.indrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
CROSS JOIN LATERAL (
    SELECT array_agg(attname::text ORDER BY attnum) AS columns, bool_and(attnotnull OR attname = $3) AS is_total
    FROM pg_attribute
    WHERE attrelid = class.oid AND attnum = ANY (index.indkey[0:index.indnkeyatts - 1])) AS key
WHERE schema.nspname = $1::text::name AND class.relname = $2::text::name
  AND index.indisunique AND index.indisvalid AND index.indpred IS NULL AND index.indexprs IS NULL AND key.is_total
  AND (class.relkind = 'p' OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = class.oid))
ORDER BY key.columns = ARRAY[$3] DESC, index.indisprimary DESC, index.indexrelid
LIMIT 1";

/// An SQL query for the number of blocks that a scan of `table` by `ctid` has to cover, with its partitions and inheritance
/// children.
pub fn block_count(table: &TableName) -> String {
    format!(
        "WITH RECURSIVE tree (relid) AS (
             SELECT {}::regclass::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = relid)
         SELECT coalesce(max(pg_relation_size(relid)), 0) / current_setting('block_size')::bigint FROM tree",
        literal(&table.sql())
    )
}

/// Columns that identify a row of `table`, preferably the event ID column `id` alone. `None` without a unique index.
pub async fn unique_key(
    session: &SqlSession,
    table: &TableName,
    id: &str,
) -> Result<Option<Vec<String>>, Failure> {
    let doing = format!("reading the indexes of `{table}`");
    let row = session.query_opt(&doing, UNIQUE_KEY, &[&table.schema, &table.table, &id]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// What a table's columns say about its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Rows {
    #[serde(skip)]
    pub table: TableName,
    /// The column that gives the order in which rows were inserted, if there is one.
    pub order: Option<String>,
    /// The column with the event's id.
    #[serde(skip)]
    pub id: String,
    /// The column with the transaction that wrote the row, if there is one.
    pub xid: Option<String>,
    /// The publication's condition for rows that are published, in SQL: all others are no events.
    pub filter: Option<String>,
}

impl Rows {
    /// Reads the catalogue; a table that does not exist has no such columns.
    pub async fn describe(
        session: &SqlSession,
        source: &SourceConfig,
        config: &TableConfig,
    ) -> Result<Self, Failure> {
        let table = TableName::from(config);
        let doing = format!("reading the columns of `{table}`");
        let id = match config.columns.get(Role::Id.name()) {
            Some(ColumnConfig::Name(column)) => column.clone(),
            _ => Role::Id.name().to_owned(),
        };
        let parameters: [&(dyn ToSql + Sync); 3] =
            [&table.schema, &table.table, &source.publication];
        let found = session.read(&doing, COLUMNS, &parameters).await?.pop();
        Ok(Self { table, id, ..found.unwrap_or_default() })
    }

    /// A condition in SQL that is true for the rows that are events.
    pub fn are_events(&self) -> &str {
        self.filter.as_deref().unwrap_or("true")
    }

    /// A condition in SQL that is true for the rows that `snapshot` (a `pg_snapshot` as text) does not
    /// see; without one, for all rows.
    ///
    /// Without a column for the writer's transaction the row's own `xmin` has to do, which the oldest
    /// transaction that the snapshot saw running bounds: some rows that it sees count as well.
    pub fn unseen_by(&self, snapshot: Option<&str>) -> String {
        let Some(snapshot) = snapshot.map(literal) else { return "true".to_owned() };
        match &self.xid {
            Some(xid) => {
                let xid = escape_identifier(xid);
                format!("pg_visible_in_snapshot({xid}, {snapshot}) IS NOT TRUE")
            }
            None => format!("age(xmin) <= age(pg_snapshot_xmin({snapshot})::xid)"),
        }
    }

    /// A condition in SQL that is true only for rows that `snapshot` sees, though not for all of them while old transactions
    /// run.
    pub fn surely_seen_by(&self, snapshot: &str) -> String {
        let snapshot = literal(snapshot);
        // Of what is older than half of all numbers, the age is negative.
        let is_older =
            format!("age(xmin) NOT BETWEEN 0 AND age(pg_snapshot_xmin({snapshot})::xid)");
        let xid = self.xid.as_deref().map(escape_identifier);
        xid.map_or(is_older.clone(), |xid| {
            format!("({is_older} OR pg_visible_in_snapshot({xid}, {snapshot}) IS TRUE)")
        })
    }

    /// A condition in SQL that is true for the rows that `snapshot` sees, and for those of which that is not known.
    pub fn may_be_seen_by(&self, snapshot: &str) -> String {
        let snapshot = literal(snapshot);
        match &self.xid {
            Some(xid) => {
                let xid = escape_identifier(xid);
                format!("pg_visible_in_snapshot({xid}, {snapshot}) IS NOT FALSE")
            }
            None => format!("age(xmin) > age(pg_snapshot_xmax({snapshot})::xid)"),
        }
    }

    /// A condition in SQL that is true for the rows of transactions before `xid`.
    pub fn older_than(&self, xid: &str) -> String {
        let written = match &self.xid {
            Some(xid) => format!("{}::xid", escape_identifier(xid)),
            None => "xmin".to_owned(),
        };
        format!("age({written}) > age({}::xid)", literal(xid))
    }

    /// A condition in SQL that is false for this one event.
    pub fn other_than(&self, id: &str) -> String {
        format!("{}::text IS DISTINCT FROM {}", escape_identifier(&self.id), literal(id))
    }

    /// The id of the first row that meets `condition` and that the server cannot send, if there is one.
    pub async fn unsendable(
        &self,
        session: &SqlSession,
        condition: &str,
    ) -> Result<Option<String>, Failure> {
        let doing = format!("reading `{}`", self.table);
        let order = self.order.as_deref().map_or("ctid".to_owned(), escape_identifier);
        let rows = format!("FROM {} WHERE {condition} ORDER BY {order}", self.table.sql());
        let Some(sent) = session.sent_before_error(&doing, &format!("SELECT * {rows}")).await?
        else {
            return Ok(None);
        };
        let sql =
            format!("SELECT {}::text {rows} OFFSET {sent} LIMIT 1", escape_identifier(&self.id));
        Ok(session.query_opt(&doing, &sql, &[]).await?.map(|row| row.get(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Rows {
        let table = TableName { schema: "public".to_owned(), table: "outbox".to_owned() };
        let named = |name: &str| name.to_owned();
        let (order, id, xid) = (Some(named("seq")), named("id"), Some(named("xid")));
        Rows { table, order, id, xid, filter: None }
    }

    #[test]
    fn rows_are_known_by_their_transaction_or_by_xmin() {
        let snapshot = Some("7:9:8");
        assert_eq!(
            rows().unseen_by(snapshot),
            "pg_visible_in_snapshot(\"xid\", '7:9:8') IS NOT TRUE"
        );
        let bare = Rows { xid: None, ..rows() };
        assert_eq!(bare.unseen_by(snapshot), "age(xmin) <= age(pg_snapshot_xmin('7:9:8')::xid)");
        assert_eq!(bare.unseen_by(None), "true");
        let old = "age(xmin) NOT BETWEEN 0 AND age(pg_snapshot_xmin('7:9:8')::xid)";
        assert_eq!(bare.surely_seen_by("7:9:8"), old);
        let seen = format!("({old} OR pg_visible_in_snapshot(\"xid\", '7:9:8') IS TRUE)");
        assert_eq!(rows().surely_seen_by("7:9:8"), seen);
    }
}
