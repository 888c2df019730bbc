//! Renders the outbox tables as plain SQL for a migration tool (`init --print --migration`).
//!
//! A migration runs in one transaction, as the application's role, in every environment. It
//! therefore names no role, database, publication or slot, and changes no setting.

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_jobs::schedule::ScheduleTable;
use pgoutbox_postgres_replication::quote::qualified;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::script::{ScriptOptions, index_name};
use super::statements::table_sql;

/// Returns the SQL that creates the outbox tables, their polling indexes, and the *schedule
/// tables*, in which events wait until they are due. It ends with a comment that gives the `init`
/// command for the rest of the setup.
pub fn migration(source: &PostgresConfig, options: &ScriptOptions) -> Result<String, Failure> {
    if source.tables.is_empty() {
        let failure = Failure::configuration("`--migration` has no table to create");
        return Err(
            failure.fix("list a table by its name, without `*`, in `source.postgres.tables`")
        );
    }

    let mut sql = String::new();
    for table in &source.tables {
        // Remove `IF NOT EXISTS`, so that the migration fails if the table exists. That table may
        // be in use, and the `CREATE INDEX` below would block its writers.
        sql += &table_sql(table, options.partitioned).replacen("TABLE IF NOT EXISTS", "TABLE", 1);
        // `Table` is the polling mode. It finds rows by their transaction ID (`xid`), and orders
        // them by their identity column (`seq`).
        if source.mode == SourceMode::Table {
            let name = escape_identifier(&index_name(&table.table));
            sql += &format!(
                "-- Polling needs one.\nCREATE INDEX {name} ON {} (xid, seq);\n",
                qualified(table)
            );
        }
        sql.push('\n');
    }
    sql.extend(ScheduleTable::all(source).iter().map(|it| it.create_sql() + "\n"));

    let objects = if source.mode == SourceMode::Wal {
        "publication, slot, state tables"
    } else {
        "state tables"
    };
    // The application may write events between the migration and `init`. `--existing send` makes
    // the relay deliver those too. Without `slot`, the relay is temporary and keeps no
    // position, so the option does not apply.
    let existing = if source.slot.is_some() { " --existing send" } else { "" };
    let partitioned = if options.partitioned { " --create-table --partitioned" } else { "" };
    let notify = if options.notify { " --notify" } else { "" };
    Ok(format!(
        "{sql}-- After this migration, create the relay's {objects} and grants:\n\
         --   pgoutbox init --url ADMIN{existing}{partitioned}{notify}\n"
    ))
}

/// Returns the SQL that creates only the schedule tables, for a database that already has its
/// outbox tables.
pub fn schedule_migration(source: &PostgresConfig) -> Result<String, Failure> {
    let sql: String = ScheduleTable::all(source).iter().map(|it| it.create_sql() + "\n").collect();
    if sql.is_empty() {
        return Err(Failure::configuration("`--schedule-only` has no table to create")
            .fix("set `schedule: true` on an item of `source.postgres.tables`"));
    }
    Ok(
        sql + "-- After this migration, grant the relay its privileges:\n--   pgoutbox init --url ADMIN\n"
    )
}
