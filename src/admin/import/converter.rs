//! What a connector's converters make of keys, values and headers.

use super::connector::{DebeziumConnector, Setting};

/// The form in which a part of a record is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    /// Text, or the bytes themselves: what pgoutbox sends.
    Raw,
    /// A JSON document, in which text is a string with its quotes.
    Json,
    /// The same within `{"schema": …, "payload": …}`.
    JsonWithSchema,
    CloudEvents,
    /// Something else, by its name.
    Other(String),
    /// The worker's converter is in force, which only Kafka Connect knows.
    Unsaid,
}

/// `part` is `key`, `value` or `header`.
pub(super) fn encoding(connector: &DebeziumConnector, part: &str) -> Encoding {
    let is_server = connector.get("sink.type").is_some();
    let (option, default) = match is_server {
        true => (format!("format.{part}"), Some("json")),
        false => (format!("{part}.converter"), None),
    };
    let own = connector.below(&format!("{option}."));
    let common = connector.get("format.schemas.enable");
    let Some(name) = connector.get(&option).map(|it| it.value.as_str()).or(default) else {
        return if part == "header" { Encoding::Raw } else { Encoding::Unsaid };
    };
    let schemas = own.iter().find(|(name, _)| *name == "schemas.enable").map(|(_, it)| *it);
    let has_schema = schemas.or(common).is_none_or(Setting::is_true);
    match name.rsplit('.').next().unwrap_or(name) {
        "StringConverter" | "SimpleHeaderConverter" | "simplestring" => Encoding::Raw,
        "ByteArrayConverter" | "BinaryDataConverter" | "ByteBufferConverter" | "binary" => {
            Encoding::Raw
        }
        "JsonConverter" | "json" | "jsonbytearray" if has_schema => Encoding::JsonWithSchema,
        "JsonConverter" | "json" | "jsonbytearray" => Encoding::Json,
        "CloudEventsConverter" | "cloudevents" => Encoding::CloudEvents,
        other => Encoding::Other(other.to_owned()),
    }
}
