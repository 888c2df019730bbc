//! Builds the statements that `init` runs and `init --print` prints: outbox tables, partition
//! functions and grants.
//!
//! The templates are written for the table `public.outbox`, which is replaced with the configured
//! name.

use pgoutbox_config::{Config, PostgresConfig, TableConfig};
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_jobs::retention::drop_partition_signature;
use pgoutbox_postgres_replication::quote::{TableName, fill_template, literal, qualified};
use postgres_protocol::escape::escape_identifier;

/// The key of the advisory lock of `init`. It spells `pgoutbox`, so no other application is likely
/// to use it.
const INIT_LOCK_KEY: i64 = i64::from_be_bytes(*b"pgoutbox");

const OUTBOX_TABLE_TEMPLATE: &str = include_str!("../../../../migrations/0001_outbox.sql");

const PARTITION_FUNCTIONS_TEMPLATE: &str =
    include_str!("../../../../migrations/0009_partitions.sql");

/// Creates the trigger function that notifies polling relays of new rows.
pub const NOTIFY_FUNCTION_SQL: &str = include_str!("../../../../migrations/0007_notify.sql");

/// Returns the SQL that creates the outbox table, and its default partition if it is partitioned.
pub fn table_sql(table: &TableConfig, is_partitioned: bool) -> String {
    let name = qualified(table);
    if !is_partitioned {
        return OUTBOX_TABLE_TEMPLATE.replace("public.outbox", &name);
    }

    let default_partition =
        TableName { table: format!("{}_default", table.table), ..TableName::from(table) };
    // The primary key of a partitioned table must include the partition key, so it becomes `(id,
    // created_at)`. `fill_template` replaces the first text of each pair with the second. The
    // template declares `id uuid PRIMARY KEY DEFAULT …`, and ends with the line `);`.
    let create_table = fill_template(
        OUTBOX_TABLE_TEMPLATE,
        &[
            ("public.outbox", &name),
            (" PRIMARY KEY DEFAULT", " NOT NULL DEFAULT"),
            ("\n);", ",\n    PRIMARY KEY (id, created_at)\n) PARTITION BY RANGE (created_at);"),
        ],
    );
    format!(
        "{create_table}-- The default partition keeps inserts from failing when a daily partition is \
         missing.\n\
         CREATE TABLE IF NOT EXISTS {} PARTITION OF {name} DEFAULT;\n",
        default_partition.sql()
    )
}

/// Returns the SQL that creates the functions with which the relay creates and drops the table's
/// daily partitions.
pub fn partition_functions_sql(table: &TableConfig) -> String {
    PARTITION_FUNCTIONS_TEMPLATE.replace("public.outbox", &qualified(table))
}

/// Returns the grants that let the relay call the partition functions, as pairs like those of
/// [`grants`]. The relay may drop partitions only if the table has retention.
pub fn partition_grants(table: &TableConfig, settings: &Settings) -> Vec<(String, String)> {
    let name = qualified(table);
    let role = escape_identifier(&settings.user);
    let mut functions = vec![format!("pgoutbox.make_partitions({name}, integer)")];
    if table.retention.is_some() {
        functions.push(drop_partition_signature(&name));
    }

    let grant = |function: String| {
        let is_granted_sql = format!(
            "SELECT has_function_privilege({}, {}, 'EXECUTE')",
            literal(&settings.user),
            literal(&function)
        );
        (format!("GRANT EXECUTE ON FUNCTION {function} TO {role}"), is_granted_sql)
    };
    functions.into_iter().map(grant).collect()
}

/// Returns the grants that the relay's role needs for `tables`, apart from REPLICATION. Each pair
/// is a `GRANT` statement and a query that returns whether the role already has those privileges.
pub fn grants(
    config: &Config<PostgresConfig>,
    tables: &[TableConfig],
    settings: &Settings,
) -> Vec<(String, String)> {
    let database = &settings.dbname;
    let mut grants = vec![privilege_grant(
        settings,
        "CONNECT",
        "DATABASE",
        &escape_identifier(database),
        database,
    )];
    let mut schemas: Vec<&str> = Vec::new();
    // Only a relay with a `slot` setting stores its state and parked events.
    if config.source.slot.is_some() {
        schemas.push("pgoutbox");
        for (table, privileges) in [
            ("pgoutbox.relay", "SELECT, INSERT, UPDATE"),
            ("pgoutbox.parked", "SELECT, INSERT, UPDATE, DELETE"),
        ] {
            grants.push(privilege_grant(settings, privileges, "TABLE", table, table));
        }
    }

    for table in tables {
        grants.push(outbox_grant(table, settings));
        if !schemas.contains(&&*table.schema) {
            schemas.push(&table.schema);
        }
    }

    grants.extend(schemas.into_iter().map(|schema| schema_grant(schema, settings)));
    grants
}

/// Returns the grant on an outbox table, as a pair like those of [`grants`].
pub fn outbox_grant(table: &TableConfig, settings: &Settings) -> (String, String) {
    let name = qualified(table);
    let privileges = if table.retention.is_some() { "SELECT, DELETE" } else { "SELECT" };
    privilege_grant(settings, privileges, "TABLE", &name, &name)
}

/// Returns the grant on a schema, as a pair like those of [`grants`].
pub fn schema_grant(schema: &str, settings: &Settings) -> (String, String) {
    privilege_grant(settings, "USAGE", "SCHEMA", &escape_identifier(schema), schema)
}

/// Prefixes `sql` with an advisory lock that serializes concurrent runs of `init`, and suppresses
/// the notices about objects that already exist.
pub fn with_init_lock(sql: &str) -> String {
    format!(
        "SET LOCAL client_min_messages = warning; SELECT pg_advisory_xact_lock({INIT_LOCK_KEY});\n{sql}"
    )
}

/// Builds one pair of [`grants`]. `GRANT` takes the object's quoted name. The `has_…_privilege`
/// functions take `lookup_name`, which is quoted only for a table.
fn privilege_grant(
    settings: &Settings,
    privileges: &str,
    kind: &str,
    quoted_name: &str,
    lookup_name: &str,
) -> (String, String) {
    let user = literal(&settings.user);
    let role = escape_identifier(&settings.user);
    let is_granted_sql = format!(
        "SELECT bool_and(has_{kind}_privilege({user}, {}, privilege)) \
         FROM regexp_split_to_table('{privileges}', ', ') AS privilege",
        literal(lookup_name)
    );
    (format!("GRANT {privileges} ON {kind} {quoted_name} TO {role}"), is_granted_sql)
}
