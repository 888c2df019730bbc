//! Events as CloudEvents 1.0: <https://github.com/cloudevents/spec>, with its protocol bindings and
//! its JSON format.

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use smallvec::SmallVec;

use super::event::{CONTENT_TYPE, Content, Headers};
use super::json::{Form, Json, utf8, write_text};
use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use super::template::Template;
use crate::config::{AttributeConfig, CloudEventsConfig, CloudEventsMode};
use crate::outbox::Shape;
use crate::primitives::timestamp::Timestamp;

/// Besides everything outside ASCII (HTTP binding, section 3.1.3.2).
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The JSON format's own.
const STRUCTURED: &[u8] = b"application/cloudevents+json; charset=UTF-8";

/// A route's CloudEvents for rows of one shape.
#[derive(Debug)]
pub(super) struct CloudEvents {
    mode: CloudEventsMode,
    attributes: Vec<Attribute>,
    content_type: Option<Template>,
    /// Index of its first header among the route's.
    first_header: u8,
}

#[derive(Debug)]
struct Attribute {
    name: String,
    value: Template,
    is_required: bool,
}

/// What an event is about.
pub(super) enum Data<'a> {
    Payload(&'a ValueSource, Content),
    Made(&'a Json),
}

impl CloudEvents {
    pub(super) fn bind(config: &CloudEventsConfig, shape: &Shape, first_header: u8) -> Self {
        let attribute = |AttributeConfig { name, value, is_required }: &AttributeConfig| {
            let value = Template::bind(value, shape);
            let is_required = *is_required;
            // A row can be older than a column that only an extension shows.
            let is_there = is_required || !value.lacks_a_column();
            is_there.then(|| Attribute { name: name.clone(), value, is_required })
        };
        let content_type = config.content_type.as_ref().map(|it| Template::bind(it, shape));
        Self {
            mode: config.mode,
            attributes: config.attributes.iter().filter_map(attribute).collect(),
            content_type: content_type.filter(|it| !it.lacks_a_column()),
            first_header,
        }
    }

    /// The names of its headers, in the order in which they are numbered.
    pub(super) fn header_names(&self) -> impl Iterator<Item = Box<str>> {
        let (prefix, content_type) = match self.mode {
            CloudEventsMode::Headers(binding) => (Some(binding.prefix), binding.content_type),
            CloudEventsMode::Value => (None, CONTENT_TYPE),
        };
        let names = self.attributes.iter().map(|it| it.name.as_str()).chain(["time"]);
        let names = prefix.into_iter().flat_map(move |prefix| {
            names.clone().map(move |name| format!("{prefix}{name}").into_boxed_str())
        });
        [content_type.into()].into_iter().chain(names)
    }

    /// Adds what the event has in headers.
    pub(super) fn add_headers(
        &self,
        row: &Row<'_>,
        micros: i64,
        content: Content,
        headers: &mut Headers,
    ) -> Result<(), Obstacle> {
        let CloudEventsMode::Headers(binding) = self.mode else {
            headers.values.push((self.first_header, Some(Bytes::from_static(STRUCTURED))));
            return Ok(());
        };
        let encoded = |value: Bytes| match binding.is_percent_encoded {
            true => percent_encode(&value, ENCODED).to_string().into(),
            false => value,
        };
        headers.values.push((self.first_header, Some(self.content_type(row, content)?)));
        let first = self.first_header.saturating_add(1);
        let attributes = self.attributes(row, micros)?.into_iter();
        headers
            .values
            .extend(attributes.map(|(index, value)| (first + index, Some(encoded(value)))));
        Ok(())
    }

    /// Whether its attributes are in the value.
    pub(super) fn is_structured(&self) -> bool {
        self.mode == CloudEventsMode::Value
    }

    /// The value of a structured event.
    pub(super) fn value(
        &self,
        row: &Row<'_>,
        micros: i64,
        data: &Data<'_>,
    ) -> Result<Vec<u8>, Obstacle> {
        let mut json = vec![b'{'];
        for (index, value) in self.attributes(row, micros)? {
            let name = self.attributes.get(usize::from(index)).map_or("time", |it| &it.name);
            write_text(name, &mut json);
            json.push(b':');
            write_text(utf8(&value)?, &mut json);
            json.push(b',');
        }
        let content_type = self.content_type(row, data.content())?;
        json.extend_from_slice(b"\"datacontenttype\":");
        write_text(utf8(&content_type)?, &mut json);
        data.write(row, &content_type, &mut json)?;
        json.push(b'}');
        Ok(json)
    }

    /// `datacontenttype`.
    fn content_type(&self, row: &Row<'_>, content: Content) -> Result<Bytes, Obstacle> {
        let set = match &self.content_type {
            Some(template) => template.share(row)?.filter(|it| !it.is_empty()),
            None => None,
        };
        Ok(set.unwrap_or_else(|| content.media_type().into()))
    }

    /// Those that have a value, by their index; `time` comes after all others.
    fn attributes(
        &self,
        row: &Row<'_>,
        micros: i64,
    ) -> Result<SmallVec<[(u8, Bytes); 8]>, Obstacle> {
        let mut values = SmallVec::new();
        let mut index = 0;
        for Attribute { name, value, is_required } in &self.attributes {
            match value.share(row)?.filter(|value| !value.is_empty()) {
                Some(value) => values.push((index, value)),
                None if *is_required => return Err(Obstacle::NoAttribute(name.clone())),
                None => {}
            }
            index += 1;
        }
        values.push((index, Timestamp::from_micros(micros).to_string().into()));
        Ok(values)
    }
}

impl Data<'_> {
    fn content(&self) -> Content {
        match self {
            Self::Payload(_, content) => *content,
            Self::Made(_) => Content::Json,
        }
    }

    /// Appends `data` as the JSON format has it for this content type; nothing for a NULL payload.
    fn write(
        &self,
        row: &Row<'_>,
        content_type: &[u8],
        json: &mut Vec<u8>,
    ) -> Result<(), Obstacle> {
        let (payload, content) = match self {
            Self::Payload(payload, content) => (payload, content),
            Self::Made(made) => {
                json.extend_from_slice(b",\"data\":");
                return made.write(row, json);
            }
        };
        let (name, form): (&[u8], Form) = match content {
            Content::Binary => (b",\"data_base64\":", Form::Binary),
            _ if !is_json(content_type) => (b",\"data\":", Form::Text),
            Content::Json => (b",\"data\":", Form::Json),
            Content::Text => (b",\"data\":", Form::JsonText),
        };
        let before = json.len();
        json.extend_from_slice(name);
        if !form.write(row, payload, json)? {
            json.truncate(before);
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
    fn json_is_known_by_its_subtype() {
        for json in ["application/json", "text/JSON; charset=utf-8", "application/a.b+json ;v=1"] {
            assert!(is_json(json.as_bytes()), "{json}");
        }
        for other in ["application/jsonl", "text/plain; x=/json", "json", ""] {
            assert!(!is_json(other.as_bytes()), "{other}");
        }
    }
}
