//! Tests what the router provides for events that are not delivered: their rejection policy, their
//! dead letter, and the details that are needed to hold or park them.

use pgoutbox_config::RejectionPolicy;
use pgoutbox_outbox::{LogicalMessage, LogicalMessages};
use pgoutbox_primitives::failure::Failure;

use super::*;
use crate::DeadLetterCause;

/// One route for each [`RejectionPolicy`]: halt, drop, park (the default) and dead letter.
///
/// The last route matches the unchanged sample row. It sets `pgoutbox-code` to show that a dead
/// letter's own header of that name replaces it.
const ROUTES: &str = "
routes:
  - match: {event_type: halts}
    topic: a
    refused: halt
  - match: {event_type: drops}
    topic: b
    refused: drop
  - match: {event_type: waits}
    topic: c
  - match: {tenant: t1}
    topic: 'orders.${tenant}'
    headers: {pgoutbox-code: x}
    dead_letter: {topic: '${tenant}.dead'}
";

#[test]
fn each_route_has_its_own_rejection_policy() {
    let mut router = router(ROUTES);
    let mut policy_for = |event_type| {
        let route =
            expect_routed(&mut router, order_event(|values| values[EVENT_TYPE] = Some(event_type)))
                .route;
        format!("{:?}", router.rejection_policy(Some(route)))
    };
    assert_eq!(["halts", "drops", "waits"].map(&mut policy_for), ["Halt", "Drop", "Park"]);
    // Any other event type reaches the last route, whose policy has a dead-letter topic.
    assert!(policy_for("else").starts_with("DeadLetter(Some(Topic"));
}

#[test]
fn on_unmatched_sets_the_policy_for_events_without_a_route() {
    let unmatched = || order_event(|values| values[TENANT] = None);
    for (on_unmatched, expected) in [("park", "Park"), ("halt", "Halt")] {
        let mut router = router(&format!("on_unmatched: {on_unmatched}{ROUTES}"));
        let event = expect_poison(&mut router, unmatched());
        assert_eq!((event.code, event.route, event.sink), ("unmatched", None, None));
        assert_eq!(format!("{:?}", router.rejection_policy(event.route)), expected);
    }
}

#[test]
fn an_undeliverable_event_keeps_its_route_destination_and_ordering_key() {
    // The route reads its partition number from `tenant`. The value `t1` is not a number, which
    // makes the event poison.
    let mut router = router("routes: [{topic: '${event_type}', partition: tenant}]");
    let row = order_event(|_| {});
    let poison = expect_poison(&mut router, row.clone());
    assert_eq!(poison.code, "no_partition");
    assert_eq!((poison.route, poison.sink), (Some(RouteIndex(0)), Some(SinkIndex(0))));
    assert_eq!(poison.destination, "created");
    assert_eq!(poison.event.tuple, row.tuple);
    // `has_unknown_key` is only for an event whose key cannot be read at all.
    assert!(poison.ordering_key.is_some() && !poison.has_unknown_key);
}

#[test]
fn a_dropped_event_needs_no_id() {
    let without_id = || order_event(|values| values[ID] = None);
    let mut dropping_router = router("routes: [{match: {tenant: t1}, drop: true}, {topic: a}]");
    assert!(matches!(dropping_router.route(without_id(), &transaction()), Routed::Dropped(..)));
    let mut dropping_router = router("on_unmatched: drop\nroutes: [{match: {tenant: t9}}]");
    assert!(matches!(dropping_router.route(without_id(), &transaction()), Routed::Unmatched(_)));
}

#[test]
fn a_dead_letter_is_the_same_message_with_the_reason() {
    let mut router = router(ROUTES);
    let event = expect_routed(&mut router, order_event(|_| {}));
    let failure = Failure::new(FailureClass::Poison, "too large").code("MSG_SIZE_TOO_LARGE");
    let attempts = 3;
    let dead = router.dead_letter(&event, &DeadLetterCause::new(&failure, attempts)).unwrap();
    assert_eq!(dead.destination.name(), "t1.dead");
    assert_eq!((&dead.id, &dead.key, &dead.value), (&event.id, &event.key, &event.value));
    assert_eq!(
        headers(&dead),
        [
            ("id", Some("e1")),
            ("eventType", Some("created")),
            ("pgoutbox-reason", Some("too large (MSG_SIZE_TOO_LARGE)")),
            ("pgoutbox-code", Some("MSG_SIZE_TOO_LARGE")),
            ("pgoutbox-target", Some("orders.t1")),
            ("pgoutbox-lsn", Some("16/B374D848")),
            ("pgoutbox-attempts", Some("3")),
        ]
    );

    // A dead letter has no ordering key, so no later event waits for it. If it is rejected too, it
    // is not sent anywhere else: the policy `DeadLetter(None)` keeps it in the table of parked
    // events.
    assert_eq!(dead.ordering_key, None, "its key goes on without it");
    assert!(matches!(router.rejection_policy(Some(dead.route)), RejectionPolicy::DeadLetter(None)));
    assert!(
        router.dead_letter(&dead, &DeadLetterCause::new(&failure, /* attempts */ 1)).is_none(),
        "there is no second one"
    );
}

fn any_cause() -> DeadLetterCause {
    let attempts = 1;
    DeadLetterCause::new(&Failure::transient("no"), attempts)
}

#[test]
fn no_dead_letter_is_built_if_its_topic_needs_a_null_column() {
    let mut router = router("routes: [{topic: a, dead_letter: {topic: '${tenant}'}}]");
    let event = expect_routed(&mut router, order_event(|values| values[TENANT] = None));
    assert!(router.dead_letter(&event, &any_cause()).is_none());
}

#[test]
fn a_dead_letter_for_rabbitmq_keeps_its_routing_key() {
    let destination_for = |dead_letter: &str| {
        let text = format!(
            "source: {{postgres: {{url: x, slot: s}}}}\nsinks: {{a: {{rabbitmq: {{url: amqp://h}}}}}}\n\
             routes: [{{exchange: a, routing_key: '${{event_type}}', dead_letter: {dead_letter}}}]"
        );
        let config_path = None;
        let mut router =
            Router::new(&Config::parse(&text, config_path, &|_env_variable| None).unwrap());
        let event = expect_routed(&mut router, order_event(|_| {}));
        let dead = router.dead_letter(&event, &any_cause()).unwrap();
        dead.destination.name().into_owned()
    };
    assert_eq!(destination_for("{exchange: dead}"), "exchange dead, routing key created");
    let queue = destination_for("{exchange: '', routing_key: dead}");
    assert_eq!(queue, "default exchange, routing key dead");
}

#[test]
fn hashing_the_key_parts_gives_the_routed_ordering_key() {
    // `expected` lists the values that form the row's ordering key, or is `None` if the row has no
    // key.
    let check = |router: &mut Router, row: OutboxEvent, expected: Option<&[Option<&str>]>| {
        let parts = router.key_parts(&row, &transaction());
        let texts: Option<Vec<_>> =
            parts.as_ref().map(|parts| parts.iter().map(|part| as_utf8(part.as_ref())).collect());
        assert_eq!(texts.as_deref(), expected);
        let hash = parts.map(|parts| ordering_hash("public", "outbox", &parts));
        assert_eq!(expect_routed(router, row).ordering_key, hash);
    };

    // By default, the key is the aggregate type and ID. The type may be NULL, but without an ID
    // there is no key.
    let mut by_aggregate = router("routes: [{topic: a}]");
    check(&mut by_aggregate, order_event(|_| {}), Some(&[Some("order"), Some("o-7")]));
    check(
        &mut by_aggregate,
        order_event(|values| values[AGGREGATE_TYPE] = None),
        Some(&[None, Some("o-7")]),
    );
    check(&mut by_aggregate, order_event(|values| values[AGGREGATE_ID] = None), None);

    // `order_by` names the columns that form the key instead.
    let tables = "tables: [{table: public.outbox, order_by: [tenant, event_type]}]";
    let text = format!("source: {{postgres: {{url: x, {tables}}}}}");
    let config_path = None;
    let mut by_columns =
        Router::new(&Config::parse(&text, config_path, &|_env_variable| None).unwrap());
    check(
        &mut by_columns,
        order_event(|values| values[TENANT] = None),
        Some(&[None, Some("created")]),
    );
}

/// An event from `pg_logical_emit_message` has its aggregate and payload in a JSON object. This
/// message's content is not JSON.
#[test]
fn an_unreadable_logical_message_has_an_unknown_ordering_key() {
    let text = "source: {postgres: {url: x, messages: [{prefix: shop}]}}";
    let config_path = None;
    let config = Config::parse(text, config_path, &|_env_variable| None).unwrap();
    let message = LogicalMessage {
        is_transactional: true,
        lsn: Lsn::new(7),
        prefix: bytes::Bytes::from_static(b"shop"),
        // `Err` would mean that the source has discarded the content for its size.
        content: Ok(bytes::Bytes::from_static(b"no object")),
    };
    let row = LogicalMessages::new(&config.source.postgres().unwrap().messages)
        .decode(&message, &transaction());
    let mut router = Router::new(&config);
    let row = row.unwrap();
    // The key is unknown, so the list of parts is empty. That stands for all keys of the messages
    // with this prefix.
    assert_eq!(router.key_parts(&row, &transaction()), Some(Vec::new()));
    let poison = expect_poison(&mut router, row);
    assert_eq!(
        (poison.code, poison.ordering_key, poison.has_unknown_key),
        ("no_payload", None, true)
    );
}

#[test]
fn a_key_in_a_payload_that_cannot_be_read_is_unknown() {
    let tables = "tables: [{table: public.outbox, order_by: [payload.cust]}]";
    let text = format!("source: {{postgres: {{url: x, {tables}}}}}");
    let config_path = None;
    let mut router =
        Router::new(&Config::parse(&text, config_path, &|_env_variable| None).unwrap());
    let mut reason_for = |payload: Value<'static>| {
        let mut values = [Value::Text(b"a"); 6];
        values[PAYLOAD] = payload;
        let row = OutboxEvent { shape: standard_shape(), tuple: Tuple::from_values(values) };
        assert_eq!(router.key_parts(&row, &transaction()), Some(Vec::new()));
        let poison = expect_poison(&mut router, row);
        assert!(poison.has_unknown_key);
        poison.reason.to_string()
    };

    for (payload, position) in [
        ("{\"cust\": 1,\n \"n\": NaN}", "at line 2, column 7"),
        ("\u{feff}{\"cust\": 1}", "at line 1, column 1"),
        (r#"{"cust": "\ud800"}"#, "at line 1, column"),
    ] {
        let reason = reason_for(Value::Text(payload.as_bytes()));
        assert!(reason.contains(&format!("`payload` is not JSON {position}")), "{reason}");
    }
    assert!(reason_for(Value::Omitted(100_000_000)).contains("max_event_size"));
}

/// A deep copy lets an event stay in memory without keeping the source's whole read buffer alive.
#[test]
fn a_deep_copy_has_equal_values_in_another_buffer() {
    let row = order_event(|_| {});
    let copy = row.deep_copy();
    assert_eq!(copy.tuple, row.tuple);
    let address = |row: &OutboxEvent| match row.tuple.value(0) {
        Some(Value::Text(text)) => text.as_ptr(),
        other => panic!("{other:?}"),
    };
    assert_ne!(address(&copy), address(&row));
}
