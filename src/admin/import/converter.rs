//! The route's `converters`, from the connector's converters and type modes.

use super::connector::{DebeziumConnector, Setting};
use super::event_router::{EventRouter, FieldPlace};
use super::reference;
use super::yaml::Mapping;
use crate::config::Converter;
use crate::outbox::Role;

/// How a part of a record is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Supported(Converter),
    CloudEvents,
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

/// `part` is `key`, `value` or `header`.
pub(super) fn encoding(connector: &DebeziumConnector, part: &str) -> Encoding {
    let is_server = connector.get("sink.type").is_some();
    let option = if is_server { format!("format.{part}") } else { format!("{part}.converter") };
    let own = connector.below(&format!("{option}."));
    let is_utf8 = |it: &Setting| it.value.replace('-', "").eq_ignore_ascii_case("utf8");
    for (name, _) in own.iter().filter(|(name, it)| name.ends_with("encoding") && !is_utf8(it)) {
        connector.differs(format!("`{option}.{name}` is ignored: pgoutbox sends UTF-8."));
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
            connector.assume(format!(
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
            Encoding::Unsupported(name) => connector.differs(format!(
                "Debezium encodes the {part} with `{name}`; pgoutbox sends it as stored.{consequence}"
            )),
        }
    }
    if let Encoding::Supported(converter) = encoding(connector, "value") {
        value(connector, router, converter, &mut converters);
    }
    modes(connector, &mut converters);
    if router.placements.iter().any(|it| it.place != FieldPlace::Partition) {
        connector.differs(
            "If an additional column is an array, an interval or of another uncommon type, it is \
             sent in PostgreSQL's text format."
                .to_owned(),
        );
        if encoding(connector, "header") == Encoding::Supported(Converter::String) {
            connector.differs(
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
            connector.differs(note.to_owned());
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
            connector.differs("Payloads keep their nulls and empty arrays.".to_owned());
        }
        connector.differs(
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
            connector.differs("The envelope's schema has no `version`.".to_owned());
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
            _ if !supported.contains(&&*mode) => connector.differs(format!(
                "`{option}` is `{mode}`, but pgoutbox encodes the affected values as for `{default}`."
            )),
            "time.precision.mode" => converters.set("time_precision", mode),
            _ => converters.set("decimals", mode),
        }
    }
}
