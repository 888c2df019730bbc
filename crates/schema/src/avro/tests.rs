//! Tests the compilation, encoding, decoding and resolution of Avro schemas. One test checks the
//! encoder against the decoder of `apache-avro`, with which it shares no code.
//!
//! In expected bytes, Avro's zigzag encoding doubles every non-negative integer, length and union
//! branch index.

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value as Avro;
use base64::Engine as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;

/// Compiles the first document as the schema, with the others as its references.
fn compile(documents: &[Value]) -> Result<AvroSchema, String> {
    let mut texts = SchemaTexts::default();
    documents.iter().try_for_each(|it| texts.add("test", &it.to_string()))?;
    AvroSchema::compile(&texts)
}

impl AvroSchema {
    /// Encodes `json` without a prefix, and without skipping any of its members.
    fn encode(&self, json: &[u8]) -> Result<Vec<u8>, Violation> {
        self.encode_json(&[], json, OptionalMembers::default())
    }
}

/// Encodes `json` and decodes it again. Returns the resulting JSON, or the violation's message if
/// encoding fails.
fn round_trip(schema: Value, json: &str) -> String {
    let schema = compile(&[schema]).unwrap();
    match schema.encode(json.as_bytes()) {
        Ok(data) => schema.decode(&data).unwrap(),
        Err(violation) => violation.to_string(),
    }
}

fn record(name: &str, fields: Value) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

/// Returns the schema of the logical type `name` over the type `base`. Only a decimal uses the
/// precision and scale.
fn logical(base: &str, name: &str) -> Value {
    json!({"type": base, "logicalType": name, "precision": 21, "scale": 2})
}

/// Returns a random schema, a random value of it as JSON, and that value as `apache-avro` must
/// decode it.
///
/// The schema depends only on `seed` and the nesting `depth`, and the value on `rng`. Calls with
/// the same seed thus give different values of one schema.
fn generate(seed: u64, depth: u32, rng: &mut SmallRng) -> (Value, Value, Avro) {
    let mut schema_rng = SmallRng::seed_from_u64(seed);
    let name = format!("n{seed}");
    let inner_seed = schema_rng.random();
    // The random shift gives numbers of every encoded length.
    let long = rng.random::<i64>() >> rng.random_range(0..64);
    let text: String = (0..rng.random_range(0..5))
        .map(|_| if rng.random() { rng.random() } else { rng.random_range('\0'..'z') })
        .collect();
    let base64 = |bytes: &[u8]| json!(base64::prelude::BASE64_STANDARD.encode(bytes));

    // The cases below 12 are scalars, and the others contain further values. The root is never a
    // scalar, and nesting ends at depth 4.
    let cases = match depth {
        0 => 12..17,
        1..4 => 0..17,
        _ => 0..12,
    };
    match schema_rng.random_range(cases) {
        0 => (json!("boolean"), json!(long > 0), Avro::Boolean(long > 0)),
        1 => (json!("int"), json!(long as i32), Avro::Int(long as i32)),
        2 => (json!("long"), json!(long), Avro::Long(long)),
        3 => (json!("float"), json!(long as f32 / 7.0), Avro::Float(long as f32 / 7.0)),
        4 => (json!("double"), json!(long as f64 / 7.0), Avro::Double(long as f64 / 7.0)),
        5 => (json!("string"), json!(text), Avro::String(text)),
        6 => (json!("bytes"), base64(text.as_bytes()), Avro::Bytes(text.into())),
        7 => (
            json!({"type": "fixed", "name": name, "size": 8}),
            base64(&long.to_be_bytes()),
            Avro::Fixed(8, long.to_be_bytes().into()),
        ),
        8 => (
            json!({"type": "enum", "name": name, "symbols": ["A", "B"]}),
            json!("B"),
            Avro::Enum(1, "B".into()),
        ),
        9 => {
            let mut schema =
                logical(if schema_rng.random() { "bytes" } else { "fixed" }, "decimal");
            // Only a `fixed` uses the name and the size. Ten bytes are enough for the precision of
            // 21 digits.
            schema["name"] = json!(name);
            schema["size"] = json!(10);
            // Avro stores `long` as the unscaled value, so at scale 2 the number is `long` / 100.
            let text = format!(
                "{}{}.{:02}",
                if long < 0 { "-" } else { "" },
                long.unsigned_abs() / 100,
                long.unsigned_abs() % 100
            );
            (
                schema,
                json!(text),
                Avro::Decimal(apache_avro::Decimal::new(long.to_be_bytes()).unwrap()),
            )
        }
        10 => {
            let uuid = uuid::Uuid::from_u128(rng.random());
            let schema = json!({"type": if schema_rng.random() { "string" } else { "fixed" }, "logicalType": "uuid", "name": name, "size": 16});
            (schema, json!(uuid.to_string()), Avro::Uuid(uuid))
        }
        11 => {
            // The shift keeps the time within about 70 years of 1970.
            let time = pgoutbox_primitives::timestamp::Timestamp::from_micros(long >> 12);
            (
                logical("long", "timestamp-micros"),
                json!(time.to_string()),
                Avro::TimestampMicros(long >> 12),
            )
        }
        kind @ (12 | 13) => {
            let (schema, ..) = generate(inner_seed, depth + 1, rng);
            let (json, avro): (Vec<_>, Vec<_>) = (0..rng.random_range(0..4))
                .map(|_| generate(inner_seed, depth + 1, rng))
                .map(|(_schema, json, avro)| (json, avro))
                .unzip();
            let keys = || (0..).map(|n| format!("{text}{n}"));
            match kind {
                12 => (json!({"type": "array", "items": schema}), json.into(), Avro::Array(avro)),
                _ => (
                    json!({"type": "map", "values": schema}),
                    keys().zip(json).collect(),
                    Avro::Map(keys().zip(avro).collect()),
                ),
            }
        }
        14 => match (generate(inner_seed, depth + 1, rng), rng.random_range(0..3)) {
            // A union may contain neither a union nor a second `boolean`, so such a type is
            // returned by itself.
            ((schema, json, avro), _) if schema.is_array() || schema == "boolean" => {
                (schema, json, avro)
            }
            ((schema, ..), 0) => {
                (json!(["null", schema, "boolean"]), json!(null), Avro::Union(0, Avro::Null.into()))
            }
            ((schema, ..), 1) => (
                json!(["null", schema, "boolean"]),
                json!(true),
                Avro::Union(2, Avro::Boolean(true).into()),
            ),
            ((schema, json, avro), _) => {
                (json!(["null", schema, "boolean"]), json, Avro::Union(1, avro.into()))
            }
        },
        // This is a record whose fields are not in sorted order. The JSON omits `z`, whose default
        // is the byte 255.
        _ => {
            let mut fields = vec![json!({"name": "z", "type": "bytes", "default": "ÿ"})];
            let mut json = json!({});
            let mut avro = vec![("z".to_owned(), Avro::Bytes(vec![255]))];
            for name in ["c", "aa", "b"] {
                let (field_schema, field_json, field_avro) =
                    generate(schema_rng.random(), depth + 1, rng);
                fields.push(json!({"name": name, "type": field_schema}));
                json[name] = field_json;
                avro.push((name.to_owned(), field_avro));
            }
            (record(&name, fields.into()), json, Avro::Record(avro))
        }
    }
}

#[test]
fn an_independent_decoder_reads_random_values_of_random_schemas() {
    for seed in 0..2000 {
        // Inverting the seed makes the values independent of the schema.
        let mut value_rng = SmallRng::seed_from_u64(!seed);
        let (schema, json, expected) = generate(seed, /* depth */ 0, &mut value_rng);
        let theirs = apache_avro::Schema::parse_str(&schema.to_string()).unwrap();
        let ours = compile(&[schema]).unwrap();
        let data = ours.encode(format!("{json:#}").as_bytes()).unwrap();
        let mut rest = &data[..];
        let decoded =
            GenericDatumReader::builder(&theirs).build().unwrap().read_value(&mut rest).unwrap();
        assert_eq!((decoded, rest.len()), (expected, 0), "seed {seed}: {json}");
        assert_eq!(
            ours.encode(ours.decode(&data).unwrap().as_bytes()).unwrap(),
            data,
            "seed {seed}"
        );
    }
}

#[test]
fn member_order_and_spelling_do_not_change_the_bytes() {
    let schema = compile(&[json!({"type": "map", "values": "int"})]).unwrap();
    for json in [r#"{"a":1,"b":2}"#, r#" {"\u0062": 2.0, "a": 1e0} "#] {
        // The bytes are the arbitrary prefix 9, the entry count, each key with its length and
        // value, and the end marker.
        assert_eq!(
            schema.encode_json(&[9], json.as_bytes(), OptionalMembers::default()).unwrap(),
            [9, 4, 2, b'a', 2, 2, b'b', 4, 0]
        );
    }
}

#[test]
fn dates_and_times_count_whole_units() {
    for (base, name, text, count) in [
        ("int", "date", "1969-12-30", -2),
        ("int", "time-millis", "00:00:01.5", 1500),
        ("long", "timestamp-millis", "1970-01-01T02:00:00.001999+02:00", 1),
        ("long", "local-timestamp-nanos", "1970-01-01 00:00:01", 1_000_000_000),
    ] {
        let no_prefix = &[];
        let data = compile(&[logical(base, name)])
            .unwrap()
            .encode_text(no_prefix, text.as_bytes())
            .unwrap();
        assert_eq!(binary::read_long(&mut &data[..]), Some(count), "{name}");
    }
}

#[test]
fn a_decimal_is_never_rounded() {
    let decimal = |json| round_trip(logical("bytes", "decimal"), json);
    assert_eq!(decimal("1234567890123456789.010"), r#""1234567890123456789.01""#);
    assert_eq!(decimal("-5e-2"), r#""-0.05""#);
    // The type allows 19 digits before the point and 2 after it. The first three values need more,
    // and the rest are not numbers.
    for wrong in ["0.001", "1e19", "1e2000000000", r#""1,5""#, r#""""#] {
        assert_eq!(decimal(wrong), "`$` must be a decimal with precision 21 and scale 2");
    }
}

#[test]
fn a_violation_names_the_path_and_the_rule_but_not_the_value() {
    let line = record("Line", json!([{"name": "n", "type": "int"}]));
    for (json, reason) in [
        (r#"[null, {"n": "secret"}]"#, "`$[1].n` must be a 32-bit integer"),
        (r#"[{"n": 2147483648}]"#, "`$[0].n` must be a 32-bit integer"),
        (r#"[{"n": 1, "m": "secret"}]"#, "`$[0].m` is not a field of its record"),
        (r#"[{"n": 1, "n": 2}]"#, "`$[0].n` occurs twice"),
        ("[{}]", "`$[0].n` is missing and has no default"),
        ("[] secret", "`$` is not valid JSON"),
    ] {
        assert_eq!(round_trip(json!({"type": "array", "items": ["null", line]}), json), reason);
    }
}

#[test]
fn an_ambiguous_union_needs_the_name_of_a_branch() {
    let branch = |name| record(name, json!([{"name": "n", "type": "int"}]));
    let schema = compile(&[json!(["double", "long", branch("x.A"), branch("x.B")])]).unwrap();
    let encode = |json: &str| schema.encode(json.as_bytes());
    assert!(encode(r#"{"n": 1}"#).unwrap_err().to_string().contains("several branches"));
    // The first value takes branch 3, `x.B`. The second takes branch 1, because `long` is preferred
    // to `double`.
    assert_eq!(encode(r#"{"x.B": {"n": 1}}"#).unwrap(), [6, 2]);
    assert_eq!(encode("3").unwrap(), [2, 6]);
}

#[test]
fn a_branch_can_be_named_in_a_union_that_also_has_a_map() {
    let map = json!({"type": "map", "values": "string"});
    let fields = json!([{"name": "a", "type": "string"}]);
    let schema = compile(&[json!([map, record("x.A", fields)])]).unwrap();
    // The first byte is the doubled branch index: 0 for the map, and 2 for the record.
    let branch = |json: &str| schema.encode(json.as_bytes()).unwrap()[0];
    assert_eq!([r#"{"map": {"a": "b"}}"#, r#"{"x.A": {"a": "b"}}"#].map(branch), [0, 2]);
    // The map's values are strings. In the first input, the member `map` has an object, so it can
    // only be the name of the branch. In the second input, it has a string, so it is an
    // ordinary entry of the map.
    for (json, decoded) in
        [(r#"{"map": {"a": "b"}}"#, r#"{"a":"b"}"#), (r#"{"map": "b"}"#, r#"{"map":"b"}"#)]
    {
        assert_eq!(round_trip(json!(["null", map]), json), decoded);
    }
}

#[test]
fn references_equal_inline_definitions_and_defaults_are_checked() {
    let money = |default| {
        record(
            "x.Money",
            json!([{"name": "sum", "type": logical("bytes", "decimal"), "default": default}]),
        )
    };
    let order = |total| record("x.Order", json!([{"name": "total", "type": total, "default": {}}]));
    assert_eq!(
        compile(&[order(json!("Money")), money(json!("d"))]).unwrap(),
        compile(&[order(money(json!("d")))]).unwrap()
    );
    // A decimal's default holds raw bytes. "d" is the byte 100, which is 1.00 at scale 2.
    assert_eq!(round_trip(order(money(json!("d"))), "{}"), r#"{"total":{"sum":"1.00"}}"#);
    assert_eq!(round_trip(money(json!(1)), "{}"), "`$.sum` is missing, and its default is invalid");
}

#[test]
fn nesting_is_limited() {
    let list = || record("L", json!([{"name": "n", "type": ["null", "L"]}]));
    let nested = |depth| r#"{"n":"#.repeat(depth) + "null" + &"}".repeat(depth);
    // The limit is `MAX_DEPTH`.
    assert_eq!(round_trip(list(), &nested(64)), nested(64));
    assert!(round_trip(list(), &nested(5000)).ends_with("64 levels deep"));
}

#[test]
fn epoch_seconds_are_rejected_and_other_numbers_keep_their_value() {
    let time = |json| round_trip(logical("long", "timestamp-millis"), json);
    for json in ["1767261600000", "1767261600000.0", "1.7672616e12"] {
        assert_eq!(time(json), r#""2026-01-01T10:00:00Z""#);
    }
    assert_eq!(time("0.0"), r#""1970-01-01T00:00:00Z""#);
    // A number counts as seconds if it has a decimal point or an exponent, and its magnitude is at
    // least 1 and below 1e11.
    for json in ["1767261600.000000000", "1767261600.5", "1.7672616E9", "-86400.0"] {
        assert!(time(json).contains("looks like epoch seconds"), "{json}");
    }
    assert!(round_trip(logical("int", "date"), "1767261600.0").contains("epoch seconds"));
}

#[test]
fn a_decimal_string_in_a_named_branch_is_rejected_if_it_may_be_raw_bytes() {
    let decimal = |json| round_trip(json!(["null", logical("bytes", "decimal")]), json);
    // Avro's JSON encoding would read "09" as the two bytes 0x30 and 0x39.
    assert!(decimal(r#"{"bytes": "09"}"#).contains("Avro's JSON encoding"));
    // These values are unambiguous. The first names no branch, and the second is not a string. The
    // third has exactly the type's two decimal places. The fourth would exceed the precision if it
    // were read as bytes.
    for json in
        [r#""09""#, r#"{"bytes": 9}"#, r#"{"bytes": "9.00"}"#, r#"{"bytes": "9.000000000"}"#]
    {
        assert_eq!(decimal(json), r#""9.00""#);
    }
}

/// The tag is the field `type`, whose enum has a different symbol in each record.
#[test]
fn a_tag_selects_among_records_with_the_same_fields() {
    let branch = |name: &str| {
        let tag = json!({"type": "enum", "name": format!("{name}Tag"), "symbols": [name]});
        record(name, json!([{"name": "type", "type": tag}]))
    };
    let schema = compile(&[json!([branch("Paid"), branch("Cancelled")])]).unwrap();
    // The bytes select branch 1 and its symbol 0.
    assert_eq!(schema.encode(br#"{"type": "Cancelled"}"#).unwrap(), [2, 0]);
}

#[test]
fn a_null_or_empty_array_is_skipped_only_if_no_field_can_hold_it() {
    let fields = json!([
        {"name": "lines", "type": {"type": "array", "items": "int"}},
        {"name": "limit", "type": ["int", "null"], "default": 100},
        {"name": "count", "type": "int", "default": 7},
        {"name": "id", "type": logical("string", "uuid"), "default": ""},
    ]);
    let schema = compile(&[record("R", fields)]).unwrap();
    let json = br#"{"lines": [], "limit": null, "count": null, "other": null, "more": []}"#;
    let no_prefix = &[];
    let skippable = OptionalMembers { nulls: true, empty_arrays: true };
    // `lines` and `limit` can hold their values. `count` cannot be null, and gets its default.
    // `other` and `more` have no field. `id` is absent, and gets its default although that is not a
    // valid UUID.
    let data = schema.encode_json(no_prefix, json, skippable);
    assert_eq!(
        schema.decode(&data.unwrap()).unwrap(),
        r#"{"lines":[],"limit":null,"count":7,"id":""}"#
    );
    assert!(schema.encode(json).is_err());
}

#[test]
fn schemas_may_have_comments_unusual_names_and_forward_references() {
    let mut texts = SchemaTexts::default();
    for text in [
        r#"/* "a" */ {"type": "record", "name": "order-service.R", // "b"
            "fields": [{"name": "beløp//", "type": "Tax"}]}"#,
        r#"[{"type": "record", "name": "Tax", "fields": [{"name": "in", "type": "Currency"}]}]"#,
        r#"{"type": "array", "items": {"type": "enum", "name": "Currency", "symbols": ["€"]}}"#,
    ] {
        texts.add("test", text).unwrap();
    }
    let schema = AvroSchema::compile(&texts).unwrap();
    let json = r#"{"beløp//":{"in":"€"}}"#;
    assert_eq!(schema.decode(&schema.encode(json.as_bytes()).unwrap()).unwrap(), json);
    for (schema, reason) in [
        (json!({"type": "array", "items": "Tax"}), "type `Tax` is not defined"),
        (json!({"type": "record", "name": "R"}), "`R` needs a valid `fields`"),
        (json!(["null", ["int"]]), "a union contains a union"),
    ] {
        assert_eq!(compile(&[schema]).unwrap_err(), reason);
    }
}

#[test]
fn resolution_follows_the_specification() {
    let with_field = |field: Value| record("R", json!([field]));
    let with_named_field =
        |name: &str, field_type: Value| with_field(json!({"name": name, "type": field_type}));
    let with_field_a = |field_type: Value| with_named_field("a", field_type);
    let symbols = |symbols: Value| json!({"type": "enum", "name": "E", "symbols": symbols});
    for (reader, writer, is_readable) in [
        (with_field_a(json!("long")), with_field_a(json!("int")), true),
        (with_field_a(json!("int")), with_field_a(json!("long")), false),
        (with_field_a(json!(["null", "R"])), with_field_a(json!(["R", "null"])), true),
        (with_field_a(json!("int")), with_field_a(json!(["null", "int"])), false),
        (with_named_field("b", json!("int")), with_field_a(json!("int")), false),
        (
            with_field(json!({"name": "b", "type": "int", "default": 0})),
            with_field_a(json!("int")),
            true,
        ),
        (
            with_field(json!({"name": "b", "type": "int", "aliases": ["a"]})),
            with_field_a(json!("int")),
            true,
        ),
        (record("S", json!([])), with_field_a(json!("int")), false),
        (symbols(json!(["A", "B"])), symbols(json!(["B"])), true),
        (symbols(json!(["B"])), symbols(json!(["A", "B"])), false),
        (logical("long", "timestamp-millis"), json!("long"), true),
        (logical("long", "timestamp-millis"), logical("long", "timestamp-micros"), false),
    ] {
        let [reader_schema, writer_schema] =
            [&reader, &writer].map(|it| compile(std::slice::from_ref(it)).unwrap());
        assert_eq!(
            reader_schema.can_read(&writer_schema),
            is_readable,
            "{reader} reading {writer}"
        );
    }
}

#[test]
fn a_recursive_type_is_incompatible_wherever_it_is_first_compared() {
    let field = |name: &str, field_type: Value| json!({"name": name, "type": field_type});
    let order = |value_type: &str, other_branches: &[Value]| {
        let child = record("a.Child", json!([field("back", json!(["null", "a.Node"]))]));
        let node = record("a.Node", json!([field("child", child), field("v", json!(value_type))]));
        let union = [&[node], other_branches].concat();
        let fields = json!([field("x", union.into()), field("y", json!("a.Child"))]);
        compile(&[record("a.Order", fields)]).unwrap()
    };
    // `b.Node` can read the writer's `x`. But `y` leads back to `a.Node`, whose `v` has changed.
    let writer = order("string", &[]);
    let other_node = [record("b.Node", json!([]))];
    assert!(!order("int", &other_node).can_read(&writer));
    assert!(order("bytes", &other_node).can_read(&writer));
}

/// Returns a schema whose only field, `all`, has a default with 2^`doublings` copies of a leaf.
fn doubling_defaults(doublings: usize, leaf_type: &str, leaf_default: Value) -> AvroSchema {
    let field = |name, level| json!({"name": name, "type": format!("R{level}"), "default": {}});
    let leaf = record("R0", json!([{"name": "v", "type": leaf_type, "default": leaf_default}]));
    let levels = (0..doublings)
        .map(|it| record(&format!("R{}", it + 1), json!([field("a", it), field("b", it)])));
    let root = record("Root", json!([field("all", doublings)]));
    compile(&[root, leaf, levels.collect()]).unwrap()
}

#[test]
fn defaults_that_expand_exponentially_cost_only_their_output() {
    let small = doubling_defaults(3, "int", json!(1));
    assert_eq!(small.warning(), None);
    assert_eq!(
        small.encode(br#"{"all": {"b": {"a": {"a": {"v": 2}}}}}"#).unwrap(),
        [2, 2, 2, 2, 4, 2, 2, 2]
    );

    // A null takes no bytes.
    let empty = doubling_defaults(50, "null", json!(null));
    assert!(empty.encode(b"{}").unwrap().is_empty());

    let large = doubling_defaults(21, "int", json!(1));
    assert!(large.warning().unwrap().contains("`all` expands to more than 1 MiB"));
    assert!(large.encode(b"{}").unwrap() == vec![2; 1 << 21]);

    let too_large = doubling_defaults(50, "int", json!(1));
    assert_eq!(
        too_large.encode(b"{}").unwrap_err().to_string(),
        "`$.all` is missing, and its default takes the event above 256 MiB in Avro"
    );
}
