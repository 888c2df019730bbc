//! Formats the messages of a route as CloudEvents 1.0 (<https://github.com/cloudevents/spec>).
//!
//! In *binary mode* (`CloudEventsMode::Headers`), each attribute is a header, whose name and
//! encoding follow the sink's protocol binding. In *structured mode* (`CloudEventsMode::Value`),
//! the message value is one JSON object with the attributes and the data.
//!
//! This module's header names are consecutive in the route's [list of header names](Headers): the
//! content type, and in binary mode also the configured attributes and `time`.

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use pgoutbox_config::{AttributeConfig, CloudEventsConfig, CloudEventsMode};
use pgoutbox_outbox::Shape;
use pgoutbox_primitives::timestamp::Timestamp;
use smallvec::SmallVec;

use super::error::RoutingError;
use super::event::{CONTENT_TYPE, ContentKind, Headers};
use super::json::{JsonEncoding, JsonTemplate, require_utf8, write_json_string};
use super::row::{Row, ValueSource};
use super::template::Template;

/// The ASCII characters that a header value must percent-encode (HTTP binding, section 3.1.3.2).
/// All non-ASCII characters are encoded too.
const PERCENT_ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The content type of a message in structured mode.
const STRUCTURED_CONTENT_TYPE: &[u8] = b"application/cloudevents+json; charset=UTF-8";

/// A route's CloudEvents settings, with their columns resolved for one shape.
#[derive(Debug)]
pub(super) struct CloudEvents {
    mode: CloudEventsMode,
    /// All attributes except `time` and `datacontenttype`.
    attributes: Vec<Attribute>,
    /// The configured `datacontenttype`, if any.
    content_type: Option<Template>,
    /// The index of the first CloudEvents header in the route's list of header names.
    first_header: u8,
}

#[derive(Debug)]
struct Attribute {
    name: String,
    value: Template,
    /// Whether a NULL or empty value makes the event undeliverable. An optional attribute is
    /// omitted instead.
    is_required: bool,
}

/// The source of the `data` member in structured mode.
pub(super) enum EventData<'a> {
    /// The data is the row's payload. The fields say where in the row to read it, and whether it is
    /// JSON, text or binary.
    Payload(&'a ValueSource, ContentKind),
    /// The JSON that the route's `value` setting builds from the row.
    ConfiguredValue(&'a JsonTemplate),
}

impl CloudEvents {
    /// Resolves the columns that `config` refers to in `shape`. `first_header` is the index at
    /// which the route will add [`Self::header_names`] to its list of header names.
    pub(super) fn bind(config: &CloudEventsConfig, shape: &Shape, first_header: u8) -> Self {
        let bind_attribute = |AttributeConfig { name, value, is_required }: &AttributeConfig| {
            let value = Template::bind(value, shape);
            let is_required = *is_required;
            // An optional attribute is omitted if the shape lacks its column.
            let is_included = is_required || !value.lacks_a_column();
            is_included.then(|| Attribute { name: name.clone(), value, is_required })
        };
        let content_type = config.content_type.as_ref().map(|it| Template::bind(it, shape));
        Self {
            mode: config.mode,
            attributes: config.attributes.iter().filter_map(bind_attribute).collect(),
            content_type: content_type.filter(|it| !it.lacks_a_column()),
            first_header,
        }
    }

    /// Returns the header names that the route must add to its list, starting at the index
    /// `first_header`.
    pub(super) fn header_names(&self) -> impl Iterator<Item = Box<str>> {
        // The protocol binding gives the prefix of the attribute headers, such as `ce_`, and the
        // content type's header name.
        let (prefix, content_type) = match self.mode {
            CloudEventsMode::Headers(binding) => (Some(binding.prefix), binding.content_type),
            CloudEventsMode::Value => (None, CONTENT_TYPE),
        };
        let attribute_names = self.attributes.iter().map(|it| it.name.as_str()).chain(["time"]);
        // Structured mode has no prefix, and no headers for the attributes.
        let attribute_headers = attribute_names.filter_map(move |name| {
            let prefix = prefix?;
            Some(format!("{prefix}{name}").into_boxed_str())
        });
        [content_type.into()].into_iter().chain(attribute_headers)
    }

    /// Adds the content type to `headers`, and in binary mode also the attributes. `time_micros` is
    /// the attribute `time`. `content` is the format of the message value, which determines the
    /// content type unless one is configured.
    pub(super) fn add_headers(
        &self,
        row: &Row<'_>,
        time_micros: i64,
        content: ContentKind,
        headers: &mut Headers,
    ) -> Result<(), RoutingError> {
        let CloudEventsMode::Headers(binding) = self.mode else {
            headers
                .values
                .push((self.first_header, Some(Bytes::from_static(STRUCTURED_CONTENT_TYPE))));
            return Ok(());
        };

        let encode = |value: Bytes| -> Bytes {
            if binding.is_percent_encoded {
                percent_encode(&value, PERCENT_ENCODED).to_string().into()
            } else {
                value
            }
        };
        headers.values.push((self.first_header, Some(self.content_type(row, content)?)));
        let first_attribute = self.first_header.saturating_add(1);
        let attributes = self.attribute_values(row, time_micros)?.into_iter();
        let attribute_headers =
            attributes.map(|(index, value)| (first_attribute + index, Some(encode(value))));
        headers.values.extend(attribute_headers);
        Ok(())
    }

    pub(super) fn is_structured(&self) -> bool {
        self.mode == CloudEventsMode::Value
    }

    /// Builds the JSON object that is the message value in structured mode. `time_micros` is the
    /// attribute `time`.
    pub(super) fn structured_value(
        &self,
        row: &Row<'_>,
        time_micros: i64,
        data: &EventData<'_>,
    ) -> Result<Vec<u8>, RoutingError> {
        let mut json = vec![b'{'];
        for (index, value) in self.attribute_values(row, time_micros)? {
            // The index after the configured attributes stands for `time`.
            let name = self.attributes.get(usize::from(index)).map_or("time", |it| &it.name);
            write_json_string(name, &mut json);
            json.push(b':');
            write_json_string(require_utf8(&value)?, &mut json);
            json.push(b',');
        }

        let content_type = self.content_type(row, data.content())?;
        json.extend_from_slice(b"\"datacontenttype\":");
        write_json_string(require_utf8(&content_type)?, &mut json);
        data.write(row, &content_type, &mut json)?;
        json.push(b'}');
        Ok(json)
    }

    /// Returns the attribute `datacontenttype`. If the configured one is absent or empty, it is the
    /// media type of `content`.
    fn content_type(&self, row: &Row<'_>, content: ContentKind) -> Result<Bytes, RoutingError> {
        let configured = match &self.content_type {
            Some(template) => template.evaluate(row)?.filter(|it| !it.is_empty()),
            None => None,
        };
        Ok(configured.unwrap_or_else(|| content.media_type().into()))
    }

    /// Returns the index and value of each attribute that is neither NULL nor empty. The last entry
    /// is `time`, with the index `self.attributes.len()`. Fails if a required attribute has no
    /// value.
    fn attribute_values(
        &self,
        row: &Row<'_>,
        time_micros: i64,
    ) -> Result<SmallVec<(u8, Bytes), 8>, RoutingError> {
        let mut values = SmallVec::new();
        let mut index = 0;
        for Attribute { name, value, is_required } in &self.attributes {
            match value.evaluate(row)?.filter(|value| !value.is_empty()) {
                Some(value) => values.push((index, value)),
                None if *is_required => return Err(RoutingError::MissingAttribute(name.clone())),
                None => {}
            }
            index += 1;
        }
        values.push((index, Timestamp::from_micros(time_micros).to_string().into()));
        Ok(values)
    }
}

impl EventData<'_> {
    fn content(&self) -> ContentKind {
        match self {
            Self::Payload(_, content) => *content,
            Self::ConfiguredValue(_) => ContentKind::Json,
        }
    }

    /// Appends the member `data` or `data_base64`, as the CloudEvents JSON format prescribes for
    /// `content_type`. A NULL payload appends nothing.
    fn write(
        &self,
        row: &Row<'_>,
        content_type: &[u8],
        json: &mut Vec<u8>,
    ) -> Result<(), RoutingError> {
        let (payload, content) = match self {
            Self::Payload(payload, content) => (payload, content),
            Self::ConfiguredValue(value) => {
                json.extend_from_slice(b",\"data\":");
                return value.write(row, json);
            }
        };
        // Binary data is written in Base64. Other data becomes a JSON string, unless the content
        // type says that it is JSON.
        let (name, encoding): (&[u8], JsonEncoding) = match content {
            ContentKind::Binary => (b",\"data_base64\":", JsonEncoding::Binary),
            _ if !is_json(content_type) => (b",\"data\":", JsonEncoding::Text),
            ContentKind::Json => (b",\"data\":", JsonEncoding::Json),
            // The text is not known to be JSON, so it is validated before it is embedded.
            ContentKind::Text => (b",\"data\":", JsonEncoding::UnvalidatedJson),
        };

        let member_start = json.len();
        json.extend_from_slice(name);
        let has_payload = encoding.write(row, payload, json)?;
        if !has_payload {
            json.truncate(member_start);
        }
        Ok(())
    }
}

/// Whether the media type is `*/json` or `*/*+json`, whatever its parameters.
fn is_json(media_type: &[u8]) -> bool {
    let name = media_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii_end();
    let name = name.to_ascii_lowercase();
    name.ends_with(b"/json") || name.ends_with(b"+json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_media_types_are_recognized_by_their_subtype() {
        for json in ["application/json", "text/JSON; charset=utf-8", "application/a.b+json ;v=1"] {
            assert!(is_json(json.as_bytes()), "{json}");
        }
        for other in ["application/jsonl", "text/plain; x=/json", "json", ""] {
            assert!(!is_json(other.as_bytes()), "{other}");
        }
    }
}
