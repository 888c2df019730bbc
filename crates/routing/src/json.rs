//! Builds the JSON that a route's `value` setting describes, for routes without a Kafka Connect
//! converter.
//!
//! The conversion is lossless: a number keeps all its digits, and a JSON column or member
//! keeps its exact text.
//!
//! The setting is a template, or a possibly nested object of templates.

use std::io::Write as _;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_config::{Filter, JsonConfig, TemplatePart};
use pgoutbox_outbox::{Shape, types};

use super::error::RoutingError;
use super::filter::is_json;
use super::row::{Row, ValueSource};
use super::template::Template;

/// The template of a JSON value, with its columns resolved for one shape.
#[derive(Debug)]
pub(super) enum JsonTemplate {
    /// A single placeholder for a member of a JSON column, without a filter. The member is copied
    /// as it is. The fields are the column's index and the names that lead to the member.
    Member(usize, Vec<String>),
    /// Any other single placeholder, whose JSON type follows from its column or its last filter.
    Value(ValueSource, JsonEncoding),
    /// Any other template, which gives a JSON string, or `null` if one of its placeholders is NULL.
    Text(Template),
    /// An object with its members. Each name is already serialized as `"name":`.
    Object(Vec<(Vec<u8>, JsonTemplate)>),
}

/// How a value's text is written in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JsonEncoding {
    /// The text is written as a JSON string.
    Text,
    /// The bytes are written as a Base64 string.
    Binary,
    Boolean,
    Number,
    /// The text is known to be JSON, and is embedded unchanged.
    Json,
    /// The text is not known to be JSON yet. It is embedded unchanged if it is, and is an error
    /// otherwise.
    UnvalidatedJson,
}

impl JsonTemplate {
    /// Resolves the columns that `config` refers to in `shape`.
    pub(super) fn bind(config: &JsonConfig, shape: &Shape) -> Self {
        let template = match config {
            JsonConfig::Value(template) => template,
            JsonConfig::Object(members) => {
                let bind_member = |(name, value): &(String, JsonConfig)| {
                    let mut quoted = Vec::new();
                    write_json_string(name, &mut quoted);
                    quoted.push(b':');
                    (quoted, Self::bind(value, shape))
                };
                let members = members.iter().map(bind_member);
                // A member is omitted if the shape lacks its column.
                return Self::Object(
                    members.filter(|(_, member)| !member.lacks_a_column()).collect(),
                );
            }
        };

        if let [part @ TemplatePart::Placeholder(..)] = &*template.parts {
            let source = ValueSource::from_template_part(part, shape);
            if let ValueSource::JsonMember(index, path) = source {
                return Self::Member(index, path);
            }
            let encoding = JsonEncoding::for_source(&source);
            return Self::Value(source, encoding);
        }
        Self::Text(Template::bind(template, shape))
    }

    /// Returns whether the value needs a column that the shape lacks. An object never does, because
    /// it omits such members.
    fn lacks_a_column(&self) -> bool {
        match self {
            Self::Value(source, _) => source.is_missing(),
            Self::Text(template) => template.lacks_a_column(),
            Self::Member(..) | Self::Object(_) => false,
        }
    }

    /// Appends the value for `row`.
    pub(super) fn write(&self, row: &Row<'_>, into: &mut Vec<u8>) -> Result<(), RoutingError> {
        match self {
            Self::Member(index, path) => {
                let json = row.member_json(*index, path)?.unwrap_or("null");
                into.extend_from_slice(json.as_bytes());
            }
            Self::Value(source, encoding) => {
                let has_value = encoding.write(row, source, into)?;
                if !has_value {
                    into.extend_from_slice(b"null");
                }
            }
            Self::Text(template) => match template.evaluate(row)? {
                Some(text) => write_json_string(require_utf8(&text)?, into),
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

impl JsonEncoding {
    /// Chooses the encoding by the last filter of `source`, or by its column's type if it has no
    /// filter.
    fn for_source(source: &ValueSource) -> Self {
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
        // A `Row` renders a column of pairs as a JSON object.
        match type_oid {
            types::BYTEA | types::BYTES => Self::Binary,
            types::BOOL => Self::Boolean,
            types::JSON | types::JSONB | types::PAIRS => Self::Json,
            types::INT2 | types::INT4 | types::INT8 => Self::Number,
            types::NUMERIC | types::FLOAT4 | types::FLOAT8 => Self::Number,
            _ => Self::Text,
        }
    }

    /// Appends the value of `source` in `row`, and returns `true`. For a NULL, it appends nothing
    /// and returns `false`.
    pub(super) fn write(
        self,
        row: &Row<'_>,
        source: &ValueSource,
        into: &mut Vec<u8>,
    ) -> Result<bool, RoutingError> {
        // `message_bytes` has already converted PostgreSQL's text: a `bytea` is decoded, and a
        // boolean is `true` or `false`.
        let Some(value) = row.message_bytes(source)? else { return Ok(false) };
        match self {
            Self::Text => write_json_string(require_utf8(&value)?, into),
            Self::Binary => {
                // Writing to memory cannot fail.
                write!(into, "\"{}\"", Base64Display::new(&value, &STANDARD)).ok();
            }
            // JSON has no numbers for PostgreSQL's `NaN` and `Infinity`, so they become strings.
            Self::Number if !value.last().is_some_and(u8::is_ascii_digit) => {
                write_json_string(require_utf8(&value)?, into);
            }
            Self::UnvalidatedJson if !is_json(&value) => {
                return Err(RoutingError::not_json(row.source_name(source), &value));
            }
            Self::Boolean | Self::Number | Self::Json | Self::UnvalidatedJson => {
                into.extend_from_slice(&value);
            }
        }
        Ok(true)
    }
}

/// Appends a JSON string.
pub(super) fn write_json_string(text: &str, into: &mut Vec<u8>) {
    // Writing to memory cannot fail.
    serde_json::to_writer(into, text).ok();
}

/// Converts `text` to a string. If it is not UTF-8, the error names the message's `value` as the
/// part that is at fault.
pub(super) fn require_utf8(text: &[u8]) -> Result<&str, RoutingError> {
    std::str::from_utf8(text).map_err(|_| RoutingError::NotUtf8("value"))
}
