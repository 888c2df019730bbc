//! JSON out of a row, without loss: numbers keep their digits, and JSON columns their text.

use std::io::Write as _;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;

use super::filter::is_json;
use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use super::template::Template;
use crate::config::{Filter, JsonConfig, TemplatePart};
use crate::outbox::{Shape, types};

/// A JSON value for rows of one shape.
#[derive(Debug)]
pub(super) enum Json {
    /// One value of the row.
    Value(ValueSource, Form),
    Text(Template),
    /// Each name is there as it is written, with quotes and colon.
    Object(Vec<(Vec<u8>, Json)>),
}

/// How a value's text is written in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Text,
    /// In base64.
    Binary,
    Boolean,
    Number,
    /// As it is.
    Json,
    /// As it is, if it is JSON.
    JsonText,
}

impl Json {
    pub(super) fn bind(config: &JsonConfig, shape: &Shape) -> Self {
        let template = match config {
            JsonConfig::Value(template) => template,
            JsonConfig::Object(members) => {
                let member = |(name, value): &(String, JsonConfig)| {
                    let mut quoted = Vec::new();
                    write_text(name, &mut quoted);
                    quoted.push(b':');
                    (quoted, Self::bind(value, shape))
                };
                let members = members.iter().map(member);
                // A row can be older than a column that only a member shows.
                return Self::Object(members.filter(|(_, it)| !it.lacks_a_column()).collect());
            }
        };
        if let [part @ TemplatePart::Placeholder(..)] = &*template.parts {
            let source = ValueSource::of_part(part, shape);
            let form = Form::of(&source);
            return Self::Value(source, form);
        }
        Self::Text(Template::bind(template, shape))
    }

    /// Whether rows of the shape lack a column without which there is nothing of it.
    fn lacks_a_column(&self) -> bool {
        match self {
            Self::Value(source, _) => source.is_missing(),
            Self::Text(template) => template.lacks_a_column(),
            Self::Object(_) => false,
        }
    }

    /// Appends the value for `row`.
    pub(super) fn write(&self, row: &Row<'_>, into: &mut Vec<u8>) -> Result<(), Obstacle> {
        match self {
            Self::Value(source, form) => {
                if !form.write(row, source, into)? {
                    into.extend_from_slice(b"null");
                }
            }
            Self::Text(template) => match template.share(row)? {
                Some(text) => write_text(utf8(&text)?, into),
                None => into.extend_from_slice(b"null"),
            },
            Self::Object(members) => {
                into.push(b'{');
                for (index, (name, value)) in members.iter().enumerate() {
                    if index > 0 {
                        into.push(b',');
                    }
                    into.extend_from_slice(name);
                    value.write(row, into)?;
                }
                into.push(b'}');
            }
        }
        Ok(())
    }
}

impl Form {
    /// By the column's type, or by the last filter.
    fn of(source: &ValueSource) -> Self {
        let type_oid = match source {
            ValueSource::Column { type_oid, .. } => *type_oid,
            ValueSource::Filtered(_, filters) => {
                return match filters.last() {
                    Some(Filter::Json) => Self::Json,
                    Some(Filter::EpochMs | Filter::EpochUs) => Self::Number,
                    _ => Self::Text,
                };
            }
            _ => return Self::Text,
        };
        match type_oid {
            types::BYTEA | types::BYTES => Self::Binary,
            types::BOOL => Self::Boolean,
            types::JSON | types::JSONB | types::PAIRS => Self::Json,
            types::INT2 | types::INT4 | types::INT8 => Self::Number,
            types::NUMERIC | types::FLOAT4 | types::FLOAT8 => Self::Number,
            _ => Self::Text,
        }
    }

    /// Appends what `source` has for `row`; `false` if that is NULL.
    pub(super) fn write(
        self,
        row: &Row<'_>,
        source: &ValueSource,
        into: &mut Vec<u8>,
    ) -> Result<bool, Obstacle> {
        let Some(value) = row.content(source)? else { return Ok(false) };
        match self {
            Self::Text => write_text(utf8(&value)?, into),
            Self::Binary => {
                // Writing to memory cannot fail.
                write!(into, "\"{}\"", Base64Display::new(&value, &STANDARD)).ok();
            }
            // `NaN` and `Infinity` are numbers for PostgreSQL, and not for JSON.
            Self::Number if !value.last().is_some_and(u8::is_ascii_digit) => {
                write_text(utf8(&value)?, into);
            }
            Self::JsonText if !is_json(&value) => {
                return Err(Obstacle::NotJson(row.name(source)));
            }
            Self::Boolean | Self::Number | Self::Json | Self::JsonText => {
                into.extend_from_slice(&value);
            }
        }
        Ok(true)
    }
}

/// Appends a JSON string.
pub(super) fn write_text(text: &str, into: &mut Vec<u8>) {
    // Writing to memory cannot fail.
    serde_json::to_writer(into, text).ok();
}

pub(super) fn utf8(text: &[u8]) -> Result<&str, Obstacle> {
    std::str::from_utf8(text).map_err(|_| Obstacle::NotText("value"))
}
