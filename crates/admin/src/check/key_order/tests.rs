//! Tests the warnings for routes that split the events of one ordering key over several
//! destinations or partitions.
//!
//! Each case is a configuration with the table `public.outbox`, a Kafka sink `k` and a RabbitMQ
//! sink `r`. It gives the routes and any further table settings as inline YAML. The table settings
//! are empty, or start with a comma.
//!
//! By default, the ordering key is the aggregate type and ID, the message key is `${aggregate_id}`,
//! and the topic depends only on the aggregate type. An event takes the first route that matches
//! it. All exchanges of one RabbitMQ sink count as one destination.

use pgoutbox_outbox::{Column, types};

use super::*;

const NO_TABLE_SETTINGS: &str = "";
const NO_WARNINGS: [&str; 0] = [];

/// Returns the warnings for a table whose columns are unknown, each as `subject: message | fix`.
#[track_caller]
fn warnings(table_settings: &str, routes: &str) -> Vec<String> {
    warnings_with_columns(None, table_settings, routes)
}

/// Returns the warnings for a table with these space-separated `columns`, or with unknown columns
/// for `None`.
#[track_caller]
fn warnings_with_columns(columns: Option<&str>, table_settings: &str, routes: &str) -> Vec<String> {
    let text = format!(
        "source: {{postgres: {{url: x, slot: s, tables: [{{table: public.outbox{table_settings}}}]}}}}\n\
         sinks: {{k: {{kafka: {{brokers: [b:9092]}}}}, r: {{rabbitmq: {{url: amqp://h}}}}}}\n\
         routes: [{routes}]"
    );
    let file = None;
    let config = Config::parse(&text, file, &|_env_variable| None).unwrap();
    let line = |finding: Finding| {
        format!("{}: {} | {}", finding.subject, finding.message, finding.fix.unwrap())
    };
    let column = |name: &str| Column { name: name.to_owned(), type_oid: types::TEXT };
    let shape = |names: &str| {
        Shape::resolve_lenient(
            &config.source.postgres().unwrap().tables[0],
            names.split(' ').map(column).collect(),
        )
    };
    split_key_warnings(&config, columns.map(shape).as_slice()).into_iter().map(line).collect()
}

#[track_caller]
fn assert_no_warnings(table_settings: &str, routes: &str) {
    assert_eq!(warnings(table_settings, routes), NO_WARNINGS);
}

/// Asserts which routes get warnings. `expected` has the route numbers of each warning, such as
/// `"1, 2"`.
#[track_caller]
fn assert_warned_routes(routes: &str, expected: &[&str]) {
    let numbers = |line: String| {
        let subject = line.split_once(": ").unwrap().0;
        subject.trim_start_matches("routes ").trim_start_matches("route ").to_owned()
    };
    assert_eq!(
        warnings(NO_TABLE_SETTINGS, routes).into_iter().map(numbers).collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn routes_that_keep_each_key_together_get_no_warning() {
    assert_no_warnings(NO_TABLE_SETTINGS, "{sink: k}");
    assert_no_warnings(
        NO_TABLE_SETTINGS,
        "{sink: k, topic: t, key: '${aggregate_type}/${aggregate_id}'}",
    );
    assert_no_warnings(NO_TABLE_SETTINGS, "{sink: k, topic: t, key: one}");
    assert_no_warnings(NO_TABLE_SETTINGS, "{sink: r, exchange: e, routing_key: '${event_type}'}");
}

#[test]
fn a_topic_that_varies_within_a_key_gets_a_warning() {
    insta::assert_snapshot!(warnings(NO_TABLE_SETTINGS, "{sink: k, topic: 't.${event_type}'}").join("\n"), @"route 1: topic `t.${event_type}` depends on `event_type`, which is not part of the ordering key (aggregate type and id): events with the same key may go to several topics, with no ordering between them | remove `${event_type}` from `topic`; or, if it is constant for each key, add it to the ordering key: `order_by: [aggregate_type, aggregate_id, event_type]`");

    // In these cases, the placeholder is part of the key or has a fixed value.
    assert_no_warnings(
        ", order_by: [aggregate_type, aggregate_id, region]",
        "{sink: k, topic: 't.${region}'}",
    );
    assert_no_warnings(NO_TABLE_SETTINGS, "{match: {region: eu}, sink: k, topic: 't.${region}'}");
    assert_no_warnings(", columns: {aggregate_type: kind}", "{sink: k, topic: 't.${kind}'}");
    assert_no_warnings(
        ", columns: {event_type: {value: done}}",
        "{sink: k, topic: 't.${event_type}'}",
    );
    assert_no_warnings(NO_TABLE_SETTINGS, "{sink: k, topic: 't.${@table}'}");
}

#[test]
fn a_message_key_that_varies_within_an_ordering_key_gets_a_warning() {
    insta::assert_snapshot!(warnings(NO_TABLE_SETTINGS, "{sink: k, topic: t, key: '${id}'}").join("\n"), @"route 1: the message key `${id}` depends on `id`, which is not part of the ordering key (aggregate type and id): events with the same ordering key may go to several partitions, with no ordering between them | `key: ${aggregate_id}`");
    insta::assert_snapshot!(warnings(", order_by: [tenant, account]", "{sink: k, topic: t}").join("\n"), @"route 1: the message key `${aggregate_id}` depends on `aggregate_id`, which is not part of the ordering key (`order_by` of `public.outbox`: tenant, account): events with the same ordering key may go to several partitions, with no ordering between them | `key: ${tenant}-${account}`");
    assert_no_warnings(", order_by: [tenant, account]", "{sink: k, topic: t, key: '${tenant}'}");
    assert_no_warnings(
        ", columns: {aggregate_id: order_id}",
        "{sink: k, topic: t, key: '${order_id}'}",
    );
    // `aggregateid` is a default column name for the aggregate ID.
    assert_no_warnings(NO_TABLE_SETTINGS, "{sink: k, topic: t, key: '${aggregateid}'}");
    // `@lsn` is the event's position in the WAL, which varies within a key.
    assert_warned_routes("{sink: k, topic: t, key: '${@lsn}'}", &["1"]);
}

#[test]
fn a_partition_that_varies_within_a_key_gets_a_warning() {
    let route = "{sink: k, topic: t, key: '${id}', partition: shard}";
    insta::assert_snapshot!(warnings(NO_TABLE_SETTINGS, route).join("\n"), @"route 1: `partition: shard` is not part of the ordering key (aggregate type and id): events with the same ordering key may go to several partitions, with no ordering between them | if the column is constant for each key, add it to the ordering key: `order_by: [aggregate_type, aggregate_id, shard]`");
    assert_no_warnings(", order_by: [aggregate_type, aggregate_id, shard]", route);
}

#[test]
fn a_suggested_ordering_key_has_only_columns_of_the_table() {
    let topic_route = "{sink: k, topic: '${topic}', key: null}";
    let key_route = "{sink: k, topic: t, key: '${topic}'}";
    // Returns the end of the warning: the suggested `order_by` list and its closing backtick.
    let suggestion = |columns, route| {
        let warning = warnings_with_columns(Some(columns), NO_TABLE_SETTINGS, route).pop()?;
        let (_, order_by) = warning.split_once("`order_by: ")?;
        Some(order_by.to_owned())
    };

    assert_eq!(
        suggestion("id aggregate_id topic payload", topic_route).unwrap(),
        "[aggregate_id, topic]`"
    );
    assert_eq!(suggestion("id topic payload", key_route).unwrap(), "[topic]`");
    // Without aggregate columns or a message key, the events have no order that the topic could
    // break.
    assert_eq!(
        warnings_with_columns(Some("id topic payload"), NO_TABLE_SETTINGS, topic_route),
        NO_WARNINGS,
        "there is no order to lose"
    );
}

#[test]
fn routes_that_split_a_key_between_destinations_get_a_warning() {
    insta::assert_snapshot!(warnings(NO_TABLE_SETTINGS, "{match: {event_type: Paid}, sink: k, topic: paid}, {sink: k, topic: orders}").join("\n"), @"routes 1, 2: route 1 (topic `paid`) matches some events of an ordering key (aggregate type and id) by `event_type`, and route 2 (topic `orders`) the rest, with no ordering between them | route all events of a key to one destination and filter in the consumers (the `eventType` header holds the event type), or `match` by `aggregate_type` and `aggregate_id` only");
    assert_warned_routes(
        "{match: {event_type: Paid}, sink: r, exchange: e}, {sink: k, topic: t}",
        &["1, 2"],
    );
    // Routes 1 and 2 each take part of a key's events. Each gets a warning, which also names the
    // later routes that take the rest.
    assert_warned_routes(
        "{match: {event_type: A}, sink: k, topic: a}, {match: {event_type: B}, sink: k, topic: b}, {sink: k}",
        &["1, 2, 3", "2, 3"],
    );
}

#[test]
fn a_route_that_drops_events_splits_no_key() {
    assert_warned_routes("{match: {event_type: Ping}, drop: true}, {sink: k, topic: t}", &[]);
    assert_warned_routes("{match: {event_type: A}, sink: k, topic: a}, {drop: true}", &[]);
}

#[test]
fn topics_with_different_regexes_are_different_destinations() {
    let topic = |regex| format!("{{regex: '{regex}', replace: $1}}");
    let routes = |second| {
        format!(
            "{{match: {{event_type: A}}, sink: k, topic: {}}}, {{sink: k, topic: {}}}",
            topic("(.*)"),
            topic(second)
        )
    };
    assert_warned_routes(&routes("(.*)"), &[]);
    assert_warned_routes(&routes("(.*)s"), &["1, 2"]);
}

#[test]
fn routes_with_disjoint_keys_or_the_same_destination_get_no_warning() {
    for routes in [
        "{match: {aggregate_type: order}, sink: k, topic: o}, {sink: k, topic: rest}",
        "{match: {aggregate_type: order}, sink: r, exchange: o}, {sink: k, topic: rest}",
        // The second route sends all remaining events of orders to the same topic.
        "{match: {aggregate_type: order, event_type: A}, sink: k, topic: o}, \
         {match: {aggregate_type: [order, task]}, sink: k, topic: o}, {sink: k, topic: rest}",
        "{match: {aggregate_type: a, event_type: X}, sink: k, topic: a}, \
         {match: {aggregate_type: b}, sink: k, topic: b}",
        "{match: {aggregate_type: {regex: 'a.*'}, event_type: X}, sink: k, topic: a}, \
         {match: {aggregate_type: b}, sink: k, topic: b}",
        "{match: {'@table': public.other, event_type: X}, sink: k, topic: a}, {sink: k, topic: b}",
        // In the remaining cases, both routes have the same topic or the same RabbitMQ sink.
        "{match: {event_type: X}, sink: k, topic: t, headers: {a: b}}, {sink: k, topic: t}",
        "{match: {event_type: X}, sink: r, exchange: a}, {sink: r, exchange: b}",
        "{match: {aggregate_type: o, event_type: X}, sink: k, topic: o}, \
         {match: {aggregate_type: o}, sink: k, topic: '${aggregate_type}'}",
    ] {
        assert_no_warnings(NO_TABLE_SETTINGS, routes);
    }
}

#[test]
fn a_later_route_splits_a_key_unless_an_earlier_one_matches_all_its_remaining_events() {
    // Route 2 matches the remaining events of `a`, but those of `b` reach route 3.
    assert_warned_routes(
        "{match: {aggregate_type: [a, b], event_type: X}, sink: k, topic: x}, \
         {match: {aggregate_type: a}, sink: k, topic: x}, \
         {sink: k, topic: rest}",
        &["1, 3"],
    );
    // Route 2 matches all remaining events of the keys of route 1.
    assert_warned_routes(
        "{match: {aggregate_type: {regex: 'a.*'}, event_type: X}, sink: k, topic: x}, \
         {match: {aggregate_type: {regex: 'a.*'}}, sink: k, topic: x}, \
         {sink: k, topic: rest}",
        &[],
    );
}
