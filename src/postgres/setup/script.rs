//! The SQL of `init`: what it grants, and all of it as a script for a DBA to read and to run (`--print`).

use postgres_protocol::escape::escape_identifier;

use crate::cli::init::{InitPlan};
use crate::config::{Config, SourceMode, TableConfig};
use crate::postgres::client::Settings;
use crate::postgres::poll::WakeupTrigger;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::{TableName, literal, qualified};
use crate::postgres::retention::{AHEAD, drop_function};
use crate::postgres::store::marker;

const OUTBOX: &str = include_str!("../../../migrations/0001_outbox.sql");

const PARTITIONS: &str = include_str!("../../../migrations/0009_partitions.sql");

/// Makes the slot and its marker; not before the publication, and not in place of a slot that was
/// lost. What may fail comes first: the slot stays, whatever becomes of its transaction.
///
/// The slot is made by a statement of its own: inside a block of PL/pgSQL the server fails where it has to wait
/// for other transactions ("snapshot reference … is not owned by resource owner").
const SLOT: &str = include_str!("../../../migrations/0004_slot.sql");

/// The marker of a relay that has no slot.
const POLLING: &str = include_str!("../../../migrations/0006_polling.sql");

/// Everything as one script for psql; running it twice does no harm.
pub fn script(config: &Config, settings: &Settings, plan: &InitPlan) -> String {
    let (source, role) = (&config.source, escape_identifier(&settings.user));
    let mut script = format!(
        "-- Setup for relay `{}` in database `{}`. Run it there as a superuser, or as a role \
         with REPLICATION\n\
         -- that owns the database and tables: psql -v ON_ERROR_STOP=1 -f FILE\n\
         SET lock_timeout = '10s';\n\
         BEGIN;\n\n",
        config.name, settings.dbname
    );
    if plan.create_table {
        let tables = source.tables.iter();
        script.extend(tables.map(|table| table_sql(table, plan.partitioned) + "\n"));
    }
    if source.mode == SourceMode::Table {
        return script + &polling(config, settings, plan);
    }
    script.push_str(&format!(
        "DO $pgoutbox$\nBEGIN\nIF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {}) THEN\n\
         {}END IF;\nEND\n$pgoutbox$;\n",
        literal(&source.publication),
        publication::create_sql(source, &source.tables)
    ));
    for pattern in &source.patterns {
        script.push_str(&format!(
            "-- For each table that matches `{}`, run: ALTER PUBLICATION {} ADD TABLE …;\n\
             -- GRANT USAGE ON SCHEMA … TO {role}; GRANT SELECT ON … TO {role};\n",
            pattern.name(),
            escape_identifier(&source.publication)
        ));
    }
    if source.slot.is_some() {
        script.push('\n');
        script.push_str(marker::CREATE);
    }
    script.push_str(&format!(
        "\n-- Privileges for the relay's role; `pgoutbox init` skips those already granted.\n\
         -- The role also needs REPLICATION: ALTER ROLE {role} REPLICATION;\n\
         -- For complete slot metrics: GRANT pg_monitor TO {role};\n"
    ));
    script.extend(
        grants(config, &source.tables, settings).into_iter().map(|(grant, _)| grant + ";\n"),
    );
    script.push_str(&mark_grants(&source.tables, &role));
    if plan.partitioned {
        script.push_str(&partitions(&source.tables, settings));
    }
    script.push_str("\nCOMMIT;\n");
    if let Some(slot) = &source.slot {
        // Zero would be no limit.
        let seconds = plan.timeout.as_secs().max(1);
        let publication = literal(&source.publication);
        let sql = SLOT.replace("$slot$", &literal(slot)).replace("$publication$", &publication);
        script.push_str(&format!("\nSET lock_timeout = '{seconds}s';\n{sql}"));
    }
    script
}

/// The function of the triggers that wake relays.
pub const NOTIFY: &str = include_str!("../../../migrations/0007_notify.sql");

/// What follows the tables for a relay that polls them.
fn polling(config: &Config, settings: &Settings, plan: &InitPlan) -> String {
    let source = &config.source;
    let mut script = format!("{}\n-- Privileges for the relay's role.\n", marker::CREATE);
    let grants = grants(config, &source.tables, settings);
    script.extend(grants.into_iter().map(|(grant, _)| grant + ";\n"));
    script.push_str(&mark_grants(&source.tables, &escape_identifier(&settings.user)));
    if plan.partitioned {
        script.push_str(&partitions(&source.tables, settings));
    }
    let name = literal(source.slot.as_deref().unwrap_or_default());
    script.push_str(&POLLING.replace("$slot$", &name));
    if plan.notify {
        let trigger = WakeupTrigger::of(source.slot.as_deref().unwrap_or_default());
        script.push_str(&format!("\n{NOTIFY}"));
        script.extend(source.tables.iter().map(|it| trigger.create_sql(&qualified(it)) + ";\n"));
    }
    script.push_str(
        "\nCOMMIT;\n\n\
         -- Without these indexes, every poll scans the whole table. A transaction ID column \
         other than `xid`,\n\
         -- or a status column, needs a different index, which `pgoutbox check` reports.\n",
    );
    // PostgreSQL cannot do it otherwise for a partitioned table.
    let how = if plan.partitioned { "" } else { " CONCURRENTLY" };
    let index = |table| format!("CREATE INDEX{how} ON {} (xid, seq);\n", qualified(table));
    script.extend(source.tables.iter().map(index));
    script
}

/// What lets the relay mark rows as sent.
fn mark_grants(tables: &[TableConfig], role: &str) -> String {
    let grant = |table: &TableConfig| {
        let column = escape_identifier(&table.mark.as_ref()?.column);
        Some(format!(
            "GRANT UPDATE ({column}) ON {} TO {role}; -- `pgoutbox check` reports the required \
             index\n",
            qualified(table)
        ))
    };
    tables.iter().filter_map(grant).collect()
}

/// Creates the outbox table under the configured name.
pub fn table_sql(table: &TableConfig, is_partitioned: bool) -> String {
    let (name, sql) = (qualified(table), OUTBOX.replace("public.outbox", &qualified(table)));
    if !is_partitioned {
        return sql;
    }
    let rest = TableName { table: format!("{}_default", table.table), ..TableName::from(table) };
    // Each partition has its own keys, so an id is unique only together with its time.
    let keys = sql
        .replace(" PRIMARY KEY DEFAULT", " NOT NULL DEFAULT")
        .replace("\n);", ",\n    PRIMARY KEY (id, created_at)\n) PARTITION BY RANGE (created_at);");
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
    let (name, role) = (qualified(table), escape_identifier(&settings.user));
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

/// The same for a script that has just made the tables.
fn partitions(tables: &[TableConfig], settings: &Settings) -> String {
    let of_table = |table: &TableConfig| {
        let grants = partition_grants(table, settings).into_iter();
        let grants: String = grants.map(|(grant, _)| grant + ";\n").collect();
        let (functions, name) = (partitions_sql(table), qualified(table));
        format!("\n{functions}{grants}SELECT pgoutbox.make_partitions(NULL::{name}, {AHEAD});\n")
    };
    tables.iter().map(of_table).collect()
}

/// Everything that `run` needs as the configured role for these tables, apart from REPLICATION: statements, each with the query
/// that says whether its privileges are there already.
pub fn grants(
    config: &Config,
    tables: &[TableConfig],
    settings: &Settings,
) -> Vec<(String, String)> {
    let (user, role) = (literal(&settings.user), escape_identifier(&settings.user));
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_short_timeout_is_not_an_endless_one() {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders}}";
        let config = Config::parse(text, None, &|_| None).unwrap();
        let settings = Settings::parse(config.source.url.expose(), None).unwrap();
        let plan = InitPlan { timeout: Duration::from_millis(500), ..InitPlan::default() };
        let script = script(&config, &settings, &plan);
        assert!(script.contains("SET lock_timeout = '1s'"), "{script}");
    }
}
