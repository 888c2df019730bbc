//! Parses `routes[].cloudevents`, with which a route sends its events in the CloudEvents 1.0
//! format. Each attribute becomes a template.

use super::field::{Field, Fields};
use super::{ConfigError, SinkConfig, TemplatePart, TemplateText};

/// The names that CloudEvents reserves ("Context Attributes"), and that an extension attribute
/// therefore cannot have.
const RESERVED_ATTRIBUTES: [&str; 9] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "datacontenttype",
    "dataschema",
    "data",
];

/// The maximum number of extension attributes. A message's headers are indexed by a `u8`, so the
/// extensions, the core attributes and the route's own headers must fit into that range together.
const MAX_EXTENSIONS: usize = 20;

#[derive(Clone, Debug)]
pub struct CloudEventsConfig {
    pub mode: CloudEventsMode,
    /// All attributes other than `time` and `datacontenttype`, in the order in which they are
    /// sent.
    pub attributes: Vec<AttributeConfig>,
    /// The template of `datacontenttype`. With `None`, the content type is derived from the
    /// payload column.
    pub content_type: Option<TemplateText>,
}

/// The part of a message that carries the attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudEventsMode {
    /// In binary mode, each attribute is a header.
    Headers(CloudEventsBinding),
    /// In structured mode, the message value is a JSON object with the attributes and the payload.
    Value,
}

/// How a protocol carries the attributes in headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CloudEventsBinding {
    /// The text that precedes an attribute's name in the name of its header.
    pub prefix: &'static str,
    /// The name of the header that carries `datacontenttype`.
    pub content_type: &'static str,
    /// Whether the header values are percent-encoded.
    pub is_percent_encoded: bool,
}

impl CloudEventsBinding {
    pub(super) const KAFKA: Self =
        Self { prefix: "ce_", content_type: "content-type", is_percent_encoded: false };
}

#[derive(Clone, Debug)]
pub struct AttributeConfig {
    pub name: String,
    /// The template of the value. An optional attribute is omitted if the row has no value for it.
    pub value: TemplateText,
    /// Whether the attribute must have a value for the event to be a valid CloudEvent.
    pub is_required: bool,
}

impl CloudEventsConfig {
    /// Returns the templates of all attributes, so that their columns can be checked against the
    /// outbox table.
    pub(super) fn templates(&self) -> impl Iterator<Item = &TemplateText> {
        let attributes = self.attributes.iter().map(|attribute| &attribute.value);
        attributes.chain(&self.content_type)
    }
}

pub(super) fn parse_cloudevents(
    field: &Field<'_>,
    sink: &SinkConfig,
) -> Result<CloudEventsConfig, ConfigError> {
    let fields = field.map_with_keys(&[
        "mode",
        "source",
        "type",
        "subject",
        "datacontenttype",
        "dataschema",
        "extensions",
    ])?;
    let binary_mode = CloudEventsMode::Headers(sink.cloudevents_binding());
    let modes = [("binary", binary_mode), ("structured", CloudEventsMode::Value)];

    let source = fields.need("source")?.template()?;
    let mut event_type = fields.read_or("type", "${event_type}", Field::template)?;
    if fields.get("type").is_none() {
        // The check of a template's columns skips default templates, which have no location in the
        // file. But every CloudEvent needs a `type`, so give this default the location of the
        // `cloudevents` section, where a missing `event_type` column is then reported.
        event_type.location = field.location;
    }

    let mut attributes = vec![
        required_attribute("specversion", constant_template("1.0")),
        required_attribute("id", role_template("id")),
        required_attribute("source", source),
        required_attribute("type", event_type),
        optional_attribute(
            "subject",
            fields.read_or("subject", "${aggregate_id}", Field::template)?,
        ),
    ];
    let schema = fields.read("dataschema", Field::template)?;
    attributes.extend(schema.map(|schema| optional_attribute("dataschema", schema)));
    attributes.extend(parse_extensions(&fields)?);
    Ok(CloudEventsConfig {
        mode: fields.read_or("mode", "binary", |field| field.choice(&modes))?,
        attributes,
        content_type: fields.read("datacontenttype", Field::template)?,
    })
}

fn parse_extensions(fields: &Fields<'_>) -> Result<Vec<AttributeConfig>, ConfigError> {
    let Some(field) = fields.get("extensions") else { return Ok(Vec::new()) };
    let entries = field.map_entries()?;
    if entries.len() > MAX_EXTENSIONS {
        return Err(field.invalid(&format!("can have at most {MAX_EXTENSIONS} extensions")));
    }
    let extension = |(name, value): (&str, &Field<'_>)| {
        let is_legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let problem = if RESERVED_ATTRIBUTES.contains(&name) {
            "is a core attribute, not an extension"
        } else if name.is_empty() || !name.chars().all(is_legal) {
            "is not a valid CloudEvents attribute name: use only lower-case letters and digits"
        } else {
            return Ok(optional_attribute(name, value.template()?));
        };
        Err(ConfigError::invalid(value.key_location, format!("`{name}` {problem}")))
    };
    entries.into_iter().map(extension).collect()
}

fn required_attribute(name: &str, value: TemplateText) -> AttributeConfig {
    AttributeConfig { is_required: true, ..optional_attribute(name, value) }
}

fn optional_attribute(name: &str, value: TemplateText) -> AttributeConfig {
    AttributeConfig { name: name.to_owned(), value, is_required: false }
}

/// Returns the template `${name}`, which yields the unchanged value of the column with that role.
fn role_template(name: &str) -> TemplateText {
    let no_filters = Vec::new();
    let parts = vec![TemplatePart::Placeholder(name.to_owned(), no_filters)];
    TemplateText { parts, ..TemplateText::default() }
}

fn constant_template(text: &str) -> TemplateText {
    TemplateText { parts: vec![TemplatePart::Literal(text.to_owned())], ..TemplateText::default() }
}
