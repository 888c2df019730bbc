//! Searches a database for outbox tables, a reusable publication and a free slot name.
//!
//! The results serve to propose a configuration from only a URL. All queries are read-only.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::DeploymentKind;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

const SERVER_SQL: &str = "\
SELECT current_setting('server_version'), current_setting('wal_level'),
       (SELECT version FROM pg_stat_ssl WHERE pid = pg_backend_pid())";

/// Returns a [`FoundOutbox`] for each table that meets `$condition`. The default table,
/// `public.outbox`, comes first.
const TABLES_SQL: &str = "\
SELECT schema.nspname AS schema, class.relname AS table, columns.names AS columns, columns.oid_columns,
       (SELECT attname::text
        FROM pg_constraint
        JOIN pg_attribute ON attrelid = conrelid AND conkey = ARRAY[attnum]
        WHERE conrelid = class.oid AND contype = 'p') AS primary_key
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

/// Selects the application's tables that have "outbox" in their name, or one of the columns `$1`.
/// Names are compared in lowercase and without underscores.
const CANDIDATE_CONDITION: &str = "\
class.relpersistence = 'p'
AND NOT class.relispartition
AND schema.nspname !~ '^(pg_.*|information_schema|pgoutbox)$'
AND (replace(class.relname, '_', '') ILIKE '%outbox%'
     OR EXISTS (SELECT FROM unnest(columns.names) AS name
                WHERE lower(replace(name, '_', '') COLLATE \"C\") = ANY ($1::text[])))";

/// Selects the tables whose `schema.table` is `$1`, ignoring double quotes.
const NAME_CONDITION: &str =
    "replace(schema.nspname || '.' || class.relname, '\"', '') = replace($1, '\"', '')";

/// Lists the publications that contain only the table `$1`.`$2`, without a row filter. `pgoutbox`
/// comes first.
const REUSABLE_PUBLICATIONS_SQL: &str = "\
SELECT pubname::text
FROM pg_publication_tables
GROUP BY pubname
HAVING count(*) = 1 AND bool_and(schemaname = $1::text::name AND tablename = $2::text::name AND rowfilter IS NULL)
ORDER BY pubname <> 'pgoutbox', pubname";

const SLOT_NAMES_SQL: &str = "SELECT slot_name::text FROM pg_replication_slots";

#[derive(Debug)]
pub struct FoundServer {
    pub version: String,
    pub wal_level: String,
    /// The TLS version, such as `TLSv1.3`, or `None` if the connection is not encrypted.
    pub tls: Option<String>,
}

/// A table that may be an outbox.
#[derive(Clone, Debug, Deserialize)]
pub struct FoundOutbox {
    #[serde(flatten)]
    pub name: TableName,
    pub columns: Vec<String>,
    /// The columns of type `oid`, which may refer to large objects.
    pub oid_columns: Vec<String>,
    /// The column of the primary key, or `None` unless that has exactly one.
    pub primary_key: Option<String>,
}

impl FoundOutbox {
    /// Whether it is the table that a configuration names by default.
    pub fn is_default_table(&self) -> bool {
        self.name.schema == "public" && self.name.table == "outbox"
    }
}

pub async fn describe_server(session: &SqlSession) -> Result<FoundServer, Failure> {
    let row = session.query_one("reading the server's version", SERVER_SQL, &[]).await?;
    Ok(FoundServer { version: row.get(0), wal_level: row.get(1), tls: row.get(2) })
}

/// Returns the tables that are named like an outbox, or have one of `columns` (in lowercase,
/// without underscores).
#[boxed]
pub async fn candidates(
    session: &SqlSession,
    columns: &[&str],
) -> Result<Vec<FoundOutbox>, Failure> {
    let sql = TABLES_SQL.replace("$condition", CANDIDATE_CONDITION);
    session.read("looking for an outbox table", &sql, &[&columns]).await
}

/// Returns the tables whose `schema.table` is `name`, whether or not it is quoted.
#[boxed]
pub async fn tables_named(session: &SqlSession, name: &str) -> Result<Vec<FoundOutbox>, Failure> {
    session
        .read(
            "reading the table's columns",
            &TABLES_SQL.replace("$condition", NAME_CONDITION),
            &[&name],
        )
        .await
}

/// Returns a publication that the relay can use unchanged, because it has all rows of `table` and
/// no other table.
pub async fn reusable_publication(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<String>, Failure> {
    let TableName { schema, table } = table;
    let found = session
        .query("looking for a publication", REUSABLE_PUBLICATIONS_SQL, &[schema, table])
        .await?;
    Ok(found.first().map(|row| row.get(0)))
}

/// Returns the first default name that no slot has. Slot names are shared by all databases of a
/// server.
pub async fn free_slot_name(session: &SqlSession, dbname: &str) -> Result<String, Failure> {
    let found = session.query("listing replication slots", SLOT_NAMES_SQL, &[]).await?;
    let taken: Vec<String> = found.iter().map(|row| row.get(0)).collect();
    Ok(free_name(&taken, dbname))
}

/// Chooses the name under which an unnamed polling relay stores its state.
///
/// That is [`free_slot_name`], unless an earlier start chose another default name. The free name
/// changes as other databases create and drop slots, and a relay with a new name would lose its
/// position.
#[boxed]
pub async fn polling_relay_name(session: &SqlSession, dbname: &str) -> Result<String, Failure> {
    let free = free_slot_name(session, dbname).await?;
    // An error is ignored, because a role that cannot read the stored relays could not resume one
    // either.
    let relays = StoredState::all(session).await.unwrap_or_default();
    if relays.iter().any(|relay| relay.row.slot == free) {
        return Ok(free);
    }
    // Look for the state of an earlier polling trial. It owns no slot, and its *deployment*, the
    // stored record of how it was started, says that it had no configuration file. The sequence
    // of default names is endless, so the search needs a limit: it tries the two unnumbered
    // names, and as many numbered names as there are stored relays.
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

/// Returns the endless sequence `pgoutbox`, `pgoutbox_DB`, `pgoutbox_DB_2` and so on.
fn default_names(dbname: &str) -> impl Iterator<Item = String> + use<> {
    let sanitize = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '_' };
    // 40 characters leave room for the prefix and a number within the 63 bytes of a slot name.
    let database: String = dbname.to_lowercase().chars().map(sanitize).take(40).collect();
    let unnumbered = ["pgoutbox".to_owned(), format!("pgoutbox_{database}")];
    unnumbered.into_iter().chain((2..).map(move |n| format!("pgoutbox_{database}_{n}")))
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
