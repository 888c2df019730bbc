//! Routes that may scatter the events of one ordering key: over several destinations, between which
//! there is no order, or over the partitions of one topic.
//!
//! Judged by the configuration and the tables' columns, before there are events. Order is promised for events of one
//! ordering key in one destination (guarantee 5), so a destination and a message key should be
//! functions of the ordering key; whatever else they are made of may change within it.

mod key;
mod route;

use key::OrderingKey;
use route::{TableRoute, show};

use crate::config::{ColumnConfig, Config, TableConfig, TargetConfig, is_variable_name};
use crate::outbox::{Role, RoleSource, Shape};
use crate::report::finding::Finding;

/// All that `config` scatters, each case once, by table and route. `shapes` are the tables whose columns are known.
pub(super) fn scatters(config: &Config, shapes: &[Shape]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    let tables =
        config.source.kinds().into_iter().map(|table| with_missing_roles(config, table, shapes));
    for finding in tables.flat_map(|table| of_table(config, &table)) {
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings
}

/// `table` with `null` for each role that its tables have no column for.
fn with_missing_roles(config: &Config, table: &TableConfig, shapes: &[Shape]) -> TableConfig {
    let is_of_table = |it: &&Shape| config.source.kind(&it.schema, &it.table) == Some(table);
    let mut completed = table.clone();
    for shape in shapes.iter().filter(is_of_table) {
        for role in Role::ALL.into_iter().filter(|role| *shape.role(*role) == RoleSource::Missing) {
            completed.columns.insert(role.name().to_owned(), ColumnConfig::Null);
        }
    }
    completed
}

fn of_table(config: &Config, table: &TableConfig) -> Vec<Finding> {
    let key = OrderingKey::new(table);
    let routes: Vec<TableRoute<'_>> = (1..)
        .zip(&config.routes)
        .filter_map(|(number, route)| TableRoute::new(config, &key, number, route))
        .collect();
    let alone = routes.iter().flat_map(|route| within(&key, route));
    let shared = if key.is_absent() { Vec::new() } else { between(&key, &routes) };
    alone.chain(shared).collect()
}

/// What one route does by itself.
fn within(key: &OrderingKey<'_>, route: &TableRoute<'_>) -> Vec<Finding> {
    let (TargetConfig::Topic { topic, key: message_key, .. }, (_, Some(_))) =
        (&route.config.target, &route.destination)
    else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    let subject = format!("route {}", route.number);
    // Events without an ordering key have no order to lose between topics or routes. `${STAGE}` has its own warning.
    if let Some(name) =
        route.unsteady(key, topic).filter(|name| !key.is_absent() && !is_variable_name(name))
    {
        let message = format!(
            "topic `{}` depends on `{name}`, which is not part of the ordering key ({key}): \
             events with the same key may go to several topics, with no ordering between them",
            show(topic)
        );
        let mut fix = format!("remove `${{{name}}}` from `topic`");
        if let Some(order_by) = key.extended_by(name) {
            fix.push_str(&format!(
                "; or, if it is constant for each key, add it to the ordering key: `{order_by}`"
            ));
        }
        findings.push(Finding::warning(&subject, message).fix(fix));
    }
    if let Some(column) = &route.config.message.partition {
        // It stands in for the key.
        if let Some(name) = route.unsteady(key, column) {
            let message = format!(
                "`partition: {name}` is not part of the ordering key ({key}): events with the \
                 same ordering key may go to several partitions, with no ordering between them"
            );
            let fix = match key.extended_by(name) {
                Some(order_by) => format!(
                    "if the column is constant for each key, add it to the ordering key: `{order_by}`"
                ),
                None => "remove `partition`".to_owned(),
            };
            findings.push(Finding::warning(subject, message).fix(fix));
        }
    } else if let Some(name) = message_key.as_ref().and_then(|it| route.unsteady(key, it))
        && let Some(message_key) = message_key
    {
        let message = format!(
            "the message key `{}` depends on `{name}`, which is not part of the ordering key \
             ({key}): events with the same ordering key may go to several partitions, with no \
             ordering between them",
            show(message_key)
        );
        let fix = match (key.is_absent(), key.extended_by(name)) {
            (true, Some(order_by)) => format!("in the table's settings, `{order_by}`"),
            (true, None) => "`key: null`".to_owned(),
            (false, _) => format!("`key: {}`", key.message_key()),
        };
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

/// Pairs of routes that share an ordering key, by the first of the pair.
fn between(key: &OrderingKey<'_>, routes: &[TableRoute<'_>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, first) in routes.iter().enumerate() {
        // A route that takes every event of its keys leaves nothing of them to later routes.
        let Some(by) = first.partial_by.filter(|_| !first.drops()) else { continue };
        let is_parted = |(later, second): &(usize, &TableRoute<'_>)| {
            !second.drops()
                && first.shares_a_key(second)
                && first.destination != second.destination
                && !routes.iter().take(*later).any(|other| other.covers(first, second))
        };
        let others = routes.iter().enumerate().skip(index + 1).filter(is_parted);
        let (numbers, others): (Vec<String>, Vec<String>) =
            others.map(|(_, other)| (other.number.to_string(), other.describe())).unzip();
        if others.is_empty() {
            continue;
        }
        let message = format!(
            "{} matches some events of an ordering key ({key}) by `{by}`, and {} the rest, with \
             no ordering between them",
            first.describe(),
            others.join(", "),
        );
        let fix = format!(
            "route all events of a key to one destination and filter in the consumers (the \
             `eventType` header holds the event type), or `match` by `{}` only",
            key.names().join("` and `"),
        );
        let subject = format!("routes {}, {}", first.number, numbers.join(", "));
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

#[cfg(test)]
mod tests;
