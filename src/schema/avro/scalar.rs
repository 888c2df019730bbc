//! Primitive and logical types. Each function returns `None` for a value that the type cannot hold.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::binary::{
    read_count, read_long, read_sized, write_bytes, write_count, write_long, write_sized,
};
use super::decimal;
use super::members::unquote;
use super::temporal::Temporal;
use crate::primitives::unit::parse_hex;
use crate::schema::Violation;

/// A `size` is set for a `fixed`.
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
    Enum(Vec<String>),
    Decimal {
        precision: usize,
        scale: usize,
        size: Option<usize>,
    },
    Uuid,
    BinaryUuid {
        size: Option<usize>,
    },
    /// With its unit in nanoseconds.
    Temporal(Temporal, i64),
}

impl Scalar {
    pub(super) fn write_json(&self, json: &str, out: &mut Vec<u8>) -> Option<()> {
        if json.starts_with('"') {
            self.write_string(&unquote(json)?, out)
        } else {
            self.write_literal(json, out)
        }
    }

    /// A default has the underlying type, and one character per byte.
    pub(super) fn write_default(&self, json: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::Bytes { size } | Self::Decimal { size, .. } | Self::BinaryUuid { size } => {
                let bytes: Option<Vec<u8>> =
                    unquote(json)?.chars().map(|it| it.try_into().ok()).collect();
                write_sized(&bytes?, *size, out)
            }
            Self::Uuid => Self::String.write_json(json, out),
            _ => self.write_json(json, out),
        }
    }

    /// For a branch that is named as in Avro's JSON encoding. A decimal has one character per byte there, and these may be digits.
    pub(super) fn reject_if_ambiguous(&self, json: &str) -> Result<(), Violation> {
        let (Self::Decimal { precision, scale, size }, Some(text)) = (self, unquote(json)) else {
            return Ok(());
        };
        let has_scale = text.split_once('.').is_some_and(|it| *scale > 0 && it.1.len() == *scale);
        let may_be_bytes = size.is_none_or(|it| it == text.len())
            && text.len() <= *precision
            && decimal::unscaled(&decimal::to_text(text.as_bytes(), 0), *precision, 0).is_some();
        match may_be_bytes && !has_scale {
            true => Err(Violation::new(
                "may be a decimal's bytes, as in Avro's JSON encoding; write it as a number, or without the name of its branch",
            )),
            false => Ok(()),
        }
    }

    /// A column's text has no quotes, and its bytes are not in Base64.
    pub(super) fn write_text(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if let Self::Bytes { size } = self {
            return write_sized(text, *size, out);
        }
        let text = str::from_utf8(text).ok()?;
        self.write_string(text, out).or_else(|| self.write_literal(text, out))
    }

    fn write_string(&self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::String => write_bytes(text.as_bytes(), out),
            Self::Uuid if uuid(text).is_some() => write_bytes(text.as_bytes(), out),
            Self::BinaryUuid { size } => write_sized(&uuid(text)?, *size, out)?,
            Self::Bytes { size } => write_sized(&STANDARD.decode(text).ok()?, *size, out)?,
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

    fn write_literal(&self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        let integer =
            || text.parse::<i64>().ok().or_else(|| decimal::unscaled(text, 19, 0)?.try_into().ok());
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
                write_sized(
                    &decimal::to_bytes(&decimal::unscaled(text, *precision, *scale)?, *size),
                    *size,
                    out,
                )?;
            }
            Self::Temporal(kind, unit) => {
                let is_valid = |it: &i64| kind.holds(*it, *unit) && !kind.is_in_seconds(text);
                write_long(integer().filter(is_valid)?, out);
            }
            _ => return None,
        }
        Some(())
    }

    /// Reads one value as JSON.
    pub(super) fn read(&self, data: &mut &[u8]) -> Option<String> {
        let float = |text: String| match &*text.replace("inf", "Infinity") {
            name if NOT_FINITE.contains(&name) => json!(name).to_string(),
            _ => text,
        };
        let value = match self {
            Self::Null => json!(null),
            Self::Boolean => json!(*data.split_off_first()? != 0),
            Self::Int | Self::Long => json!(read_long(data)?),
            Self::Float => {
                return Some(float(format!(
                    "{:?}",
                    f32::from_le_bytes(data.split_off(..4)?.try_into().ok()?)
                )));
            }
            Self::Double => {
                return Some(float(format!(
                    "{:?}",
                    f64::from_le_bytes(data.split_off(..8)?.try_into().ok()?)
                )));
            }
            Self::String | Self::Uuid => json!(str::from_utf8(read_sized(data, None)?).ok()?),
            Self::Bytes { size } => json!(STANDARD.encode(read_sized(data, *size)?)),
            Self::Enum(symbols) => json!(symbols.get(read_count(data)?)?),
            Self::Decimal { scale, size, .. } => {
                json!(decimal::to_text(
                    read_sized(data, *size).filter(|it| it.len() <= decimal::MAX_PRECISION)?,
                    *scale
                ))
            }
            Self::BinaryUuid { size } => {
                let mut text = format!(
                    "{:032x}",
                    u128::from_be_bytes(read_sized(data, *size)?.try_into().ok()?)
                );
                HYPHENS.into_iter().for_each(|at| text.insert(at, '-'));
                json!(text)
            }
            Self::Temporal(kind, unit) => {
                let count = read_long(data)?;
                kind.format(count, *unit).map_or(json!(count), |text| json!(text))
            }
        };
        Some(value.to_string())
    }

    /// The preference among the plain numeric branches of a union, which all mean the same number.
    pub(super) fn numeric_rank(&self) -> Option<usize> {
        [Self::Int, Self::Long, Self::Double, Self::Float].iter().position(|it| it == self)
    }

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
            Self::Temporal(kind, _) if kind.is_in_seconds(json) => &format!(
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
const HYPHENS: [usize; 4] = [8, 13, 18, 23];

fn uuid(text: &str) -> Option<[u8; 16]> {
    if text.len() != 36 || HYPHENS.iter().any(|at| text.as_bytes().get(*at) != Some(&b'-')) {
        return None;
    }
    let mut bytes = [0; 16];
    let mut digits = text.bytes().filter(|it| *it != b'-');
    for byte in &mut bytes {
        *byte = parse_hex([digits.next()?, digits.next()?])?;
    }
    Some(bytes)
}
