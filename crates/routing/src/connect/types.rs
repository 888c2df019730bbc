//! Maps a PostgreSQL column to the Kafka Connect type that Debezium gives it, and writes that
//! type's schema as JsonConverter does.

use pgoutbox_config::{Decimals, TimePrecision, TypeModes};
use pgoutbox_outbox::{Declaration, types};

use super::java::write_string;

/// The type that Debezium gives a column in a Kafka Connect schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConnectType {
    /// A string. Every PostgreSQL type without a mapping of its own is also sent as a string, in
    /// its text format.
    String,
    Uuid,
    Json,
    /// An enum with these labels.
    Enum(Vec<String>),
    Bytes,
    Boolean,
    /// An integer with this number of bits: 16, 32 or 64.
    Integer(u8),
    Float,
    Double,
    Decimal {
        precision: u32,
        scale: i32,
    },
    /// A `numeric` without a declared scale. Each value is a struct that carries its own scale.
    VariableDecimal,
    /// A `timestamptz`, which is sent as an ISO 8601 string with this number of fractional digits.
    ZonedTimestamp(usize),
    Timestamp(TimeEncoding),
    Date(TimeEncoding),
    Time(TimeEncoding),
}

/// How a date or time is represented. `Millis` and `Micros` select Debezium's types, which are
/// plain numbers. A date is a number of days with either of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeEncoding {
    Millis,
    Micros,
    /// Kafka Connect's own logical types: milliseconds in JSON, and ISO 8601 as text.
    ConnectLogical,
}

/// The precision of a PostgreSQL time or timestamp that declares none.
const DEFAULT_FRACTIONAL_DIGITS: u32 = 6;

/// The part of the schema of [`ConnectType::VariableDecimal`] that lists the struct's fields.
const VARIABLE_DECIMAL_FIELDS: &str = r#""fields":[{"type":"int32","optional":false,"field":"scale"},{"type":"bytes","optional":false,"field":"value"}],"#;

impl ConnectType {
    /// Returns the type of a column. `modes` corresponds to Debezium's `time.precision.mode` and
    /// `decimal.handling.mode`.
    pub(super) fn for_column(type_oid: u32, declaration: &Declaration, modes: TypeModes) -> Self {
        // For a time or timestamp, the type modifier is the precision, as in `timestamp(3)`. Other
        // types ignore this value.
        let fractional_digits = declaration.modifier.unwrap_or(DEFAULT_FRACTIONAL_DIGITS);
        let unit = match modes.time_precision {
            TimePrecision::Connect => TimeEncoding::ConnectLogical,
            TimePrecision::AdaptiveTimeMicroseconds if type_oid == types::TIME => {
                TimeEncoding::Micros
            }
            // Otherwise Debezium's adaptive modes use the coarsest unit that preserves the column's
            // precision.
            _ if fractional_digits <= 3 => TimeEncoding::Millis,
            _ => TimeEncoding::Micros,
        };
        match type_oid {
            types::UUID => Self::Uuid,
            types::JSON | types::JSONB => Self::Json,
            // `BYTES` is the relay's own type for raw binary data, such as a Cassandra blob.
            types::BYTEA | types::BYTES => Self::Bytes,
            types::BOOL => Self::Boolean,
            types::INT2 => Self::Integer(16),
            types::INT4 => Self::Integer(32),
            types::INT8 => Self::Integer(64),
            types::FLOAT4 => Self::Float,
            types::FLOAT8 => Self::Double,
            types::NUMERIC => Self::numeric(declaration.modifier, modes.decimals),
            types::TIMESTAMPTZ => Self::ZonedTimestamp(fractional_digits as usize),
            types::TIMESTAMP => Self::Timestamp(unit),
            types::DATE => Self::Date(unit),
            types::TIME => Self::Time(unit),
            // Only an enum type has labels.
            _ => declaration.labels.clone().map_or(Self::String, Self::Enum),
        }
    }

    /// Returns the type of a `numeric` column. Its type modifier is `4 + (precision << 16 |
    /// scale)`, with a signed scale of 11 bits (PostgreSQL's `numeric.c`).
    fn numeric(modifier: Option<u32>, mode: Decimals) -> Self {
        match (mode, modifier.and_then(|it| it.checked_sub(4))) {
            (Decimals::Double, _) => Self::Double,
            (Decimals::String, _) => Self::String,
            (Decimals::Precise, None) => Self::VariableDecimal,
            (Decimals::Precise, Some(bits)) => Self::Decimal {
                precision: bits >> 16,
                // Take the low 11 bits, and extend their sign.
                scale: ((bits & 0x7ff) ^ 0x400).cast_signed() - 0x400,
            },
        }
    }

    /// Returns the type's schema in JSON, with the members in JsonConverter's order. The caller
    /// adds the member `default` and the enclosing braces.
    pub(super) fn schema(&self, is_optional: bool) -> String {
        let fields = if *self == Self::VariableDecimal { VARIABLE_DECIMAL_FIELDS } else { "" };
        let (base, name) = self.base_and_logical_names();
        let mut schema = format!(r#""type":"{base}",{fields}"optional":{is_optional}"#);
        if let Some(name) = name {
            schema.push_str(&format!(r#","name":"{name}","version":1"#));
        }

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

    /// Returns the name of the base type, and that of the logical type if there is one.
    fn base_and_logical_names(&self) -> (&'static str, Option<&'static str>) {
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
            Self::Timestamp(TimeEncoding::Millis) => ("int64", "io.debezium.time.Timestamp"),
            Self::Timestamp(TimeEncoding::Micros) => ("int64", "io.debezium.time.MicroTimestamp"),
            Self::Timestamp(TimeEncoding::ConnectLogical) => {
                ("int64", "org.apache.kafka.connect.data.Timestamp")
            }
            Self::Date(TimeEncoding::ConnectLogical) => {
                ("int32", "org.apache.kafka.connect.data.Date")
            }
            Self::Date(_) => ("int32", "io.debezium.time.Date"),
            Self::Time(TimeEncoding::Millis) => ("int32", "io.debezium.time.Time"),
            Self::Time(TimeEncoding::Micros) => ("int64", "io.debezium.time.MicroTime"),
            Self::Time(TimeEncoding::ConnectLogical) => {
                ("int32", "org.apache.kafka.connect.data.Time")
            }
        };
        (base, Some(name))
    }
}
