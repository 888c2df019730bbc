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
    /// In headers: Kafka's binding.
    KafkaHeaders,
    /// In headers: the binding for AMQP 1.0, whose properties RabbitMQ takes for the headers of AMQP 0-9-1.
    AmqpHeaders,
    /// In its value, which is a JSON object.
    Value,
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
    let headers = match sink {
        SinkConfig::RabbitMq(_) => CloudEventsMode::AmqpHeaders,
        SinkConfig::Kafka(_) | SinkConfig::Stdout | SinkConfig::Null => {
            CloudEventsMode::KafkaHeaders
        }
    };
    let modes = [("binary", headers), ("structured", CloudEventsMode::Value)];
    let source = uri_reference(fields.need("source")?)?;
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

/// A template whose fixed text can be a URI reference. Values from rows are not known yet.
fn uri_reference(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let template = field.template()?;
    let example = template.parts.iter().map(|part| match part {
        TemplatePart::Literal(text) => text.as_str(),
        TemplatePart::Placeholder(..) => "aa",
    });
    let must = "must be a URI reference, as in `/shop/orders` or `urn:shop:orders`: percent-encode other characters, such as a space as `%20`";
    if is_uri_reference(&example.collect::<String>()) {
        Ok(template)
    } else {
        Err(field.invalid(must))
    }
}

/// Checks the characters, percent-encoding, scheme and fragment of RFC 3986, section 4.1.
fn is_uri_reference(text: &str) -> bool {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._~:/?#[]@!$&'()*+,;=%".contains(c);
    let is_octet = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_scheme = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let first_segment = text.split(['/', '?', '#']).next().unwrap_or_default();
    !text.is_empty()
        && text.chars().all(is_legal)
        && text.split('%').skip(1).all(is_octet)
        && text.matches('#').count() < 2
        && first_segment.split_once(':').is_none_or(|(scheme, _)| is_scheme(scheme))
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

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn the_source_must_be_a_uri_reference() {
        let parse = |source: &str| {
            let text = format!(
                "source: {{postgres: {{url: x}}}}\nroutes: [{{cloudevents: {{source: '{source}'}}}}]"
            );
            Config::parse(&text, None, &|_| None)
        };
        for source in
            ["/shop", "urn:shop:1", "https://[::1]/a%20b?c#d", "1-555", "/${aggregate_type}/x"]
        {
            assert!(parse(source).is_ok(), "{source}");
        }
        for source in ["", "my shop", "/grün", "/100%", "1:a", "a#b#c", "/${aggregate_type} x"] {
            let error = parse(source).unwrap_err().to_string();
            assert!(error.contains("must be a URI reference"), "{source}: {error}");
        }
    }
}
