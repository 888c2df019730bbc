//! The whole setup as a script for a DBA to review and run (`init --print`).

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::statements::{NOTIFY, grants, partition_grants, partitions_sql, table_sql};
use crate::config::{Config, PostgresConfig, SourceMode, TableConfig};
use crate::postgres::client::Settings;
use crate::postgres::jobs::retention::AHEAD;
use crate::postgres::jobs::schedule::ScheduleTable;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::{
    TableName, comment, dollar_quote, fill, literal, qualified,
};
use crate::postgres::source::poll::WakeupTrigger;
use crate::postgres::store::format;
use crate::postgres::store::receipts::schema;
use crate::postgres::table::mark_grant_sql;

/// Makes the slot and its marker; not before the publication, and not in place of a slot that was
/// lost. What may fail comes first: the slot stays, whatever becomes of its transaction.
///
/// The slot is made by a statement of its own: inside a block of PL/pgSQL the server fails where it has to wait
/// for other transactions ("snapshot reference … is not owned by resource owner").
const SLOT: &str = include_str!("../../../migrations/0004_slot.sql");

/// The marker of a relay that has no slot.
const POLLING: &str = include_str!("../../../migrations/0006_polling.sql");

/// The options of `init` that affect the script.
#[derive(Debug, Default)]
pub struct ScriptOptions {
    pub create_table: bool,
    pub partitioned: bool,
    pub notify: bool,
    pub timeout: Duration,
}

/// Everything as one script for psql; running it twice does no harm.
pub fn script(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    options: &ScriptOptions,
) -> String {
    let source = &config.source;
    let role = escape_identifier(&settings.user);
    let mut script = comment(&format!(
        "Setup for relay `{}` in database `{}`. Run it there as a superuser, or as a role with REPLICATION",
        config.name, settings.dbname
    ));
    script.push_str(
        "-- that owns the database and tables: psql -v ON_ERROR_STOP=1 -f FILE\n\
         SET lock_timeout = '10s';\n\
         BEGIN;\n\n",
    );
    if options.create_table {
        let tables = source.tables.iter();
        script.extend(tables.map(|table| table_sql(table, options.partitioned) + "\n"));
    }
    if source.mode == SourceMode::Table {
        return script + &polling(config, settings, options);
    }
    script.push_str(&create_publication(source));
    for pattern in &source.patterns {
        script.push_str(&comment(&format!(
            "For each table that matches `{}`, run: ALTER PUBLICATION {} ADD TABLE …;",
            pattern.name(),
            escape_identifier(&source.publication)
        )));
        script.push_str(&comment(&format!(
            "GRANT USAGE ON SCHEMA … TO {role}; GRANT SELECT ON … TO {role};"
        )));
    }
    if source.slot.is_some() {
        script.push('\n');
        script.push_str(format::CREATE);
    }
    script.push_str(
        "\n-- Privileges for the relay's role; `pgoutbox init` skips those already granted.\n",
    );
    script.push_str(&comment(&format!(
        "The role also needs REPLICATION: ALTER ROLE {role} REPLICATION;"
    )));
    script.push_str(&comment(&format!("For complete slot metrics: GRANT pg_monitor TO {role};")));
    script.extend(
        grants(config, &source.tables, settings).into_iter().map(|(grant, _)| grant + ";\n"),
    );
    script.push_str(&mark_grants(&source.tables, settings));
    script.push_str(&schema::script(source, &settings.user));
    script.push_str(&schedules(source, settings));
    if options.partitioned {
        script.push_str(&partitions(&source.tables, settings));
    }
    script.push_str("\nCOMMIT;\n");
    if let Some(slot) = &source.slot {
        // Zero would be no limit.
        let seconds = options.timeout.as_secs().max(1);
        let publication = literal(&source.publication);
        let sql = fill(
            SLOT,
            &[
                ("$slot$", &literal(slot)),
                ("$publication$", &publication),
                ("$pgoutbox$", &dollar_quote(&publication)),
            ],
        );
        script.push_str(&format!("\nSET lock_timeout = '{seconds}s';\n{sql}"));
    }
    script
}

/// Creates the publication unless it exists.
fn create_publication(source: &PostgresConfig) -> String {
    let body = format!(
        "BEGIN\nIF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {}) THEN\n{}END IF;\nEND",
        literal(&source.publication),
        publication::create_sql(source, &source.tables, &publication::RowFilters::new())
    );
    let quote = dollar_quote(&body);
    format!("DO {quote}\n{body}\n{quote};\n")
}

/// What follows the tables for a relay that polls them.
fn polling(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    options: &ScriptOptions,
) -> String {
    let source = &config.source;
    let mut script = format!("{}\n-- Privileges for the relay's role.\n", format::CREATE);
    let grants = grants(config, &source.tables, settings);
    script.extend(grants.into_iter().map(|(grant, _)| grant + ";\n"));
    script.push_str(&mark_grants(&source.tables, settings));
    script.push_str(&schema::script(source, &settings.user));
    script.push_str(&schedules(source, settings));
    if options.partitioned {
        script.push_str(&partitions(&source.tables, settings));
    }
    let name = literal(source.slot.as_deref().unwrap_or_default());
    script.push_str(&POLLING.replace("$slot$", &name));
    script.push_str(
        "\nCOMMIT;\n\n\
         -- A short lock timeout keeps writers from queueing. If it expires, run the script again.\n\
         SET lock_timeout = '500ms';\n",
);
    if options.notify {
        let trigger = WakeupTrigger::of(source.slot.as_deref().unwrap_or_default());
        script.push_str(&format!(
            "\n-- With these triggers, PREPARE TRANSACTION fails for transactions that write an event.\n{NOTIFY}"
        ));
        script.extend(source.tables.iter().map(|it| trigger.create_sql(&qualified(it)) + ";\n"));
    }
    script.push_str(
        "\n-- Without these indexes, every poll scans the whole table. A transaction ID column \
         other than `xid`,\n\
         -- or a status column, needs a different index, which `pgoutbox check` reports.\n",
    );
    let (limit, how) = match options.partitioned {
        true => (
            "-- This blocks writers. If the table has many rows, use `pgoutbox init` instead.\nSET statement_timeout = '1s';\n",
            "",
        ),
        false => ("SET lock_timeout = 0;\n", " CONCURRENTLY"),
    };
    script.push_str(limit);
    let index = |table: &TableConfig| {
        let name = escape_identifier(&index_name(&table.table));
        let table = qualified(table);
        format!("CREATE INDEX{how} IF NOT EXISTS {name} ON {table} (xid, seq);\n")
    };
    script.extend(source.tables.iter().map(index));
    script
}

/// PostgreSQL's default name for the polling index, so that the script recognizes one that `init` created.
///
/// A name over 63 bytes is shortened with a hash. Plain truncation could give two tables the same index name, and
/// `IF NOT EXISTS` would then skip the second index.
pub(super) fn index_name(table: &str) -> String {
    let name = format!("{table}_xid_seq_idx");
    if name.len() <= 63 {
        return name;
    }
    let hash =
        table.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    let prefix = (0..=42).rev().find_map(|end| table.get(..end)).unwrap_or_default();
    format!("{prefix}_{hash:08x}_xid_seq_idx")
}

fn schedules(source: &PostgresConfig, settings: &Settings) -> String {
    let tables = ScheduleTable::all(source).into_iter().map(|it| it.for_role(&settings.user));
    tables.map(|it| it.guarded_create_sql(source) + &it.grant_sql()).collect()
}

/// What lets the relay mark rows as sent.
fn mark_grants(tables: &[TableConfig], settings: &Settings) -> String {
    let grant = |table: &TableConfig| {
        let grant =
            mark_grant_sql(&TableName::from(table), &table.mark.as_ref()?.column, &settings.user);
        Some(format!("{grant}; -- `pgoutbox check` reports the required index\n"))
    };
    tables.iter().filter_map(grant).collect()
}

/// The same for a script that has just made the tables.
fn partitions(tables: &[TableConfig], settings: &Settings) -> String {
    let of_table = |table: &TableConfig| {
        let grants = partition_grants(table, settings).into_iter();
        let grants: String = grants.map(|(grant, _)| grant + ";\n").collect();
        let functions = partitions_sql(table);
        let name = qualified(table);
        format!("\n{functions}{grants}SELECT pgoutbox.make_partitions(NULL::{name}, {AHEAD});\n")
    };
    tables.iter().map(of_table).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_polling_index_is_created_only_once() {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders, mode: table}}";
        let config = Config::parse(text, None, &|_| None).unwrap().postgres().unwrap();
        let settings = Settings::parse(config.source.url.expose(), None).unwrap();
        let script = script(&config, &settings, &ScriptOptions::default());
        assert!(
            script.contains(r#"CONCURRENTLY IF NOT EXISTS "outbox_xid_seq_idx" ON"#),
            "{script}"
        );
    }

    #[test]
    fn long_table_names_get_distinct_index_names() {
        let [first, second] = [1, 2].map(|n| index_name(&format!("a{}{n}", "é".repeat(30))));
        assert!(first.len() <= 63, "{first}");
        assert_ne!(first, second);
    }

    #[test]
    fn a_short_timeout_is_not_an_endless_one() {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders}}";
        let config = Config::parse(text, None, &|_| None).unwrap().postgres().unwrap();
        let settings = Settings::parse(config.source.url.expose(), None).unwrap();
        let options =
            ScriptOptions { timeout: Duration::from_millis(500), ..ScriptOptions::default() };
        let script = script(&config, &settings, &options);
        assert!(script.contains("SET lock_timeout = '1s'"), "{script}");
    }
}
