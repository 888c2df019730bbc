//! Renders a relay's whole setup as a psql script that a DBA can review and run (`init --print`).
//! It needs no connection.

use std::time::Duration;

use pgoutbox_config::{BacklogHandling, Config, PostgresConfig, SourceMode, TableConfig};
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_jobs::retention::PARTITION_DAYS_AHEAD;
use pgoutbox_postgres_jobs::schedule::ScheduleTable;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::{
    TableName, comment, dollar_quote, fill_template, literal, qualified, text_array,
};
use pgoutbox_postgres_source::poll::WakeupTrigger;
use pgoutbox_postgres_store::format;
use pgoutbox_postgres_store::receipts::schema;
use pgoutbox_postgres_table::mark_grant_sql;
use postgres_protocol::escape::escape_identifier;

use super::statements::{
    NOTIFY_FUNCTION_SQL, grants, partition_functions_sql, partition_grants, table_sql,
};
use super::{parked_readers, subscribers};

/// Creates the slot and the relay's row in `pgoutbox.relay`. It refuses to do so before the
/// publication exists, to replace a lost slot, or to skip existing rows. The steps that can fail
/// come first, because a rollback does not remove a slot.
///
/// The slot is created by a top-level statement. Inside a PL/pgSQL block, the server fails if it
/// has to wait for other transactions ("snapshot reference … is not owned by resource owner").
const CREATE_SLOT_SQL: &str = include_str!("../../../../migrations/0004_slot.sql");

/// Creates the row in `pgoutbox.relay` of a polling relay, which has no slot.
const REGISTER_POLLING_RELAY_SQL: &str = include_str!("../../../../migrations/0006_polling.sql");

/// Fails if the polling relay has no row in `pgoutbox.relay`, because its tables have rows.
const REQUIRE_POLLING_RELAY_SQL: &str = "
DO $pgoutbox$
BEGIN
    IF NOT EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $slot$) THEN
        $demand_choice$;
    END IF;
END
$pgoutbox$;
";

/// Ends a script that has found existing rows. The script cannot store a backfill, so it leaves the
/// relay's state to `init`.
const DEMAND_CHOICE_SQL: &str = "\
RAISE EXCEPTION 'the outbox has rows that may be undelivered, so the relay has no position yet'
        USING HINT = 'Finish the setup as the role of the relay: `pgoutbox init --existing send` sends them, and `pgoutbox init --existing skip` does not.'";

/// The body of a block that fails with `$hint$` if one of the tables `$tables$` is a TimescaleDB
/// hypertable that meets `$condition$`. The inner statement is planned only if it is reached.
const REFUSE_HYPERTABLE_SQL: &str = "\
BEGIN
    IF to_regclass('_timescaledb_catalog.hypertable') IS NOT NULL THEN
        IF EXISTS (SELECT FROM _timescaledb_catalog.hypertable
                   WHERE (schema_name::text, table_name::text) IN (SELECT * FROM unnest($tables$))
                     AND $condition$) THEN
            RAISE 'this script cannot finish the setup of a TimescaleDB hypertable' USING HINT = $hint$;
        END IF;
    END IF;
END";

/// Holds for a hypertable whose future chunks the publication `$publication$` does not cover.
const LACKS_FUTURE_CHUNKS_SQL: &str = "\
NOT EXISTS (SELECT FROM pg_publication AS own WHERE pubname = $publication$ AND (puballtables OR EXISTS (
                         SELECT FROM pg_publication_namespace JOIN pg_namespace ON pg_namespace.oid = pnnspid
                         WHERE pnpubid = own.oid AND nspname = associated_schema_name)))";

/// PostgreSQL truncates longer identifiers.
const MAX_IDENTIFIER_BYTES: usize = 63;
/// How much of a table's name fits into an index name: 63 bytes, less 9 for `_` and the hash, and
/// 12 for `_xid_seq_idx`.
const MAX_INDEX_PREFIX_BYTES: usize = 42;

/// The options of `init` that affect the script.
#[derive(Debug, Default)]
pub struct ScriptOptions {
    pub create_table: bool,
    /// Whether the outbox tables have daily partitions.
    pub partitioned: bool,
    /// Whether to install the triggers that notify a polling relay of new rows.
    pub notify: bool,
    /// Whether to create the state tables even if they could stop a logical subscriber.
    pub has_consent: bool,
    /// How long the creation of the slot may wait for an open transaction.
    pub timeout: Duration,
}

/// Returns the complete script, which is idempotent.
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
    script.push_str(&parked_readers::guard_sql(source, &settings.user));
    if source.slot.is_some() && !options.has_consent {
        script.push_str(&subscribers::guard_sql(source));
    }
    if options.create_table {
        let tables = source.tables.iter();
        script.extend(tables.map(|table| table_sql(table, options.partitioned) + "\n"));
    }
    // `Table` is polling mode, which needs neither a publication nor a slot.
    if source.mode == SourceMode::Table {
        return script + &polling_setup_sql(config, settings, options);
    }

    let publication_name = literal(&source.publication);
    let lacks_future_chunks = LACKS_FUTURE_CHUNKS_SQL.replace("$publication$", &publication_name);
    let hint = "The relay would halt at each new chunk. `pgoutbox check` prints the fix.";
    script.push_str(&refuse_hypertable_sql(source, &lacks_future_chunks, hint));

    // A copied slot needs the publication of its original, because a new one cannot decode its
    // backlog.
    let previous_slot = source.previous_slot.as_ref();
    if previous_slot.is_none_or(|previous| previous.backlog != BacklogHandling::Copy) {
        script.push_str(&create_publication_sql(source));
    }
    for pattern in &source.patterns {
        script.push_str(&comment(&format!(
            "For each table that matches `{}`, run in one transaction: ALTER PUBLICATION {} ADD TABLE …;",
            pattern.name(),
            escape_identifier(&source.publication)
        )));
        script.push_str(&comment(&format!(
            "GRANT USAGE ON SCHEMA … TO {role}; GRANT SELECT ON … TO {role};"
        )));
    }
    if source.slot.is_some() {
        // Only a relay with a persistent slot needs the state tables.
        script.push('\n');
        script.push_str(format::CREATE_TABLES_SQL);
    }

    script.push_str(
        "\n-- Privileges for the relay's role; `pgoutbox init` skips those already granted.\n",
    );
    script.push_str(&comment(&format!(
        "The role also needs REPLICATION: ALTER ROLE {role} REPLICATION;"
    )));
    script.push_str(&comment(&format!("For complete slot metrics: GRANT pg_monitor TO {role};")));
    script.extend(
        grants(config, &source.tables, settings)
            .into_iter()
            .map(|(grant, _is_granted_query)| grant + ";\n"),
    );
    script.push_str(&status_column_grants(&source.tables, settings));
    let receipt_tables = schema::script(source, &settings.user);
    script.push_str(&receipt_tables);
    script.push_str(&schedule_tables_sql(source, settings));
    if options.partitioned {
        script.push_str(&daily_partitions_sql(&source.tables, settings));
    }
    script.push_str("\nCOMMIT;\n");

    if let Some(previous) = previous_slot {
        script.push('\n');
        script.push_str(&comment(&format!(
            "Now run `pgoutbox init` as the relay's role. It creates the slot, and keeps the backlog of slot `{}`.",
            previous.name
        )));
    } else if let Some(slot) = &source.slot {
        // A timeout that is rounded down to zero would be disabled.
        let seconds = options.timeout.as_secs().max(1);
        let sql = fill_registration(CREATE_SLOT_SQL, source, slot);
        script.push_str(&format!("\nSET lock_timeout = '{seconds}s';\n{sql}"));
    }
    script
}

/// Returns a block that fails with `hint` if a table that is configured by name is a hypertable,
/// and meets the SQL `condition`.
fn refuse_hypertable_sql(source: &PostgresConfig, condition: &str, hint: &str) -> String {
    let schemas = text_array(source.tables.iter().map(|table| &table.schema));
    let names = text_array(source.tables.iter().map(|table| &table.table));
    let body = fill_template(
        REFUSE_HYPERTABLE_SQL,
        &[
            ("$tables$", &format!("{schemas}, {names}")),
            ("$condition$", condition),
            ("$hint$", &literal(hint)),
        ],
    );
    let quote = dollar_quote(&body);
    format!("DO {quote}\n{body}\n{quote};\n\n")
}

/// Fills in the placeholders of a `template` that registers the relay `name`.
fn fill_registration(template: &str, source: &PostgresConfig, name: &str) -> String {
    let publication = literal(&source.publication);
    let has_rows = has_rows_sql(source);
    // The template's dollar quotes need a delimiter that occurs in none of the configured names.
    let quote = dollar_quote(&format!("{publication}{has_rows}"));
    fill_template(
        template,
        &[
            ("$slot$", &literal(name)),
            ("$publication$", &publication),
            ("$has_rows$", &has_rows),
            ("$demand_choice$", DEMAND_CHOICE_SQL),
            ("$pgoutbox$", &quote),
        ],
    )
}

/// Returns an SQL condition that holds if a configured table may have a row.
fn has_rows_sql(source: &PostgresConfig) -> String {
    let mut conditions = Vec::new();
    for table in &source.tables {
        conditions.push(format!("EXISTS (SELECT FROM {})", qualified(table)));
    }
    // The script cannot name the tables that match a pattern, so it tests whether one has data
    // pages or partitions. `OFFSET 0` keeps that test away from all other tables.
    for pattern in &source.patterns {
        let (schema, table) = pattern.expressions();
        conditions.push(format!(
            "EXISTS (SELECT FROM ({} OFFSET 0) AS matching, \
             to_regclass(format('%I.%I', matching.schema, matching.table)) AS relation \
             WHERE pg_relation_size(relation) > 0 OR relation IN (SELECT inhparent FROM pg_inherits))",
            publication::matching_tables_sql(schema, table)
        ));
    }
    if conditions.is_empty() { "false".to_owned() } else { conditions.join(" OR ") }
}

/// Returns a block that creates the publication, without row filters, unless it exists.
fn create_publication_sql(source: &PostgresConfig) -> String {
    let body = format!(
        "BEGIN\nIF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {}) THEN\n{}END IF;\nEND",
        literal(&source.publication),
        publication::create_sql(source, &source.tables, &publication::RowFilters::new())
    );
    let quote = dollar_quote(&body);
    format!("DO {quote}\n{body}\n{quote};\n")
}

/// Returns the part of a polling relay's script that follows the outbox tables: state tables,
/// grants, triggers and indexes.
fn polling_setup_sql(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    options: &ScriptOptions,
) -> String {
    let source = &config.source;
    let mut script =
        format!("{}\n-- Privileges for the relay's role.\n", format::CREATE_TABLES_SQL);
    let grants = grants(config, &source.tables, settings);
    script.extend(grants.into_iter().map(|(grant, _is_granted_query)| grant + ";\n"));
    script.push_str(&status_column_grants(&source.tables, settings));
    let receipt_tables = schema::script(source, &settings.user);
    script.push_str(&receipt_tables);
    script.push_str(&schedule_tables_sql(source, settings));
    if options.partitioned {
        script.push_str(&daily_partitions_sql(&source.tables, settings));
    }

    // A polling relay has no slot, but the setting `slot` still names its stored state and its
    // triggers.
    let name = source.slot.as_deref().unwrap_or_default();
    script.push_str(&fill_registration(REGISTER_POLLING_RELAY_SQL, source, name));
    script.push_str(
        "\nCOMMIT;\n\n\
         -- A short lock timeout keeps writers from queueing. If it expires, run the script again.\n\
         SET lock_timeout = '500ms';\n",
);

    if options.notify {
        let trigger = WakeupTrigger::of(name);
        script.push_str(&format!(
            "\n-- With these triggers, PREPARE TRANSACTION fails for transactions that write an event.\n{NOTIFY_FUNCTION_SQL}"
        ));
        script.extend(source.tables.iter().map(|it| trigger.create_sql(&qualified(it)) + ";\n"));
    }

    let hint =
        "Run `pgoutbox init --url ADMIN`, which indexes its chunks without blocking writers.";
    script.push_str(&refuse_hypertable_sql(source, "true", hint));
    script.push_str(
        "-- Without these indexes, every poll scans the whole table. A transaction ID column \
         other than `xid`,\n\
         -- or a status column, needs a different index, which `pgoutbox check` reports.\n",
    );
    // PostgreSQL cannot index a partitioned table concurrently.
    let (set_timeout, concurrently) = match options.partitioned {
        true => (
            "-- This blocks writers. If the table has many rows, use `pgoutbox init` instead.\nSET statement_timeout = '1s';\n",
            "",
        ),
        false => ("SET lock_timeout = 0;\n", " CONCURRENTLY"),
    };
    script.push_str(set_timeout);
    let index = |table: &TableConfig| {
        let name = escape_identifier(&index_name(&table.table));
        let table = qualified(table);
        format!("CREATE INDEX{concurrently} IF NOT EXISTS {name} ON {table} (xid, seq);\n")
    };
    script.extend(source.tables.iter().map(index));
    script.push_str(&fill_registration(REQUIRE_POLLING_RELAY_SQL, source, name));
    script
}

/// Returns PostgreSQL's default name for the polling index, so that the script recognizes one that
/// `init` created.
///
/// A name over 63 bytes is shortened with a hash. Plain truncation could give two tables the same
/// index name, and `IF NOT EXISTS` would then skip the second index.
pub(super) fn index_name(table: &str) -> String {
    let name = format!("{table}_xid_seq_idx");
    if name.len() <= MAX_IDENTIFIER_BYTES {
        return name;
    }

    // This is the usual polynomial string hash, which gives the same name in every release.
    let hash =
        table.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    // The prefix must end at a character boundary.
    let prefix =
        (0..=MAX_INDEX_PREFIX_BYTES).rev().find_map(|end| table.get(..end)).unwrap_or_default();
    format!("{prefix}_{hash:08x}_xid_seq_idx")
}

/// Returns the SQL that creates the schedule tables, in which events wait until they are due, and
/// grants access to them. The SQL first checks that no publication with subscribers would include
/// the new table, which those subscribers do not have.
fn schedule_tables_sql(source: &PostgresConfig, settings: &Settings) -> String {
    let tables = ScheduleTable::all(source).into_iter().map(|table| table.for_role(&settings.user));
    tables.map(|table| table.guarded_create_sql(source) + &table.grant_sql()).collect()
}

/// Returns the grants that let the relay update the status columns.
fn status_column_grants(tables: &[TableConfig], settings: &Settings) -> String {
    let grant = |table: &TableConfig| {
        let status_column = &table.mark.as_ref()?.column;
        let grant = mark_grant_sql(&TableName::from(table), status_column, &settings.user);
        Some(format!("{grant}; -- `pgoutbox check` reports the required index\n"))
    };
    tables.iter().filter_map(grant).collect()
}

/// Returns the SQL that creates each table's partition maintenance functions, lets the relay call
/// them, and creates the partitions for the coming days.
fn daily_partitions_sql(tables: &[TableConfig], settings: &Settings) -> String {
    let sql_for_table = |table: &TableConfig| {
        let grants = partition_grants(table, settings).into_iter();
        let grants: String = grants.map(|(grant, _is_granted_query)| grant + ";\n").collect();
        // The functions are overloaded for each table's row type, so the argument `NULL::table`
        // selects the table.
        let functions = partition_functions_sql(table);
        let name = qualified(table);
        format!(
            "\n{functions}{grants}SELECT pgoutbox.make_partitions(NULL::{name}, {PARTITION_DAYS_AHEAD});\n"
        )
    };
    tables.iter().map(sql_for_table).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_config(text: &str) -> (Config<PostgresConfig>, Settings) {
        let config =
            Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap().postgres().unwrap();
        let settings = Settings::parse(config.source.url.expose(), /* password */ None).unwrap();
        (config, settings)
    }
    #[test]
    fn the_polling_index_is_created_only_once() {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders, mode: table}}";
        let (config, settings) = parse_config(text);
        let script = script(&config, &settings, &ScriptOptions::default());
        assert!(
            script.contains(r#"CONCURRENTLY IF NOT EXISTS "outbox_xid_seq_idx" ON"#),
            "{script}"
        );
    }

    #[test]
    fn long_table_names_get_distinct_index_names() {
        // The two table names have 62 bytes, and differ only in the last. The `a` makes the prefix
        // limit fall inside a two-byte `é`.
        let [first, second] = [1, 2].map(|n| index_name(&format!("a{}{n}", "é".repeat(30))));
        assert!(first.len() <= 63, "{first}");
        assert_ne!(first, second);
    }

    #[test]
    fn a_timeout_below_one_second_is_rounded_up() {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders}}";
        let (config, settings) = parse_config(text);
        let options =
            ScriptOptions { timeout: Duration::from_millis(500), ..ScriptOptions::default() };
        let script = script(&config, &settings, &options);
        assert!(script.contains("SET lock_timeout = '1s'"), "{script}");
    }
}
