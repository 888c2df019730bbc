//! Translates the operator's filter for a resend into an SQL condition on one outbox table.

use pgoutbox_outbox::{Role, RoleSource, Shape};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::timestamp::Timestamp;
use postgres_protocol::escape::escape_identifier;

use super::{ResendFilter, SelectedRow};

/// Returns an SQL expression for a role's value as an operator would type it. The cast to `text`
/// yields `true` instead of `t`, and removes the padding of a `char(n)`.
fn role_text(shape: &Shape, role: Role) -> String {
    match shape.role(role) {
        RoleSource::Column(index) => {
            let name = shape.columns.get(*index).map_or("", |it| &it.name);
            format!("{}::text", escape_identifier(name))
        }
        RoleSource::Literal(value) => literal(&String::from_utf8_lossy(value)),
        RoleSource::Null | RoleSource::Missing => "NULL::text".to_owned(),
    }
}

/// Whether `filter` can select rows of the table `name`.
pub(super) fn includes_table(filter: &ResendFilter, name: &TableName) -> bool {
    let qualified = name.to_string();
    // The filter may name its table with or without the schema.
    filter.table.as_ref().is_none_or(|it| *it == name.table || *it == qualified)
        && filter.rows.as_ref().is_none_or(|rows| rows.iter().any(|row| row.table == qualified))
}

/// Returns the SQL condition for the events of `table` that match `filter`.
///
/// The other arguments are SQL too. `is_event` selects the rows that are the relay's events, and
/// `key_parts` are the parts of the ordering key as text.
pub(super) fn filter_condition(
    table: &Table,
    is_event: &str,
    filter: &ResendFilter,
    key_parts: &[String],
) -> String {
    let shape = &*table.shape;
    let mut conditions = vec![is_event.to_owned()];
    let ResendFilter { ids, key, event_type, aggregate_type, since, until, table: _, rows } =
        filter;
    if !includes_table(filter, &table.name) {
        return "false".to_owned();
    }

    // `filter.rows` narrows `filter.ids` down to exact rows, by their table and creation time.
    if let Some(rows) = rows {
        conditions.push(SelectedRow::condition(rows, table));
    }
    if !ids.is_empty() {
        // IDs are compared as text, because the same filter applies to tables whose IDs have
        // different types.
        let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
        conditions.push(format!("{} IN ({})", role_text(shape, Role::Id), ids.join(", ")));
    }
    if let Some(key) = key {
        // The operator gives either the aggregate ID, or all parts of the ordering key joined with
        // `/`.
        let key = literal(key);
        let id = role_text(shape, Role::AggregateId);
        let key_parts = key_parts.join(", ");
        conditions.push(format!(
            "({id} = {key} OR array_to_string(ARRAY[{key_parts}]::text[], '/', '') = {key})"
        ));
    }
    for (wanted, type_role) in
        [(event_type, Role::EventType), (aggregate_type, Role::AggregateType)]
    {
        if let Some(text) = wanted {
            conditions.push(format!("{} = {}", role_text(shape, type_role), literal(text)));
        }
    }
    if since.is_some() || until.is_some() {
        conditions.push(period_condition(table, *since, *until));
    }
    conditions.join(" AND ")
}

/// Returns the SQL condition for the rows that were created from `since` and before `until`. At
/// least one bound must be given. Without a creation time, no row matches.
///
/// A column without a time zone may hold UTC or local time, so a row matches under either reading.
fn period_condition(table: &Table, since: Option<Timestamp>, until: Option<Timestamp>) -> String {
    let Some(column) = table.shape.created_at.and_then(|index| table.shape.columns.get(index))
    else {
        return "false".to_owned();
    };
    let time = escape_identifier(&column.name);
    let between = |start: Option<String>, end: Option<String>| {
        let start = start.map(|start| format!("{time} >= {start}"));
        let end = end.map(|end| format!("{time} < {end}"));
        Vec::from_iter(start.into_iter().chain(end)).join(" AND ")
    };

    let quoted = |bound: Timestamp| literal(&bound.to_string());
    let in_utc = between(since.map(quoted), until.map(quoted));
    let Some(zone) = table.local_zone_sql(&column.name) else { return in_utc };

    // An hour of local time repeats when daylight saving time ends. Each bound is therefore also
    // converted with the offset that applies one hour into the period, and the wider result counts.
    let local_bound = |bound: Timestamp, wider: &str, inward: &str| {
        format!(
            "(SELECT {wider}(moment AT TIME ZONE zone_name, ((moment + inward) AT TIME ZONE zone_name) - inward)
              FROM (SELECT {}::timestamptz, interval '{inward}', {zone}) AS bound (moment, inward, zone_name))",
            quoted(bound)
        )
    };
    let in_local_time = between(
        since.map(|since| local_bound(since, "least", "1 hour")),
        until.map(|until| local_bound(until, "greatest", "-1 hour")),
    );
    format!("({in_utc} OR {in_local_time})")
}
