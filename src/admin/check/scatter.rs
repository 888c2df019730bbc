//! Routes that may scatter the events of one ordering key: over several destinations, between which
//! there is no order, or over the partitions of one topic.
//!
//! Judged by the configuration alone, before there are events. Order is promised for events of one
//! ordering key in one destination (guarantee 5), so a destination and a message key should be
//! functions of the ordering key; whatever else they are made of may change within it.

mod key;
mod route;

use key::OrderingKey;
use route::{TableRoute, show};

use crate::config::{Config, TableConfig, TargetConfig};
use crate::postgres::preflight::Finding;

/// All that `config` scatters, each case once, by table and route.
pub(super) fn scatters(config: &Config) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for finding in config.source.kinds().flat_map(|table| of_table(config, table)) {
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings
}

fn of_table(config: &Config, table: &TableConfig) -> Vec<Finding> {
    let key = OrderingKey::new(table);
    let routes: Vec<TableRoute<'_>> = (1..)
        .zip(&config.routes)
        .filter_map(|(number, route)| TableRoute::new(config, &key, number, route))
        .collect();
    let alone = routes.iter().flat_map(|route| within(&key, route));
    alone.chain(between(&key, &routes)).collect()
}

/// What one route does by itself.
fn within(key: &OrderingKey<'_>, route: &TableRoute<'_>) -> Vec<Finding> {
    let (TargetConfig::Topic { topic, key: message_key }, (_, Some(_))) =
        (&route.config.target, &route.destination)
    else {
        return Vec::new();
    };
    let (mut findings, subject) = (Vec::new(), format!("route {}", route.number));
    if let Some(name) = route.unsteady(key, topic) {
        let message = format!(
            "topic `{}` depends on `{name}`, which is not part of the ordering key ({key}): \
             events with the same key may go to several topics, with no ordering between them",
            show(topic)
        );
        let mut fix = format!("remove `${{{name}}}` from `topic`");
        if !name.starts_with('@') {
            fix.push_str(&format!(
                "; or, if it is constant for each key, add it to the ordering key: `order_by: \
                 [{}, {name}]`",
                key.names().join(", ")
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
            let names = key.names().join(", ");
            let fix = format!(
                "if the column is constant for each key, add it to the ordering key: `order_by: \
                 [{names}, {name}]`"
            );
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
        let fix = match key.is_absent() {
            true => format!("in the table's settings, `order_by: [{name}]`"),
            false => format!("`key: {}`", key.message_key()),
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
