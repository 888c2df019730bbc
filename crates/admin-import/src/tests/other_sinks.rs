//! Tests the import of a Debezium Server whose sink is removed with `--set sink.type=`.
//!
//! The import then writes a Kafka sink as a *placeholder*, for the user to replace. Its route must
//! still produce the message bodies that the removed sink sent, which the `format.…` options
//! decide.

use super::*;

/// Imports a Debezium Server with the sink `sink` and these further `options`. `overrides` are
/// passed to `--set`, along with the one that removes the sink.
fn import_without_sink(
    sink: &str,
    options: &[(&str, &str)],
    overrides: &[(&str, &str)],
) -> Imported {
    let text = connector_json(&[&[("sink.type", sink)], options].concat());
    let overrides = overrides.iter().copied().chain([("sink.type", "")]);
    let overrides: Vec<_> =
        overrides.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let input = Input { text: &text, file: None };
    debezium(&ImportRequest { input, overrides: &overrides, ..ImportRequest::default() }).unwrap()
}

#[test]
fn the_servers_format_decides_the_body() {
    for sink in ["nats-jetstream", "sqs", "http", "kinesis"] {
        for (options, expected) in [
            (&[("format.value", "simplestring")][..], "value: string,"),
            (&[("format.value.schemas.enable", "false")][..], "value: json,"),
            (&[][..], "value: json_with_schema,"),
        ] {
            let Imported { yaml, summary } = import_without_sink(sink, options, &[]);
            assert_contains(&yaml, expected);
            let summary = summary.to_string();
            assert_contains(&summary, "placeholder");
            // A Debezium Server has no Kafka Connect worker, so nothing may be assumed about one.
            assert!(!format!("{yaml}{summary}").contains("worker"), "{yaml}{summary}");
        }
    }
}

/// Debezium Server's SNS sink sends the headers and a string value as text, whatever `format.…`
/// says. An expanded payload is a struct, so the format applies to it.
#[test]
fn sns_bypasses_the_format_unless_the_value_is_a_struct() {
    let json = ("format.value", "json");
    let yaml = import_without_sink("sns", &[json], &[]).yaml;
    assert_contains(&yaml, "value: string, headers: string");

    let expanded = ("transforms.outbox.table.expand.json.payload", "true");
    let yaml = import_without_sink("sns", &[json, expanded], &[]).yaml;
    assert_contains(&yaml, "value: json_with_schema");

    // A format that is given with `--set` is kept.
    assert_contains(&import_without_sink("sns", &[], &[json]).yaml, "value: json_with_schema");
}

#[test]
fn the_placeholder_fails_strict_unless_it_replaces_kafka() {
    let summary = |sink: &str| import_without_sink(sink, &[], &[]).summary;
    let kafka = summary("kafka");
    let nats = summary("nats-jetstream");
    assert!(!kafka.to_string().contains("placeholder"), "{kafka}");
    // `unaccepted(&[])` lists the kinds of difference that fail `--strict` if the user accepts
    // none.
    assert!(!kafka.unaccepted(&[]).contains("assumed-encoding"), "{kafka}");
    assert!(nats.unaccepted(&[]).contains("assumed-encoding"), "{nats}");
}
