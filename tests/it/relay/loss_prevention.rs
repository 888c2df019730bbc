//! The submodules test that ordinary operations, such as migrations, failovers and retention, lose
//! no events. This module has their shared helpers. The relays print to standard output, and a
//! payload identifies each event.
//!
//! These tests observe only commands, outbox rows and delivered events, so they hold for any format
//! of the stored state.
//!
//! - `failover` tests polling across a failover to a lagging standby.
//! - `inheritance` tests tables that inherit from an outbox table.
//! - `parked_rows` tests that retention keeps the row of an event that was too large to be parked
//!   with its payload.
//! - `routes` tests that a route can match a boolean by PostgreSQL's text form.
//! - `status_column` tests polling by a status column.
//! - `tenants` tests polling of one table per tenant, where a name pattern selects the tables.
//!
//! The `*_COLUMN` and `*_COLUMNS` constants define an ordinary outbox, whose new rows are already
//! old enough for `pgoutbox clean` to delete. `POLLING_COLUMNS` adds the order column `seq` and the
//! transaction ID column `xid`.

mod failover;
mod inheritance;
mod parked_rows;
mod routes;
mod status_column;
mod tenants;

use serde_json::{Value, json};

use crate::support::{Database, Relay, Settings, Sql, wait_until, wait_while_progressing};

/// The columns that all tables here have, except `id`. New rows are already old enough for
/// [`try_clean`] to delete.
const COMMON_COLUMNS: &str = "aggregate_type text DEFAULT 'order', aggregate_id text NOT NULL DEFAULT 'a',
    type text DEFAULT 'happened', payload text, created_at timestamptz DEFAULT now() - interval '2 days'";
const UUID_ID_COLUMN: &str = "id uuid PRIMARY KEY DEFAULT gen_random_uuid()";
/// The columns with which the relay can poll or backfill a table that has no status column: `seq`
/// orders the rows, and `xid` is the ID of the transaction that wrote each.
const POLLING_COLUMNS: &str = "seq bigserial, xid xid8 NOT NULL DEFAULT pg_current_xact_id()";

/// Returns the settings of a relay whose `source.postgres.tables` has the single entry `table`.
/// `mode` is the source mode: `"wal"`, or `"table"` for polling.
fn settings_for_mode(database: &Database, mode: &str, table: Value) -> Settings {
    Settings::stdout(database)
        .with("source.postgres.mode", mode)
        .with("source.postgres.tables", json!([table]))
}

async fn init_and_start_relay(database: &Database, settings: &Settings) -> Relay {
    Relay::init(settings, &database.admin_url());
    Relay::streaming(settings).await
}

async fn insert(sql: &Sql, table: &str, payload: &str) {
    sql.run(&format!("INSERT INTO {table} (payload) VALUES ('{payload}')")).await;
}

/// Counts the rows of `from_clause`, which is a table name with an optional `WHERE` clause.
async fn count_rows(database: &Database, from_clause: &str) -> usize {
    let count = database.sql().value(&format!("SELECT count(*) FROM {from_clause}")).await;
    count.unwrap().parse().unwrap()
}

fn is_delivered(relay: &Relay, payload: &str) -> bool {
    relay.printed().iter().any(|line| line["payload"] == payload)
}

async fn wait_delivered(relay: &Relay, payload: &str) {
    wait_while_progressing(&format!("event `{payload:.20}`"), async || {
        if is_delivered(relay, payload) { Ok(()) } else { Err(relay.printed().len()) }
    })
    .await;
}

/// Runs `pgoutbox clean` as an administrator to delete processed rows older than a day, and returns
/// whether it succeeded.
fn try_clean(database: &Database, settings: &Settings) -> bool {
    let settings = settings.clone().with("source.postgres.url", database.admin_url());
    Relay::command(&settings, "clean", &["--keep", "1d"]).status.success()
}

/// Inserts a row into `table`, and repeats `clean` until that row is deleted. This proves that the
/// stored progress has passed all earlier rows, so an earlier row that remains was kept
/// deliberately. A relay must be running.
async fn clean_until_new_row_is_deleted(database: &Database, settings: &Settings, table: &str) {
    insert(database.sql(), table, "sentinel").await;
    wait_until("`clean` to delete the sentinel", async || {
        assert!(try_clean(database, settings));
        (count_rows(database, &format!("{table} WHERE payload = 'sentinel'")).await == 0)
            .then_some(())
    })
    .await;
}
