//! Recognizes the Java classes that a connector names, for `pgoutbox import`.
//!
//! Kafka Connect accepts short aliases for a class, and Confluent Cloud has names of its own. This
//! module replaces them with the full class names, which the rest of the import compares against.

use super::options::{CONNECTOR_CLASS_OPTION, Options, Setting};
use super::worker::{CONVERTER_OPTIONS, JSON_CONVERTER};

const CONNECTOR: &str = "io.debezium.connector.postgresql.PostgresConnector";
const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";
const FIELD_VALUE_PREDICATE: &str = "io.debezium.transforms.predicates.FieldValueMatches";
const STRING_CONVERTER: &str = "org.apache.kafka.connect.storage.StringConverter";

/// The `suffix` argument of [`is_alias`] for transforms and predicates, whose class names have no
/// common ending such as `Converter`.
const NO_SUFFIX: &str = "";

const CONFLUENT_CLOUD_CONNECTORS: [&str; 2] = ["PostgresCdcSource", "PostgresCdcSourceV2"];

/// The transforms whose aliases are recognized.
const TRANSFORMS: [&str; 2] =
    [ROUTER, "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent"];

/// Each entry has a converter's short name, its class, and the value of `schemas.enable` that the
/// name implies. Flags such as `--key-converter` and Confluent Cloud's format options use these
/// names.
const CONVERTER_SHORT_NAMES: [(&str, &str, Option<&str>); 8] = [
    ("string", STRING_CONVERTER, None),
    ("json", JSON_CONVERTER, Some("false")),
    ("json-with-schema", JSON_CONVERTER, Some("true")),
    ("bytes", "org.apache.kafka.connect.converters.ByteArrayConverter", None),
    ("simple", "org.apache.kafka.connect.storage.SimpleHeaderConverter", None),
    ("avro", "io.confluent.connect.avro.AvroConverter", None),
    ("protobuf", "io.confluent.connect.protobuf.ProtobufConverter", None),
    ("json_sr", "io.confluent.connect.json.JsonSchemaConverter", None),
];

/// The converter that a flag such as `--key-converter` selects.
#[derive(Clone, Debug)]
pub struct ConverterChoice {
    class: String,
    /// The value for the converter's `schemas.enable` option, or `None` to leave it unset.
    schemas_enable: Option<&'static str>,
}

impl ConverterChoice {
    /// Parses a short name, such as `json`, or a class name.
    pub fn parse(text: &str) -> Result<Self, String> {
        match CONVERTER_SHORT_NAMES.iter().find(|(short, ..)| short.eq_ignore_ascii_case(text)) {
            Some(&(_, class, has_schemas)) => {
                Ok(Self { class: class.to_owned(), schemas_enable: has_schemas })
            }
            None if text.ends_with("Converter") => {
                Ok(Self { class: text.to_owned(), schemas_enable: None })
            }
            None => Err("expected `string`, `json`, `json-with-schema`, `bytes`, `simple`, \
                         `avro`, `protobuf` or a converter class"
                .to_owned()),
        }
    }

    /// Sets the option `name`, such as `key.converter`, to this converter.
    pub(super) fn apply_to(&self, name: &str, options: &mut Options) {
        options.set(Setting::implied(name, &self.class));
        if let Some(value) = self.schemas_enable {
            options.set(Setting::implied(&format!("{name}.schemas.enable"), value));
        }
    }
}

/// Whether the connector reads PostgreSQL and has an EventRouter.
pub(super) fn is_outbox(options: &Options) -> bool {
    let is_router = |setting: &Setting| {
        setting.name.ends_with(".type") && is_alias(&setting.value, ROUTER, NO_SUFFIX)
    };
    options.value(CONNECTOR_CLASS_OPTION).is_some_and(is_postgres)
        && options.settings.iter().any(is_router)
}

pub(super) fn is_confluent_cloud(options: &Options) -> bool {
    options
        .value(CONNECTOR_CLASS_OPTION)
        .is_some_and(|class| CONFLUENT_CLOUD_CONNECTORS.contains(&class))
}

/// Whether `class` is Debezium's predicate `FieldValueMatches`, with or without its package.
pub(super) fn is_field_value_predicate(class: &str) -> bool {
    is_alias(class, FIELD_VALUE_PREDICATE, NO_SUFFIX)
}

/// Gives every known class its full name.
pub(super) fn expand_aliases(options: &mut Options) {
    for setting in &mut options.settings {
        let name = setting.name.as_str();
        let value = setting.value.as_str();
        let class = if name == CONNECTOR_CLASS_OPTION {
            is_postgres(value).then_some(CONNECTOR)
        } else if CONVERTER_OPTIONS.contains(&name) {
            let mut classes = CONVERTER_SHORT_NAMES.iter().map(|&(_, class, _)| class);
            classes.find(|class| is_alias(value, class, "Converter"))
        } else if name.starts_with("transforms.") && name.ends_with(".type") {
            TRANSFORMS.into_iter().find(|class| is_alias(value, class, NO_SUFFIX))
        } else {
            None
        };
        if let Some(class) = class {
            class.clone_into(&mut setting.value);
        }
    }
}

/// Adds the options of Debezium that a Confluent Cloud connector implies.
pub(super) fn add_cloud_options(options: &mut Options) {
    // The lookup flags the option as read.
    let read = |options: &Options, name: &str| {
        options.find(name).inspect(|it| it.is_read.set(true)).map(|it| it.value.clone())
    };
    // Each format option selects a converter, unless the connector names one itself. An unknown
    // format is kept as a class name.
    for (format, name) in
        [("output.key.format", "key.converter"), ("output.data.format", "value.converter")]
    {
        let format = read(options, format).unwrap_or_else(|| "JSON".to_owned());
        let as_class_name = |_| ConverterChoice { class: format.clone(), schemas_enable: None };
        let converter = ConverterChoice::parse(&format).unwrap_or_else(as_class_name);
        let mut implied = Options::default();
        converter.apply_to(name, &mut implied);
        for setting in implied.settings {
            options.set_default(setting);
        }
    }

    // Confluent Cloud's brokers use SASL PLAIN, with the API key as the user name.
    let user = read(options, "kafka.api.key").map(|key| format!("username=\"{key}\""));
    // The secret is only flagged as read, and is never copied.
    read(options, "kafka.api.secret");
    let producer = [
        ("bootstrap.servers", read(options, "kafka.endpoint")),
        ("security.protocol", Some("SASL_SSL".to_owned())),
        ("sasl.mechanism", Some("PLAIN".to_owned())),
        // Asterisks mean that the API key was redacted.
        ("sasl.jaas.config", user.filter(|user| !user.contains('*'))),
    ];
    for (name, value) in producer {
        let name = format!("producer.override.{name}");
        if let Some(value) = value {
            options.set_default(Setting::implied(&name, &value));
        }
    }
    options.set_default(Setting::implied("plugin.name", "pgoutput"));
}

fn is_postgres(class: &str) -> bool {
    is_alias(class, CONNECTOR, "Connector") || CONFLUENT_CLOUD_CONNECTORS.contains(&class)
}

/// Whether `name` refers to `class`. Kafka Connect accepts a class without its package, and then
/// also without the `suffix` of its kind, such as `Converter`.
fn is_alias(name: &str, class: &str, suffix: &str) -> bool {
    let simple = class.rsplit('.').next().unwrap_or(class);
    name == class || name == simple || simple.strip_suffix(suffix) == Some(name)
}
