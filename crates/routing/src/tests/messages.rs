//! Tests how a route builds a message's value, timestamp, partition and CloudEvents attributes.
//!
//! Most tests route one row, and choose the type and value of two of its columns: `payload`, and an
//! extra column `x`. The column `gone` never exists. The row commits at the LSN `16/B374D848` and
//! at 2026-11-30T09:05:00.000250Z, which is 1,796,029,500 s in Unix time. Every message starts with
//! the two default headers, `id` and `eventType`.
//!
//! A route's `value` setting is a template for JSON that is sent in place of the payload. The
//! filter `text` embeds a value as a JSON string, `json` embeds it without quotes, and `epoch_ms`
//! converts a timestamp to Unix milliseconds.

use pgoutbox_outbox::types::{BOOL, FLOAT8, INT8, JSONB, NUMERIC, TIMESTAMPTZ};

use super::*;

/// A column's type OID and its value, where `None` is NULL.
type TypedValue<'a> = (u32, Option<&'a str>);

/// A NULL in a text column. Tests also pass it for whichever of `payload` and `x` they do not use.
const NULL_TEXT: TypedValue<'static> = (TEXT, None);

/// Routes a row with these values in the columns `payload` and `x`. `route` has the YAML settings
/// of the only route.
fn route_row(route: &str, payload: TypedValue<'_>, x: TypedValue<'_>) -> Routed {
    let (payload_type, payload_value) = payload;
    let (x_type, x_value) = x;
    let names = ["id", "aggregate_type", "aggregate_id", "event_type"].map(|name| (name, TEXT));
    let shape = shape(&[&names[..], &[("payload", payload_type), ("x", x_type)]].concat());
    let row = [Some("e1"), Some("order"), Some("o-7"), Some("Paid"), payload_value, x_value];
    router(&format!("routes: [{{topic: t, {route}}}]")).route(event(&shape, row), &transaction())
}

#[track_caller]
fn routed_message(route: &str, payload: TypedValue<'_>, x: TypedValue<'_>) -> RoutedEvent {
    match route_row(route, payload, x) {
        Routed::Deliver(routed) => routed,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn routing_error(route: &str, payload: TypedValue<'_>, x: TypedValue<'_>) -> String {
    match route_row(route, payload, x) {
        Routed::Undeliverable(event) => event.reason.to_string(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn message_value(route: &str, payload: TypedValue<'_>, x: TypedValue<'_>) -> String {
    as_utf8(routed_message(route, payload, x).value.as_ref()).unwrap().to_owned()
}

#[test]
fn a_column_keeps_its_type_in_json() {
    let json = |type_oid, text| message_value("value: {x: '${x}'}", NULL_TEXT, (type_oid, text));
    for (type_oid, text, expected) in [
        (BOOL, "t", "true"),
        (BOOL, "f", "false"),
        (INT8, "-9223372036854775808", "-9223372036854775808"),
        (NUMERIC, "18446744073709551623.10", "18446744073709551623.10"),
        (FLOAT8, "1e+300", "1e+300"),
        (FLOAT8, "-Infinity", r#""-Infinity""#),
        (NUMERIC, "NaN", r#""NaN""#),
        // JSON is copied without being parsed, so a duplicate name and the spelling of numbers are
        // kept.
        (JSONB, r#"{"n": 1.10, "n": [null, 1E400]}"#, r#"{"n": 1.10, "n": [null, 1E400]}"#),
        // Binary data becomes Base64.
        (BYTEA, "\\x00ff41", r#""AP9B""#),
        (TIMESTAMPTZ, "2026-01-02 01:04:05+00", r#""2026-01-02T01:04:05.000000Z""#),
        (TEXT, "7", r#""7""#),
        (TEXT, "say \"ä\"\n", r#""say \"ä\"\n""#),
    ] {
        assert_eq!(json(type_oid, Some(text)), format!(r#"{{"x":{expected}}}"#));
        assert_eq!(json(type_oid, None), r#"{"x":null}"#);
    }
}

#[test]
fn a_json_value_can_nest_objects_templates_and_the_payload() {
    let route = r#"value: {payload: "${payload}", "a\"b": {kind: "<${event_type}>", none: "<${x}>", lsn: "${@lsn}"}, old: "${gone}", string: "${payload|text}", at: "${@commit_time|epoch_ms}"}"#;
    let json = message_value(route, (JSONB, Some(r#"{"a": 1}"#)), NULL_TEXT);
    // `none` is null because `x` is NULL, and `old` is left out because its column does not exist.
    insta::assert_snapshot!(json, @r#"{"payload":{"a": 1},"a\"b":{"kind":"<Paid>","none":null,"lsn":"16/B374D848"},"string":"{\"a\": 1}","at":1796029500000}"#);
    // With a `value` setting, the content is JSON even if the payload is binary.
    let routed = routed_message("value: {}", (BYTEA, Some("\\x00")), NULL_TEXT);
    assert_eq!((as_utf8(routed.value.as_ref()), routed.content), (Some("{}"), ContentKind::Json));
}

#[test]
fn the_text_and_json_filters_choose_how_the_payload_is_embedded() {
    let string = |payload| message_value("value: '${payload|text}'", (JSONB, payload), NULL_TEXT);
    assert_eq!(string(Some(r#"{"a": 1}"#)), r#""{\"a\": 1}""#);
    assert_eq!(string(None), "null");

    // A `value` setting that names a missing column is an error, and does not fall back to the
    // payload.
    let reason = routing_error("value: '${gone}'", (TEXT, Some("x")), NULL_TEXT);
    assert_eq!(
        reason, "table `public.outbox` has no column `gone`",
        "not the payload in its place"
    );

    let expanded = "value: {p: '${payload|json}'}";
    assert_eq!(message_value(expanded, (TEXT, Some("[1, 2.0]")), NULL_TEXT), r#"{"p":[1, 2.0]}"#);
    insta::assert_snapshot!(routing_error(expanded, (TEXT, Some("{")), NULL_TEXT), @"table `public.outbox`: `payload` is not valid input for the filter `|json`");
}

#[test]
fn a_lone_json_member_keeps_its_type_and_its_text() {
    let members = [
        "5",
        "1.10",
        "123456789012345678901234567890.000000000000000000001",
        "1e999",
        "true",
        "null",
        r#""123""#,
        r#""a\"b\u00e4""#,
        "[1, 2]",
        r#"{"a": null}"#,
    ];
    for member in members {
        let payload = format!(r#"{{"v": {member} }}"#);
        for payload_type in [JSONB, TEXT] {
            let column = (payload_type, Some(payload.as_str()));
            let envelope = message_value("value: {v: '${payload.v}'}", column, NULL_TEXT);
            assert_eq!(envelope, format!(r#"{{"v":{member}}}"#));
            assert_eq!(message_value("value: '${payload.v}'", column, NULL_TEXT), member);
        }
    }
}

#[test]
fn the_text_filter_or_other_text_makes_a_json_member_a_string() {
    let route = "value: {a: '${payload.n|text}', b: '${payload.s|text}', c: 'n=${payload.n}', \
                 d: '${payload.absent}'}";
    let json = message_value(route, (JSONB, Some(r#"{"n": 5, "s": "x"}"#)), NULL_TEXT);
    assert_eq!(json, r#"{"a":"5","b":"x","c":"n=5","d":null}"#);
}

#[test]
fn a_blank_payload_becomes_a_tombstone_only_if_configured() {
    // A tombstone replaces each kind of value: the payload, a JSON template and a CloudEvent.
    for route in ["headers: {a: b}", "value: {p: '${payload}'}", STRUCTURED_CLOUDEVENTS] {
        let tombstone = format!("{route}, empty_payload: tombstone");
        for payload in [None, Some(""), Some(" \t\n ")] {
            let routed = routed_message(&tombstone, (TEXT, payload), NULL_TEXT);
            assert_eq!(
                (routed.value, as_utf8(routed.key.as_ref())),
                (None, Some("o-7")),
                "{route}"
            );
            assert!(!routed.headers.values.is_empty());
        }
        // A binary payload is blank only if it is NULL, and not if it is empty.
        for not_blank in [(TEXT, Some("{}")), (TEXT, Some("null")), (BYTEA, Some("\\x"))] {
            assert!(
                routed_message(&tombstone, not_blank, NULL_TEXT).value.is_some(),
                "{not_blank:?}"
            );
        }
    }

    // Without `empty_payload`, a blank payload is sent unchanged. The setting `key` is an arbitrary
    // filler.
    assert_eq!(message_value("key: k", (TEXT, Some(" ")), NULL_TEXT), " ");
}

#[test]
fn the_timestamp_comes_from_the_commit_a_column_or_the_broker() {
    let commit = transaction().commit_time_micros;
    let micros = |route: &str, x| routed_message(route, NULL_TEXT, x).timestamp_micros;
    assert_eq!(micros("timestamp: commit", NULL_TEXT), Some(commit));
    assert_eq!(micros("timestamp: broker", NULL_TEXT), None);

    // The commit time replaces a value that is NULL, infinite, or not after the Unix epoch.
    let column = "timestamp: {column: x}";
    for (time, expected) in [
        (Some("2026-11-30 09:05:01.00025+00"), 1_796_029_501_000_250),
        (None, commit),
        (Some("infinity"), commit),
        (Some("1969-07-20 20:17:40+00"), commit),
        (Some("1970-01-01 00:00:00+00"), commit),
    ] {
        assert_eq!(micros(column, (TIMESTAMPTZ, time)), Some(expected), "{time:?}");
    }

    for (unit, number) in [
        ("s", "1796029500"),
        ("ms", "1796029500000"),
        ("us", "1796029500000000"),
        ("ns", "1796029500000000999"),
    ] {
        let column = format!("timestamp: {{column: x, unit: {unit}}}");
        assert_eq!(micros(&column, (INT8, Some(number))), Some(1_796_029_500_000_000), "{unit}");
    }

    // The commit time is also used for a row that was written before the timestamp column was
    // added.
    let old = routed_message("timestamp: {column: gone}", NULL_TEXT, NULL_TEXT);
    assert_eq!(old.timestamp_micros, Some(commit), "a row from before the column");
}

#[test]
fn the_column_check_rejects_an_unsuitable_timestamp_column() {
    let check = |unit_setting: &str, type_oid| {
        let shape = shape(&[("id", TEXT), ("payload", TEXT), ("x", type_oid)]);
        // The topic and key are constants, because their defaults need columns that this shape
        // lacks.
        let router = router(&format!(
            "routes: [{{topic: t, key: k, timestamp: {{column: x{unit_setting}}}}}]"
        ));
        router.check_columns(&shape).map_err(|error| error.to_string())
    };
    assert_eq!(check("", TIMESTAMPTZ), Ok(()));
    assert_eq!(check(", unit: ms", INT8), Ok(()));
    // OIDs from 16,384 are user-defined. Such a type is accepted, because it may be a domain over a
    // timestamp.
    let user_defined_type = 20_000;
    assert_eq!(check("", user_defined_type), Ok(()), "perhaps a domain");
    // `pgoutbox.yaml:2:49` is the location of `x` in the configuration that `router` builds.
    insta::assert_snapshot!(check("", INT8).unwrap_err(), @"pgoutbox.yaml:2:49: column `x` of table `public.outbox` is numeric: specify its Unix time unit, as in `unit: ms`");
    insta::assert_snapshot!(check(", unit: s", TIMESTAMPTZ).unwrap_err(), @"pgoutbox.yaml:2:49: column `x` of table `public.outbox` is not numeric: remove `unit`");
    insta::assert_snapshot!(check("", TEXT).unwrap_err(), @"pgoutbox.yaml:2:49: column `x` of table `public.outbox` is not a timestamp: its type must be `timestamptz`, `timestamp` or `bigint`");
}

#[test]
fn the_partition_column_must_be_null_or_a_valid_partition_number() {
    let partition = |x| routed_message("partition: x", NULL_TEXT, (INT8, x)).partition;
    assert_eq!((partition(Some("7")), partition(None)), (Some(7), None));
    for wrong in ["-1", "2147483648", "x", ""] {
        let reason = routing_error("partition: x", NULL_TEXT, (TEXT, Some(wrong)));
        assert_eq!(reason, "table `public.outbox`: `x` is not a valid partition number");
    }
}

#[test]
fn a_trace_context_is_passed_through_or_left_out() {
    let context = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let route = "headers: {traceparent: '${x|traceparent}'}";
    // The filter `traceparent` extracts the W3C trace context, which is stored here as a line of
    // Java properties.
    let stored = format!("traceparent={context}\n");
    let routed = routed_message(route, NULL_TEXT, (TEXT, Some(&stored)));
    assert_eq!(headers(&routed).last(), Some(&("traceparent", Some(context))));
    // Without a context, only the two default headers remain.
    for null_or_empty in [None, Some("")] {
        assert_eq!(headers(&routed_message(route, NULL_TEXT, (TEXT, null_or_empty))).len(), 2);
    }
}

// The route settings for the two CloudEvents modes. Binary mode is the default. The extension `old`
// never appears in a message, because its column does not exist.
const BINARY_CLOUDEVENTS: &str =
    "cloudevents: {source: /shop, extensions: {tenant: '${x}', old: '${gone}'}}";
const STRUCTURED_CLOUDEVENTS: &str =
    "cloudevents: {mode: structured, source: /shop, extensions: {tenant: '${x}'}}";

#[test]
fn a_binary_cloudevent_has_its_attributes_in_headers() {
    let routed = routed_message(BINARY_CLOUDEVENTS, (JSONB, Some("{}")), (TEXT, Some("acme")));
    assert_eq!(as_utf8(routed.value.as_ref()), Some("{}"));
    assert_eq!(
        headers(&routed)[2..],
        [
            ("content-type", Some("application/json")),
            ("ce_specversion", Some("1.0")),
            ("ce_id", Some("e1")),
            ("ce_source", Some("/shop")),
            ("ce_type", Some("Paid")),
            ("ce_subject", Some("o-7")),
            ("ce_tenant", Some("acme")),
            ("ce_time", Some("2026-11-30T09:05:00.000250Z")),
        ]
    );

    let without_tenant = routed_message(BINARY_CLOUDEVENTS, (TEXT, Some("")), NULL_TEXT);
    assert!(headers(&without_tenant).iter().all(|(name, _)| *name != "ce_tenant"));
    let avro = "cloudevents: {source: /shop, datacontenttype: application/avro}";
    assert_eq!(routed_message(avro, (BYTEA, None), NULL_TEXT).content_type(), b"application/avro");
}

#[test]
fn the_content_type_header_is_recognized_in_any_letter_case() {
    // This is one byte more than the 255 that fit into AMQP's `content-type` property.
    let too_long = format!("a/{}", "b".repeat(254));
    let from_value = "headers: {Content-Type: '${x}'}";
    for (route, x, expected) in [
        (from_value, Some("a/b; charset=utf-8"), "a/b; charset=utf-8"),
        ("headers_from: x", Some(r#"{"CONTENT-TYPE": "a/b"}"#), "a/b"),
        // The lowercase name takes precedence. Among other spellings, `headers` takes precedence
        // over `headers_from`.
        ("headers: {Content-Type: a/b, content-type: c/d}", None, "c/d"),
        (
            "headers: {Content-Type: a/b}, headers_from: x",
            Some(r#"{"CONTENT-TYPE": "c/d"}"#),
            "a/b",
        ),
        // A value that is no media type is ignored, so the payload's own type applies.
        (from_value, None, "text/plain"),
        (from_value, Some(""), "text/plain"),
        (from_value, Some(r#""a/b""#), "text/plain"),
        (from_value, Some(too_long.as_str()), "text/plain"),
    ] {
        let routed = routed_message(route, (TEXT, Some("{}")), (TEXT, x));
        assert_eq!(routed.content_type(), expected.as_bytes(), "{route} with {x:?}");
    }
}

#[test]
fn a_payload_that_is_decoded_from_base64_is_binary() {
    let route = "payload: '${payload|from_base64}'";
    let routed = routed_message(route, (TEXT, Some("AP9B")), NULL_TEXT);
    assert_eq!(routed.value.as_deref(), Some(&b"\x00\xffA"[..]));
    assert_eq!(routed.content_type(), b"application/octet-stream");
}

#[test]
fn a_structured_cloudevent_is_one_json_object() {
    let json = |payload| message_value(STRUCTURED_CLOUDEVENTS, payload, NULL_TEXT);
    let begin = r#"{"specversion":"1.0","id":"e1","source":"/shop","type":"Paid","subject":"o-7","time":"2026-11-30T09:05:00.000250Z","datacontenttype":"#;
    for (payload, end) in [
        ((JSONB, Some(r#"{"n": 1.10}"#)), r#""application/json","data":{"n": 1.10}}"#),
        ((JSONB, Some("null")), r#""application/json","data":null}"#),
        ((TEXT, Some("a\"b")), r#""text/plain","data":"a\"b"}"#),
        ((BYTEA, Some("\\x00ff41")), r#""application/octet-stream","data_base64":"AP9B"}"#),
        ((JSONB, None), r#""application/json"}"#),
    ] {
        assert_eq!(json(payload), format!("{begin}{end}"));
    }
    let routed = routed_message(STRUCTURED_CLOUDEVENTS, (TEXT, Some("x")), NULL_TEXT);
    assert_eq!(routed.content_type(), b"application/cloudevents+json; charset=UTF-8");

    // With a JSON content type, a text payload is embedded as JSON, and must be valid.
    let json_route =
        "cloudevents: {mode: structured, source: /s, datacontenttype: application/vnd.a+json}";
    assert!(
        message_value(json_route, (TEXT, Some("[1.0]")), NULL_TEXT).ends_with(r#""data":[1.0]}"#)
    );
    insta::assert_snapshot!(routing_error(json_route, (TEXT, Some("x")), NULL_TEXT), @"table `public.outbox`: `payload` is not JSON at line 1, column 1");

    // The route's `value` replaces the payload as the data.
    let route_with_value = format!("value: {{a: '${{x}}'}}, {STRUCTURED_CLOUDEVENTS}");
    assert!(
        message_value(&route_with_value, NULL_TEXT, (INT8, Some("7")))
            .ends_with(r#""data":{"a":7}}"#)
    );
}

#[test]
fn an_empty_required_cloudevents_attribute_makes_the_event_undeliverable() {
    let route = "cloudevents: {source: /shop, type: '${x}'}";
    for null_or_empty in [None, Some("")] {
        insta::allow_duplicates! {
            insta::assert_snapshot!(routing_error(route, NULL_TEXT, (TEXT, null_or_empty)), @"table `public.outbox`: the required CloudEvents attribute `type` is empty");
        }
    }
}

#[test]
fn invalid_message_settings_are_configuration_errors() {
    // Each error starts with a line and column. `parse_config` puts the routes on line 2 of a file
    // named `pgoutbox.yaml`.
    for (route, expected) in [
        (
            "partition: '${p}'",
            "2:32: `routes[0].partition` takes a column name, not a placeholder: write `p`",
        ),
        ("partition: '@xid'", "2:32: `routes[0].partition` must be the name of a column"),
        (
            "timestamp: created_at",
            "2:32: `routes[0].timestamp` must be `auto`, `commit`, `broker` or `{column: NAME}`",
        ),
        (
            "timestamp: {column: x, unit: h}",
            "2:50: `routes[0].timestamp.unit` must be `s`, `ms`, `us` or `ns`",
        ),
        (
            "empty_payload: tombstones",
            "2:36: unknown value of `routes[0].empty_payload` `tombstones`, did you mean `tombstone`?",
        ),
        ("value: [a]", "2:28: `routes[0].value` must be a single value, not a list"),
        (
            "cloudevents: {source: s, mode: structured}, schema: {registry: 'http://r', subject: s}",
            "2:73: `routes[0].schema` cannot be combined with `cloudevents: {mode: structured}`, whose value must be plain JSON",
        ),
        ("cloudevents: {}", "2:34: `routes[0].cloudevents.source` is missing"),
        (
            "cloudevents: {source: s, extensions: {Tenant: a}}",
            "2:59: `Tenant` is not a valid CloudEvents attribute name: use only lower-case letters and digits",
        ),
        (
            "cloudevents: {source: s, extensions: {time: a}}",
            "2:59: `time` is a core attribute, not an extension",
        ),
    ] {
        let error = parse_config(&format!("routes: [{{topic: t, {route}}}]")).unwrap_err();
        assert_eq!(error.to_string(), format!("pgoutbox.yaml:{expected}"));
    }
}
