//! The other names of Debezium's classes: Kafka Connect's aliases, and those of Confluent Cloud.

use super::options::{CLASS, Options, Setting};
use super::worker::{CONVERTERS, JSON_CONVERTER};

const CONNECTOR: &str = "io.debezium.connector.postgresql.PostgresConnector";
const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";
const STRING_CONVERTER: &str = "org.apache.kafka.connect.storage.StringConverter";

const CLOUD: [&str; 2] = ["PostgresCdcSource", "PostgresCdcSourceV2"];

const TRANSFORMS: [&str; 2] =
    [ROUTER, "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent"];

/// Converters by the short names of our flags and of Confluent Cloud, and their `schemas.enable`.
const SHORT: [(&str, &str, Option<&str>); 8] = [
    ("string", STRING_CONVERTER, None),
    ("json", JSON_CONVERTER, Some("false")),
    ("json-with-schema", JSON_CONVERTER, Some("true")),
    ("bytes", "org.apache.kafka.connect.converters.ByteArrayConverter", None),
    ("simple", "org.apache.kafka.connect.storage.SimpleHeaderConverter", None),
    ("avro", "io.confluent.connect.avro.AvroConverter", None),
    ("protobuf", "io.confluent.connect.protobuf.ProtobufConverter", None),
    ("json_sr", "io.confluent.connect.json.JsonSchemaConverter", None),
];

/// A converter as a flag names it.
#[derive(Clone, Debug)]
pub(crate) struct ConverterChoice {
    class: String,
    has_schemas: Option<&'static str>,
}

impl ConverterChoice {
    /// From a short name or a class.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match SHORT.iter().find(|(short, ..)| short.eq_ignore_ascii_case(text)) {
            Some(&(_, class, has_schemas)) => Ok(Self { class: class.to_owned(), has_schemas }),
            None if text.ends_with("Converter") => {
                Ok(Self { class: text.to_owned(), has_schemas: None })
            }
            None => Err("expected `string`, `json`, `json-with-schema`, `bytes`, `simple`, \
                         `avro`, `protobuf` or a converter class"
                .to_owned()),
        }
    }

    /// Makes it the converter `name`, such as `key.converter`.
    pub(super) fn set(&self, name: &str, options: &mut Options) {
        options.set(Setting::implied(name, &self.class));
        if let Some(value) = self.has_schemas {
            options.set(Setting::implied(&format!("{name}.schemas.enable"), value));
        }
    }
}

/// Whether the connector reads PostgreSQL and has an EventRouter.
pub(super) fn is_outbox(options: &Options) -> bool {
    let is_router = |it: &Setting| it.name.ends_with(".type") && is_alias(&it.value, ROUTER, "");
    options.value(CLASS).is_some_and(is_postgres) && options.settings.iter().any(is_router)
}

pub(super) fn is_cloud(options: &Options) -> bool {
    options.value(CLASS).is_some_and(|class| CLOUD.contains(&class))
}

/// Gives every known class its full name.
pub(super) fn normalize(options: &mut Options) {
    for setting in &mut options.settings {
        let name = setting.name.as_str();
        let value = setting.value.as_str();
        let class = if name == CLASS {
            is_postgres(value).then_some(CONNECTOR)
        } else if CONVERTERS.contains(&name) {
            SHORT.iter().map(|it| it.1).find(|class| is_alias(value, class, "Converter"))
        } else if name.starts_with("transforms.") && name.ends_with(".type") {
            TRANSFORMS.into_iter().find(|class| is_alias(value, class, ""))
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
    let read = |options: &Options, name: &str| {
        options.find(name).inspect(|it| it.is_read.set(true)).map(|it| it.value.clone())
    };
    for (format, name) in
        [("output.key.format", "key.converter"), ("output.data.format", "value.converter")]
    {
        let format = read(options, format).unwrap_or_else(|| "JSON".to_owned());
        let unknown = |_| ConverterChoice { class: format.clone(), has_schemas: None };
        let mut implied = Options::default();
        ConverterChoice::parse(&format).unwrap_or_else(unknown).set(name, &mut implied);
        implied.settings.into_iter().for_each(|setting| options.set_default(setting));
    }
    let user = read(options, "kafka.api.key").map(|key| format!("username=\"{key}\""));
    read(options, "kafka.api.secret");
    let producer = [
        ("bootstrap.servers", read(options, "kafka.endpoint")),
        ("security.protocol", Some("SASL_SSL".to_owned())),
        ("sasl.mechanism", Some("PLAIN".to_owned())),
        ("sasl.jaas.config", user.filter(|user| !user.contains('*'))),
    ];
    for (name, value) in producer {
        let name = format!("producer.override.{name}");
        value.into_iter().for_each(|value| options.set_default(Setting::implied(&name, &value)));
    }
    options.set_default(Setting::implied("plugin.name", "pgoutput"));
}

fn is_postgres(class: &str) -> bool {
    is_alias(class, CONNECTOR, "Connector") || CLOUD.contains(&class)
}

/// Kafka Connect accepts a class without its package, and then also without the `suffix` of its kind.
fn is_alias(name: &str, class: &str, suffix: &str) -> bool {
    let simple = class.rsplit('.').next().unwrap_or(class);
    name == class || name == simple || simple.strip_suffix(suffix) == Some(name)
}
