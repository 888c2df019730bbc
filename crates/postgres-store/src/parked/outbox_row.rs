//! Relates the events in `pgoutbox.parked` to the outbox rows that they came from.
//!
//! A stored event has its row in the parallel arrays `column_names`, `column_types` and
//! `column_values`. `column_lengths` has the length of each omitted value. Retention keeps the
//! outbox row of such an event until it is skipped, because an earlier release reads the value only
//! from there. Names
//! and IDs are stored in the `escape` format of `bytea`, and so are the values if `is_escaped` is
//! set. Only `parked` and `halted` events still await delivery.

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Value};
use pgoutbox_postgres_client::{SqlSession, is_persistent};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_replication::rows::unique_key;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::text::TextEncoding;

const ERROR_CONTEXT: &str = "looking up an event's outbox row";

/// An SQL expression for the encoding in which the relay exchanges values as bytes. It is UTF-8,
/// except in a `SQL_ASCII` database, whose texts may not be valid UTF-8.
pub(super) const VALUE_ENCODING_SQL: &str =
    "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";

/// Whether the event's row is certain to have left its table. `id` is the event's ID as text.
pub(super) async fn is_gone(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<bool, Failure> {
    let Some(from_where) = row_lookup_sql(session, event, id).await? else { return Ok(false) };
    let sql = format!("SELECT {from_where} LIMIT 1");
    match session.query_opt(ERROR_CONTEXT, &sql, &[]).await {
        // The row may still exist if a privilege is missing, or after a rename.
        Err(failure) if is_persistent(&failure) => Ok(false),
        found => Ok(found?.is_none()),
    }
}

/// Like [`row_lookup_sql`], but the clauses match nothing if the row is ambiguous.
pub(super) async fn sole_row_sql(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<Option<String>, Failure> {
    let from_where = row_lookup_sql(session, event, id).await?;
    Ok(from_where.map(|clauses| format!("{clauses} AND (SELECT count(*) {clauses}) = 1")))
}

/// Returns a query for the IDs of the rows that retention must keep, because a stored event omits
/// some of their values. A skipped event keeps no row, because it is deleted only after its row.
///
/// The query considers the stored events of all tables, because `table` may have had another name
/// when they were parked. The ID column may have been renamed too. So if an event has no column
/// with the current name, the second half of the `UNION` returns each of its values that has the
/// ID's type. One of those is the ID, and the others at worst keep a few more rows.
pub fn referenced_ids_sql(table: &Table) -> String {
    // `column_lengths` is NULL unless a value was omitted. An empty schema stands for a logical
    // message, which has no outbox row.
    let omits_values = "table_schema <> '' AND column_lengths IS NOT NULL AND fate <> 'skipped'";
    format!(
        "{} UNION ALL
         SELECT CASE WHEN is_escaped THEN {} ELSE value END
         FROM pgoutbox.parked, unnest(column_types, column_values) AS stored (type_oid, value)
         WHERE {omits_values} AND value IS NOT NULL AND NOT column_names && ARRAY[{}]
           AND type_oid = (SELECT atttypid::bigint FROM pg_attribute
                           WHERE attrelid = to_regclass({}) AND attname = {})",
        stored_ids_sql(table, omits_values),
        unescape_sql("value"),
        escaped_forms_sql(&table.id_column),
        literal(&table.name.sql()),
        literal(&table.id_column),
    )
}

/// Returns a query for the IDs of the table's stored events that the relay with this `slot` has yet
/// to deliver.
pub fn parked_ids_sql(table: &Table, slot: &str) -> String {
    let slot = literal(slot);
    let schema = escaped_forms_sql(&table.name.schema);
    let name = escaped_forms_sql(&table.name.table);
    let is_waiting = format!(
        "slot = {slot} AND fate IN ('parked', 'halted') AND table_schema IN ({schema}) AND table_name IN ({name})"
    );
    stored_ids_sql(table, &is_waiting)
}

/// Returns whether the relay with this `slot` has stored a logical message with this `prefix` that
/// no operator has skipped.
pub async fn has_undelivered_message(
    session: &SqlSession,
    slot: &str,
    prefix: &str,
) -> Result<bool, Failure> {
    let sql = format!(
        "SELECT FROM pgoutbox.parked
         WHERE slot = $1 AND table_schema = '' AND table_name IN ({}) AND fate <> 'skipped' LIMIT 1",
        escaped_forms_sql(prefix)
    );
    let found = session.query_opt("reading `pgoutbox.parked`", &sql, &[&slot]).await?;
    Ok(found.is_some())
}

/// Returns a query for the [IDs](stored_id_sql) of the stored events that meet `condition`.
pub(super) fn stored_ids_sql(table: &Table, condition: &str) -> String {
    format!("SELECT {} FROM pgoutbox.parked WHERE {condition}", stored_id_sql(table))
}

/// Returns an SQL expression for a stored event's ID, in PostgreSQL's text format for `table`'s ID
/// column.
///
/// It takes the ID from `column_values` if it can, and otherwise from the column `id`. The
/// latter has the ID as the relay formats it, which differs from PostgreSQL's text for types such
/// as `char(n)` and timestamps.
pub(super) fn stored_id_sql(table: &Table) -> String {
    format!(
        "coalesce((SELECT CASE WHEN is_escaped THEN {} ELSE value END
                   FROM unnest(column_names, column_values) AS stored (name, value)
                   WHERE name IN ({})), {})",
        unescape_sql("value"),
        escaped_forms_sql(&table.id_column),
        unescape_sql("id")
    )
}

fn unescape_sql(text: &str) -> String {
    format!("convert_from(decode({text}, 'escape'), {VALUE_ENCODING_SQL})")
}

/// Returns an SQL list of the escaped forms that `name` can have, depending on the database's
/// encoding.
pub(super) fn escaped_forms_sql(name: &str) -> String {
    [TextEncoding::Unicode, TextEncoding::Ascii]
        .map(|it| literal(&it.escape(name.as_bytes())))
        .join(", ")
}

/// Returns the `FROM` and `WHERE` clauses that select the event's row. Returns `None` for a logical
/// message, or if the event's ID does not come from a column.
async fn row_lookup_sql(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<Option<String>, Failure> {
    let shape = &event.shape;
    let column_of = |role: Role| match shape.role(role) {
        RoleSource::Column(index) => shape.columns.get(*index).map(|column| column.name.clone()),
        RoleSource::Literal(_) | RoleSource::Null | RoleSource::Missing => None,
    };
    let Some(id_column) = column_of(Role::Id) else { return Ok(None) };
    let is_logical_message = shape.schema.is_empty();
    if is_logical_message {
        return Ok(None);
    }

    // The ID alone may not be unique, so the columns of a unique index, or else the aggregate ID,
    // must match too.
    let table = TableName { schema: shape.schema.clone(), table: shape.table.clone() };
    let key_columns = unique_key(session, &table, &id_column).await?;
    let key_columns =
        key_columns.unwrap_or_else(|| column_of(Role::AggregateId).into_iter().collect());
    let mut from_where =
        format!("FROM {} WHERE {} = {}", table.sql(), escape_identifier(&id_column), literal(id));
    for (column, value) in shape.columns.iter().zip(event.tuple.values()) {
        if key_columns.contains(&column.name)
            && let Value::Text(text) = value
            && let Ok(text) = str::from_utf8(text)
        {
            from_where.push_str(&format!(
                " AND {} = {}",
                escape_identifier(&column.name),
                literal(text)
            ));
        }
    }
    Ok(Some(from_where))
}
