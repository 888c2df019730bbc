//! Checks on random payloads and schemas that validating a [`Tape`] gives the same result as
//! validating a [`Value`].
//!
//! The generators draw from few scalars and names, each in several spellings, so that equal values
//! and repeated members are common.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::compile;
use crate::json::tape::{Content, Tape, TapeValue};

/// Numbers around the limits of exact doubles and of 64-bit integers, and the other literals.
const LITERALS: &str = "null true false 0 -0 0.0 -0.0 1e-400 1 1.0 1e0 10E-1 -1 -1.0 2 0.5 19.99 \
    9007199254740992 9007199254740993 9007199254740992.0 9223372036854775808 9223372036854775808.0 \
    -9223372036854775808 -9223372036854775809 18446744073709551615 18446744073709551616 1e300 2e300";
const STRINGS: &str =
    r#""" "a" "\u0061" "b" "aa" "é" "\u00e9" "😀" "\ud83d\ude00" "\n" "\u0000" "/" "\/" "[{,:""#;
/// Texts that the parser must reject as a value.
const MALFORMED: &str = r#"1e400 01 "\ud800" "\x" [1,] {"a"} 1} nul"#;

fn pick(choices: &'static str, rng: &mut SmallRng) -> &'static str {
    Vec::from_iter(choices.split_whitespace()).choose(rng).unwrap()
}

/// Returns JSON text that is nested at most `depth` levels deep.
fn random_json(depth: u32, rng: &mut SmallRng) -> String {
    // The reference checks `uniqueItems` in another way for long arrays.
    let max_len = if depth == 1 && rng.random_ratio(1, 8) { 20 } else { 4 };
    let len = rng.random_range(0..=max_len);
    match rng.random_range(if depth == 0 { 0..2 } else { 0..6 }) {
        0 => pick(LITERALS, rng).to_owned(),
        1 => pick(STRINGS, rng).to_owned(),
        2 | 3 => {
            let items = Vec::from_iter((0..len).map(|_| random_json(depth - 1, rng)));
            format!("[{}]", items.join(", "))
        }
        _ => {
            let member = |_| format!("{}:{}", pick(STRINGS, rng), random_json(depth - 1, rng));
            format!("{{{}}}", Vec::from_iter((0..len).map(member)).join(","))
        }
    }
}

fn random_value(depth: u32, rng: &mut SmallRng) -> Value {
    serde_json::from_str(&random_json(depth, rng)).unwrap()
}

/// Returns a schema whose subschemas are nested at most `depth` levels deep.
fn random_schema(depth: u32, rng: &mut SmallRng) -> Value {
    let name: String = serde_json::from_str(pick(STRINGS, rng)).unwrap();
    let count = rng.random_range(0..3);
    if depth == 0 {
        return match rng.random_range(0..12) {
            0 => json!({"type": pick("null boolean integer number string array object", rng)}),
            1 => json!({"const": random_value(count, rng)}),
            2 => json!({"enum": Vec::from_iter((0..20).map(|_| random_value(count, rng)))}),
            3 | 4 => json!({"uniqueItems": true}),
            5 => json!({"required": [name]}),
            6 => {
                json!({pick("minProperties maxProperties minItems maxItems minLength maxLength", rng): count})
            }
            7 => json!({pick("minimum exclusiveMaximum", rng): 9_007_199_254_740_993_u64}),
            8 => json!({"multipleOf": 2}),
            9 => json!({"pattern": pick("^a é$ ^(?!a).", rng)}),
            10 => json!({"dependentRequired": {name: ["a"]}}),
            _ => json!(rng.random::<bool>()),
        };
    }
    let first = random_schema(depth - 1, rng);
    let second = random_schema(rng.random_range(0..depth), rng);
    match rng.random_range(0..7) {
        0 => json!({pick("items contains not propertyNames additionalProperties", rng): first}),
        1 => json!({pick("allOf anyOf oneOf", rng): [first, second]}),
        2 => {
            json!({"properties": {name: first}, pick("additionalProperties unevaluatedProperties", rng): second})
        }
        3 => json!({"patternProperties": {"^a": first}, "additionalProperties": second}),
        4 => json!({"prefixItems": [first], pick("items unevaluatedItems", rng): second}),
        5 => json!({"if": first, "then": second}),
        _ => {
            json!({"allOf": [first], "items": {"$ref": "#"}, "additionalProperties": {"$ref": "#"}})
        }
    }
}

/// Writes `value` as `serde_json` writes a [`Value`], and checks that each member can be looked up.
fn to_text(value: TapeValue<'_>) -> String {
    match value.content() {
        Content::Null => "null".to_owned(),
        Content::Boolean(value) => value.to_string(),
        Content::Number(number) => number.to_string(),
        Content::String(text) => json!(text).to_string(),
        Content::Array(items) => format!("[{}]", Vec::from_iter(items.map(to_text)).join(",")),
        Content::Object(members) => {
            let texts = members.clone().map(|(name, value)| {
                assert_eq!(members.get(name).unwrap().address(), value.address());
                format!("{}:{}", json!(name), to_text(value))
            });
            format!("{{{}}}", Vec::from_iter(texts).join(","))
        }
    }
}

#[test]
fn a_tape_has_the_content_and_order_of_a_value() {
    for seed in 0..2000 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut text = random_json(3, rng);
        if rng.random_ratio(1, 10) {
            text = format!(r#"{{"a": {}, "a": {text}}}"#, pick(MALFORMED, rng));
        }
        let expected = serde_json::from_str::<Value>(&text).ok().map(|it| it.to_string());
        let actual = Tape::parse(&text).ok().map(|tape| to_text(tape.root()));
        assert_eq!(actual, expected, "seed {seed}: {text}");
    }
}

#[test]
fn a_tape_gets_the_same_verdict_as_a_value() {
    let mut valid_count = 0;
    for seed in 0..400 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let schema = random_schema(rng.random_range(0..4), rng);
        let ours = compile(&[("a", &schema.to_string())]).unwrap();
        let reference = jsonschema::validator_for(&schema).unwrap();
        for _ in 0..50 {
            let text = random_json(rng.random_range(0..4), rng);
            let is_valid = reference.is_valid(&serde_json::from_str(&text).unwrap());
            let result = ours.validate(text.as_bytes());
            assert_eq!(result.is_ok(), is_valid, "seed {seed}: {text} against {schema}");
            valid_count += usize::from(is_valid);
        }
    }
    assert!((4000..18_000).contains(&valid_count), "one verdict is rare: {valid_count} are valid");
}

#[test]
fn every_pair_of_scalars_is_equal_exactly_if_the_values_are() {
    let unique = compile(&[("a", r#"{"uniqueItems": true}"#)]).unwrap();
    let scalars = || LITERALS.split_whitespace().chain(STRINGS.split_whitespace());
    let parse = |text| serde_json::from_str::<Value>(text).unwrap();
    for left in scalars() {
        let constant = compile(&[("a", &format!(r#"{{"const": {{"a": [{left}]}}}}"#))]).unwrap();
        for right in scalars() {
            let are_equal = jsonschema::json::cmp::equal(&parse(left), &parse(right));
            let pair = format!(r#"[{{"a": [{left}], "b": 1}}, 0, {{"b": 1, "a": [{right}]}}]"#);
            assert_eq!(unique.validate(pair.as_bytes()).is_err(), are_equal, "{pair}");
            let object = format!(r#"{{"a": [{right}]}}"#);
            assert_eq!(constant.validate(object.as_bytes()).is_ok(), are_equal, "{pair}");
        }
    }
}
