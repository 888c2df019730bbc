//! Converts a column value from PostgreSQL's text format into a Kafka Connect value, and writes
//! that as JSON or as text. The output matches that of Debezium with the corresponding converter.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use num_bigint::BigInt;
use pgoutbox_config::Converter;
use pgoutbox_outbox::time_micros;

use super::java::{format_float, write_string};
use super::types::{ConnectType, TimeEncoding};

const MICROS_PER_DAY: i64 = 86_400_000_000;

/// A Kafka Connect value that is not null. The variants differ in how the converters write them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Datum<'a> {
    /// A string, which is quoted in JSON.
    Text(Cow<'a, str>),
    /// A number or boolean, which is the same in JSON and as text.
    Unquoted(Cow<'a, str>),
    /// Binary data, which is a Base64 string in JSON.
    Bytes(Cow<'a, [u8]>),
    /// A value of a Kafka Connect logical type, such as a decimal or a date, whose JSON differs
    /// from its text.
    Logical { json: String, text: String },
}

impl<'a> Datum<'a> {
    /// Converts a value from PostgreSQL's text format. Returns `None` if the type `kind` cannot
    /// represent it, as with an infinite `timestamp`.
    pub(super) fn parse(kind: &ConnectType, text: &'a str) -> Option<Self> {
        // A float is finite if its text ends in a digit. `NaN` and `Infinity` fall through to the
        // last arm, and become strings. That matches Debezium: Java spells them as
        // PostgreSQL does, and its JSON library Jackson quotes them.
        let is_finite = text.ends_with(|c: char| c.is_ascii_digit());
        Some(match kind {
            ConnectType::Boolean => {
                Self::Unquoted(if text.starts_with('t') { "true" } else { "false" }.into())
            }
            ConnectType::Integer(_) => {
                // The number is parsed only to validate it.
                text.parse::<i64>().ok()?;
                Self::Unquoted(text.into())
            }
            ConnectType::Float if is_finite => {
                Self::Unquoted(format_float(text.parse::<f32>().ok()?).into())
            }
            ConnectType::Double if is_finite => {
                let number = text.parse::<f64>().ok().filter(|it| it.is_finite())?;
                Self::Unquoted(format_float(number).into())
            }
            ConnectType::Decimal { scale, .. } => {
                let json = format!("\"{}\"", unscaled_base64(text, *scale)?);
                Self::Logical { json, text: text.to_owned() }
            }
            ConnectType::VariableDecimal => {
                // This is a `numeric` without a declared scale, so each value carries its own: the
                // number of its decimal places, without trailing zeros.
                let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
                let fraction = fraction.trim_end_matches('0');
                let scale = i32::try_from(fraction.len()).ok()?;
                let json =
                    format!(r#"{{"scale":{scale},"value":"{}"}}"#, unscaled_base64(text, scale)?);
                Self::Logical { json, text: text.to_owned() }
            }
            // A `timestamptz` ends in `+00`, because the relay's SQL sessions use UTC. Other text,
            // such as `infinity`, is sent unchanged.
            ConnectType::ZonedTimestamp(fractional_digits) => match text.strip_suffix("+00") {
                Some(time) => Self::Text(iso_8601(time, *fractional_digits).into()),
                None => Self::Text(text.into()),
            },
            ConnectType::Timestamp(unit) => {
                Self::from_micros(time_micros(text.as_bytes())?, *unit, text)
            }
            ConnectType::Time(unit) => {
                let micros_since_midnight = time_micros(format!("1970-01-01 {text}").as_bytes())?;
                Self::from_micros(micros_since_midnight, *unit, text)
            }
            ConnectType::Date(unit) => {
                let micros = time_micros(format!("{text} 00:00:00").as_bytes())?;
                let days = (micros / MICROS_PER_DAY).to_string();
                match unit {
                    TimeEncoding::ConnectLogical => {
                        Self::Logical { json: days, text: text.to_owned() }
                    }
                    // Debezium's own date type is a number of days, whatever the precision of
                    // times.
                    TimeEncoding::Millis | TimeEncoding::Micros => Self::Unquoted(days.into()),
                }
            }
            _ => Self::Text(text.into()),
        })
    }

    /// Converts a timestamp or a time of day. `micros` counts from the Unix epoch or from midnight,
    /// and `text` is the same value in PostgreSQL's format.
    fn from_micros(micros: i64, unit: TimeEncoding, text: &str) -> Self {
        let millis = || micros.div_euclid(1000).to_string();
        match unit {
            TimeEncoding::Micros => Self::Unquoted(micros.to_string().into()),
            TimeEncoding::Millis => Self::Unquoted(millis().into()),
            // Kafka Connect's own types have millisecond precision, so their text has three
            // fractional digits.
            TimeEncoding::ConnectLogical => {
                Self::Logical { json: millis(), text: iso_8601(text, 3) }
            }
        }
    }

    /// Appends the value as JsonConverter writes it.
    pub(super) fn write_json(&self, into: &mut String) {
        match self {
            Self::Text(text) => write_string(text, into),
            Self::Unquoted(json) => into.push_str(json),
            Self::Logical { json, .. } => into.push_str(json),
            Self::Bytes(bytes) => write_string(&STANDARD.encode(bytes), into),
        }
    }

    /// Returns the output of SimpleHeaderConverter if `converter` is `Simple`, and otherwise that
    /// of StringConverter.
    ///
    /// This deliberately differs from StringConverter where that prints only a Java object's
    /// identity, such as `[B@1b6d3586` for a byte array. Such text is useless to a consumer, so
    /// this returns the actual value.
    pub(super) fn into_text(self, converter: Converter) -> Cow<'a, [u8]> {
        let is_simple = converter == Converter::Simple;
        match self {
            Self::Text(Cow::Borrowed(text)) | Self::Unquoted(Cow::Borrowed(text)) => {
                text.as_bytes().into()
            }
            Self::Text(Cow::Owned(text)) | Self::Unquoted(Cow::Owned(text)) => {
                text.into_bytes().into()
            }
            // SimpleHeaderConverter writes a struct as JSON. The only struct is a decimal of
            // variable scale.
            Self::Logical { json, .. } if is_simple && json.starts_with('{') => {
                json.into_bytes().into()
            }
            Self::Logical { text, .. } => text.into_bytes().into(),
            Self::Bytes(bytes) if is_simple => STANDARD.encode(bytes).into_bytes().into(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// Converts `2026-01-02 03:04:05.6` into `2026-01-02T03:04:05.600Z`. The fraction is padded with
/// zeros or truncated to exactly `digits` digits.
fn iso_8601(time: &str, digits: usize) -> String {
    let (seconds, fraction) = time.split_once('.').unwrap_or((time, ""));
    let point = if digits > 0 { "." } else { "" };
    format!("{}{point}{fraction:0<digits$.digits$}Z", seconds.replace(' ', "T"))
}

/// Encodes a decimal as Kafka Connect does: `number` × 10^`scale` in big-endian two's complement,
/// and then in Base64. Returns `None` if that product is not an integer.
fn unscaled_base64(number: &str, scale: i32) -> Option<String> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: BigInt = format!("{whole}{fraction}").parse().ok()?;
    let exponent = scale.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    let factor = BigInt::from(10).pow(exponent.unsigned_abs());
    let value = if exponent >= 0 {
        digits * factor
    } else if &digits % &factor == BigInt::ZERO {
        digits / factor
    } else {
        return None;
    };
    Some(STANDARD.encode(value.to_signed_bytes_be()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decimal_is_never_rounded_to_its_scale() {
        // `eA==` is the byte 120, and `DA==` is the byte 12.
        assert_eq!(unscaled_base64("1.2", 2).as_deref(), Some("eA=="));
        assert_eq!(unscaled_base64("1200", -2).as_deref(), Some("DA=="));
        assert_eq!(unscaled_base64("1.234", 2), None);
    }

    #[test]
    fn a_value_that_the_type_cannot_represent_is_rejected() {
        let decimal = ConnectType::Decimal { precision: 5, scale: 2 };
        assert_eq!(Datum::parse(&decimal, "NaN"), None);
        assert_eq!(Datum::parse(&ConnectType::Timestamp(TimeEncoding::Micros), "infinity"), None);
        assert_eq!(Datum::parse(&ConnectType::Date(TimeEncoding::Micros), "0044-03-15 BC"), None);
    }
}
