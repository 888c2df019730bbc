//! A resend's filter as an SQL condition.

use postgres_protocol::escape::escape_identifier;

use super::{ResendFilter, SelectedRow};
use crate::outbox::{Role, RoleSource, Shape};
use crate::postgres::replication::quote::literal;
use crate::postgres::table::Table;
use crate::primitives::timestamp::Timestamp;

/// What an operator knows it by: `true` and not `t`, and a `char(n)` without its blanks.
fn role(shape: &Shape, role: Role) -> String {
    match shape.role(role) {
        RoleSource::Column(index) => {
            let name = shape.columns.get(*index).map_or("", |it| &it.name);
            format!("{}::text", escape_identifier(name))
        }
        RoleSource::Literal(value) => literal(&String::from_utf8_lossy(value)),
        RoleSource::Null | RoleSource::Missing => "NULL::text".to_owned(),
    }
}

pub(super) fn condition(
    table: &Table,
    are_events: &str,
    filter: &ResendFilter,
    parts: &[String],
    time: Option<&str>,
) -> String {
    let shape = &*table.shape;
    let mut conditions = vec![are_events.to_owned()];
    let ResendFilter { ids, key, event_type, aggregate_type, since, until, table: name, rows } =
        filter;
    if name.as_ref().is_some_and(|it| *it != table.name.table && *it != table.name.to_string()) {
        return "false".to_owned();
    }
    conditions.extend(rows.as_ref().map(|rows| SelectedRow::condition(rows, table)));
    if !ids.is_empty() {
        // As texts: of several tables, one may have other ids.
        let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
        conditions.push(format!("{} IN ({})", role(shape, Role::Id), ids.join(", ")));
    }
    if let Some(key) = key {
        let key = literal(key);
        let id = role(shape, Role::AggregateId);
        let parts = parts.join(", ");
        conditions.push(format!(
            "({id} = {key} OR array_to_string(ARRAY[{parts}]::text[], '/', '') = {key})"
        ));
    }
    for (wanted, of) in [(event_type, Role::EventType), (aggregate_type, Role::AggregateType)] {
        conditions
            .extend(wanted.as_ref().map(|text| format!("{} = {}", role(shape, of), literal(text))));
    }
    for (moment, comparison) in [(since, ">="), (until, "<")] {
        let at = |moment: &Timestamp| match time {
            Some(time) => format!("{time} {comparison} {}", literal(&moment.to_string())),
            None => "false".to_owned(),
        };
        conditions.extend(moment.as_ref().map(at));
    }
    conditions.join(" AND ")
}
