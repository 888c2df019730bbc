//! Tests the router as a whole: each test parses a configuration, routes rows, and checks the
//! messages or errors.
//!
//! This file covers the defaults, conditions, templates, ordering keys, column checks and RabbitMQ
//! destinations. It also has the helper functions that the submodules share. The sample row of
//! `order_event` has the ID `e1`, the aggregate type `order`, the aggregate ID `o-7`, the event
//! type `created` and the tenant `t1`. Constants such as `TENANT` are the indexes of its values. By
//! default, an event goes to the topic `outbox.event.${aggregate_type}`, with its aggregate ID as
//! the key, and with the headers `id` and `eventType`.
//!
//! | Submodule | Tests |
//! |---|---|
//! | `messages` | A message's value, timestamp, partition and CloudEvents attributes |
//! | `names` | Rewritten destination names, headers from a JSON column, and routes that drop events |
//! | `omit` | The removal of JSON members |
//! | `undelivered` | Rejection policies, dead letters, and what is known about an undeliverable event |
//! | `routes` | The index that speeds up the search for a matching route |

mod messages;
mod names;
mod omit;
mod undelivered;
mod routes;

use std::sync::Arc;

use pgoutbox_config::{Config, ConfigError, TableConfig};
use pgoutbox_outbox::types::{self, BYTEA, TEXT};
use pgoutbox_outbox::{Column, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_primitives::lsn::Lsn;
use proptest::prelude::*;

use super::*;

// The indexes of the columns in the standard shape.
const ID: usize = 0;
const AGGREGATE_TYPE: usize = 1;
const AGGREGATE_ID: usize = 2;
const EVENT_TYPE: usize = 3;
const PAYLOAD: usize = 4;
const TENANT: usize = 5;

/// Parses a configuration for the default table `public.outbox`, without environment variables. The
/// YAML `routes` starts on line 2, as the locations in error messages show.
fn parse_config(routes: &str) -> Result<Config, ConfigError> {
    let text = format!("source: {{postgres: {{url: x}}}}\n{routes}");
    Config::parse(&text, Some("pgoutbox.yaml".into()), &|_variable| None)
}

/// Builds a router from the YAML `routes`. An empty string gives the default route.
fn router(routes: &str) -> Router {
    Router::new(&parse_config(routes).unwrap())
}

/// Returns a shape of `public.outbox` with these column names and type OIDs.
/// The roles are assigned by column name. Debezium's names `aggregatetype`, `aggregateid` and
/// `type` are recognized too.
fn shape(columns: &[(&str, u32)]) -> Arc<Shape> {
    let columns =
        columns.iter().map(|(name, oid)| Column { name: (*name).to_owned(), type_oid: *oid });
    Arc::new(Shape::resolve(&TableConfig::default(), columns.collect()).unwrap())
}

/// Returns the shape that most tests use, which has a text column for each role, and the column
/// `tenant`.
fn standard_shape() -> Arc<Shape> {
    let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "tenant"];
    shape(&names.map(|name| (name, TEXT)))
}

/// Returns an event with these column values, where `None` is NULL.
fn event<const N: usize>(shape: &Arc<Shape>, values: [Option<&str>; N]) -> OutboxEvent {
    let values = values.map(|text| text.map_or(Value::Null, |text| Value::Text(text.as_bytes())));
    OutboxEvent { shape: Arc::clone(shape), tuple: Tuple::from_values(values) }
}

/// Returns a sample event of the standard shape, after `change` has modified its values.
fn order_event<'v>(change: impl FnOnce(&mut [Option<&'v str>; 6])) -> OutboxEvent {
    let mut values =
        [Some("e1"), Some("order"), Some("o-7"), Some("created"), Some("{}"), Some("t1")];
    change(&mut values);
    event(&standard_shape(), values)
}

/// Returns the transaction of all sample events, which committed at 2026-11-30T09:05:00.000250Z.
fn transaction() -> Transaction {
    Transaction {
        xid: 741,
        commit_lsn: Lsn::new(0x16_B374_D848),
        commit_time_micros: 1_796_029_500_000_250,
    }
}

fn expect_routed(router: &mut Router, event: OutboxEvent) -> RoutedEvent {
    match router.route(event, &transaction()) {
        Routed::Deliver(routed) => routed,
        other => panic!("{other:?}"),
    }
}

fn expect_undeliverable(router: &mut Router, event: OutboxEvent) -> Undeliverable {
    match router.route(event, &transaction()) {
        Routed::Undeliverable(event) => event,
        other => panic!("{other:?}"),
    }
}

fn expect_poison(router: &mut Router, event: OutboxEvent) -> Undeliverable {
    let event = expect_undeliverable(router, event);
    assert_eq!(event.reason.class(), FailureClass::Poison);
    event
}

fn as_utf8(bytes: Option<&bytes::Bytes>) -> Option<&str> {
    bytes.map(|bytes| std::str::from_utf8(bytes).unwrap())
}

fn headers(routed: &RoutedEvent) -> Vec<(&str, Option<&str>)> {
    routed.headers.iter().map(|(name, value)| (name, as_utf8(value))).collect()
}

#[test]
fn the_default_route_matches_debeziums_event_router() {
    let routed = expect_routed(&mut router(""), order_event(|_| {}));
    assert_eq!(routed.id, "e1");
    assert_eq!(routed.sink, SinkIndex(0));
    assert_eq!(routed.destination.name(), "outbox.event.order");
    assert_eq!(as_utf8(routed.key.as_ref()), Some("o-7"));
    assert_eq!(as_utf8(routed.value.as_ref()), Some("{}"));
    assert_eq!(headers(&routed), [("id", Some("e1")), ("eventType", Some("created"))]);
    assert_eq!(routed.timestamp_micros, Some(1_796_029_500_000_250));
}

#[test]
fn null_and_empty_keys_and_payloads_stay_distinct() {
    let mut router = router("");
    let null = expect_routed(
        &mut router,
        order_event(|values| {
            values[AGGREGATE_ID] = None;
            values[PAYLOAD] = None;
        }),
    );
    assert_eq!((null.key, null.value, null.ordering_key), (None, None, None));
    let empty = order_event(|values| {
        values[AGGREGATE_ID] = Some("");
        values[PAYLOAD] = Some("");
    });
    let empty = expect_routed(&mut router, empty);
    assert_eq!((as_utf8(empty.key.as_ref()), as_utf8(empty.value.as_ref())), (Some(""), Some("")));
    assert!(empty.ordering_key.is_some());
}

#[test]
fn an_event_type_that_is_null_is_a_header_without_value() {
    let routed = expect_routed(&mut router(""), order_event(|values| values[EVENT_TYPE] = None));
    assert_eq!(headers(&routed), [("id", Some("e1")), ("eventType", None)]);
}

#[test]
fn a_table_without_event_type_has_no_such_header() {
    let names = ["id", "aggregatetype", "aggregateid", "payload"].map(|name| (name, TEXT));
    let row = event(&shape(&names), [Some("e1"), Some("order"), Some("o-7"), Some("{}")]);
    let routed = expect_routed(&mut router(""), row);
    assert_eq!(headers(&routed), [("id", Some("e1"))]);
    assert_eq!(as_utf8(routed.key.as_ref()), Some("o-7"));
}

#[test]
fn a_null_in_the_topic_is_poison_that_names_the_column() {
    let poison =
        expect_poison(&mut router(""), order_event(|values| values[AGGREGATE_TYPE] = None));
    assert_eq!(poison.id, "e1");
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: `aggregate_type` is NULL, and the topic needs it");
    insta::assert_snapshot!(poison.reason.known_fix().unwrap(), @"route events without `aggregate_type` to another topic");
}

#[test]
fn an_invalid_topic_name_is_poison() {
    let mut router = router("");
    // With the prefix `outbox.event.`, this exceeds Kafka's limit of 249 characters.
    let long = "x".repeat(240);
    for aggregate_type in ["Dont care", "order/line", "Größe", "a\nb", &long] {
        let poison = expect_poison(
            &mut router,
            order_event(|values| values[AGGREGATE_TYPE] = Some(aggregate_type)),
        );
        let reason = poison.reason.to_string();
        assert!(reason.starts_with("table `public.outbox`: "), "{reason}");
        assert!(
            reason.contains(&format!("`outbox.event.{aggregate_type}` is not a legal topic name"))
        );
    }
    let mut without_prefix = self::router("routes: [{topic: '${aggregate_type}'}]");
    for aggregate_type in ["", ".", ".."] {
        expect_poison(
            &mut without_prefix,
            order_event(|values| values[AGGREGATE_TYPE] = Some(aggregate_type)),
        );
    }
}

#[test]
fn the_case_of_a_topic_is_kept() {
    let mut router = router("");
    for aggregate_type in ["Order", "order", "a.b", "a_b", "..."] {
        let routed = expect_routed(
            &mut router,
            order_event(|values| values[AGGREGATE_TYPE] = Some(aggregate_type)),
        );
        assert_eq!(routed.destination.name(), format!("outbox.event.{aggregate_type}"));
    }
}

#[test]
fn a_bytea_is_decoded_in_the_key_the_value_and_headers() {
    let texts = ["id", "aggregate_type"].map(|name| (name, TEXT));
    let byteas = ["aggregate_id", "payload", "trace"].map(|name| (name, BYTEA));
    let shape = shape(&[&texts[..], &byteas[..]].concat());
    let mut router = router("routes: [{headers: {trace: '${trace}', both: '<${trace}>'}}]");
    let row =
        event(&shape, [Some("e1"), Some("order"), Some("\\x6f37"), Some("\\x00fF41"), Some("\\x")]);
    let routed = expect_routed(&mut router, row);
    assert_eq!(routed.value.as_deref(), Some(&[0, 0xff, 0x41][..]));
    assert_eq!(routed.key.as_deref(), Some(&b"o7"[..]));
    assert_eq!(headers(&routed), [("id", Some("e1")), ("trace", Some("")), ("both", Some("<>"))]);

    for broken in ["00ff", "\\x0", "\\xgg"] {
        let row = event(&shape, [Some("e1"), Some("order"), None, Some(broken), None]);
        let reason = expect_poison(&mut router, row).reason.to_string();
        assert!(reason.ends_with("`payload` is a bytea that is not in hex form"), "{reason}");
    }
}

#[test]
fn a_value_that_was_too_large_to_read_is_poison_with_its_size() {
    let shape = standard_shape();
    let text = |text: &'static str| Value::Text(text.as_bytes());
    let values = [
        text("e1"),
        text("order"),
        text("o-7"),
        text("x"),
        // `Omitted` is a value that the source has discarded because the row is too large. The
        // number is its size in bytes.
        Value::Omitted(100_000_000),
        Value::Null,
    ];
    let mut two_omitted = values;
    // The source may discard a small value along with the payload. The error must still name the
    // payload.
    two_omitted[EVENT_TYPE] = Value::Omitted(10_000);
    let two_omitted =
        OutboxEvent { shape: Arc::clone(&shape), tuple: Tuple::from_values(two_omitted) };
    let row = OutboxEvent { shape, tuple: Tuple::from_values(values) };
    let with_two_omitted = expect_poison(&mut router(""), two_omitted);
    let poison = expect_poison(&mut router(""), row.clone());
    assert_eq!(with_two_omitted.reason.to_string(), poison.reason.to_string());
    assert_eq!(poison.id, "e1");
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: `payload` is 100000000 bytes, which puts the event over `max_event_size` (16777216)");
    insta::assert_snapshot!(poison.reason.known_fix().unwrap(), @"raise `max_event_size` in the source's settings");

    // An oversized event that matches no route can still be dropped.
    let mut dropping_router = router("on_unmatched: drop\nroutes: [{match: {tenant: t9}}]");
    assert!(matches!(dropping_router.route(row, &transaction()), Routed::Unmatched(_)));
}

#[test]
fn an_event_with_an_invalid_destination_keeps_its_ordering_key() {
    let mut router = router("routes: [{topic: '${event_type}'}]");
    let illegal =
        expect_poison(&mut router, order_event(|values| values[EVENT_TYPE] = Some("not legal")));
    let next = expect_routed(&mut router, order_event(|_| {}));
    // The destination is empty because no valid name could be rendered.
    assert!(illegal.destination.is_empty() && illegal.ordering_key.is_some());
    assert_eq!(illegal.ordering_key, next.ordering_key);
}

#[test]
fn an_event_without_id_is_poison() {
    let poison = expect_poison(&mut router(""), order_event(|values| values[ID] = None));
    assert_eq!(poison.id, "");
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: its id is NULL");
}

const CONDITIONAL_ROUTES: &str = r#"
routes:
  - match: {aggregate_type: payment, tenant: {regex: "t[0-9]"}}
    topic: both
  - match: {aggregate_type: [payment, refund]}
    topic: list
  - match: {tenant: {regex: "t[0-9]"}}
    topic: regex
"#;

#[test]
fn the_first_route_whose_columns_all_match_wins() {
    let mut router = router(CONDITIONAL_ROUTES);
    let mut topic = |aggregate_type, tenant| {
        let row = order_event(|values| {
            values[AGGREGATE_TYPE] = Some(aggregate_type);
            values[TENANT] = Some(tenant);
        });
        expect_routed(&mut router, row).destination.name().into_owned()
    };
    assert_eq!(topic("payment", "t1"), "both");
    assert_eq!(topic("payment", "t10"), "list", "a regular expression matches the whole value");
    assert_eq!(topic("refund", "t1"), "list");
    assert_eq!(topic("order", "t1"), "regex");
}

#[test]
fn an_unmatched_event_is_poison_unless_on_unmatched_drops_it() {
    let unmatched = || {
        order_event(|values| {
            values[AGGREGATE_TYPE] = Some("order");
            values[TENANT] = None;
        })
    };
    let poison = expect_poison(&mut router(CONDITIONAL_ROUTES), unmatched());
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: no route matches it");
    insta::assert_snapshot!(poison.reason.known_fix().unwrap(), @"add a route for it or set `on_unmatched: drop`");
    let mut dropping_router = router(&format!("{CONDITIONAL_ROUTES}on_unmatched: drop\n"));
    assert!(matches!(dropping_router.route(unmatched(), &transaction()), Routed::Unmatched(_)));
}

#[test]
fn null_matches_nothing_and_empty_matches_empty() {
    let mut router = router("routes: [{match: {tenant: ''}, topic: empty}, {topic: other}]");
    let mut topic = |tenant| {
        expect_routed(&mut router, order_event(|values| values[TENANT] = tenant))
            .destination
            .name()
            .into_owned()
    };
    assert_eq!(topic(Some("")), "empty");
    assert_eq!(topic(None), "other");
}

#[test]
fn a_route_can_use_the_table_name_in_conditions_and_templates() {
    // The first route is for another table, so it does not matter that its column `nothing` is
    // missing.
    let routes = "routes: [{match: {'@table': other.outbox, nothing: x}}, {topic: '${@table}'}]";
    let routed = expect_routed(&mut router(routes), order_event(|_| {}));
    assert_eq!(routed.destination.name(), "public.outbox");
}

#[test]
fn templates_take_columns_roles_and_the_transactions_values() {
    // `$$` is a literal dollar sign, and the row has no column `not_there`.
    let mut router = router(
        r#"
routes:
  - topic: ${tenant}.${event_type}.${@xid}
    key: ${tenant}/${aggregate_id}
    headers:
      position: ${@lsn}
      committed: ${@commit_time}
      constant: pgoutbox$$
      id: ${tenant}:${id}
      missing: ${tenant}${not_there}
"#,
    );
    let routed = expect_routed(&mut router, order_event(|_| {}));
    assert_eq!(routed.destination.name(), "t1.created.741");
    assert_eq!(as_utf8(routed.key.as_ref()), Some("t1/o-7"));
    assert_eq!(
        headers(&routed),
        [
            ("id", Some("t1:e1")),
            ("eventType", Some("created")),
            ("position", Some("16/B374D848")),
            ("committed", Some("2026-11-30T09:05:00.000250Z")),
            ("constant", Some("pgoutbox$")),
        ],
        "a header whose column the row does not have is left out"
    );
    // Overriding the `id` header does not change the event's ID.
    assert_eq!(routed.id, "e1", "the header is another thing than the id");
}

#[test]
fn a_null_makes_a_key_or_header_null_as_in_sql() {
    let routes = "routes: [{key: '${tenant}/${aggregate_id}', headers: {t: 'x${tenant}'}}]";
    let routed = expect_routed(&mut router(routes), order_event(|values| values[TENANT] = None));
    assert_eq!(routed.key, None);
    assert_eq!(headers(&routed).last(), Some(&("t", None)));
}

#[test]
fn a_missing_column_is_fixable_by_adding_it() {
    let mut router = router("routes: [{topic: 'a.${region}'}]");
    let reason = expect_undeliverable(&mut router, order_event(|_| {})).reason;
    // Unlike a poison event, this one is not at fault. `Fixable` means that an operator must
    // correct the setup.
    assert_eq!(reason.class(), FailureClass::Fixable);
    insta::assert_snapshot!(reason, @"table `public.outbox` has no column `region`");

    let names = ["id", "aggregate_id", "payload", "region"].map(|name| (name, TEXT));
    let row = event(&shape(&names), [Some("e2"), Some("o-7"), Some("{}"), Some("eu")]);
    assert_eq!(expect_routed(&mut router, row).destination.name(), "a.eu");
}

#[test]
fn a_table_without_an_aggregate_id_needs_an_explicit_key() {
    let row = || {
        let names = ["id", "payload"].map(|name| (name, TEXT));
        event(&shape(&names), [Some("e1"), Some("{}")])
    };
    // The default message key is the aggregate ID. Sending a null key in its place would silently
    // give up the order of events, so routing fails unless the route sets a `key`.
    let with_default_key = expect_undeliverable(&mut router("routes: [{topic: a}]"), row());
    assert_eq!(
        with_default_key.reason.class(),
        FailureClass::Fixable,
        "no order would be kept, unnoticed"
    );
    let routed = expect_routed(&mut router("routes: [{topic: a, key: '${id}'}]"), row());
    assert_eq!((as_utf8(routed.key.as_ref()), routed.ordering_key), (Some("e1"), None));
}

#[test]
fn a_value_from_the_configuration_stands_in_for_a_column() {
    let text = "source: {postgres: {url: x, tables: [{table: public.outbox, columns: {aggregate_type: {value: order}}}]}}";
    let config_path = None;
    let config = Config::parse(text, config_path, &|_variable| None).unwrap();
    let columns = ["id", "aggregate_id", "payload"];
    let columns = columns.map(|name| Column { name: name.to_owned(), type_oid: TEXT }).to_vec();
    let shape =
        Arc::new(Shape::resolve(&config.source.postgres().unwrap().tables[0], columns).unwrap());
    let row = event(&shape, [Some("e1"), Some("o-7"), Some("{}")]);
    let routed = expect_routed(&mut Router::new(&config), row);
    assert_eq!(routed.destination.name(), "outbox.event.order");
    assert!(routed.ordering_key.is_some());
}

#[test]
fn the_default_ordering_key_depends_on_the_aggregate_type_and_id() {
    let mut router = router("routes: [{topic: a}]");
    let mut key = |aggregate_type, id, payload| {
        let row = order_event(|values| {
            values[AGGREGATE_TYPE] = Some(aggregate_type);
            values[AGGREGATE_ID] = Some(id);
            values[PAYLOAD] = Some(payload);
        });
        expect_routed(&mut router, row).ordering_key
    };
    let first = key("order", "7", "a");
    assert_eq!(first, key("order", "7", "b"));
    assert_ne!(first, key("order", "8", "a"));
    assert_ne!(first, key("payment", "7", "a"));
    // The boundary between the parts counts, and not only their concatenation.
    assert_ne!(key("a", "bc", ""), key("ab", "c", ""));

    // Another router computes the same hash, as one in another process would.
    let again = order_event(|values| {
        values[AGGREGATE_TYPE] = Some("order");
        values[AGGREGATE_ID] = Some("7");
    });
    assert_eq!(first, expect_routed(&mut self::router(""), again).ordering_key, "in every process");
}

#[test]
fn two_tables_have_no_ordering_key_in_common() {
    let key = |table: &str| {
        let config = TableConfig { table: table.to_owned(), ..TableConfig::default() };
        let columns = standard_shape().columns.clone();
        let shape = Arc::new(Shape::resolve(&config, columns).unwrap());
        let row = OutboxEvent { shape, tuple: order_event(|_| {}).tuple };
        expect_routed(&mut router(""), row).ordering_key
    };
    assert_ne!(key("orders"), key("payments"));
}

#[test]
fn order_by_replaces_the_default_ordering_key() {
    let text = "source: {postgres: {url: x, tables: [{table: public.outbox, order_by: [tenant, event_type]}]}}";
    let config_path = None;
    let config = Config::parse(text, config_path, &|_variable| None).unwrap();
    let mut router = Router::new(&config);
    let mut key = |tenant, event_type, id| {
        let row = order_event(|values| {
            values[TENANT] = tenant;
            values[EVENT_TYPE] = event_type;
            values[AGGREGATE_ID] = Some(id);
        });
        expect_routed(&mut router, row).ordering_key
    };
    assert_eq!(key(Some("t1"), Some("x"), "1"), key(Some("t1"), Some("x"), "2"));
    assert_ne!(key(Some("t1"), Some("x"), "1"), key(Some("t2"), Some("x"), "1"));
    assert_ne!(key(Some("t1"), None, "1"), key(Some("t1"), Some(""), "1"));
    assert_eq!(key(None, None, "1"), None);
}

#[test]
fn the_payload_is_not_copied_and_the_topic_name_is_cached() {
    let mut router = router("");
    let row = order_event(|_| {});
    let Some(Value::Text(payload)) = row.tuple.value(PAYLOAD) else { panic!("a payload") };
    let payload = payload.as_ptr();
    let first = expect_routed(&mut router, row);
    assert_eq!(first.value.as_ref().unwrap().as_ptr(), payload);
    let second = expect_routed(&mut router, order_event(|_| {}));
    let (Destination::Topic(first), Destination::Topic(second)) =
        (&first.destination, &second.destination)
    else {
        panic!("topics")
    };
    assert!(Arc::ptr_eq(first, second));
}

#[test]
fn routing_stays_correct_when_the_name_and_plan_caches_overflow() {
    let mut router = router("");
    // The router caches each topic name, and a plan for each shape. Each event here has a new topic
    // and a newly allocated shape, and 10,000 of them are more than either cache keeps.
    for number in 0..10_000 {
        let aggregate_type = number.to_string();
        let row = order_event(|values| values[AGGREGATE_TYPE] = Some(&aggregate_type));
        let routed = expect_routed(&mut router, row);
        assert_eq!(routed.destination.name(), format!("outbox.event.{aggregate_type}"));
    }
}

#[test]
fn an_invalid_template_is_reported_with_its_line_and_column() {
    let cases = [
        ("topic: 'a b'", "2:18: a topic name cannot contain ' '"),
        ("topic: 'a/${id}'", "2:18: a topic name cannot contain '/'"),
        ("topic: '..'", "2:18: `..` is not a legal topic name"),
        ("topic: ''", "2:18: `` is not a legal topic name"),
        (
            "topic: 'a${@lsn}'",
            "2:18: a topic name cannot contain `${@lsn}`, which expands to text with `/`",
        ),
        (
            "topic: 'a${@commit_time}'",
            "2:18: a topic name cannot contain `${@commit_time}`, which expands to text with `:`",
        ),
        (
            "key: '${@commitime}'",
            "2:17: unknown placeholder `@commitime`, did you mean `@commit_time`?",
        ),
        ("headers: {x: '${@nope}'}", "2:25: unknown placeholder `@nope`"),
        ("match: {'@tabel': x}", "2:19: unknown column `@tabel`, did you mean `@table`?"),
    ];
    for (route, expected) in cases {
        let error = parse_config(&format!("routes: [{{{route}}}]")).unwrap_err();
        assert_eq!(error.to_string(), format!("pgoutbox.yaml:{expected}"));
    }
}

fn shape_of_text_columns(names: &[&str]) -> Arc<Shape> {
    shape(&names.iter().map(|name| (*name, TEXT)).collect::<Vec<_>>())
}

#[test]
fn an_unknown_column_is_reported_with_its_location_and_a_suggestion() {
    let shape =
        shape_of_text_columns(&["id", "aggregate_type", "aggregate_id", "payload", "tenant"]);
    let check =
        |routes: &str| router(routes).check_columns(&shape).map_err(|error| error.to_string());
    let error = check("routes: [{key: '${tenantt}'}]").unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:2:16: table `public.outbox` has no column `tenantt`, did you mean `tenant`?");
    let error = check("routes: [{match: {tennant: x}}]").unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:2:19: table `public.outbox` has no column `tennant`, did you mean `tenant`?");
    let error = check("routes: [{headers: {x: 'a${Tenant}'}}]").unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:2:24: table `public.outbox` has no column `Tenant`, did you mean `tenant`?");
    // The default `eventType` header is optional, and a route for another table is not checked.
    assert_eq!(check(""), Ok(()), "an event type that nobody asked for may be missing");
    assert_eq!(check("routes: [{match: {'@table': a.b, nope: x}}, {topic: a}]"), Ok(()));
}

#[test]
fn a_role_that_the_defaults_need_must_have_its_column() {
    let error = router("")
        .check_columns(&shape_of_text_columns(&["id", "payload", "aggregate_id"]))
        .unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml: table `public.outbox` has no column `aggregate_type`: map its column with `columns: {aggregate_type: NAME}`, or name the destination in a route");
    let error = router("")
        .check_columns(&shape_of_text_columns(&["id", "payload", "aggregate_type"]))
        .unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml: table `public.outbox` has no column `aggregate_id`: map the key's column with `columns: {aggregate_id: NAME}`, or send events without a key with `columns: {aggregate_id: null}`");
}

#[test]
fn the_needed_columns_are_those_of_the_roles_and_routes() {
    let router = router("routes: [{topic: a, headers: {tenant: '${tenant}'}}]");
    let shape = shape_of_text_columns(&[
        "created_at",
        "id",
        "aggregatetype",
        "aggregateid",
        "type",
        "payload",
        "tenant",
    ]);
    let needed = router.columns_needed(&shape);
    assert_eq!(needed, ["id", "aggregatetype", "aggregateid", "type", "payload", "tenant"]);
}

/// Generates a column value: NULL, a possibly malformed `bytea`, a short name, or arbitrary bytes.
fn any_value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let hex = "\\\\x[0-9a-f]{0,9}".prop_map(|text| Some(text.into_bytes()));
    let name = "[a-z._-]{0,5}".prop_map(|text| Some(text.into_bytes()));
    let bytes = proptest::collection::vec(any::<u8>(), 0..9).prop_map(Some);
    prop_oneof![Just(None), hex, name, bytes]
}

proptest! {
    #[test]
    fn routing_any_row_is_deterministic_and_never_panics(
        values in proptest::collection::vec((any_value(), any::<bool>()), 0..9),
        xid: u32,
        micros: i64,
        is_bytea in any::<[bool; 6]>(),
    ) {
        let names = ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "tenant"];
        let with_type = |(name, is_bytea)| (name, if is_bytea { BYTEA } else { TEXT });
        let columns: Vec<_> = names.into_iter().zip(is_bytea).map(with_type).collect();
        // The row may have more or fewer values than the shape has columns. `omit` makes a value
        // unreadable. It then stands for a value that was discarded for its size, here an arbitrary
        // 7 bytes, or for an unchanged TOAST value that was not sent.
        let values = values.iter().map(|(value, omit)| match value {
            Some(_) if *omit => Value::Omitted(7),
            Some(text) => Value::Text(text),
            None if *omit => Value::Unchanged,
            None => Value::Null,
        });
        let row = OutboxEvent { shape: shape(&columns), tuple: Tuple::from_values(values) };
        let transaction =
            Transaction { xid, commit_lsn: Lsn::new(u64::from(xid)), commit_time_micros: micros };
        let routes = "
routes:
  - match: {aggregate_type: {regex: '[a-m]+'}}
    topic: ${tenant}.${@xid}
    key: ${tenant}${payload}
    headers: {at: '${@commit_time}', what: '${missing}'}
  - {}
";
        // The second route, `{}`, has only defaults, and takes the rows that the first does not
        // match.
        let mut router = router(routes);
        let first = format!("{:?}", router.route(row.clone(), &transaction));
        prop_assert_eq!(first, format!("{:?}", router.route(row, &transaction)));
    }
}

/// Returns a router for one RabbitMQ sink named `tasks`, and one route with the YAML settings
/// `route`.
fn rabbitmq_router(route: &str) -> Result<Router, ConfigError> {
    let text = format!(
        "source: {{postgres: {{url: x, slot: x}}}}\nsinks: {{tasks: {{rabbitmq: {{url: amqp://h}}}}}}\n\
         routes: [{{{route}}}]"
    );
    Config::parse(&text, Some("pgoutbox.yaml".into()), &|_variable| None).map(|it| Router::new(&it))
}

fn exchange_and_routing_key(routed: &RoutedEvent) -> (&Arc<str>, &Arc<str>) {
    match &routed.destination {
        Destination::Exchange { exchange, routing_key } => (exchange, routing_key),
        Destination::Topic(_) => panic!("a topic"),
    }
}

#[test]
fn an_exchange_and_its_routing_key_come_from_the_row() {
    let mut router =
        rabbitmq_router(r#"exchange: "${tenant}.events", routing_key: "${event_type}.${@xid}""#)
            .unwrap();
    let routed = expect_routed(&mut router, order_event(|_| {}));
    let (exchange, routing_key) = exchange_and_routing_key(&routed);
    assert_eq!((&**exchange, &**routing_key), ("t1.events", "created.741"));
    assert_eq!(routed.destination.name(), "exchange t1.events, routing key created.741");
    // AMQP has no counterpart of Kafka's message key.
    assert_eq!(routed.key, None, "what Kafka calls a key is none of AMQP's");
    assert_eq!(headers(&routed), [("id", Some("e1")), ("eventType", Some("created"))]);
}

#[test]
fn the_default_rabbitmq_route_matches_debezium_server() {
    let mut router = rabbitmq_router("sink: tasks").unwrap();
    let routed = expect_routed(&mut router, order_event(|_| {}));
    let (exchange, routing_key) = exchange_and_routing_key(&routed);
    assert_eq!((&**exchange, &**routing_key), ("outbox.event.order", ""));
}

#[test]
fn a_known_exchange_and_routing_key_are_not_allocated_again() {
    let mut router =
        rabbitmq_router(r#"exchange: "${aggregate_type}", routing_key: "${event_type}""#).unwrap();
    let first = expect_routed(&mut router, order_event(|_| {}));
    let second = expect_routed(&mut router, order_event(|_| {}));
    let (exchange_one, key_one) = exchange_and_routing_key(&first);
    let (exchange_two, key_two) = exchange_and_routing_key(&second);
    assert!(Arc::ptr_eq(exchange_one, exchange_two) && Arc::ptr_eq(key_one, key_two));
}

#[test]
fn a_name_that_amqp_cannot_carry_is_poison() {
    let mut router =
        rabbitmq_router(r#"exchange: x, routing_key: "${tenant}.${event_type}""#).unwrap();
    let long = "a".repeat(300);
    let long = expect_poison(&mut router, order_event(|values| values[TENANT] = Some(&long)));
    assert_eq!(long.code, "too_long");
    insta::assert_snapshot!(long.reason, @"table `public.outbox`: its routing key is 308 bytes long; the AMQP limit is 255");
    let null = expect_poison(&mut router, order_event(|values| values[TENANT] = None));
    insta::assert_snapshot!(null.reason, @"table `public.outbox`: `tenant` is NULL, and the routing key needs it");

    // With the 8 bytes of `.created`, the routing key has exactly the 255 bytes that AMQP allows.
    let longest_tenant = "a".repeat(247);
    expect_routed(&mut router, order_event(|values| values[TENANT] = Some(&longest_tenant)));

    // A routing key may contain characters that a Kafka topic may not.
    let routed = expect_routed(&mut router, order_event(|values| values[TENANT] = Some("a/b c:d")));
    let (_exchange, routing_key) = exchange_and_routing_key(&routed);
    assert_eq!(&**routing_key, "a/b c:d.created");
}

#[test]
fn a_routing_key_that_is_not_utf8_is_poison() {
    let mut router = rabbitmq_router("exchange: x, routing_key: \"${tenant}\"").unwrap();
    let shape = shape(&[("id", TEXT), ("payload", TEXT), ("tenant", BYTEA)]);
    let row = event(&shape, [Some("e1"), Some("{}"), Some("\\xff")]);
    let poison = expect_poison(&mut router, row);
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: its routing key is not UTF-8");
}

#[test]
fn an_exchange_that_is_too_long_is_a_configuration_error() {
    let error = rabbitmq_router(&format!("exchange: {}", "x".repeat(256))).unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:3:21: this exchange is 256 bytes long; the AMQP limit is 255");
}

#[test]
fn a_column_that_only_a_routing_key_names_is_needed() {
    let router = rabbitmq_router("exchange: x, routing_key: \"${tenant}\"").unwrap();
    let shape = shape_of_text_columns(&["id", "payload", "tenant", "other"]);
    assert_eq!(router.columns_needed(&shape), ["id", "payload", "tenant"]);
    let error = router.check_columns(&shape_of_text_columns(&["id", "payload"])).unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:3:37: table `public.outbox` has no column `tenant`");
}

#[test]
fn destination_columns_exclude_header_columns_and_missing_columns() {
    let router = rabbitmq_router(
        r#"match: {event_type: paid}, exchange: "${aggregate_type}", routing_key: "${region}.${gone}",
           headers: {x: "${tenant}"}"#,
    );
    let shape =
        shape_of_text_columns(&["id", "aggregate_type", "type", "payload", "tenant", "region"]);
    let columns = router.unwrap().destination_columns(&shape);
    // The column `type` has the role `event_type`. `gone` does not exist, and only a header uses
    // `tenant`.
    assert_eq!(columns, ["type", "aggregate_type", "region"]);
}

#[test]
fn the_content_kind_follows_from_the_payload_column_type() {
    let mut router = rabbitmq_router("exchange: x").unwrap();
    let content = |router: &mut Router, oid, text| {
        let shape = shape(&[("id", TEXT), ("payload", oid)]);
        expect_routed(router, event(&shape, [Some("e1"), Some(text)])).content
    };
    for json in [types::JSON, types::JSONB] {
        assert_eq!(content(&mut router, json, "{}"), ContentKind::Json);
    }
    assert_eq!(content(&mut router, BYTEA, "\\x00"), ContentKind::Binary);
    assert_eq!(content(&mut router, TEXT, "{}"), ContentKind::Text);
}

#[test]
fn overriding_the_event_type_header_does_not_change_the_event_type() {
    let mut router = rabbitmq_router("exchange: x, headers: {eventType: other}").unwrap();
    let routed = expect_routed(&mut router, order_event(|_| {}));
    assert_eq!(routed.event_type(), Some(&b"created"[..]));
    assert_eq!(headers(&routed)[1], ("eventType", Some("other")));
    let routed = expect_routed(&mut router, order_event(|values| values[EVENT_TYPE] = None));
    assert_eq!(routed.event_type(), None);
}
