//! The Kafka Connect type that Debezium gives a PostgreSQL column, and its schema.

use super::java::write_string;
use crate::config::{Decimals, TimePrecision, TypeModes};
use crate::outbox::{Declaration, types};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConnectType {
    /// Also every type that has no mapping here, in PostgreSQL's text format.
    String,
    Uuid,
    Json,
    Enum(Vec<String>),
    Bytes,
    Boolean,
    /// With its number of bits.
    Integer(u8),
    Float,
    Double,
    Decimal {
        precision: u32,
        scale: i32,
    },
    VariableDecimal,
    /// With its number of fractional digits.
    ZonedTimestamp(usize),
    Timestamp(Unit),
    Date(Unit),
    Time(Unit),
}

/// How a date or time is represented. A date always counts days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Millis,
    Micros,
    /// Kafka Connect's own logical types: milliseconds in JSON, and ISO 8601 as text.
    Connect,
}

const VARIABLE_DECIMAL_FIELDS: &str = r#""fields":[{"type":"int32","optional":false,"field":"scale"},{"type":"bytes","optional":false,"field":"value"}],"#;

impl ConnectType {
    pub(super) fn of(type_oid: u32, declared: &Declaration, modes: TypeModes) -> Self {
        let digits = declared.modifier.unwrap_or(6);
        let unit = match modes.time_precision {
            TimePrecision::Connect => Unit::Connect,
            TimePrecision::AdaptiveTimeMicroseconds if type_oid == types::TIME => Unit::Micros,
            _ if digits <= 3 => Unit::Millis,
            _ => Unit::Micros,
        };
        match type_oid {
            types::UUID => Self::Uuid,
            types::JSON | types::JSONB => Self::Json,
            types::BYTEA | types::BYTES => Self::Bytes,
            types::BOOL => Self::Boolean,
            types::INT2 => Self::Integer(16),
            types::INT4 => Self::Integer(32),
            types::INT8 => Self::Integer(64),
            types::FLOAT4 => Self::Float,
            types::FLOAT8 => Self::Double,
            types::NUMERIC => Self::numeric(declared.modifier, modes.decimals),
            types::TIMESTAMPTZ => Self::ZonedTimestamp(digits as usize),
            types::TIMESTAMP => Self::Timestamp(unit),
            types::DATE => Self::Date(unit),
            types::TIME => Self::Time(unit),
            _ => declared.labels.clone().map_or(Self::String, Self::Enum),
        }
    }

    /// The modifier is `4 + (precision << 16 | scale)`, with a signed scale of 11 bits (PostgreSQL's `numeric.c`).
    fn numeric(modifier: Option<u32>, mode: Decimals) -> Self {
        match (mode, modifier.and_then(|it| it.checked_sub(4))) {
            (Decimals::Double, _) => Self::Double,
            (Decimals::String, _) => Self::String,
            (Decimals::Precise, None) => Self::VariableDecimal,
            (Decimals::Precise, Some(bits)) => Self::Decimal {
                precision: bits >> 16,
                scale: ((bits & 0x7ff) ^ 0x400).cast_signed() - 0x400,
            },
        }
    }

    /// The members of its schema in JsonConverter's order, without the braces and `default`.
    pub(super) fn schema(&self, is_optional: bool) -> String {
        let fields = if *self == Self::VariableDecimal { VARIABLE_DECIMAL_FIELDS } else { "" };
        let (base, name) = self.names();
        let mut schema = format!(r#""type":"{base}",{fields}"optional":{is_optional}"#);
        schema.extend(name.map(|name| format!(r#","name":"{name}","version":1"#)));
        match self {
            Self::Enum(labels) => {
                schema.push_str(r#","parameters":{"allowed":"#);
                write_string(&labels.join(","), &mut schema);
                schema.push('}');
            }
            Self::Decimal { precision, scale } => schema.push_str(&format!(
                r#","parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#
            )),
            Self::VariableDecimal => schema.push_str(r#","doc":"Variable scaled decimal""#),
            _ => {}
        }
        schema
    }

    /// Its base type, and the name of its logical type.
    fn names(&self) -> (&'static str, Option<&'static str>) {
        let (base, name) = match self {
            Self::String => return ("string", None),
            Self::Bytes => return ("bytes", None),
            Self::Boolean => return ("boolean", None),
            Self::Integer(16) => return ("int16", None),
            Self::Integer(32) => return ("int32", None),
            Self::Integer(_) => return ("int64", None),
            Self::Float => return ("float", None),
            Self::Double => return ("double", None),
            Self::Uuid => ("string", "io.debezium.data.Uuid"),
            Self::Json => ("string", "io.debezium.data.Json"),
            Self::Enum(_) => ("string", "io.debezium.data.Enum"),
            Self::Decimal { .. } => ("bytes", "org.apache.kafka.connect.data.Decimal"),
            Self::VariableDecimal => ("struct", "io.debezium.data.VariableScaleDecimal"),
            Self::ZonedTimestamp(_) => ("string", "io.debezium.time.ZonedTimestamp"),
            Self::Timestamp(Unit::Millis) => ("int64", "io.debezium.time.Timestamp"),
            Self::Timestamp(Unit::Micros) => ("int64", "io.debezium.time.MicroTimestamp"),
            Self::Timestamp(Unit::Connect) => ("int64", "org.apache.kafka.connect.data.Timestamp"),
            Self::Date(Unit::Connect) => ("int32", "org.apache.kafka.connect.data.Date"),
            Self::Date(_) => ("int32", "io.debezium.time.Date"),
            Self::Time(Unit::Millis) => ("int32", "io.debezium.time.Time"),
            Self::Time(Unit::Micros) => ("int64", "io.debezium.time.MicroTime"),
            Self::Time(Unit::Connect) => ("int32", "org.apache.kafka.connect.data.Time"),
        };
        (base, Some(name))
    }
}
