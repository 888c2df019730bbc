//! Tests how filters, regular expressions and `headers_from` build destination names and headers,
//! and routes that drop events.
//!
//! The route setting `headers_from` names a column with a JSON object, whose members become
//! headers.

use super::*;

#[test]
fn filters_apply_to_topics_keys_and_headers() {
    let mut router = router(
        r#"
routes:
  - topic: "${aggregate_type|lower}.${@table | upper}"
    key: ${aggregate_id|upper}
    headers: {written: "${created_at|epoch_ms}", at: "at ${created_at|epoch_us}"}
"#,
    );
    let names = ["id", "aggregate_type", "aggregate_id", "payload"].map(|name| (name, TEXT));
    let shape = shape(&[&names[..], &[("created_at", types::TIMESTAMPTZ)]].concat());
    let mut route = |created_at| {
        let row = [Some("e1"), Some("Order"), Some("o-7"), Some("{}"), created_at];
        router.route(event(&shape, row), &transaction())
    };

    let Routed::Deliver(routed) = route(Some("2026-11-30 09:05:00.00025+00")) else { panic!() };
    assert_eq!(routed.destination.name(), "order.PUBLIC.OUTBOX");
    assert_eq!(as_utf8(routed.key.as_ref()), Some("O-7"));
    // There is no `eventType` header, because this shape has no column for the event type. The
    // numbers are the time above in milliseconds and in microseconds since 1970.
    let expected = [
        ("id", Some("e1")),
        ("written", Some("1796029500000")),
        ("at", Some("at 1796029500000250")),
    ];
    assert_eq!(headers(&routed), expected);

    let Routed::Deliver(null) = route(None) else { panic!() };
    assert_eq!(headers(&null)[1..], [("written", None), ("at", None)]);

    let Routed::Undeliverable(failed) = route(Some("infinity")) else { panic!() };
    insta::assert_snapshot!(failed.reason, @"table `public.outbox`: `created_at` is not valid input for the filter `|epoch_ms`");
    insta::assert_snapshot!(failed.reason.known_fix().unwrap(), @"remove `|epoch_ms` from `created_at` in the route, or route the event elsewhere");
}

#[test]
fn an_unknown_filter_is_reported_with_a_suggestion() {
    let error = parse_config("routes: [{topic: 'a.${tenant|lowr}'}]").unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:2:21: unknown filter `lowr`, did you mean `lower`?");
}

#[test]
fn a_regular_expression_rewrites_the_topic_name() {
    let event_with = |aggregate_type, tenant| {
        order_event(|values| {
            values[AGGREGATE_TYPE] = Some(aggregate_type);
            values[TENANT] = tenant;
        })
    };
    // `from` is the text that the regular expression rewrites, by default the aggregate type. Text
    // that does not match is used unchanged.
    let mut router = router(
        r#"
routes:
  - match: {tenant: t1}
    topic: {regex: "(?<kind>.*)Event", replace: "events.${kind}"}
  - match: {tenant: t2}
    topic: {from: "${aggregate_type|lower}", regex: "(.*)event", replace: "$1s"}
  - topic: ${aggregate_type}
"#,
    );
    // The second pass takes the names from the router's cache.
    for _ in 0..2 {
        for (aggregate_type, tenant, topic) in [
            ("OrderEvent", "t1", "events.Order"),
            ("Order", "t1", "Order"),
            ("OrderEvent", "t2", "orders"),
            ("OrderEvent", "t3", "OrderEvent"),
        ] {
            let routed = expect_routed(&mut router, event_with(aggregate_type, Some(tenant)));
            assert_eq!(routed.destination.name(), topic);
        }
    }
    let illegal = expect_poison(&mut router, event_with("a/bEvent", Some("t1")));
    insta::assert_snapshot!(illegal.reason, @"table `public.outbox`: `events.a/b` is not a legal topic name");
}

#[test]
fn a_regular_expression_rewrites_the_exchange_and_routing_key() {
    // The event type is split at its dot. Capture group 1 is the exchange, and group 2 the routing
    // key.
    let name_from_group =
        |group| format!("{{from: '${{event_type}}', regex: '(.*)[.](.*)', replace: ${group}}}");
    let route = format!("exchange: {}, routing_key: {}", name_from_group(1), name_from_group(2));
    let mut router = rabbitmq_router(&route).unwrap();
    let routed =
        expect_routed(&mut router, order_event(|values| values[EVENT_TYPE] = Some("orders.paid")));
    let (exchange_name, routing_key) = exchange_and_routing_key(&routed);
    assert_eq!((&**exchange_name, &**routing_key), ("orders", "paid"));
}

#[test]
fn a_default_header_can_be_left_out() {
    let mut router = router("routes: [{headers: {eventType: null, tenant: '${tenant}'}}]");
    let routed = expect_routed(&mut router, order_event(|_| {}));
    assert_eq!(headers(&routed), [("id", Some("e1")), ("tenant", Some("t1"))]);
}

#[test]
fn headers_from_can_decode_each_value_from_base64() {
    let mut router = router("routes: [{headers_from: 'tenant|from_base64'}]");
    let with_headers = |json: &'static str| order_event(|values| values[TENANT] = Some(json));
    let routed = expect_routed(&mut router, with_headers(r#"{"a": "ZXU=", "b": null}"#));
    assert_eq!(headers(&routed)[2..], [("a", Some("eu")), ("b", None)]);
    assert_eq!(expect_poison(&mut router, with_headers(r#"{"a": "?"}"#)).code, "unfiltered");
}

#[test]
fn headers_from_adds_a_header_for_each_json_member() {
    // The sample row's spare text column `tenant` holds the JSON object here.
    let mut router = router("routes: [{headers: {source: shop}, headers_from: tenant}]");
    let mut route =
        |json| router.route(order_event(|values| values[TENANT] = json), &transaction());
    let json = r#" {"trace": "a\"b", "n": 12345678901234567890.10, "gone": null, "list": [1, {}],
        "yes": true, "source": "mine", "id": 7} "#;
    let Routed::Deliver(routed) = route(Some(json)) else { panic!() };
    // The members follow the route's headers, sorted by name. `source` and `id` are ignored,
    // because the route sets them.
    let expected = [
        ("id", Some("e1")),
        ("eventType", Some("created")),
        ("source", Some("shop")),
        ("gone", None),
        ("list", Some("[1, {}]")),
        ("n", Some("12345678901234567890.10")),
        ("trace", Some("a\"b")),
        ("yes", Some("true")),
    ];
    assert_eq!(headers(&routed), expected, "a route's own headers stay");

    // A column without members leaves only `id`, `eventType` and `source`.
    for no_members in [None, Some("null"), Some("{}"), Some("[]"), Some(" [ ] ")] {
        let Routed::Deliver(routed) = route(no_members) else { panic!() };
        assert_eq!(headers(&routed).len(), 3);
    }

    // The column must be an object with valid Unicode, no zero byte in a name, and at most 256
    // headers in all.
    let too_many: Vec<String> = (0..300).map(|number| format!("\"{number}\": 1")).collect();
    let too_many = format!("{{{}}}", too_many.join(", "));
    for wrong in ["", "[1]", "[]x", "7", r#"{"a": "\ud800"}"#, r#"{"a\u0000": 1}"#, &too_many] {
        let Routed::Undeliverable(failed) = route(Some(wrong)) else { panic!("{wrong}") };
        assert_eq!(
            failed.reason.to_string(),
            "table `public.outbox`: `tenant` is not a JSON object of valid headers, or gives the event more than 256 headers"
        );
    }
}

#[test]
fn a_missing_headers_from_column_fails_the_check_but_not_the_event() {
    let mut router = router("routes: [{headers_from: more}]");
    // The row has no column `more`, so it gets only the two default headers.
    assert_eq!(headers(&expect_routed(&mut router, order_event(|_| {}))).len(), 2);
    let error = router.check_columns(&standard_shape()).unwrap_err();
    insta::assert_snapshot!(error, @"pgoutbox.yaml:2:25: table `public.outbox` has no column `more`");
}

#[test]
fn a_drop_route_drops_only_the_events_that_it_matches() {
    let routes = "routes: [{match: {tenant: t1}, drop: true}, {topic: a}]";
    let mut router = router(routes);
    let mut route =
        |tenant| router.route(order_event(|values| values[TENANT] = Some(tenant)), &transaction());
    assert!(matches!(route("t1"), Routed::Dropped(..)));
    assert!(matches!(route("t2"), Routed::Deliver(_)));
}
