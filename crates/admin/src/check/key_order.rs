//! Warns, in `check` and `config validate`, of routes that may split the events of one ordering key
//! over several destinations or Kafka partitions, between which there is no order.
//!
//! The relay guarantees order only for the events of one key in one destination. The destination
//! and the message key should therefore depend only on the ordering key, because any other value
//! may differ between its events. This analysis uses the configuration and the tables' columns, and
//! needs no events.
//!
//! A *name* in a template or a condition is a role, a column, or metadata such as `@table`. Names
//! are *resolved*, so that a role and its column compare equal. The key *determines* a name if all
//! its events have the same value for it, and any other placeholder is *varying*. A route's
//! *splitting column* is a column outside the key on which the route has a condition, so that it
//! matches only some events of a key. A key is *absent* if the table has neither `order_by` nor an
//! aggregate ID.
//!
//! The submodule `key` describes a table's ordering key, and `route` a route as it applies to one
//! table. `wide_groups` finds the opposite fault, an SQS or SNS message group with several ordering
//! keys. `hash_exchange` applies the rule for message keys to RabbitMQ's consistent hash exchanges.

mod key;
mod route;
mod hash_exchange;
mod wide_groups;

pub(super) use hash_exchange::{HashInput, HashedRoute};
use key::{OrderingKey, order_by_setting};
use pgoutbox_config::{ColumnConfig, Config, TableConfig, TargetConfig, is_variable_name};
use pgoutbox_outbox::{Role, RoleSource, Shape};
use pgoutbox_report::finding::Finding;
use route::{TableRoute, show_template};

/// Returns the warnings for all tables and routes, without duplicates. `shapes` describes the
/// tables whose columns are known.
pub(super) fn split_key_warnings(config: &Config, shapes: &[Shape]) -> Vec<Finding> {
    warnings_of_tables(config, shapes, check_table)
}

/// Like [`split_key_warnings`], for the FIFO message groups that are wider than the ordering key.
pub(super) fn wide_group_warnings(config: &Config, shapes: &[Shape]) -> Vec<Finding> {
    warnings_of_tables(config, shapes, wide_groups::check_table)
}

/// Like [`split_key_warnings`], for the routes that lead to a consistent hash exchange.
pub(super) fn hash_exchange_warnings(
    config: &Config,
    shapes: &[Shape],
    routes: &[HashedRoute],
) -> Vec<Finding> {
    warnings_of_tables(config, shapes, |config, table| {
        hash_exchange::check_table(config, table, routes)
    })
}

fn warnings_of_tables(
    config: &Config,
    shapes: &[Shape],
    check: impl Fn(&Config, &TableConfig) -> Vec<Finding>,
) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    let tables = config
        .source
        .table_configs()
        .into_iter()
        .map(|table| with_missing_roles(config, table, shapes));
    for finding in tables.flat_map(|table| check(config, &table)) {
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings
}

/// Returns a copy of the configuration entry `table`, in which a role is set to `null` if a table
/// that the entry matches has no column for it. This keeps the fixes from naming columns that do
/// not exist.
fn with_missing_roles(config: &Config, table: &TableConfig, shapes: &[Shape]) -> TableConfig {
    let is_of_table =
        |shape: &&Shape| config.source.table_config(&shape.schema, &shape.table) == Some(table);
    let mut completed = table.clone();
    for shape in shapes.iter().filter(is_of_table) {
        for role in Role::ALL.into_iter().filter(|role| *shape.role(*role) == RoleSource::Missing) {
            completed.columns.insert(role.name().to_owned(), ColumnConfig::Null);
        }
    }
    completed
}

/// Returns the warnings for the routes that can match the events of `table`.
fn check_table(config: &Config, table: &TableConfig) -> Vec<Finding> {
    let key = OrderingKey::new(table);
    // Messages number the routes from 1. A route that cannot match this table's events is left out.
    let routes: Vec<TableRoute<'_>> = (1..)
        .zip(&config.routes)
        .filter_map(|(number, route)| TableRoute::new(config, &key, number, route))
        .collect();
    let single_route_warnings = routes.iter().flat_map(|route| check_single_route(&key, route));
    let route_pair_warnings =
        if key.is_absent() { Vec::new() } else { check_route_pairs(&key, &routes) };
    single_route_warnings.chain(route_pair_warnings).collect()
}

/// Warns if the topic, the partition or the message key of a Kafka or FIFO route can differ between
/// the events of one key.
fn check_single_route(key: &OrderingKey<'_>, route: &TableRoute<'_>) -> Vec<Finding> {
    let TargetConfig::Topic { topic, key: message_key, rules } = &route.config.target else {
        return Vec::new();
    };
    if !route.orders_by_message_key() {
        return Vec::new();
    }

    let mut findings = Vec::new();
    let subject = format!("route {}", route.number);
    // This is the sink's term for a destination, such as `topic` or `queue`.
    let word = rules.word;
    // Events without an ordering key have no order to lose between topics. A placeholder that looks
    // like an environment variable, such as `${STAGE}`, gets a warning from another check.
    if let Some(name) = route.varying_placeholder(key, topic)
        && !key.is_absent()
        && !is_variable_name(name)
    {
        let message = format!(
            "{word} `{}` depends on `{name}`, which is not part of the ordering key ({key}): \
             events with the same key may go to several {word}s, with no ordering between them",
            show_template(topic)
        );
        let mut fix = format!("remove `${{{name}}}` from `{word}`");
        // Only a column can be added to the ordering key.
        if let Some(order_by) = key.order_by_with(name) {
            fix.push_str(&format!(
                "; or, if it is constant for each key, add it to the ordering key: `{order_by}`"
            ));
        }
        findings.push(Finding::warning(&subject, message).fix(fix));
    }

    if let Some(column) = &route.config.message.partition {
        // This column selects the partition, so the message key does not matter.
        if let Some(name) = route.varying_placeholder(key, column) {
            let message = format!(
                "`partition: {name}` is not part of the ordering key ({key}): events with the \
                 same ordering key may go to several partitions, with no ordering between them"
            );
            let fix = match key.order_by_with(name) {
                Some(order_by) => format!(
                    "if the column is constant for each key, add it to the ordering key: `{order_by}`"
                ),
                None => "remove `partition`".to_owned(),
            };
            findings.push(Finding::warning(subject, message).fix(fix));
        }
    } else if let Some(message_key) = message_key
        && let Some(name) = route.varying_placeholder(key, message_key)
    {
        let groups = if rules.has_partitions { "partitions" } else { "message groups" };
        let message = format!(
            "the message key `{}` depends on `{name}`, which is not part of the ordering key \
             ({key}): events with the same ordering key may go to several {groups}, with no \
             ordering between them",
            show_template(message_key)
        );
        // A table without an ordering key should order by `name`, or send no message key if `name`
        // is not a column. Any other table should build its message key from the ordering
        // key.
        let fix = match (key.is_absent(), key.order_by_with(name)) {
            (true, Some(order_by)) => format!("in the table's settings, `{order_by}`"),
            (true, None) => "`key: null`".to_owned(),
            // A message key of one column, such as the tenant, usually means that the user wants
            // one message group per tenant. Offer that too.
            (false, Some(_)) if !rules.has_partitions && message_key.parts.len() == 1 => format!(
                "`key: {}`; or, for one ordered group per `{name}`, `{}` in the table's settings",
                key.suggested_message_key(),
                order_by_setting([name])
            ),
            (false, _) => format!("`key: {}`", key.suggested_message_key()),
        };
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

/// Warns of each route that matches only some events of a key, while later routes send the rest to
/// another destination. An event takes the first route that matches it.
fn check_route_pairs(key: &OrderingKey<'_>, routes: &[TableRoute<'_>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, first) in routes.iter().enumerate() {
        // A route that matches every event of its keys leaves none of them to later routes.
        let Some(splitting_column) = first.splitting_column else { continue };
        if first.drops_events() {
            continue;
        }

        let mut later_route_numbers = Vec::new();
        let mut later_route_descriptions = Vec::new();
        for (second_index, second) in routes.iter().enumerate().skip(index + 1) {
            let may_split = !second.drops_events()
                && first.may_share_a_key(second)
                && first.destination != second.destination;
            // The shared keys are those that both `first` and `second` match. If a route before
            // `second` takes every event of these keys, then `second` never receives
            // any of them, and so splits nothing.
            let mut earlier_routes = routes.iter().take(second_index);
            if may_split && !earlier_routes.any(|earlier| earlier.covers_shared_keys(first, second))
            {
                later_route_numbers.push(second.number.to_string());
                later_route_descriptions.push(second.describe());
            }
        }
        if later_route_descriptions.is_empty() {
            continue;
        }

        let message = format!(
            "{} matches some events of an ordering key ({key}) by `{splitting_column}`, and {} the rest, with \
             no ordering between them",
            first.describe(),
            later_route_descriptions.join(", "),
        );
        let fix = format!(
            "route all events of a key to one destination and filter in the consumers (the \
             `eventType` header holds the event type), or `match` by `{}` only",
            key.names().join("` and `"),
        );
        let subject = format!("routes {}, {}", first.number, later_route_numbers.join(", "));
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

#[cfg(test)]
mod tests;
