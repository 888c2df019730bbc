//! The route's `converters`, from the connector's converters and type modes.

use super::connector::{DebeziumConnector, Setting};
use super::difference::DifferenceKind;
use super::event_router::{EventRouter, FieldPlace};
use super::reference;
use super::yaml::{Mapping, Node};
use crate::config::Converter;
use crate::outbox::Role;

/// How a part of a record is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Supported(Converter),
    CloudEvents,
    /// With the option that names the converter.
    Avro(String),
    /// By its class name.
    Unsupported(String),
}

/// Debezium's options that change values, with the values that need no remark.
const MODES: [(&str, &[&str]); 6] = [
    ("time.precision.mode", &["adaptive", "adaptive_time_microseconds", "connect"]),
    ("decimal.handling.mode", &["precise", "double", "string"]),
    ("binary.handling.mode", &["bytes"]),
    ("schema.name.adjustment.mode", &["none"]),
    ("field.name.adjustment.mode", &["none"]),
    ("value.converter.decimal.format", &["base64"]),
];

/// The option that names the converter of `part`: `key`, `value` or `header`.
fn option(connector: &DebeziumConnector, part: &str) -> String {
    if connector.get("sink.type").is_some() {
        format!("format.{part}")
    } else {
        format!("{part}.converter")
    }
}

/// The option that names the converter to which a binary converter passes everything but bytes.
fn delegate(connector: &DebeziumConnector, part: &str) -> Option<String> {
    let option = option(connector, part);
    let class = &connector.get(&option)?.value;
    let delegates = class == "binary"
        || class.starts_with("io.debezium.converters.B")
        || class == "BinaryDataConverter";
    Some(format!("{option}.delegate.converter.type"))
        .filter(|it| delegates && connector.get(it).is_some())
}

pub(super) fn encoding(connector: &DebeziumConnector, part: &str) -> Encoding {
    let Some(delegate) = delegate(connector, part) else {
        return encoding_of(connector, part, option(connector, part));
    };
    match encoding_of(connector, part, delegate.clone()) {
        // The usual reason for this pair is a payload that the application has serialized.
        Encoding::Avro(_) | Encoding::Unsupported(_) if part == "value" => {
            connector.assume_encoding(format!(
                "Assumed a `bytea` payload, which bypasses the delegate converter. To confirm that, pass `--set {delegate}=`. \
                 Otherwise, make the delegate the value converter."
            ));
            Encoding::Supported(Converter::String)
        }
        encoding => encoding,
    }
}

fn encoding_of(connector: &DebeziumConnector, part: &str, option: String) -> Encoding {
    let is_server = connector.get("sink.type").is_some();
    let own = connector.below(&format!("{option}."));
    let is_utf8 = |it: &Setting| it.value.replace('-', "").eq_ignore_ascii_case("utf8");
    for (name, _) in own
        .iter()
        .filter(|(name, it)| name.ends_with("encoding") && !name.contains("avro") && !is_utf8(it))
    {
        connector.differs(
            DifferenceKind::Encoding,
            format!("`{option}.{name}` is ignored: pgoutbox sends UTF-8."),
        );
    }
    let schemas = own.iter().find(|(name, _)| *name == "schemas.enable").map(|(_, it)| *it);
    let has_schema =
        schemas.or(connector.get("format.schemas.enable")).is_none_or(Setting::is_true);
    let name = match connector.get(&option) {
        Some(setting) => setting.value.trim(),
        None if is_server => "json",
        None if part == "header" => "SimpleHeaderConverter",
        None => {
            let schemas = if has_schema { "with" } else { "without" };
            connector.assume_encoding(format!(
                "`{option}` is not set, so the worker's applies. Assumed JsonConverter {schemas} \
                 schemas. If the worker differs, pass `--worker FILE` or `--{part}-converter`."
            ));
            "JsonConverter"
        }
    };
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

/// The setting. Differences that it leaves are reported to the connector.
pub(super) fn converters(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Mapping {
    let mut converters = Mapping::default();
    let parts = [
        (
            "key",
            "key",
            " Most keys move to another partition, which breaks their order at the switch.",
        ),
        ("value", "value", " Consumers must change their deserializer."),
        ("header", "headers", ""),
    ];
    for (part, key, consequence) in parts.into_iter().skip(usize::from(!is_kafka)) {
        match encoding(connector, part) {
            Encoding::Supported(converter) => converters.set(key, converter.name()),
            Encoding::CloudEvents => {}
            // It supplies Connect's types and column defaults to the Avro encoder.
            Encoding::Avro(_) if part == "value" && router.makes_struct() => converters.set(key, "json"),
            Encoding::Avro(_) => converters.set(key, "string"),
            Encoding::Unsupported(name) => connector.differs(DifferenceKind::Encoding, format!(
                "Debezium encodes the {part} with `{name}`; pgoutbox sends it as stored.{consequence}"
            )),
        }
    }
    let is_raw = |part: &&str| {
        delegate(connector, part).is_some()
            && matches!(encoding(connector, part), Encoding::Supported(it) if it.is_json())
    };
    let raw: Vec<Node> = ["key", "value"].into_iter().filter(is_raw).map(Node::from).collect();
    if !raw.is_empty() {
        converters.set("raw_bytes", raw);
    }
    match encoding(connector, "value") {
        Encoding::Supported(converter) => value(connector, router, converter, &mut converters),
        Encoding::Avro(_) if router.makes_struct() => {
            value(connector, router, Converter::Json, &mut converters);
            if connector
                .get("decimal.handling.mode")
                .is_none_or(|it| !["double", "string"].contains(&&*it.value.to_ascii_lowercase()))
            {
                converters.set("decimals", "string");
            }
        }
        _ => {}
    }
    modes(connector, &mut converters);
    // Debezium's own column `type` is text.
    if router.placements.iter().any(|it| it.place != FieldPlace::Partition && it.column != "type") {
        connector.differs(
            DifferenceKind::ColumnTypes,
            "If an additional column is an array, an interval or of another uncommon type, it is \
             sent in PostgreSQL's text format."
                .to_owned(),
        );
        if encoding(connector, "header") == Encoding::Supported(Converter::String) {
            connector.differs(
                DifferenceKind::ColumnTypes,
                "A `bytea` or unconstrained `numeric` header has its value, where StringConverter \
                 writes a Java object's name."
                    .to_owned(),
            );
        }
    }
    converters
}

/// The settings for an expanded payload and an envelope.
fn value(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    converter: Converter,
    converters: &mut Mapping,
) {
    let is_expanded = router.is_true("table.expand.json.payload");
    let is_enveloped = router.placements.iter().any(|it| it.place == FieldPlace::Envelope);
    if !converter.is_json() {
        if is_expanded || is_enveloped {
            let note = "The value is JSON, where StringConverter writes `Struct{…}`.";
            connector.differs(DifferenceKind::Encoding, note.to_owned());
        }
        return;
    }
    if is_expanded {
        converters.set("expand_payload", "true");
        for (option, key) in [("null", "keep_nulls"), ("empty.array", "keep_empty_arrays")] {
            let behavior = router.get(&format!("table.json.payload.{option}.behavior"));
            let keeps = behavior.is_some_and(|it| !it.value.trim().eq_ignore_ascii_case("ignore"));
            if keeps || router.takes_messages {
                converters.set(key, "true");
            }
        }
        if router.takes_messages {
            connector.differs(
                DifferenceKind::ExpandedPayload,
                "Payloads keep their nulls and empty arrays.".to_owned(),
            );
        }
        connector.differs(
            DifferenceKind::ExpandedPayload,
            "In an expanded payload, numbers are never rounded, and objects in an array are not \
             padded with each other's members."
                .to_owned(),
        );
    }
    if is_enveloped && converter == Converter::JsonWithSchema {
        let prefix = connector.first(&["topic.prefix", "database.server.name"]);
        let prefix =
            reference::template(prefix.map_or("", |it| it.value.trim()), "TOPIC_PREFIX").text;
        let kind = router.template_of(Role::AggregateType);
        converters.set("schema_name", format!("{prefix}.${{@table}}.{kind}.Value"));
        if router.get("table.field.event.schema.version").is_some() {
            connector.differs(
                DifferenceKind::Envelope,
                "The envelope's schema has no `version`.".to_owned(),
            );
        }
    }
}

fn modes(connector: &DebeziumConnector, converters: &mut Mapping) {
    for (option, supported) in MODES {
        let Some(setting) = connector.get(option) else { continue };
        let mode = setting.value.trim().to_ascii_lowercase();
        let default = supported.first().copied().unwrap_or_default();
        match option {
            _ if mode == default => {}
            _ if !supported.contains(&&*mode) => connector.differs(DifferenceKind::ColumnTypes, format!(
                "`{option}` is `{mode}`, but pgoutbox encodes the affected values as for `{default}`."
            )),
            "time.precision.mode" => converters.set("time_precision", mode),
            _ => converters.set("decimals", mode),
        }
    }
}
