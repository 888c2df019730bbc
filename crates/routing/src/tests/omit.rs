//! Tests the route setting `omit`: which bytes it removes, that no form of a message has them, and
//! which settings are refused.

use pgoutbox_primitives::failure::Failure;
use proptest::test_runner::RngSeed;
use serde_json::Value as Json;

use super::*;

const CUSTOMER: &str = r#"{"email": "secret", "n": 1.10}"#;

/// Returns a router whose only route omits `payload.email`, and has these further `settings`.
fn omitting_email(settings: &str) -> Router {
    router(&format!("routes: [{{omit: payload.email, {settings}}}]"))
}

fn with_payload(payload: &str) -> OutboxEvent {
    order_event(|values| values[PAYLOAD] = Some(payload))
}

fn sent_value(router: &mut Router, payload: &str) -> String {
    as_utf8(expect_routed(router, with_payload(payload)).value.as_ref()).unwrap().to_owned()
}

#[test]
fn only_the_members_and_their_commas_are_removed() {
    let mut router = router("routes: [{omit: [payload.email, payload.items.to.phone]}]");
    for (payload, expected) in [
        (r#"{"z": 1.10, "email": "x", "a": 1e400}"#, r#"{"z": 1.10, "a": 1e400}"#),
        (r#" { "email" : {"a": [1]} , "b":2 } "#, r#" { "b":2 } "#),
        (r#"{"a": "\u00e9", "email": null}"#, r#"{"a": "\u00e9"}"#),
        (r#"{"email": 1, "email": 2}"#, "{}"),
        (r#"{"em\u0061il": 1, "a": 1, "a": 2, "email": 2}"#, r#"{"a": 1, "a": 2}"#),
        (r#"{"\ud800": "\ud800", "email": 1}"#, r#"{"\ud800": "\ud800"}"#),
        (r#"[{"email": 1}, 2, [[], {"email": 3, "b": 4}]]"#, r#"[{}, 2, [[], {"b": 4}]]"#),
        (
            r#"{"items": [{"to": {"phone": 1}}, {"to": "]"}], "items": {"to": [{"phone": 2}]}}"#,
            r#"{"items": [{"to": {}}, {"to": "]"}], "items": {"to": [{}]}}"#,
        ),
    ] {
        assert_eq!(sent_value(&mut router, payload), expected);
    }
    for other in [r#"{"Email": 1, "a": {"email": 2}, "phone": 3}"#, "null", "1.0", r#""email""#] {
        assert_eq!(sent_value(&mut router, other), other);
    }
}

#[test]
fn any_depth_of_nesting_is_handled() {
    const DEPTH: usize = 100_000;
    let deep_object = format!("{}1{}", r#"{"a":"#.repeat(DEPTH), "}".repeat(DEPTH));
    let in_arrays = |json: String| format!("{}{json}{}", "[".repeat(DEPTH), "]".repeat(DEPTH));
    let payload = in_arrays(format!(r#"{{"email":{deep_object},"a":{deep_object}}}"#));
    let expected = in_arrays(format!(r#"{{"a":{deep_object}}}"#));
    assert!(sent_value(&mut omitting_email(""), &payload) == expected);
}

#[test]
fn no_form_of_the_message_has_the_member() {
    for settings in [
        "value: {data: '${payload}'}",
        "value: {data: '${payload|json}', text: 'is ${payload}'}",
        "payload: '${payload|upper}'",
        "cloudevents: {source: /shop, mode: structured}",
        "converters: {value: json}",
        "converters: {value: json_with_schema, expand_payload: true}",
        "headers: {whole: '${payload}'}, headers_from: payload",
    ] {
        let routed = expect_routed(&mut omitting_email(settings), with_payload(CUSTOMER));
        let sent = format!("{:?} {:?}", routed.value, headers(&routed)).to_lowercase();
        assert!(sent.contains("1.1"), "{settings}: {sent}");
        assert!(!sent.contains("secret") && !sent.contains("email"), "{settings}: {sent}");
    }
}

#[test]
fn conditions_and_parking_get_the_whole_row() {
    let mut router = omitting_email("match: {payload.email: secret}");
    let routed = expect_routed(&mut router, with_payload(CUSTOMER));
    assert_eq!(as_utf8(routed.value.as_ref()), Some(r#"{"n": 1.10}"#));
    assert_eq!(routed.event.tuple, with_payload(CUSTOMER).tuple);
}

#[test]
fn a_dead_letter_lacks_the_member_and_is_never_sent_for_other_text() {
    let mut router = omitting_email("dead_letter: {topic: dead}");
    let cause = DeadLetterCause::new(&Failure::new(FailureClass::Poison, "rejected"), 1);
    let mut reroute = |payload| router.reroute(with_payload(payload), &transaction(), Some(&cause));

    let Routed::Deliver(letter) = reroute(CUSTOMER) else { panic!("no dead letter") };
    assert_eq!(letter.destination.name(), "dead");
    assert_eq!(as_utf8(letter.value.as_ref()), Some(r#"{"n": 1.10}"#));
    assert!(matches!(reroute("email=secret"), Routed::Undeliverable(_)));
}

#[test]
fn null_passes_and_text_that_is_not_json_is_undeliverable() {
    let mut router = omitting_email("");
    let null = order_event(|values| values[PAYLOAD] = None);
    assert_eq!(expect_routed(&mut router, null).value, None);
    for payload in ["", "secret", r#"{"email": "secret""#, r#"{} {"email": "secret"}"#, "[1,,2]"] {
        let poison = expect_poison(&mut router, with_payload(payload));
        assert_eq!(poison.code, "not_json");
        let reason = poison.reason.to_string();
        assert!(reason.contains("`payload` is not JSON at line 1") && !reason.contains("secret"));
    }

    let mut with_tombstones = omitting_email("empty_payload: tombstone");
    assert_eq!(expect_routed(&mut with_tombstones, with_payload(" ")).value, None);
}

#[test]
fn json_inside_a_string_is_not_sent_as_the_payload() {
    let encoded_twice = Json::from(CUSTOMER).to_string();
    let poison = expect_poison(&mut omitting_email(""), with_payload(&encoded_twice));
    insta::assert_snapshot!(poison.reason, @"table `public.outbox`: `payload` has a string in place of the object from which `omit` removes members");

    let mut router = router("routes: [{payload: '${payload.body}', omit: payload.body.email}]");
    assert_eq!(sent_value(&mut router, &format!(r#"{{"body": {CUSTOMER}}}"#)), r#"{"n": 1.10}"#);
    expect_poison(&mut router, with_payload(&format!(r#"{{"body": {encoded_twice}}}"#)));
}

#[test]
fn members_are_removed_from_several_columns_including_a_bytea() {
    let shape = shape(&[("id", TEXT), ("payload", BYTEA), ("meta", types::JSONB)]);
    let row = |payload: &[u8]| {
        let digits = hex::encode(payload);
        event(&shape, [Some("e1"), Some(&format!(r"\x{digits}")), Some(r#"{"ip": 1, "a": 2}"#)])
    };
    let mut router = router(
        "routes: [{topic: t, key: null, omit: [payload.email, meta.ip],
                   value: {p: '${payload|json}', m: '${meta}'}}]",
    );
    let routed = expect_routed(&mut router, row(CUSTOMER.as_bytes()));
    assert_eq!(as_utf8(routed.value.as_ref()), Some(r#"{"p":{"n": 1.10},"m":{"a": 2}}"#));
    assert_eq!(expect_poison(&mut router, row(b"{\"a\": \"\xff\"}")).code, "not_json");
}

#[test]
fn a_displayed_payload_lacks_what_any_route_of_its_table_omits() {
    let config = parse_config(
        "routes: [{match: {'@table': public.other}, omit: payload.n},
                  {match: {tenant: a}, omit: payload.email}, {omit: payload.phone}]",
    );
    let routes = config.unwrap().routes;
    let shown = |payload| {
        String::from_utf8(displayed_payload(&with_payload(payload), &routes).unwrap().into())
    };
    assert_eq!(shown(r#"{"email": 1, "n": 2, "phone": 3}"#).unwrap(), r#"{"n": 2}"#);
    assert_eq!(shown("secret").unwrap(), "(not shown, because `omit` cannot be applied to it)");
}

#[test]
fn a_path_that_would_remove_nothing_or_that_a_template_needs_is_refused() {
    for (route, expected) in [
        ("omit: email", "start it with `payload.`"),
        ("omit: payload", "start it with `payload.`"),
        ("omit: $.email", "start it with `payload.`"),
        ("omit: payload.email, payload: '${payload.body}'", "start it with `payload.body.`"),
        ("omit: '${payload.email}'", "write `payload.email`"),
        ("omit: 'payload.items[*].email'", "without indexes or wildcards"),
        ("omit: payload.items.0.email", "without indexes or wildcards"),
        ("omit: payload..email", "without indexes or wildcards"),
        ("omit: 'payload.a, payload.b'", "without indexes or wildcards"),
        ("omit: payload.a, key: '${payload.a}'", "also sends `payload.a`"),
        ("omit: payload.a, headers: {h: '${payload.a.b}'}", "also sends `payload.a.b`"),
        ("omit: payload.a.b, key: '${payload.a}'", "also sends `payload.a`"),
        ("omit: payload.a, dead_letter: {topic: '${payload.a}'}", "also sends `payload.a`"),
        ("omit: payload.a, key: '${\"payload\".a}'", "also sends `\"payload\".a`"),
    ] {
        let error = parse_config(&format!("routes: [{{{route}}}]")).unwrap_err().to_string();
        assert!(error.contains(expected), "{route}: {error}");
    }

    let by_column_name = "
source: {postgres: {url: x, tables: [{table: public.outbox, columns: {payload: content}}]}}
routes: [{omit: payload.a, key: '${content.a}'}]";
    let error = Config::parse(by_column_name, None, &|_variable| None).unwrap_err().to_string();
    assert!(error.contains("also sends `content.a`"), "{error}");
}

/// Returns member names from so small a set that paths often lead to something.
fn any_name() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&["a", "b", "é"][..])
}

/// Returns JSON with varied whitespace, repeated and escaped names, and punctuation in strings.
fn any_json() -> impl Strategy<Value = String> {
    let space = || prop::sample::select(&["", " ", "\n\t "][..]);
    let scalars = &["null", "true", "-1.10", "2e3", r#""""#, r#""a\"}],:{\\""#];
    let scalar = prop::sample::select(&scalars[..]).prop_map(str::to_owned);
    scalar.prop_recursive(5, 60, 5, move |value| {
        let padded = (space(), value, space()).prop_map(|(a, value, b)| format!("{a}{value}{b}"));
        let name = (any_name(), any::<bool>()).prop_map(|(name, is_escaped)| {
            let escape = |it: char| format!("\\u{:04x}", u32::from(it));
            if is_escaped { name.chars().map(escape).collect() } else { name.to_owned() }
        });
        let member = (space(), name, space(), padded.clone())
            .prop_map(|(a, name, b, value)| format!("{a}\"{name}\"{b}:{value}"));
        prop_oneof![
            1 => prop::collection::vec(padded, 0..4).prop_map(|it| format!("[{}]", it.join(","))),
            2 => prop::collection::vec(member, 0..5).prop_map(|it| format!("{{{}}}", it.join(","))),
        ]
    })
}

/// The reference implementation, which works on parsed values.
fn remove_path(value: &mut Json, path: &[&str]) {
    match (value, path) {
        (Json::Array(items), _) => {
            for item in items {
                remove_path(item, path);
            }
        }
        (Json::Object(members), [name]) => {
            members.remove(*name);
        }
        (Json::Object(members), [name, rest @ ..]) => {
            if let Some(member) = members.get_mut(*name) {
                remove_path(member, rest);
            }
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 500,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_result_equals_that_of_serde_json_and_has_only_original_bytes(
        payload in any_json(),
        paths in prop::collection::vec(prop::collection::vec(any_name(), 1..4), 1..4),
    ) {
        let omit = Vec::from_iter(paths.iter().map(|path| format!("payload.{}", path.join("."))));
        let mut router = router(&format!("routes: [{{omit: [{}]}}]", omit.join(", ")));
        let sent = sent_value(&mut router, &payload);

        let mut expected: Json = serde_json::from_str(&payload).unwrap();
        for path in &paths {
            remove_path(&mut expected, path);
        }
        prop_assert_eq!(serde_json::from_str::<Json>(&sent).unwrap(), expected);
        // Parsing loses digits and order, so check also that the text was only cut.
        let mut original = payload.bytes();
        prop_assert!(sent.bytes().all(|byte| original.any(|it| it == byte)), "{}", sent);
    }
}
