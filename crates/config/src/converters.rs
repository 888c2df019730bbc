//! Parses `routes[].converters`, with which the router encodes keys, values and headers as Kafka
//! Connect's converters do. Consumers then receive the same bytes as from Debezium.

use pgoutbox_schema::RecordPart;

use super::field::Field;
use super::{ConfigError, TemplateText};

const KEYS: [&str; 10] = [
    "key",
    "value",
    "headers",
    "expand_payload",
    "keep_nulls",
    "keep_empty_arrays",
    "time_precision",
    "decimals",
    "schema_name",
    "raw_bytes",
];

/// The converters of one route. A key, value or header whose converter is `None` keeps pgoutbox's
/// own format.
#[derive(Clone, Debug, Default)]
pub struct ConvertersConfig {
    pub key: Option<Converter>,
    pub value: Option<Converter>,
    pub headers: Option<Converter>,
    /// If this is set, a JSON payload is sent as a structure instead of a string, as with
    /// Debezium's `table.expand.json.payload`.
    pub expand_payload: Option<Expansion>,
    pub types: TypeModes,
    /// The name of the Kafka Connect schema for a message value that wraps the payload and other
    /// columns in one object.
    pub schema_name: Option<TemplateText>,
    /// The parts, key or value, in which a `bytea` is sent as raw bytes instead of through the
    /// converter. This imitates Debezium's `BinaryDataConverter` with a delegate converter.
    pub raw_bytes: Vec<RecordPart>,
}

/// The Kafka Connect converter to imitate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Converter {
    /// This is `StringConverter`, or `ByteArrayConverter` for a `bytea`.
    String,
    /// This is `SimpleHeaderConverter`, which applies only to headers.
    Simple,
    /// This is `JsonConverter` with `schemas.enable=false`.
    Json,
    /// This is `JsonConverter` with `schemas.enable=true`.
    JsonWithSchema,
}

/// Which JSON members an expanded payload keeps. By default, Debezium drops nulls and empty arrays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expansion {
    pub keeps_nulls: bool,
    pub keeps_empty_arrays: bool,
}

/// The Debezium settings that decide how PostgreSQL's column types map to Kafka Connect types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TypeModes {
    pub time_precision: TimePrecision,
    pub decimals: Decimals,
}

/// The encoding of dates and times, with the values of Debezium's `time.precision.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimePrecision {
    /// The unit follows the precision of the column.
    #[default]
    Adaptive,
    /// The unit follows the precision of the column, except that a `time` is always in
    /// microseconds.
    AdaptiveTimeMicroseconds,
    /// Kafka Connect's own types are used, which have millisecond precision.
    Connect,
}

/// The encoding of `numeric` columns, with the values of Debezium's `decimal.handling.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Decimals {
    /// The value is Kafka Connect's binary `Decimal`, which JSON shows in Base64.
    #[default]
    Precise,
    Double,
    String,
}

impl ConvertersConfig {
    /// Returns the converter of the key or of the value.
    pub fn for_part(&self, part: RecordPart) -> Option<Converter> {
        match part {
            RecordPart::Key => self.key,
            RecordPart::Value => self.value,
        }
    }

    /// Whether the key, the value or the headers have a converter.
    pub fn is_used(&self) -> bool {
        self.key.is_some() || self.value.is_some() || self.headers.is_some()
    }
}

impl Converter {
    /// Returns the name by which the configuration selects this converter.
    pub const fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Simple => "simple",
            Self::Json => "json",
            Self::JsonWithSchema => "json_with_schema",
        }
    }

    pub const fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::JsonWithSchema)
    }
}

pub(super) fn parse_converters(field: &Field<'_>) -> Result<ConvertersConfig, ConfigError> {
    let fields = field.map_with_keys(&KEYS)?;
    let all = [Converter::Simple, Converter::String, Converter::Json, Converter::JsonWithSchema];
    let header_choices = all.map(|converter| (converter.name(), converter));
    // `simple` applies only to headers.
    let [_simple, key_or_value_choices @ ..] = header_choices;
    let read_flag = |key| {
        fields.read_or(key, "false", |field| field.choice(&[("true", true), ("false", false)]))
    };
    let precisions = [
        ("adaptive", TimePrecision::Adaptive),
        ("adaptive_time_microseconds", TimePrecision::AdaptiveTimeMicroseconds),
        ("connect", TimePrecision::Connect),
    ];
    let decimals = [
        ("precise", Decimals::Precise),
        ("double", Decimals::Double),
        ("string", Decimals::String),
    ];

    let value = fields.read("value", |field| field.choice(&key_or_value_choices))?;
    let expands = read_flag("expand_payload")?;
    if expands && !value.is_some_and(Converter::is_json) {
        let requirement = "requires `value: json` or `value: json_with_schema`";
        return Err(fields.need("expand_payload")?.invalid(requirement));
    }
    let expansion = Expansion {
        keeps_nulls: read_flag("keep_nulls")?,
        keeps_empty_arrays: read_flag("keep_empty_arrays")?,
    };

    let parts = [RecordPart::Key, RecordPart::Value].map(|part| (part.name(), part));
    let raw_bytes = fields.read("raw_bytes", |field| {
        field.list()?.iter().map(|item| item.choice(&parts)).collect()
    })?;

    Ok(ConvertersConfig {
        key: fields.read("key", |field| field.choice(&key_or_value_choices))?,
        value,
        headers: fields.read("headers", |field| field.choice(&header_choices))?,
        expand_payload: expands.then_some(expansion),
        types: TypeModes {
            time_precision: fields
                .read_or("time_precision", "adaptive", |field| field.choice(&precisions))?,
            decimals: fields.read_or("decimals", "precise", |field| field.choice(&decimals))?,
        },
        schema_name: fields.read("schema_name", Field::template)?,
        raw_bytes: raw_bytes.unwrap_or_default(),
    })
}
