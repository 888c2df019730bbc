//! The statements that `init` and `init --print` share.

use postgres_protocol::escape::escape_identifier;

use crate::config::{Config, PostgresConfig, TableConfig};
use crate::postgres::client::Settings;
use crate::postgres::jobs::retention::drop_function;
use crate::postgres::replication::quote::{TableName, fill, literal, qualified};

/// An advisory lock that nobody else is likely to take: the bytes of `pgoutbox`.
const INIT_LOCK: i64 = i64::from_be_bytes(*b"pgoutbox");

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.sql");

const PARTITIONS: &str = include_str!("../../../migrations/0009_partitions.sql");

/// The function of the triggers that wake relays.
pub const NOTIFY: &str = include_str!("../../../migrations/0007_notify.sql");

/// Creates the outbox table under the configured name.
pub fn table_sql(table: &TableConfig, is_partitioned: bool) -> String {
    let name = qualified(table);
    if !is_partitioned {
        return OUTBOX.replace("public.outbox", &name);
    }
    let rest = TableName { table: format!("{}_default", table.table), ..TableName::from(table) };
    // Each partition has its own keys, so an id is unique only together with its time.
    let keys = fill(
        OUTBOX,
        &[
            ("public.outbox", &name),
            (" PRIMARY KEY DEFAULT", " NOT NULL DEFAULT"),
            ("\n);", ",\n    PRIMARY KEY (id, created_at)\n) PARTITION BY RANGE (created_at);"),
        ],
    );
    format!(
        "{keys}-- The default partition keeps inserts from failing when a daily partition is \
         missing.\n\
         CREATE TABLE IF NOT EXISTS {} PARTITION OF {name} DEFAULT;\n",
        rest.sql()
    )
}

/// The functions by which the relay looks after a table's daily partitions, and the first partitions.
pub fn partitions_sql(table: &TableConfig) -> String {
    PARTITIONS.replace("public.outbox", &qualified(table))
}

/// What lets the relay call them: it drops partitions only where it may delete rows.
pub fn partition_grants(table: &TableConfig, settings: &Settings) -> Vec<(String, String)> {
    let name = qualified(table);
    let role = escape_identifier(&settings.user);
    let make = format!("pgoutbox.make_partitions({name}, integer)");
    let drop = table.retention.as_ref().map(|_| drop_function(&name));
    let grant = |function: String| {
        let test = format!(
            "SELECT has_function_privilege({}, {}, 'EXECUTE')",
            literal(&settings.user),
            literal(&function)
        );
        (format!("GRANT EXECUTE ON FUNCTION {function} TO {role}"), test)
    };
    [make].into_iter().chain(drop).map(grant).collect()
}

/// Everything that `run` needs as the configured role for these tables, apart from REPLICATION: statements, each with the query
/// that says whether its privileges are there already.
pub fn grants(
    config: &Config<PostgresConfig>,
    tables: &[TableConfig],
    settings: &Settings,
) -> Vec<(String, String)> {
    let user = literal(&settings.user);
    let role = escape_identifier(&settings.user);
    let grant = |privileges: &str, kind: &str, name: String, object: &str| {
        let test = format!(
            "SELECT bool_and(has_{kind}_privilege({user}, {}, privilege)) \
             FROM regexp_split_to_table('{privileges}', ', ') AS privilege",
            literal(object)
        );
        (format!("GRANT {privileges} ON {kind} {name} TO {role}"), test)
    };
    let database = &settings.dbname;
    let mut grants = vec![grant("CONNECT", "DATABASE", escape_identifier(database), database)];
    let mut schemas: Vec<&str> = Vec::new();
    if config.source.slot.is_some() {
        schemas.push("pgoutbox");
        for (table, privileges) in [
            ("pgoutbox.relay", "SELECT, INSERT, UPDATE"),
            ("pgoutbox.parked", "SELECT, INSERT, UPDATE, DELETE"),
        ] {
            grants.push(grant(privileges, "TABLE", table.to_owned(), table));
        }
    }
    for table in tables {
        let name = qualified(table);
        let privileges = if table.retention.is_some() { "SELECT, DELETE" } else { "SELECT" };
        grants.push(grant(privileges, "TABLE", name.clone(), &name));
        if !schemas.contains(&&*table.schema) {
            schemas.push(&table.schema);
        }
    }
    let usage = |schema| grant("USAGE", "SCHEMA", escape_identifier(schema), schema);
    grants.extend(schemas.into_iter().map(usage));
    grants
}

/// SQL that creates what does not exist, while nobody else does, and without a word about what exists.
pub fn alone(sql: &str) -> String {
    format!(
        "SET LOCAL client_min_messages = warning; SELECT pg_advisory_xact_lock({INIT_LOCK});\n{sql}"
    )
}
