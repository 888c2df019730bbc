//! `routes[].cloudevents`: events as CloudEvents 1.0.

use super::field::{Field, Fields};
use super::{ConfigError, SinkConfig, TemplatePart, TemplateText};

/// Names that an extension cannot have (CloudEvents, "Context Attributes").
const CORE: [&str; 9] = [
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

/// With the core attributes and the headers that a route may have, few enough to be numbered by a byte.
const MAX_EXTENSIONS: usize = 20;

#[derive(Clone, Debug)]
pub struct CloudEventsConfig {
    pub mode: CloudEventsMode,
    /// All but `time` and `datacontenttype`, in the order in which they are sent.
    pub attributes: Vec<AttributeConfig>,
    /// `datacontenttype`, unless it is what the payload's column says.
    pub content_type: Option<TemplateText>,
}

/// Where a message has the attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloudEventsMode {
    Headers(CloudEventsBinding),
    /// In its value, which is a JSON object.
    Value,
}

/// How a protocol carries the attributes in headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CloudEventsBinding {
    pub prefix: &'static str,
    /// The header for `datacontenttype`.
    pub content_type: &'static str,
    pub is_percent_encoded: bool,
}

impl CloudEventsBinding {
    pub(super) const KAFKA: Self =
        Self { prefix: "ce_", content_type: "content-type", is_percent_encoded: false };
}

#[derive(Clone, Debug)]
pub struct AttributeConfig {
    pub name: String,
    /// Without a value, an attribute is left out.
    pub value: TemplateText,
    /// An event without a value for it is no CloudEvent.
    pub is_required: bool,
}

impl CloudEventsConfig {
    /// Those whose columns must be there.
    pub(super) fn templates(&self) -> impl Iterator<Item = &TemplateText> {
        let attributes = self.attributes.iter().map(|attribute| &attribute.value);
        attributes.chain(&self.content_type)
    }
}

pub(super) fn cloudevents(
    field: &Field<'_>,
    sink: &SinkConfig,
) -> Result<CloudEventsConfig, ConfigError> {
    let fields = field.fields(&[
        "mode",
        "source",
        "type",
        "subject",
        "datacontenttype",
        "dataschema",
        "extensions",
    ])?;
    let headers = CloudEventsMode::Headers(sink.cloudevents_binding());
    let modes = [("binary", headers), ("structured", CloudEventsMode::Value)];
    let source = fields.need("source")?.template()?;
    let mut event_type = fields.read_or("type", "${event_type}", Field::template)?;
    if fields.get("type").is_none() {
        // The table may lack the column of a default: the place to say so is here.
        event_type.location = field.location;
    }
    let mut attributes = vec![
        required("specversion", constant("1.0")),
        required("id", role("id")),
        required("source", source),
        required("type", event_type),
        optional("subject", fields.read_or("subject", "${aggregate_id}", Field::template)?),
    ];
    let schema = fields.read("dataschema", Field::template)?;
    attributes.extend(schema.map(|schema| optional("dataschema", schema)));
    attributes.extend(extensions(&fields)?);
    Ok(CloudEventsConfig {
        mode: fields.read_or("mode", "binary", |field| field.choice(&modes))?,
        attributes,
        content_type: fields.read("datacontenttype", Field::template)?,
    })
}

fn extensions(fields: &Fields<'_>) -> Result<Vec<AttributeConfig>, ConfigError> {
    let Some(field) = fields.get("extensions") else { return Ok(Vec::new()) };
    let named = field.named()?;
    if named.len() > MAX_EXTENSIONS {
        return Err(field.invalid(&format!("can have at most {MAX_EXTENSIONS} extensions")));
    }
    let extension = |(name, value): (&str, &Field<'_>)| {
        let is_legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let wrong = if CORE.contains(&name) {
            "is a core attribute, not an extension"
        } else if name.is_empty() || !name.chars().all(is_legal) {
            "is not a valid CloudEvents attribute name: use only lower-case letters and digits"
        } else {
            return Ok(optional(name, value.template()?));
        };
        Err(ConfigError::invalid(value.key_location, format!("`{name}` {wrong}")))
    };
    named.into_iter().map(extension).collect()
}

fn required(name: &str, value: TemplateText) -> AttributeConfig {
    AttributeConfig { is_required: true, ..optional(name, value) }
}

fn optional(name: &str, value: TemplateText) -> AttributeConfig {
    AttributeConfig { name: name.to_owned(), value, is_required: false }
}

fn role(name: &str) -> TemplateText {
    let parts = vec![TemplatePart::Placeholder(name.to_owned(), Vec::new())];
    TemplateText { parts, ..TemplateText::default() }
}

fn constant(text: &str) -> TemplateText {
    TemplateText { parts: vec![TemplatePart::Literal(text.to_owned())], ..TemplateText::default() }
}
