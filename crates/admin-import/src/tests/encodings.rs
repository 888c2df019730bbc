//! Tests how `pgoutbox import` converts Avro converters, and which differences from Debezium fail
//! `--strict`.
//!
//! The basic connector of `connector_json` sets no converter, snapshot mode or timestamp column.
//! Its only transform is an EventRouter named `outbox`. A later option replaces an earlier one of
//! the same name, and an empty value counts as not set.

use pgoutbox_schema::{Framing, IdType};

use super::*;

/// Imports the basic connector with these additional options, and loads the result with dummy
/// environment variables. Each has the value `a:1`, which is also valid as a broker's address.
/// pgoutbox's own variables, such as `PGOUTBOX_SHARD`, stay unset.
fn import(options: &[(&str, &str)]) -> (Imported, Config) {
    let imported = import_text(&connector_json(options), NO_FILE).unwrap();
    let config = Config::parse(&imported.yaml, NO_CONFIG_FILE, &|name| {
        (!name.starts_with("PGOUTBOX")).then(|| "a:1".to_owned())
    })
    .unwrap();
    (imported, config)
}

/// The framing is the way in which a record carries its schema ID. Apicurio 2 sends the schema's
/// global ID, in headers by default and otherwise before the data. Apicurio 3 sends its content ID
/// in Confluent's format.
#[test]
fn apicurio_framing_depends_on_the_api_version_and_header_option() {
    for (api, headers_enabled, expected) in [
        ("v2", "", (Framing::ApicurioHeaders, IdType::Global)),
        ("v2", "false", (Framing::Apicurio, IdType::Global)),
        ("v3", "", (Framing::Confluent, IdType::Content)),
    ] {
        let (_, config) = import(&[
            ("value.converter", "io.apicurio.registry.utils.converter.AvroConverter"),
            ("value.converter.apicurio.registry.url", &format!("http://r/apis/registry/{api}")),
            ("value.converter.apicurio.registry.headers.enabled", headers_enabled),
        ]);
        let avro = &config.routes[0].avro[0];
        assert_eq!((avro.framing, avro.id_type), expected);
    }
}

/// Without headers, Apicurio's global schema ID becomes a part of the key's bytes, which determine
/// the partition.
#[test]
fn a_global_schema_id_within_the_key_causes_a_warning() {
    for (headers_enabled, expected_warnings) in [("true", 0), ("false", 1)] {
        let (_, config) = import(&[
            ("key.converter", "io.apicurio.registry.utils.converter.AvroConverter"),
            ("key.converter.apicurio.registry.url", "http://r/apis/registry/v2"),
            ("key.converter.apicurio.registry.headers.enabled", headers_enabled),
        ]);
        // Some warnings depend on the outbox table's columns, but the one about the key does not.
        let known_columns = [];
        assert_eq!(config.warnings(&known_columns).len(), expected_warnings);
    }
}

#[test]
fn the_schema_registry_password_is_not_copied() {
    let (imported, config) = import(&[
        ("key.converter", "io.confluent.connect.avro.AvroConverter"),
        ("key.converter.schema.registry.url", "https://me:hunter2@r:8081"),
        ("key.converter.basic.auth.user.info", "me:hunter2"),
    ]);
    assert!(!format!("{imported:?}").contains("hunter2"));
    assert!(config.routes[0].avro[0].registry.as_ref().unwrap().endpoint.credentials.is_some());
}

#[test]
fn only_an_import_without_differences_or_assumed_converters_passes_strict() {
    // With these options, pgoutbox produces exactly Debezium's records.
    let exact = [
        ("key.converter", "StringConverter"),
        ("value.converter", "StringConverter"),
        ("snapshot.mode", "no_data"),
        ("extended.headers.enabled", "false"),
        ("transforms.outbox.table.field.event.timestamp", "at"),
    ];
    let regex_router = [
        ("transforms", "outbox,r"),
        ("transforms.r.type", "RegexRouter"),
        ("transforms.r.regex", "(.*)"),
        ("transforms.r.replacement", "x.$1"),
    ];
    let is_exact = |option_lists: &[&[(&str, &str)]]| {
        let (imported, _) = import(&option_lists.concat());
        let accepted_differences = [];
        imported.summary.unaccepted(&accepted_differences).is_empty()
    };
    assert!(is_exact(&[&exact]));
    assert!(is_exact(&[&exact, &regex_router]));

    // Debezium's column `type` is known to be text. Any other column may have a type that is
    // encoded differently.
    let is_exact_with_placement = |placement| {
        is_exact(&[&exact, &[("transforms.outbox.table.fields.additional.placement", placement)]])
    };
    assert!(is_exact_with_placement("type:header:eventType"));
    assert!(!is_exact_with_placement("tags:header"));

    let without_key_converter = &exact[1..];
    let without_timestamp_column = &exact[..4];
    assert!(!is_exact(&[without_key_converter]));
    assert!(!is_exact(&[without_timestamp_column]));

    // A RegexRouter cannot be imported if it has a predicate, uses lookahead, or precedes the
    // EventRouter.
    for option in [
        ("transforms.r.predicate", "p"),
        ("transforms.r.regex", "(?=a)(.*)"),
        ("transforms", "r,outbox"),
    ] {
        assert!(!is_exact(&[&exact, &regex_router, &[option]]), "{option:?}");
    }
}

#[test]
fn each_difference_can_be_accepted_by_its_name() {
    let (Imported { summary, .. }, _) = import(&[]);
    let accepted = [crate::DifferenceKind::Timestamp];
    let all_differences = summary.unaccepted(&[]);
    let remaining_differences = summary.unaccepted(&accepted);
    assert_eq!(Vec::from_iter(&all_differences - &remaining_differences), ["timestamp"]);

    // Only the alternate format shows the name.
    assert!(format!("{summary:#}").contains("- [timestamp] The record timestamp"));
    assert!(summary.to_string().contains("- The record timestamp"));
}
