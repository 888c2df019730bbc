//! Warns of a route whose SQS or SNS message group, which the route's `key` names, holds the events
//! of several ordering keys. The relay sends different keys concurrently, so the group is not in
//! the order that its FIFO consumer expects.

use pgoutbox_config::{Config, SinkConfig, TableConfig, TargetConfig, TemplatePart, TemplateText};
use pgoutbox_outbox::Role;
use pgoutbox_report::finding::Finding;

use super::key::{OrderingKey, ResolvedName, order_by_setting};
use super::route::{TableRoute, show_template};

/// Returns the warnings for the routes that send the events of `table` to SQS or SNS.
pub(super) fn check_table(config: &Config, table: &TableConfig) -> Vec<Finding> {
    let key = OrderingKey::new(table);
    let routes: Vec<TableRoute<'_>> = (1..)
        .zip(&config.routes)
        .filter_map(|(number, route)| TableRoute::new(config, &key, number, route))
        .collect();
    // Warn that the proposed `order_by` changes the ordering key for all routes of the table.
    // Another route may then spread one ordering key over several partitions or groups. With the
    // default ordering key, it is easier to remove this route's `key`, which leaves one message
    // group per aggregate.
    let caveat = if routes.len() == 1 {
        ""
    } else if table.order_by.is_empty() && !key.is_absent() {
        "; the `key` of the table's other routes must then fit that setting too, so it may be \
         easier to remove this route's `key`"
    } else {
        "; the `key` of the table's other routes must then fit that setting too"
    };

    let mut findings = Vec::new();
    for route in &routes {
        if let Some((_, SinkConfig::Amazon(_))) = config.sinks.get(route.config.sink)
            && route.orders_by_message_key()
        {
            findings.extend(check_route(&key, route, caveat));
        }
    }
    findings
}

/// Warns if the message group of `route` is too wide. `caveat` is appended to the fix.
fn check_route(key: &OrderingKey<'_>, route: &TableRoute<'_>, caveat: &str) -> Option<Finding> {
    let TargetConfig::Topic { topic, key: Some(group), rules } = &route.config.target else {
        return None;
    };
    // Two cases need no warning here. A group that varies within an ordering key is reported by the
    // parent module. And a group that is named after the aggregate ID is NULL if the table has
    // none, so that each event gets a group of its own.
    let is_group_per_aggregate = has_placeholder(key, group, Role::AggregateId.name());
    if route.varying_placeholder(key, group).is_some()
        || (is_group_per_aggregate && key.is_absent())
    {
        return None;
    }

    // Find the parts of the ordering key that are equal in all events of a group.
    let (shared, differing): (Vec<&str>, Vec<&str>) = key.names().into_iter().partition(|name| {
        matches!(route.resolve(key, name), ResolvedName::Fixed(_))
            || has_placeholder(key, group, name)
            || has_placeholder(key, topic, name)
    });
    // Do not warn if the group is the aggregate ID and lacks only the aggregate type. An order and
    // a payment then share a group only if their IDs happen to be equal.
    let is_type = |name: &&str| key.resolve(name) == key.resolve(Role::AggregateType.name());
    let has_one_key_per_group =
        differing.is_empty() || (is_group_per_aggregate && differing.iter().all(is_type));
    if has_one_key_per_group && !key.is_absent() {
        return None;
    }

    let message = format!(
        "the message group `{}` is wider than the ordering key ({key}): its events can reach a \
         FIFO {} out of order",
        show_template(group),
        rules.word,
    );
    let fix = if shared.is_empty() {
        "in the table's settings, set `order_by` to a column that is equal in all events of the \
         group, which then go one at a time"
            .to_owned()
    } else {
        format!(
            "in the table's settings, `{}`; the events of a group then go one at a time",
            order_by_setting(shared)
        )
    };
    Some(Finding::warning(format!("route {}", route.number), message).fix(fix + caveat))
}

/// Whether `text` has a placeholder for `name`, written as either the role or its column.
fn has_placeholder(key: &OrderingKey<'_>, text: &TemplateText, name: &str) -> bool {
    let resolved = key.resolve(name);
    text.parts.iter().any(|part| match part {
        TemplatePart::Placeholder(other, _) => key.resolve(other) == resolved,
        TemplatePart::Literal(_) => false,
    })
}

#[cfg(test)]
#[cfg(feature = "aws")]
mod tests {
    use super::super::{split_key_warnings, wide_group_warnings};
    use super::*;

    /// Builds a configuration with one SQS sink. `order_by` is a YAML list, or `None` for the
    /// default.
    fn config(order_by: Option<&str>, route: &str) -> Config {
        let order_by = order_by.map_or_default(|list| format!(", order_by: {list}"));
        let text = format!(
            "source: {{postgres: {{url: x, slot: s, tables: [{{table: public.outbox{order_by}}}]}}}}\n\
             sinks: {{out: {{sqs: {{}}}}}}\n\
             routes: [{{{route}}}]"
        );
        let file = None;
        Config::parse(&text, file, &|_env_variable| None).unwrap()
    }

    fn fix(order_by: Option<&str>, route: &str) -> Option<String> {
        let config = config(order_by, route);
        // The route must not have the opposite fault, a split ordering key. `&[]` is the list of
        // shapes: no table's columns are known.
        assert!(split_key_warnings(&config, &[]).is_empty(), "{route}");
        wide_group_warnings(&config, &[]).pop()?.fix
    }

    #[test]
    fn the_proposed_order_by_ends_the_warning() {
        for route in [
            "queue: a.fifo, key: '${aggregate_type}'",
            "queue: '${aggregate_type}.fifo', key: ledger",
            "match: {aggregate_type: order}, queue: a.fifo, key: ledger",
        ] {
            assert!(fix(None, route).unwrap().contains("`order_by: [aggregate_type]`"), "{route}");
            assert_eq!(fix(Some("[aggregate_type]"), route), None, "{route}");
        }
        let by_tenant = fix(Some("[tenant, account]"), "queue: a.fifo, key: '${tenant}'");
        assert!(by_tenant.unwrap().contains("`order_by: [tenant]`"));
        assert!(fix(None, "queue: a.fifo, key: ledger").unwrap().contains("`order_by`"));
    }

    /// This group splits an ordering key, so the warning comes from the parent module.
    #[test]
    fn a_group_outside_the_ordering_key_is_offered_an_order_by_too() {
        let route = "queue: a.fifo, key: '${tenant}'";
        let warning = split_key_warnings(&config(None, route), &[]).pop().unwrap();
        assert!(warning.fix.unwrap().contains("`order_by: [tenant]`"));
        assert_eq!(fix(Some("[tenant]"), route), None);
    }

    #[test]
    fn a_group_per_aggregate_or_a_standard_queue_gets_no_warning() {
        for route in ["queue: a.fifo", "queue: a.fifo, key: null", "queue: a, key: ledger"] {
            assert_eq!(fix(None, route), None, "{route}");
        }
    }

    /// Only a group per aggregate ID may mix aggregate types without a warning. A mix of event
    /// types in the ordering key gets one even then.
    #[test]
    fn only_an_aggregate_id_is_assumed_to_have_one_type() {
        let by_tenant = fix(Some("[aggregate_type, tenant]"), "queue: a.fifo, key: '${tenant}'");
        assert!(by_tenant.unwrap().contains("`order_by: [tenant]`"));
        let by_default = fix(Some("[aggregate_id, event_type]"), "queue: a.fifo");
        assert!(by_default.unwrap().contains("`order_by: [aggregate_id]`"));
    }

    #[test]
    fn the_fix_mentions_the_other_routes_of_the_table() {
        let wide = "match: {aggregate_type: order}, queue: a.fifo, key: ledger";
        assert!(!fix(None, wide).unwrap().contains("other routes"));
        // `config` wraps the text in `{…}`, so these braces end the first route and begin a second.
        let with_second_route = fix(None, &format!("{wide}}}, {{queue: b.fifo"));
        assert!(with_second_route.unwrap().contains("remove this route's `key`"));
    }
}
