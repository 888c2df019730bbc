//! Builds a route's `converters` setting from the connector's converters and type handling modes,
//! for `pgoutbox import`.
//!
//! Encodings that pgoutbox cannot reproduce are recorded as differences.

use pgoutbox_config::Converter;
use pgoutbox_outbox::Role;

use super::connector::{DebeziumConnector, Setting};
use super::difference::DifferenceKind;
use super::event_router::{EventRouter, FieldTarget};
use super::reference;
use super::yaml::{Mapping, Node};

/// How a part of a record is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Supported(Converter),
    CloudEvents,
    /// Holds the name of the option that selects the Avro converter, such as `value.converter`.
    Avro(String),
    /// Holds the converter's class name, without its package.
    Unsupported(String),
}

/// Debezium's options that change how column values are encoded, each with the modes that pgoutbox
/// supports. The first mode is the default.
const SUPPORTED_MODES: [(&str, &[&str]); 6] = [
    ("time.precision.mode", &["adaptive", "adaptive_time_microseconds", "connect"]),
    ("decimal.handling.mode", &["precise", "double", "string"]),
    ("binary.handling.mode", &["bytes"]),
    ("schema.name.adjustment.mode", &["none"]),
    ("field.name.adjustment.mode", &["none"]),
    ("value.converter.decimal.format", &["base64"]),
];

/// Returns the name of the option that selects the converter of `part`.
fn converter_option(connector: &DebeziumConnector, part: &str) -> String {
    // Only Debezium Server has a `sink.type`.
    if connector.get("sink.type").is_some() {
        format!("format.{part}")
    } else {
        format!("{part}.converter")
    }
}

/// Returns the name of the option that selects the *delegate* of `part`, or `None` if it has no
/// delegate. A binary converter sends bytes unchanged, and passes all other values to its delegate
/// converter.
fn delegate_option(connector: &DebeziumConnector, part: &str) -> Option<String> {
    let option = converter_option(connector, part);
    let class = &connector.get(&option)?.value;
    // The prefix matches both BinaryDataConverter and ByteBufferConverter.
    let is_binary = class == "binary"
        || class.starts_with("io.debezium.converters.B")
        || class == "BinaryDataConverter";
    let name = format!("{option}.delegate.converter.type");
    let has_delegate = is_binary && connector.get(&name).is_some();
    has_delegate.then_some(name)
}

/// Returns how Debezium encodes `part`, taking a delegate converter into account.
pub(super) fn encoding(connector: &DebeziumConnector, part: &str) -> Encoding {
    let Some(delegate) = delegate_option(connector, part) else {
        return encoding_of(connector, part, converter_option(connector, part));
    };
    match encoding_of(connector, part, delegate.clone()) {
        // A binary converter with such a delegate usually means that the application has serialized
        // the payload into a `bytea`, which never reaches the delegate. pgoutbox's string
        // converter also sends a `bytea` unchanged.
        Encoding::Avro(_) | Encoding::Unsupported(_) if part == "value" => {
            connector.record_encoding_assumption(format!(
                "Assumed a `bytea` payload, which bypasses the delegate converter. To confirm that, pass `--set {delegate}=`. \
                 Otherwise, make the delegate the value converter."
            ));
            Encoding::Supported(Converter::String)
        }
        encoding => encoding,
    }
}

/// Returns the encoding of the converter that `option` selects, or of the default converter if it
/// is not set.
fn encoding_of(connector: &DebeziumConnector, part: &str, option: String) -> Encoding {
    let is_debezium_server = connector.get("sink.type").is_some();
    let converter_options = connector.read_with_prefix(&format!("{option}."));
    let is_utf8 = |setting: &Setting| setting.value.replace('-', "").eq_ignore_ascii_case("utf8");
    for (name, setting) in &converter_options {
        // An option such as `converter.encoding` names a character set. Avro's encoding options
        // choose a wire format instead.
        let selects_charset = name.ends_with("encoding") && !name.contains("avro");
        if selects_charset && !is_utf8(setting) {
            connector.record_difference(
                DifferenceKind::Encoding,
                format!("`{option}.{name}` is ignored: pgoutbox sends UTF-8."),
            );
        }
    }

    let schemas_enable = converter_options
        .iter()
        .find(|(name, _)| *name == "schemas.enable")
        .map(|(_, setting)| *setting);
    // A converter's own option overrides Debezium Server's general one. If neither is set, schemas
    // are enabled.
    let has_schema =
        schemas_enable.or(connector.get("format.schemas.enable")).is_none_or(Setting::is_true);
    let name = match connector.get(&option) {
        Some(setting) => setting.value.trim(),
        None if is_debezium_server => "json",
        None if part == "header" => "SimpleHeaderConverter",
        None => {
            let schemas = if has_schema { "with" } else { "without" };
            connector.record_encoding_assumption(format!(
                "`{option}` is not set, so the worker's applies. Assumed JsonConverter {schemas} \
                 schemas. If the worker differs, pass `--worker FILE` or `--{part}-converter`."
            ));
            "JsonConverter"
        }
    };

    // Kafka Connect uses class names, and Debezium Server the lowercase names. pgoutbox's string
    // converter sends a `bytea` unchanged, so it also replaces the binary converters.
    Encoding::Supported(match name.rsplit('.').next().unwrap_or(name) {
        "SimpleHeaderConverter" if part == "header" => Converter::Simple,
        "StringConverter" | "simplestring" | "binary" => Converter::String,
        "ByteArrayConverter" | "BinaryDataConverter" | "ByteBufferConverter" => Converter::String,
        "JsonConverter" | "json" | "jsonbytearray" if has_schema => Converter::JsonWithSchema,
        "JsonConverter" | "json" | "jsonbytearray" => Converter::Json,
        "CloudEventsConverter" | "cloudevents" if part == "value" => return Encoding::CloudEvents,
        "AvroConverter" | "avro" if part != "header" => return Encoding::Avro(option),
        other => return Encoding::Unsupported(other.to_owned()),
    })
}

/// Returns the route's `converters` setting, and records where its output differs from Debezium's.
pub(super) fn converters(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Mapping {
    let mut converters = Mapping::default();
    // Each entry has the part, its key in `converters`, and the warning for an unsupported
    // converter.
    let parts = [
        (
            "key",
            "key",
            " Most keys move to another partition, which breaks their order at the switch.",
        ),
        ("value", "value", " Consumers must change their deserializer."),
        ("header", "headers", ""),
    ];
    for (part, key, consequence) in parts {
        // Only Kafka records have a key.
        if part == "key" && !is_kafka {
            continue;
        }
        match encoding(connector, part) {
            Encoding::Supported(converter) => converters.set(key, converter.name()),
            // CloudEvents have their own route setting, and need no converter.
            Encoding::CloudEvents => {}
            // pgoutbox's Avro encoder takes a converter's output as its input. An envelope or an
            // expanded payload is a struct, which needs the JSON converter to apply Kafka Connect's
            // types and column defaults. Anything else is passed as a string.
            Encoding::Avro(_) if part == "value" && router.value_is_struct() => converters.set(key, "json"),
            Encoding::Avro(_) => converters.set(key, "string"),
            Encoding::Unsupported(name) => connector.record_difference(DifferenceKind::Encoding, format!(
                "Debezium encodes the {part} with `{name}`; pgoutbox sends it as stored.{consequence}"
            )),
        }
    }

    // A binary converter with a JSON delegate sends a `bytea` unchanged, and everything else as
    // JSON. pgoutbox does the same for the parts that `raw_bytes` lists.
    let is_raw = |part: &&str| {
        delegate_option(connector, part).is_some()
            && matches!(encoding(connector, part), Encoding::Supported(it) if it.is_json())
    };
    let raw: Vec<Node> = ["key", "value"].into_iter().filter(is_raw).map(Node::from).collect();
    if !raw.is_empty() {
        converters.set("raw_bytes", raw);
    }

    match encoding(connector, "value") {
        Encoding::Supported(converter) => {
            add_value_settings(connector, router, converter, &mut converters);
        }
        Encoding::Avro(_) if router.value_is_struct() => {
            add_value_settings(connector, router, Converter::Json, &mut converters);
            // Debezium's default mode, `precise`, writes decimals in Base64, which the Avro encoder
            // could mistake for digits. They are therefore passed to the encoder as
            // strings.
            let has_precise_decimals = connector.get("decimal.handling.mode").is_none_or(|mode| {
                !["double", "string"].contains(&&*mode.value.to_ascii_lowercase())
            });
            if has_precise_decimals {
                converters.set("decimals", "string");
            }
        }
        _ => {}
    }
    add_type_modes(connector, &mut converters);

    // The import cannot see column types. It only knows that Debezium's standard column `type` is
    // text.
    let sends_column_of_unknown_type = router
        .placements
        .iter()
        .any(|placement| placement.target != FieldTarget::Partition && placement.column != "type");
    if sends_column_of_unknown_type {
        connector.record_difference(
            DifferenceKind::ColumnTypes,
            "If an additional column is an array, an interval or of another uncommon type, it is \
             sent in PostgreSQL's text format."
                .to_owned(),
        );
        if encoding(connector, "header") == Encoding::Supported(Converter::String) {
            connector.record_difference(
                DifferenceKind::ColumnTypes,
                "A `bytea` or unconstrained `numeric` header has its value, where StringConverter \
                 writes a Java object's name."
                    .to_owned(),
            );
        }
    }
    converters
}

/// Adds the settings for an envelope and for an expanded payload, which is sent as a JSON structure
/// instead of a string.
fn add_value_settings(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    converter: Converter,
    converters: &mut Mapping,
) {
    let is_expanded = router.is_true("table.expand.json.payload");
    let is_enveloped = router.placements.iter().any(|it| it.target == FieldTarget::Envelope);
    if !converter.is_json() {
        if is_expanded || is_enveloped {
            let note = "The value is JSON, where StringConverter writes `Struct{…}`.";
            connector.record_difference(DifferenceKind::Encoding, note.to_owned());
        }
        return;
    }

    if is_expanded {
        converters.set("expand_payload", "true");
        // Debezium drops the members that are `null` or `[]` if their `behavior` is `ignore`, the
        // default. For a connector that reads logical messages, the import always keeps
        // them, and reports that as a difference below.
        for (option, key) in [("null", "keep_nulls"), ("empty.array", "keep_empty_arrays")] {
            let behavior = router.get(&format!("table.json.payload.{option}.behavior"));
            let keeps = behavior
                .is_some_and(|setting| !setting.value.trim().eq_ignore_ascii_case("ignore"));
            if keeps || router.reads_logical_messages {
                converters.set(key, "true");
            }
        }
        if router.reads_logical_messages {
            connector.record_difference(
                DifferenceKind::ExpandedPayload,
                "Payloads keep their nulls and empty arrays.".to_owned(),
            );
        }
        connector.record_difference(
            DifferenceKind::ExpandedPayload,
            "In an expanded payload, numbers are never rounded, and objects in an array are not \
             padded with each other's members."
                .to_owned(),
        );
    }

    if is_enveloped && converter == Converter::JsonWithSchema {
        let prefix = connector.first_of(&["topic.prefix", "database.server.name"]);
        let prefix = reference::translate_for_template(
            prefix.map_or("", |it| it.value.trim()),
            "TOPIC_PREFIX",
        )
        .text;
        let aggregate_type = router.role_template(Role::AggregateType);
        // This template reproduces Debezium's name for the envelope's schema. `${@table}` expands
        // to `schema.table`.
        converters.set("schema_name", format!("{prefix}.${{@table}}.{aggregate_type}.Value"));
        if router.get("table.field.event.schema.version").is_some() {
            connector.record_difference(
                DifferenceKind::Envelope,
                "The envelope's schema has no `version`.".to_owned(),
            );
        }
    }
}

/// Adds the time and decimal modes that differ from the default, and records each unsupported mode
/// as a difference.
fn add_type_modes(connector: &DebeziumConnector, converters: &mut Mapping) {
    for (option, supported) in SUPPORTED_MODES {
        let Some(setting) = connector.get(option) else { continue };
        let mode = setting.value.trim().to_ascii_lowercase();
        let default = supported.first().copied().unwrap_or_default();
        match option {
            _ if mode == default => {}
            _ if !supported.contains(&&*mode) => connector.record_difference(DifferenceKind::ColumnTypes, format!(
                "`{option}` is `{mode}`, but pgoutbox encodes the affected values as for `{default}`."
            )),
            "time.precision.mode" => converters.set("time_precision", mode),
            // Only `decimal.handling.mode` remains, because the other options support just their
            // default.
            _ => converters.set("decimals", mode),
        }
    }
}
