//! Encodes and decodes the Avro types that contain no other values: primitives, enums, `fixed` and
//! logical types.
//!
//! Each `write_*` method appends the encoding to `out`, or returns `None` if the type cannot hold
//! the value. The caller then gets the error from [`Scalar::violation`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_primitives::unit::parse_hex;
use serde_json::json;

use super::binary::{
    read_bytes_or_fixed, read_count, read_long, write_bytes, write_bytes_or_fixed, write_count,
    write_long,
};
use super::decimal;
use super::members::unquote;
use super::temporal::Temporal;
use crate::Violation;

/// The number of digits in `i64::MAX`.
const MAX_LONG_DIGITS: usize = 19;

/// A scalar type. A variant's `size` is the length in bytes if the underlying type is `fixed`, and
/// `None` for `bytes`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scalar {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    String,
    Bytes {
        size: Option<usize>,
    },
    /// An enum with these symbols.
    Enum(Vec<String>),
    Decimal {
        precision: usize,
        scale: usize,
        size: Option<usize>,
    },
    /// A UUID that is encoded as a string.
    Uuid,
    BinaryUuid {
        size: Option<usize>,
    },
    /// A date or time, and the length of its unit in nanoseconds.
    Temporal(Temporal, i64),
}

impl Scalar {
    /// Encodes a JSON value from a payload, in which bytes are written in Base64.
    pub(super) fn write_json(&self, json: &str, out: &mut Vec<u8>) -> Option<()> {
        if json.starts_with('"') {
            self.write_string(&unquote(json)?, out)
        } else {
            self.write_literal(json, out)
        }
    }

    /// Encodes a field's default from the schema. Avro writes a default as a value of the
    /// underlying type, and bytes as a string with one character per byte.
    pub(super) fn write_default(&self, json: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::Bytes { size } | Self::Decimal { size, .. } | Self::BinaryUuid { size } => {
                let bytes: Option<Vec<u8>> =
                    unquote(json)?.chars().map(|it| it.try_into().ok()).collect();
                write_bytes_or_fixed(&bytes?, *size, out)
            }
            Self::Uuid => Self::String.write_json(json, out),
            _ => self.write_json(json, out),
        }
    }

    /// Rejects a decimal string that has two readings. This check applies if the payload names the
    /// union branch, as in `{"bytes": "09"}`.
    ///
    /// That syntax comes from Avro's JSON encoding, in which the string holds the decimal's raw
    /// bytes, and those may happen to be ASCII digits. The string is accepted as a number only
    /// if it has exactly `scale` decimal places, or if its bytes would not be a valid value of
    /// the type.
    pub(super) fn reject_if_ambiguous(&self, json: &str) -> Result<(), Violation> {
        let (Self::Decimal { precision, scale, size }, Some(text)) = (self, unquote(json)) else {
            return Ok(());
        };
        let has_exact_scale = *scale > 0
            && text.split_once('.').is_some_and(|(_, fraction)| fraction.len() == *scale);
        // Read the string's bytes as a big-endian integer, as Avro would, and check that it has at
        // most `precision` digits.
        let bytes_are_within_precision = || {
            let integer = decimal::to_text(text.as_bytes(), /* scale */ 0);
            decimal::parse_unscaled(&integer, *precision, /* scale */ 0).is_some()
        };
        let fits_fixed_size = size.is_none_or(|size| size == text.len());
        // A decimal needs no more bytes than it has digits, so a longer string is ruled out without
        // converting it.
        let may_be_bytes =
            fits_fixed_size && text.len() <= *precision && bytes_are_within_precision();
        if may_be_bytes && !has_exact_scale {
            return Err(Violation::new(
                "may be a decimal's bytes, as in Avro's JSON encoding; write it as a number, or without the name of its branch",
            ));
        }
        Ok(())
    }

    /// Encodes a column's value. Unlike in JSON, a string has no quotes, and bytes are not in
    /// Base64.
    pub(super) fn write_text(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if let Self::Bytes { size } = self {
            return write_bytes_or_fixed(text, *size, out);
        }
        let text = str::from_utf8(text).ok()?;
        self.write_string(text, out).or_else(|| self.write_literal(text, out))
    }

    /// Encodes the unescaped content of a JSON string.
    fn write_string(&self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::String => write_bytes(text.as_bytes(), out),
            Self::Uuid if parse_uuid(text).is_some() => write_bytes(text.as_bytes(), out),
            Self::BinaryUuid { size } => write_bytes_or_fixed(&parse_uuid(text)?, *size, out)?,
            Self::Bytes { size } => write_bytes_or_fixed(&STANDARD.decode(text).ok()?, *size, out)?,
            Self::Enum(symbols) => write_count(symbols.iter().position(|it| it == text)?, out),
            Self::Decimal { .. } => self.write_literal(text, out)?,
            Self::Temporal(kind, unit) => write_long(kind.parse(text, *unit)?, out),
            Self::Float if NOT_FINITE.contains(&text) => {
                out.extend(text.parse::<f32>().ok()?.to_le_bytes());
            }
            Self::Double if NOT_FINITE.contains(&text) => {
                out.extend(text.parse::<f64>().ok()?.to_le_bytes());
            }
            _ => return None,
        }
        Some(())
    }

    /// Encodes an unquoted JSON value: `null`, a boolean or a number.
    fn write_literal(&self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        // The second attempt accepts whole numbers such as `2.0` and `1e3`.
        let integer = || {
            text.parse::<i64>().ok().or_else(|| {
                decimal::parse_unscaled(text, MAX_LONG_DIGITS, /* scale */ 0)?.try_into().ok()
            })
        };
        match self {
            Self::Null if text == "null" => {}
            Self::Boolean => out.push(text.parse::<bool>().ok()?.into()),
            Self::Int => write_long(i32::try_from(integer()?).ok()?.into(), out),
            Self::Long => write_long(integer()?, out),
            Self::Float => {
                out.extend(text.parse::<f32>().ok().filter(|it| it.is_finite())?.to_le_bytes());
            }
            Self::Double => {
                out.extend(text.parse::<f64>().ok().filter(|it| it.is_finite())?.to_le_bytes());
            }
            Self::Decimal { precision, scale, size } => {
                let unscaled = decimal::parse_unscaled(text, *precision, *scale)?;
                let bytes = decimal::to_bytes(&unscaled, *size);
                write_bytes_or_fixed(&bytes, *size, out)?;
            }
            Self::Temporal(kind, unit) => {
                // The number counts the type's units. Some JSON libraries write seconds instead, as
                // in `1767261600.0`, which would silently become a wrong time.
                let is_valid = |count: &i64| {
                    kind.is_in_range(*count, *unit) && !kind.looks_like_epoch_seconds(text)
                };
                write_long(integer().filter(is_valid)?, out);
            }
            _ => return None,
        }
        Some(())
    }

    /// Reads one value from the front of `data`, and returns it as JSON text, or `None` if the data
    /// is invalid.
    pub(super) fn read(&self, data: &mut &[u8]) -> Option<String> {
        // JSON has no numbers for NaN and infinity, which Rust prints as `inf`, so they become
        // strings.
        let float_to_json = |text: String| match &*text.replace("inf", "Infinity") {
            name if NOT_FINITE.contains(&name) => json!(name).to_string(),
            _ => text,
        };
        let value = match self {
            Self::Null => json!(null),
            Self::Boolean => json!(*data.split_off_first()? != 0),
            Self::Int | Self::Long => json!(read_long(data)?),
            Self::Float => {
                let number = f32::from_le_bytes(data.split_off(..4)?.try_into().ok()?);
                return Some(float_to_json(format!("{number:?}")));
            }
            Self::Double => {
                let number = f64::from_le_bytes(data.split_off(..8)?.try_into().ok()?);
                return Some(float_to_json(format!("{number:?}")));
            }
            Self::String | Self::Uuid => {
                let bytes = read_bytes_or_fixed(data, /* fixed_size */ None)?;
                json!(str::from_utf8(bytes).ok()?)
            }
            Self::Bytes { size } => json!(STANDARD.encode(read_bytes_or_fixed(data, *size)?)),
            Self::Enum(symbols) => json!(symbols.get(read_count(data)?)?),
            Self::Decimal { scale, size, .. } => {
                let bytes = read_bytes_or_fixed(data, *size)?;
                // Reject an oversized value, which would be slow to format. A valid decimal passes,
                // because it needs at most one byte per digit.
                if bytes.len() > decimal::MAX_PRECISION {
                    return None;
                }
                json!(decimal::to_text(bytes, *scale))
            }
            Self::BinaryUuid { size } => {
                let bits = u128::from_be_bytes(read_bytes_or_fixed(data, *size)?.try_into().ok()?);
                let mut text = format!("{bits:032x}");
                for offset in UUID_HYPHEN_OFFSETS {
                    text.insert(offset, '-');
                }
                json!(text)
            }
            Self::Temporal(kind, unit) => {
                let count = read_long(data)?;
                // A time that RFC 3339 cannot express is shown as a number.
                kind.format(count, *unit).map_or(json!(count), |text| json!(text))
            }
        };
        Some(value.to_string())
    }

    /// Ranks the plain numeric types, and returns `None` for any other. If several numeric branches
    /// of a union can hold a number, they all mean the same, and the encoder takes the one with
    /// the lowest rank.
    pub(super) fn numeric_rank(&self) -> Option<usize> {
        [Self::Int, Self::Long, Self::Double, Self::Float].iter().position(|it| it == self)
    }

    /// Returns the error for a value that this type cannot hold. The value `json` affects the
    /// wording, but never appears in it.
    pub(super) fn violation(&self, json: &str) -> Violation {
        let expected = match self {
            Self::Null => "null",
            Self::Boolean => "a boolean",
            Self::Int => "a 32-bit integer",
            Self::Long => "a 64-bit integer",
            Self::Float => "a number that fits a float",
            Self::Double => "a number that fits a double",
            Self::String => "a string",
            Self::Bytes { size: None } => "a Base64 string",
            Self::Bytes { size: Some(size) } => &format!("{size} bytes in Base64"),
            Self::Enum(_) => "a symbol of its enum",
            Self::Decimal { precision, scale, .. } => {
                &format!("a decimal with precision {precision} and scale {scale}")
            }
            Self::Uuid | Self::BinaryUuid { .. } => "a UUID",
            Self::Temporal(kind, _) if kind.looks_like_epoch_seconds(json) => &format!(
                "an RFC 3339 {}, or an integer in the type's unit, but looks like epoch seconds; with Jackson, disable `WRITE_DATES_AS_TIMESTAMPS`",
                kind.description()
            ),
            Self::Temporal(kind, _) => {
                &format!("an RFC 3339 {}, or an integer in its range", kind.description())
            }
        };
        Violation::new(format!("must be {expected}"))
    }
}

const NOT_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];
const UUID_HYPHEN_OFFSETS: [usize; 4] = [8, 13, 18, 23];

/// Parses a UUID in its standard form of 36 characters.
fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    if text.len() != 36
        || UUID_HYPHEN_OFFSETS.iter().any(|at| text.as_bytes().get(*at) != Some(&b'-'))
    {
        return None;
    }
    let mut bytes = [0; 16];
    let mut digits = text.bytes().filter(|it| *it != b'-');
    for byte in &mut bytes {
        *byte = parse_hex([digits.next()?, digits.next()?])?;
    }
    Some(bytes)
}
