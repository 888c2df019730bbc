//! Computes the receipt keys of the events in `pgoutbox.parked`. A receipt key is a digest of an
//! event's ID and creation time.
//!
//! A parked event's outbox row counts as processed before the event has a receipt. The audit
//! therefore accepts a stored event in place of a receipt, and needs to identify both in the same
//! way.

use pgoutbox_config::TableConfig;
use pgoutbox_outbox::{Column, ColumnBindings, Place, receipt_time_column, time_micros, types};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal, text_array};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;
use tokio_postgres::SimpleQueryRow;

use super::lookup::{place_arrays, rows_at_place_sql};
use super::stored::unescape_string;

const ERROR_CONTEXT: &str = "reading `pgoutbox.parked`";

/// Identifies the outbox row of one event in `pgoutbox.parked`.
#[derive(Clone, Debug)]
pub struct StoredIdentity {
    pub table: TableName,
    pub key: ReceiptKey,
    /// The value of the row's creation time column, or `None` if that is unknown.
    pub created: Option<Timestamp>,
    /// The transaction that last wrote the event's row in `pgoutbox.parked`.
    pub xmin: u32,
    /// Whether the event is still parked, rather than skipped or a dead letter, and so has no
    /// receipt yet.
    pub is_waiting: bool,
}

/// Returns the identities of the events that the relays with these `slots` have stored. If `places`
/// is given, only the events at those places are returned.
///
/// `config` looks up a table's configuration, which determines its creation time column.
/// `description` looks up the table itself, if the caller has it, in case that column was renamed.
pub async fn stored_identities<'a>(
    session: &SqlSession,
    slots: &[String],
    places: Option<&[Place]>,
    config: impl Fn(&TableName) -> Option<&'a TableConfig>,
    description: impl Fn(&TableName) -> Option<&'a Table>,
) -> Result<Vec<StoredIdentity>, Failure> {
    let slots = text_array(slots);
    let condition = match places {
        None => format!("slot = ANY ({slots})"),
        Some(places) => {
            let (positions, ordinals) = place_arrays(places);
            // This formats an array literal, such as `'{0/10,0/28}'`.
            let positions = literal(&format!("{{{}}}", positions.join(",")));
            // Look up each combination of slot and place in the primary key, and select the rows
            // found by their `ctid`.
            let rows_at_place = rows_at_place_sql("relay.slot", "place");
            format!(
                "ctid = ANY (ARRAY(
                     SELECT found.ctid FROM unnest({slots}::text[]) AS relay (slot)
                     CROSS JOIN unnest({positions}::pg_lsn[], ARRAY{ordinals:?}::bigint[]) AS place (commit_lsn, ordinal)
                     CROSS JOIN LATERAL {rows_at_place} AS found))"
            )
        }
    };
    // The outbox row is stored as parallel arrays of column names, types and values. The subquery
    // turns each of its timestamp columns into `[name, type, value]`, and `creation_time` picks
    // one of those.
    let sql = format!(
        "SELECT table_schema, table_name, id, xmin,
                to_json(ARRAY(SELECT json_build_array(name, type, column_values[n])
                              FROM unnest(column_names, column_types) WITH ORDINALITY AS stored (name, type, n)
                              WHERE type IN ({}, {}))),
                fate = 'parked'
         FROM pgoutbox.parked WHERE {condition}",
        types::TIMESTAMP,
        types::TIMESTAMPTZ,
    );

    let mut found = Vec::new();
    let add_identity = |row: &SimpleQueryRow| {
        let [schema, table, id, xmin] =
            [0, 1, 2, 3].map(|column| unescape_string(row.get(column).unwrap_or_default()));
        let table = TableName { schema, table };
        let timestamps_json = row.get(4);
        let created = config(&table)
            .and_then(|config| creation_time(config, description(&table), timestamps_json?));
        let key = ReceiptKey::new(id.as_bytes(), created);
        let xmin = xmin.parse().unwrap_or_default();
        let is_waiting = row.get(5) == Some("t");
        found.push(StoredIdentity { table, key, created, xmin, is_waiting });
        Ok(())
    };
    session.for_each_text_row(ERROR_CONTEXT, Limits::INHERITED, &sql, add_identity).await?;
    Ok(found)
}

/// Picks the event's creation time from `times`, a JSON array with the name, type OID and value of
/// each timestamp column.
fn creation_time(config: &TableConfig, table: Option<&Table>, times: &str) -> Option<Timestamp> {
    let times: Vec<(String, u32, Option<String>)> = serde_json::from_str(times).ok()?;
    let (columns, values): (Vec<_>, Vec<_>) = times
        .into_iter()
        .map(|(name, type_oid, value)| (Column { name: unescape_string(&name), type_oid }, value))
        .unzip();
    // Prefer the stored column that is now the table's creation time column, whatever its name was
    // then. If there is none, choose a column by its stored name.
    let by_history = table.and_then(|table| {
        let current = table.shape.columns.get(table.shape.receipt_time?)?;
        columns.iter().position(|stored| table.resolver.current_name(&stored.name) == current.name)
    });
    let column_index =
        by_history.or_else(|| receipt_time_column(config, &columns, &ColumnBindings::default()))?;
    let value = values.get(column_index)?.as_ref()?;
    time_micros(value.as_bytes()).map(Timestamp::from_micros)
}
