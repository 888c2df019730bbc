//! What a database has that matters to a relay.

use serde::Deserialize;

use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::postgres::store::Stored;
use crate::postgres::store::state::DeploymentKind;
use crate::primitives::failure::Failure;

const SERVER: &str = "\
SELECT current_setting('server_version'), current_setting('wal_level'),
       (SELECT version FROM pg_stat_ssl WHERE pid = pg_backend_pid())";

// The usual table comes first.
const TABLES: &str = "\
SELECT schema.nspname AS schema, class.relname AS table, columns.names AS columns, columns.oid_columns
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
CROSS JOIN LATERAL (
    SELECT coalesce(array_agg(attname::text ORDER BY attnum), '{}') AS names,
           coalesce(array_agg(attname::text) FILTER (WHERE atttypid = 'oid'::regtype), '{}') AS oid_columns
    FROM pg_attribute
    WHERE attrelid = class.oid AND attnum > 0 AND NOT attisdropped) AS columns
WHERE class.relkind IN ('r', 'p')
  AND ($condition)
ORDER BY (schema.nspname, class.relname) <> ('public', 'outbox'), schema.nspname, class.relname";

// Names are compared in lowercase and without underscores.
const CANDIDATE: &str = "\
class.relpersistence = 'p'
AND NOT class.relispartition
AND schema.nspname !~ '^(pg_.*|information_schema|pgoutbox)$'
AND (replace(class.relname, '_', '') ILIKE '%outbox%'
     OR EXISTS (SELECT FROM unnest(columns.names) AS name
                WHERE lower(replace(name, '_', '') COLLATE \"C\") = ANY ($1::text[])))";

const NAMED: &str =
    "replace(schema.nspname || '.' || class.relname, '\"', '') = replace($1, '\"', '')";

// One that has the table and nothing else.
const PUBLICATION: &str = "\
SELECT pubname::text
FROM pg_publication_tables
GROUP BY pubname
HAVING count(*) = 1 AND bool_and(schemaname = $1::text::name AND tablename = $2::text::name AND rowfilter IS NULL)
ORDER BY pubname <> 'pgoutbox', pubname";

const SLOTS: &str = "SELECT slot_name::text FROM pg_replication_slots";

/// The server behind a URL.
#[derive(Debug)]
pub struct FoundServer {
    pub version: String,
    pub wal_level: String,
    /// `TLSv1.3`; `None` if the connection is not encrypted.
    pub tls: Option<String>,
}

/// A table that may be an outbox.
#[derive(Clone, Debug, Deserialize)]
pub struct FoundOutbox {
    #[serde(flatten)]
    pub name: TableName,
    pub columns: Vec<String>,
    /// Those of type `oid`.
    pub oid_columns: Vec<String>,
}

impl FoundOutbox {
    /// Whether it is the table that a configuration names by default.
    pub fn is_usual(&self) -> bool {
        self.name.schema == "public" && self.name.table == "outbox"
    }
}

pub async fn server(session: &SqlSession) -> Result<FoundServer, Failure> {
    let row = session.query_one("reading the server's version", SERVER, &[]).await?;
    Ok(FoundServer { version: row.get(0), wal_level: row.get(1), tls: row.get(2) })
}

/// The tables that are named like an outbox, or have one of `columns`.
pub async fn candidates(
    session: &SqlSession,
    columns: &[&str],
) -> Result<Vec<FoundOutbox>, Failure> {
    let sql = TABLES.replace("$condition", CANDIDATE);
    session.read("looking for an outbox table", &sql, &[&columns]).await
}

/// The tables with exactly this `schema.table`, whether or not it is quoted.
pub async fn named(session: &SqlSession, name: &str) -> Result<Vec<FoundOutbox>, Failure> {
    session
        .read("reading the table's columns", &TABLES.replace("$condition", NAMED), &[&name])
        .await
}

/// A publication that can be read as it is.
pub async fn publication(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<String>, Failure> {
    let TableName { schema, table } = table;
    let found = session.query("looking for a publication", PUBLICATION, &[schema, table]).await?;
    Ok(found.first().map(|row| row.get(0)))
}

/// `pgoutbox`, or a longer name if a slot of the server has that one: their names are not a database's own.
pub async fn free_slot(session: &SqlSession, dbname: &str) -> Result<String, Failure> {
    let found = session.query("listing replication slots", SLOTS, &[]).await?;
    let taken: Vec<String> = found.iter().map(|row| row.get(0)).collect();
    Ok(free_name(&taken, dbname))
}

/// The name of a polling relay that was not given one. That is `free_slot`, unless an earlier start
/// chose another default: slots of other databases come and go, and a new name would lose the position.
pub async fn polling_name(session: &SqlSession, dbname: &str) -> Result<String, Failure> {
    let free = free_slot(session, dbname).await?;
    // A role that cannot read the relays could not continue one either.
    let relays = Stored::all(session).await.unwrap_or_default();
    if relays.iter().any(|relay| relay.row.slot == free) {
        return Ok(free);
    }
    for name in default_names(dbname).take(relays.len() + 2) {
        if let Some(relay) = relays.iter().find(|relay| relay.row.slot == name)
            && !relay.may_own_slot()
            && relay.deployment(session).await?.kind != DeploymentKind::Configured
        {
            return Ok(name);
        }
    }
    Ok(free)
}

fn free_name(taken: &[String], dbname: &str) -> String {
    default_names(dbname).find(|name| !taken.contains(name)).unwrap_or_default()
}

/// `pgoutbox`, `pgoutbox_DB`, `pgoutbox_DB_2` and so on, without end.
fn default_names(dbname: &str) -> impl Iterator<Item = String> + use<> {
    let fits = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '_' };
    let own: String = dbname.to_lowercase().chars().map(fits).take(40).collect();
    let unnumbered = ["pgoutbox".to_owned(), format!("pgoutbox_{own}")];
    unnumbered.into_iter().chain((2..).map(move |n| format!("pgoutbox_{own}_{n}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_gets_a_name_that_no_other_has() {
        let taken = ["pgoutbox", "pgoutbox_my_shop"].map(str::to_owned);
        assert_eq!(free_name(&[], "shop"), "pgoutbox");
        assert_eq!(free_name(&taken, "shop"), "pgoutbox_shop");
        assert_eq!(free_name(&taken, "My-Shop"), "pgoutbox_my_shop_2");
    }
}
