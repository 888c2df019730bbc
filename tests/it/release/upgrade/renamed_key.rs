//! Makes a released binary record a renamed key column in its column history, and checks that the
//! current binary keeps that history.
//!
//! The release starts while the key column is called `order_id`, and the column is then renamed to
//! `aggregate_id`. The configuration keeps the old name, so a binary that cannot read the history
//! finds no key column, and delivers nothing.

use serde_json::json;

use crate::support::{Database, Settings};

/// This action of `ALTER TABLE` gives the key column the name that the configuration has.
pub(super) const USE_OLD_NAME: &str = "RENAME aggregate_id TO order_id";

/// This action of `ALTER TABLE` gives the key column the name that the seed and the workloads use.
pub(super) const USE_NEW_NAME: &str = "RENAME order_id TO aggregate_id";

/// Selects the outbox table's column history. The row `<slot>/state` has the table entries in its
/// column `resend`.
const HISTORY_QUERY: &str = "\
SELECT jsonb_path_query_first(resend, '$.tables.*.columns')
FROM pgoutbox.relay WHERE slot = current_database() || '/state'";

/// The JSON text of a column history, as the release stored it.
pub(super) struct StoredHistory(String);

impl StoredHistory {
    /// Reads the history of a loaded fixture. Call this before the current binary can change it.
    pub(super) async fn read(database: &Database) -> Self {
        let has_rename = database.sql().value(&is_rename_stored_query()).await.unwrap();
        assert_eq!(has_rename, "t", "the fixture has no rename: run `dev/test-upgrade record`");
        Self(database.sql().value(HISTORY_QUERY).await.unwrap())
    }

    /// Checks that the database's history still contains everything that the release stored. It may
    /// have gained entries.
    pub(super) async fn assert_kept(&self, database: &Database) {
        let Self(released) = self;
        let current = database.sql().value(HISTORY_QUERY).await.expect("the history is gone");
        let query = format!("SELECT $json${current}$json$::jsonb @> $json${released}$json$::jsonb");
        let is_kept = database.sql().value(&query).await.unwrap();
        assert_eq!(is_kept, "t", "{current} lacks a part of {released}");
    }
}

/// Makes `settings` refer to the key column by its old name.
pub(super) fn configure_old_name(settings: Settings) -> Settings {
    settings.with("source.postgres.tables.0.columns", json!({"aggregate_id": "order_id"}))
}

/// Undoes [`configure_old_name`], and every other setting of the table.
pub(super) fn configure_default_names(settings: Settings) -> Settings {
    settings.with("source.postgres.tables", json!([{"table": "public.outbox"}]))
}

/// Returns a query for whether the stored history has a column with the old name followed by the
/// new one.
pub(super) fn is_rename_stored_query() -> String {
    format!(
        r#"SELECT EXISTS (SELECT FROM jsonb_each(({HISTORY_QUERY}) -> 'names')
                          WHERE value = '["order_id", "aggregate_id"]')"#
    )
}
