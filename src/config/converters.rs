//! A route's `converters`: Kafka Connect's encodings of keys, values and headers.

use super::field::Field;
use super::{ConfigError, TemplateText};
use crate::schema::RecordPart;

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

/// A part without a converter keeps pgoutbox's own format.
#[derive(Clone, Debug, Default)]
pub struct ConvertersConfig {
    pub key: Option<Converter>,
    pub value: Option<Converter>,
    pub headers: Option<Converter>,
    /// `table.expand.json.payload`.
    pub expand_payload: Option<Expansion>,
    pub types: TypeModes,
    /// The name of an envelope's schema.
    pub schema_name: Option<TemplateText>,
    /// The parts in which a `bytea` bypasses the converter, as with BinaryDataConverter and a delegate.
    pub raw_bytes: Vec<RecordPart>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Converter {
    /// StringConverter, or ByteArrayConverter for a `bytea`.
    String,
    /// SimpleHeaderConverter.
    Simple,
    /// JsonConverter with `schemas.enable=false`.
    Json,
    /// JsonConverter.
    JsonWithSchema,
}

/// Which members an expanded payload keeps. Debezium drops both kinds by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expansion {
    pub keeps_nulls: bool,
    pub keeps_empty_arrays: bool,
}

/// Debezium's choice of a Kafka Connect type for a column type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TypeModes {
    pub time_precision: TimePrecision,
    pub decimals: Decimals,
}

/// `time.precision.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimePrecision {
    #[default]
    Adaptive,
    AdaptiveTimeMicroseconds,
    Connect,
}

/// `decimal.handling.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Decimals {
    #[default]
    Precise,
    Double,
    String,
}

impl ConvertersConfig {
    pub fn of(&self, part: RecordPart) -> Option<Converter> {
        match part {
            RecordPart::Key => self.key,
            RecordPart::Value => self.value,
        }
    }

    pub fn is_used(&self) -> bool {
        self.key.or(self.value).or(self.headers).is_some()
    }
}

impl Converter {
    /// Its name in the configuration.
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

pub(super) fn converters(field: &Field<'_>) -> Result<ConvertersConfig, ConfigError> {
    let fields = field.fields(&KEYS)?;
    let all = [Converter::Simple, Converter::String, Converter::Json, Converter::JsonWithSchema];
    let all = all.map(|converter| (converter.name(), converter));
    let [_, not_for_headers @ ..] = all;
    let flag = |key| {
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
    let value = fields.read("value", |field| field.choice(&not_for_headers))?;
    let expands = flag("expand_payload")?;
    if expands && !value.is_some_and(Converter::is_json) {
        let must = "requires `value: json` or `value: json_with_schema`";
        return Err(fields.need("expand_payload")?.invalid(must));
    }
    let expansion = Expansion {
        keeps_nulls: flag("keep_nulls")?,
        keeps_empty_arrays: flag("keep_empty_arrays")?,
    };
    let parts = [RecordPart::Key, RecordPart::Value].map(|it| (it.name(), it));
    let raw_bytes = fields
        .read("raw_bytes", |field| field.list()?.iter().map(|it| it.choice(&parts)).collect())?;
    Ok(ConvertersConfig {
        key: fields.read("key", |field| field.choice(&not_for_headers))?,
        value,
        headers: fields.read("headers", |field| field.choice(&all))?,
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
