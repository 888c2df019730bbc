//! Tests JSON Schema validation: its messages, references, formats and limits.
//!
//! In messages, `$` is the root of the payload, and `a#` is the root of the schema document named
//! `a`.

mod differential;

use serde_json::{Value, json};

use super::*;

/// Compiles pairs of a name and a text. The first is the root schema, and the others are its
/// references.
fn compile(documents: &[(&str, &str)]) -> Result<JsonSchema, String> {
    let mut texts = SchemaTexts::default();
    documents.iter().try_for_each(|(name, text)| texts.add(name, text))?;
    let checks_formats = true;
    JsonSchema::compile(&texts, checks_formats)
}

#[test]
fn a_violation_names_the_path_and_the_rule_but_not_the_value() {
    let order = r#"{"required": ["to"], "additionalProperties": false, "properties": {"to": {"items": {"$ref": "mail.json"}}}}"#;
    let schema =
        compile(&[("s/order.json", order), ("s/mail.json", r#"{"format": "email"}"#)]).unwrap();
    schema.validate(br#"{"to": ["a@example.com"]}"#).unwrap();
    for (payload, reason) in [
        (r#"{"to": ["a@example.com", "secret"]}"#, "`$.to[1]` fails `format` of `s/mail.json#`"),
        ("{}", "`$.to` fails `required`"),
        (r#"{"to": [], "a\nb": "secret"}"#, r#"`$["a\nb"]` fails `additionalProperties`"#),
        ("secret", "`$` is not valid JSON"),
    ] {
        assert_eq!(schema.validate(payload.as_bytes()).unwrap_err().to_string(), reason);
    }
}

#[test]
fn a_reference_resolves_only_to_a_listed_document() {
    let file = concat!(
        "file://",
        env!("CARGO_MANIFEST_DIR"),
        "/../config/src/json_schema/pgoutbox.schema.json"
    );
    for url in [file, "http://127.0.0.1:1/a.json", "../a.json"] {
        let error = compile(&[("a", &format!(r#"{{"$ref": "{url}"}}"#))]).unwrap_err();
        assert!(error.contains("never fetches"), "{error}");
    }

    // A listed document is found by its name or by its `$id`. Both documents accept only null, so
    // the rejection of the payload `1` shows that the reference has resolved.
    let root = ("a", r#"{"$id": "https://example.com/s/a", "$ref": "b"}"#);
    for other in [
        ("b", r#"{"type": "null"}"#),
        ("x", r#"{"$id": "https://example.com/s/b", "type": "null"}"#),
    ] {
        assert!(compile(&[root, other]).unwrap().validate(b"1").is_err());
    }
}

fn validate_against(schema: Value, payload: Value) -> Result<(), Violation> {
    compile(&[("a", &schema.to_string())]).unwrap().validate(payload.to_string().as_bytes())
}

#[test]
fn a_deep_recursive_union_is_validated_even_if_finding_the_error_path_takes_too_long() {
    // Each of the three branches accepts one `op` from 0 to 2, so a payload whose innermost `op` is
    // 3 is invalid.
    let branch =
        |op| json!({"properties": {"arg": {"$ref": "#"}, "op": {"minimum": op, "maximum": op}}});
    let validate_nested = |depth, innermost_op| {
        let payload =
            (0..depth).fold(json!({"op": innermost_op}), |inner, _| json!({"arg": inner, "op": 2}));
        validate_against(json!({"oneOf": [branch(0), branch(1), branch(2)]}), payload)
    };
    let valid_op = 0;
    let invalid_op = 3;
    validate_nested(/* depth */ 60, valid_op).unwrap();
    // The search for the error's path visits all three branches at each level, so at depth 60 it
    // runs out of steps.
    for (depth, reason) in [(1, "`$` fails `oneOf` of `a#`"), (60, "too many steps to find")] {
        let error = validate_nested(depth, invalid_op).unwrap_err();
        assert!(!error.is_inconclusive && error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn a_union_reports_the_error_of_the_only_branch_that_accepts_the_json_type() {
    let address = json!({"type": "object", "properties": {"zip": {"type": "integer"}}});
    let schema = json!({"properties": {"to": {"anyOf": [address, {"type": "null"}]}}});
    let reason = |payload| validate_against(schema.clone(), payload).unwrap_err().to_string();
    assert!(reason(json!({"to": {"zip": "x"}})).starts_with("`$.to.zip` fails `type`"));
    assert!(reason(json!({"to": 1})).starts_with("`$.to` fails `anyOf`"));
}

#[test]
fn backtracking_is_limited_per_string_and_per_payload() {
    // An ordinary pattern with lookbehind works.
    let price = json!({"pattern": r"(?<!-)\b[0-9]+$"});
    validate_against(price.clone(), json!("EUR 19")).unwrap();
    assert_eq!(
        validate_against(price, json!("-19")).unwrap_err().to_string(),
        "`$` fails `pattern` of `a#`"
    );

    // This pattern never matches, and takes exponential time to fail. One short string is within
    // the budget. A long string or many short ones exceed it, whether they are values or member
    // names.
    let pattern = r"^(a|aa)+\1(?<!a)$";
    let text = |length| "a".repeat(length);
    let not_matching = json!({"items": {"not": {"pattern": pattern}}});
    validate_against(not_matching.clone(), json!([text(16)])).unwrap();
    for (schema, payload) in [
        (&not_matching, json!([text(100)])),
        (&not_matching, json!(vec![text(16); 10_000])),
        (
            &json!({"items": {"propertyNames": {"not": {"pattern": pattern}}}}),
            json!(vec![json!({text(16): 1}); 10_000]),
        ),
        (&json!({"patternProperties": {pattern: false}}), json!({text(100): 1})),
    ] {
        assert!(validate_against(schema.clone(), payload).unwrap_err().is_inconclusive);
    }
}

/// A pattern whose lookaround needs backtracking, and which takes exponential time to reject a
/// name.
const SNAKE_CASE: &str = "^(?!_)([a-z]+_?)+(?<!_)$";

#[test]
fn a_member_name_that_reaches_the_backtrack_limit_is_inconclusive_under_every_keyword() {
    // `SNAKE_CASE` fails only at the final `!`, and then tries every way to split the name.
    let name = "customer_shipping_address_line!";
    for rule in [
        json!({"propertyNames": {"pattern": SNAKE_CASE}}),
        json!({"propertyNames": {"not": {"pattern": SNAKE_CASE}}}),
        json!({"patternProperties": {SNAKE_CASE: false}}),
        json!({"patternProperties": {SNAKE_CASE: true}, "additionalProperties": false}),
        json!({"patternProperties": {SNAKE_CASE: true}, "unevaluatedProperties": false}),
        json!({"properties": {name: true}, "patternProperties": {SNAKE_CASE: false}, "additionalProperties": false}),
    ] {
        for schema in [
            json!({"not": rule}),
            json!({"if": rule, "then": false}),
            json!({"if": rule, "else": false}),
            json!({"oneOf": [rule, true]}),
            json!({"anyOf": [rule, {"type": "null"}]}),
            json!({"$ref": "#/$defs/rule", "$defs": {"rule": rule}}),
            rule,
        ] {
            let result = validate_against(schema.clone(), json!({name: 1}));
            let is_inconclusive = result.as_ref().is_err_and(|error| error.is_inconclusive);
            assert!(is_inconclusive, "{schema}: {result:?}");
        }
    }
}

#[test]
fn ordinary_member_names_are_checked_within_the_budget() {
    let schema = json!({"items": {"propertyNames": {"pattern": SNAKE_CASE}}});
    let objects = vec![json!({"id": 1, "shipping_address": 1}); 1000];
    validate_against(schema.clone(), json!(objects)).unwrap();

    let error = validate_against(schema, json!([{"a": 1, "ab!": 1}])).unwrap_err();
    assert!(error.to_string().starts_with("`$[0]` fails `propertyNames`"), "{error}");
}

#[test]
fn formats_apply_in_every_draft_unless_they_are_off() {
    let mut texts = SchemaTexts::default();
    // Draft 7 predates the format `uuid`. The payload "?" is neither a UUID nor Base64, but
    // `contentEncoding` is never checked.
    let schema = r#"{"$schema": "http://json-schema.org/draft-07/schema#", "format": "uuid", "contentEncoding": "base64"}"#;
    texts.add("Event Schemas/é.json", schema).unwrap();
    let verdict =
        |checks_formats| JsonSchema::compile(&texts, checks_formats).unwrap().validate(br#""?""#);
    assert_eq!(
        verdict(/* checks_formats */ true).unwrap_err().to_string(),
        "`$` fails `format` of `Event Schemas/é.json#`"
    );
    verdict(/* checks_formats */ false).unwrap();
    // A valid URI template passes the check of its format.
    validate_against(json!({"format": "uri-template"}), json!("/orders{/id}{?page,size}")).unwrap();
}

#[test]
fn an_unused_definition_may_refer_to_an_unlisted_document() {
    validate_against(json!({"$defs": {"unused": {"$ref": "https://example.com/b#/c"}}}), json!(1))
        .unwrap();
}

#[test]
fn multiple_of_uses_decimal_arithmetic() {
    // `double` is not a format of JSON Schema, and does not make the arithmetic binary.
    let multiple_of = |divisor: &str| {
        compile(&[("a", &format!(r#"{{"format": "double", "multipleOf": {divisor}}}"#))])
    };
    let cents = multiple_of("0.01").unwrap();
    let nickels = multiple_of("0.05").unwrap();
    // Try every price from -0.00 to -19.99, with up to 19 trailing zeros.
    for (n, zeros) in (0..2000).zip((0..20).cycle()) {
        let price = format!("-{}.{:02}{}", n / 100, n % 100, "0".repeat(zeros));
        assert!(cents.validate(price.as_bytes()).is_ok(), "{price}");
        assert_eq!(nickels.validate(price.as_bytes()).is_ok(), n % 5 == 0, "{price}");
    }
    assert!(cents.validate(b"0.30000000000000004").is_err());
    let error = cents.validate(b"19.991").unwrap_err().to_string();
    assert_eq!(error, "`$` fails `multipleOf` of `a#`");
    let even = multiple_of("2").unwrap();
    // The first value is 2^53 + 1, which a double would round to an even number. `multipleOf`
    // ignores strings.
    let verdicts =
        ["9007199254740993", "1e300", r#""a""#].map(|it| even.validate(it.as_bytes()).is_ok());
    assert_eq!(verdicts, [false, true, true]);
    assert!(multiple_of("0").is_err());
}

#[test]
fn formats_accept_what_common_libraries_write() {
    // The valid duration omits its zero months and minutes, and the valid host name ends with a
    // dot.
    for (format, valid, invalid) in
        [("duration", "P1Y2DT1H2S", "PT1HS"), ("hostname", "example.com.", "example.com..")]
    {
        let schema = compile(&[("a", &format!(r#"{{"format": "{format}"}}"#))]).unwrap();
        let accepts = |text| schema.validate(format!("\"{text}\"").as_bytes()).is_ok();
        assert_eq!([accepts(valid), accepts(invalid)], [true, false], "{format}");
    }
}

#[test]
fn a_pattern_may_repeat_a_large_class() {
    let schema = compile(&[("a", r#"{"pattern": "^\\p{L}{1,255}$"}"#)]).unwrap();
    let accepts =
        |length| schema.validate(format!("\"{}\"", "é".repeat(length)).as_bytes()).is_ok();
    assert_eq!([accepts(255), accepts(256)], [true, false]);
    let error = compile(&[("a", r#"{"pattern": "("}"#)]).unwrap_err();
    assert!(error.starts_with("at `/pattern`: a `pattern` is invalid"), "{error}");
}

#[test]
fn nesting_and_size_are_limited() {
    let schema = compile(&[("a", r##"{"items": {"$ref": "#"}}"##)]).unwrap();
    let nested = |depth| schema.validate(("[".repeat(depth) + &"]".repeat(depth)).as_bytes());
    // A payload may have `MAX_DEPTH` levels, and a schema `MAX_SCHEMA_BYTES` of text.
    nested(64).unwrap();
    for depth in [65, 100_000] {
        assert!(nested(depth).unwrap_err().to_string().contains("64 levels"));
    }
    assert!(compile(&[("a", &" ".repeat(2 << 20))]).unwrap_err().contains("1 MiB"));
}

#[test]
fn a_union_with_too_many_errors_is_reported_without_its_branch() {
    let lines =
        json!({"anyOf": [{"type": "array", "items": {"type": "string"}}, {"type": "null"}]});
    let schema = json!({"additionalProperties": lines});
    let reason = |name: &str, lines: Vec<Value>| {
        let violation = validate_against(schema.clone(), json!({name: lines})).unwrap_err();
        assert!(!violation.is_inconclusive);
        violation.to_string()
    };

    let mut one_wrong = vec![json!("a line"); 30_000];
    one_wrong.push(json!(1));
    assert!(reason("a", one_wrong).starts_with("`$.a[30000]` fails `type`"));
    assert!(reason("a", vec![json!(1); 30_000]).starts_with("`$.a` fails `anyOf`"));
    // Each error has a copy of its path, so a long name leaves room for fewer.
    assert!(reason(&"a".repeat(100_000), vec![json!(1); 100]).contains("fails `anyOf`"));
}

#[test]
fn a_repeated_member_hides_excessive_nesting() {
    let payload = format!(r#"{{"a": {}{}, "a": 1}}"#, "[".repeat(100), "]".repeat(100));
    compile(&[("a", "{}")]).unwrap().validate(payload.as_bytes()).unwrap();
}

/// Returns distinct patterns that compile to about 10 MiB each.
fn large_patterns(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!(r"^\p{{L}}{{1,200}}{n}$"))
}

#[test]
fn the_patterns_that_a_schema_uses_have_a_total_limit() {
    let compile = |schema: Value| compile(&[("a", &schema.to_string())]);
    let rules = Value::from_iter(large_patterns(400).map(|it| json!({"pattern": it})));
    let names = Value::from_iter(large_patterns(400).map(|it| (it, true)));
    for schema in [
        json!({"allOf": rules}),
        json!({"patternProperties": names, "additionalProperties": false}),
        json!({"patternProperties": names, "unevaluatedProperties": false}),
    ] {
        let error = compile(schema).unwrap_err();
        assert!(error.starts_with("its patterns need more than 2048 MiB"), "{error}");
    }

    let unused = compile(json!({"$defs": {"unused": {"allOf": rules}}})).unwrap();
    assert_eq!(unused.warning(), None);
}

#[test]
fn distinct_large_patterns_cause_a_warning() {
    let mut memory = pattern_memory::PatternMemory::default();
    for pattern in large_patterns(1).flat_map(|it| vec![it; 20]) {
        memory.add(&pattern).unwrap();
    }
    assert_eq!(memory.warning(), None);
    for pattern in large_patterns(20) {
        memory.add(&pattern).unwrap();
    }
    assert!(memory.warning().unwrap().starts_with("its patterns need at least"));
}

#[test]
fn only_patterns_that_compile_to_much_memory_are_estimated_as_large() {
    for (pattern, is_large) in [
        (r"^\p{L}{1,50}1$", true),
        (r"^(?!a)\p{L}{1,50}1$", true),
        (r"^(\p{L}{1,8}-){1,8}$", true),
        (r"^\p{L}{1,255}$", false),
        (r"^(?=a)\p{L}{1,255}$", false),
        (r"^1\p{L}{1,20}$", false),
        (r"1\p{L}{1,200}", false),
        (r"^[\w.]{1,200}1$", false),
        (r"^((?!a)\p{L}){1,200}1$", false),
    ] {
        assert_eq!(pattern_memory::estimate_bytes(pattern) > 100_000, is_large, "{pattern}");
    }
}
