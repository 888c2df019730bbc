//! Values that are too large to be kept twice: they stay in the event's own row, for as long as it is there.

use std::collections::HashSet;

use postgres_protocol::escape::escape_identifier;

use super::text::{TextColumn, unescape};
use crate::outbox::{OutboxEvent, Role, RoleSource, Value};
use crate::postgres::client::{Limits, SqlSession, is_lasting};
use crate::postgres::replication::quote::{TableName, literal, text_array};
use crate::postgres::replication::rows::unique_key;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

const DOING: &str = "looking up an event's outbox row";

// Without an encoding of its own, the database may have bytes that no text of ours can hold.
pub(super) const ENCODING: &str =
    "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END";

/// Whether the event's row is still in its table, as far as the relay may see.
pub(super) async fn exists(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<bool, Failure> {
    let Some(row) = own_row(session, event, id).await? else { return Ok(false) };
    let sql = format!("SELECT EXISTS (SELECT {row})");
    let found = lasting_is_none(session.query_opt(DOING, &sql, &[]).await)?;
    Ok(found.is_some_and(|found| found.get(0)))
}

/// What the event's row has today in these columns, as the slot would send it. `None` if the row is gone, or if they
/// have more than `most` bytes.
pub(super) async fn values(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
    columns: &[&str],
    most: usize,
) -> Result<Option<Vec<Vec<u8>>>, Failure> {
    let Some(row) = own_row(session, event, id).await? else { return Ok(None) };
    // `format` prints a value as its type does; a cast to text may not.
    let text = |name: &String| format!("convert_to(format('%s', {name}), {ENCODING})");
    let names: Vec<_> = columns.iter().map(|name| escape_identifier(name)).collect();
    let texts: Vec<_> = names.iter().map(text).collect();
    let sql = format!(
        "SELECT texts
         FROM (SELECT ARRAY[{}] AS texts {row} AND num_nulls({}) = 0 LIMIT 1) AS found
         WHERE (SELECT sum(octet_length(text)) FROM unnest(texts) AS text) <= $1",
        texts.join(", "),
        names.join(", "),
    );
    let most = i64::try_from(most).unwrap_or(i64::MAX);
    let found = lasting_is_none(session.query_opt(DOING, &sql, &[&most]).await)?;
    Ok(found.map(|found| found.get(0)))
}

/// The ids, as a query, of rows that have to stay: values of their events are only there.
///
/// The events may be of any table, because theirs may have been renamed since they were parked. So may the ID column:
/// if an event has no column of that name, each of its values with the ID's type counts.
pub fn needed_rows(rows: &Table) -> String {
    let by_reference = "table_schema <> '' AND column_lengths IS NOT NULL";
    format!(
        "{} UNION ALL
         SELECT CASE WHEN is_escaped THEN {} ELSE value END
         FROM pgoutbox.parked, unnest(column_types, column_values) AS stored (type_oid, value)
         WHERE {by_reference} AND value IS NOT NULL AND NOT column_names && ARRAY[{}]
           AND type_oid = (SELECT atttypid::bigint FROM pg_attribute
                           WHERE attrelid = to_regclass({}) AND attname = {})",
        ids(rows, by_reference),
        unescaped("value"),
        stored_forms(&rows.id),
        literal(&rows.name.sql()),
        literal(&rows.id),
    )
}

/// The ids, as a query, of the table's events that the relay with this `slot` has yet to deliver.
pub fn parked_ids(rows: &Table, slot: &str) -> String {
    let slot = literal(slot);
    let schema = stored_forms(&rows.name.schema);
    let table = stored_forms(&rows.name.table);
    ids(
        rows,
        &format!(
            "slot = {slot} AND fate IN ('parked', 'halted') AND table_schema IN ({schema}) AND table_name IN ({table})"
        ),
    )
}

/// For each of these events of `table`: whether the relay with this `slot` has it as parked, skipped or dead.
pub async fn are_stored(
    session: &SqlSession,
    slot: &str,
    table: &TableName,
    events: &[&OutboxEvent],
) -> Result<Vec<bool>, Failure> {
    let ids = events.iter().filter_map(|it| it.text(Role::Id));
    let mut ids: Vec<_> = ids
        .flat_map(|id| [TextColumn::Unicode, TextColumn::Ascii].map(|it| it.escape(id)))
        .collect();
    ids.dedup();
    let sql = format!(
        "SELECT id, aggregate_id FROM pgoutbox.parked WHERE slot = {} AND table_schema IN ({}) AND table_name IN ({}) AND id = ANY ({})",
        literal(slot),
        stored_forms(&table.schema),
        stored_forms(&table.table),
        text_array(ids)
    );
    let rows = session.texts("reading `pgoutbox.parked`", Limits::INHERITED, &sql).await?;
    // An ID may be unique only within its aggregate.
    let stored: HashSet<_> =
        rows.iter().map(|row| [0, 1].map(|column| row.get(column).map(unescape))).collect();
    let is_stored = |event: &&OutboxEvent| {
        !stored.is_empty()
            && stored.contains(
                &[Role::Id, Role::AggregateId].map(|it| event.text(it).map(<[u8]>::to_vec)),
            )
    };
    Ok(events.iter().map(is_stored).collect())
}

/// A query for the ids of the stored events that meet `condition`, as `concat(id)` prints them.
///
/// The stored column value comes first, because the event's id may be formatted differently (`char(n)`, timestamps).
fn ids(rows: &Table, condition: &str) -> String {
    format!(
        "SELECT coalesce((SELECT CASE WHEN is_escaped THEN {} ELSE value END
                          FROM unnest(column_names, column_values) AS stored (name, value)
                          WHERE name IN ({})), {})
         FROM pgoutbox.parked WHERE {condition}",
        unescaped("value"),
        stored_forms(&rows.id),
        unescaped("id")
    )
}

fn unescaped(text: &str) -> String {
    format!("convert_from(decode({text}, 'escape'), {ENCODING})")
}

/// An SQL list of the escaped forms that `name` can have, depending on the database's encoding.
pub(super) fn stored_forms(name: &str) -> String {
    [TextColumn::Unicode, TextColumn::Ascii]
        .map(|it| literal(&it.escape(name.as_bytes())))
        .join(", ")
}

/// `FROM` and `WHERE` of the event's row; `None` if it is not in a table. Matches nothing if the row is ambiguous.
async fn own_row(
    session: &SqlSession,
    event: &OutboxEvent,
    id: &str,
) -> Result<Option<String>, Failure> {
    let shape = &event.shape;
    let column_of = |role: Role| match shape.role(role) {
        RoleSource::Column(index) => shape.columns.get(*index).map(|column| column.name.clone()),
        RoleSource::Literal(_) | RoleSource::Null | RoleSource::Missing => None,
    };
    let Some(id_column) = column_of(Role::Id).filter(|_| !shape.schema.is_empty()) else {
        return Ok(None);
    };
    let table = TableName { schema: shape.schema.clone(), table: shape.table.clone() };
    let key = unique_key(session, &table, &id_column).await?;
    let key = key.unwrap_or_else(|| column_of(Role::AggregateId).into_iter().collect());
    let mut row =
        format!("FROM {} WHERE {} = {}", table.sql(), escape_identifier(&id_column), literal(id));
    for (column, value) in shape.columns.iter().zip(event.tuple.values()) {
        if key.contains(&column.name)
            && let Value::Text(text) = value
            && let Ok(text) = str::from_utf8(text)
        {
            row.push_str(&format!(" AND {} = {}", escape_identifier(&column.name), literal(text)));
        }
    }
    Ok(Some(format!("{row} AND (SELECT count(*) {row}) = 1")))
}

/// Where the table, the column or the privilege is missing, so is the row.
fn lasting_is_none<T>(answer: Result<Option<T>, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(failure) if is_lasting(&failure) => Ok(None),
        answer => answer,
    }
}
