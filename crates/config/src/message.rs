//! Parses the settings of a route that determine the timestamp, partition, value and encoding of
//! its messages. `config::route` calls this module, and handles the destination, the key and the
//! headers.
//!
//! A setting that names a column is stored as a template that has only that column's placeholder.

use super::cloudevents::{self, CloudEventsConfig, CloudEventsMode};
use super::converters::{self, ConvertersConfig};
use super::field::{Field, Fields};
use super::{ConfigError, SinkConfig, TemplatePart, TemplateText};

/// The YAML keys of a route that this module parses.
pub(super) const KEYS: [&str; 7] =
    ["timestamp", "partition", "payload", "value", "empty_payload", "cloudevents", "converters"];

/// How a route builds a message from a row. By default, the value is the unchanged payload, and the
/// timestamp is the commit time.
#[derive(Clone, Debug, Default)]
pub struct MessageConfig {
    pub timestamp: TimestampConfig,
    /// The column that holds the Kafka partition number, if the application chooses the partition.
    pub partition: Option<TemplateText>,
    /// A single placeholder, such as `${content.body}`, that supplies the payload instead of the
    /// payload column.
    pub payload: Option<TemplateText>,
    /// A JSON value that is built from the row and sent instead of the payload.
    pub value: Option<JsonConfig>,
    /// Whether a NULL or blank payload is sent as a tombstone, which is a message without a value.
    pub makes_tombstones: bool,
    pub cloudevents: Option<CloudEventsConfig>,
    /// The Kafka Connect encodings to imitate.
    pub converters: ConvertersConfig,
}

/// Where a message's time comes from.
#[derive(Clone, Debug, Default)]
pub enum TimestampConfig {
    /// The timestamp is the commit time, unless that is so old that the broker would soon delete
    /// the message.
    #[default]
    Auto,
    /// The timestamp is the commit time of the event's transaction, however old it is.
    Commit,
    /// The relay sets no timestamp, so the broker or its client library uses the current time.
    Broker,
    /// The timestamp comes from a `timestamptz` or `timestamp` column, or from a numeric column
    /// with a `unit`.
    Column { column: TemplateText, unit: Option<TimeUnit> },
}

/// The unit of a numeric Unix timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Millis,
    Micros,
    Nanos,
}

/// The template of a JSON value that is built from a row.
#[derive(Clone, Debug)]
pub enum JsonConfig {
    /// A template that is a single placeholder yields the column's value with its type. Any other
    /// yields a string.
    Value(TemplateText),
    /// An object has these members, each with its name.
    Object(Vec<(String, JsonConfig)>),
}

impl MessageConfig {
    /// Whether the route uses the structured mode of CloudEvents, in which the message value is the
    /// whole CloudEvent.
    pub(super) fn is_structured_cloudevent(&self) -> bool {
        self.cloudevents
            .as_ref()
            .is_some_and(|cloudevents| cloudevents.mode == CloudEventsMode::Value)
    }

    /// Returns the roles, columns and JSON members that the message's value is built from.
    pub fn value_references(&self) -> Vec<&str> {
        let mut templates: Vec<&TemplateText> = self.payload.iter().collect();
        match &self.value {
            Some(value) => value.collect_templates(&mut templates),
            None if templates.is_empty() => return vec!["payload"],
            None => {}
        }
        templates.into_iter().flat_map(TemplateText::column_names).collect()
    }

    /// Returns all templates of these settings, so that their columns can be checked against the
    /// outbox table.
    pub(super) fn templates(&self) -> Vec<&TemplateText> {
        let mut templates: Vec<&TemplateText> = self.partition.iter().collect();
        templates.extend(self.payload.iter().chain(&self.converters.schema_name));
        if let TimestampConfig::Column { column, .. } = &self.timestamp {
            templates.push(column);
        }
        if let Some(value) = &self.value {
            value.collect_templates(&mut templates);
        }
        templates.extend(self.cloudevents.iter().flat_map(CloudEventsConfig::templates));
        templates
    }
}

impl JsonConfig {
    fn collect_templates<'a>(&'a self, templates: &mut Vec<&'a TemplateText>) {
        match self {
            Self::Value(template) => templates.push(template),
            Self::Object(members) => {
                for (_, value) in members {
                    value.collect_templates(templates);
                }
            }
        }
    }
}

/// Parses the [`KEYS`] among the `fields` of a route that sends to `sink`.
pub(super) fn parse_message(
    fields: &Fields<'_>,
    sink: &SinkConfig,
) -> Result<MessageConfig, ConfigError> {
    let tombstone_choices = [("keep", false), ("tombstone", true)];
    let message = MessageConfig {
        payload: fields.read("payload", parse_payload)?,
        converters: fields.read("converters", converters::parse_converters)?.unwrap_or_default(),
        timestamp: fields.read_or("timestamp", "auto", parse_timestamp)?,
        partition: fields.read("partition", Field::column_template)?,
        value: fields.read("value", parse_json_template)?,
        makes_tombstones: fields
            .read_or("empty_payload", "keep", |field| field.choice(&tombstone_choices))?,
        cloudevents: fields
            .read("cloudevents", |field| cloudevents::parse_cloudevents(field, sink))?,
    };
    if message.payload.is_some() && message.value.is_some() {
        let requirement = "cannot be combined with `value`: use its placeholder there";
        return Err(fields.need("payload")?.invalid(requirement));
    }
    if message.is_structured_cloudevent() && message.converters.value.is_some() {
        let requirement = "cannot have a `value` converter with `cloudevents: {mode: structured}`";
        return Err(fields.need("converters")?.invalid(requirement));
    }
    Ok(message)
}

fn parse_payload(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let template = field.template()?;
    match &*template.parts {
        [TemplatePart::Placeholder(..)] => Ok(template),
        _ => Err(field.invalid("must be one placeholder, as in `${content.body}`")),
    }
}

fn parse_timestamp(field: &Field<'_>) -> Result<TimestampConfig, ConfigError> {
    if !field.is_map() {
        let requirement = "must be `auto`, `commit`, `broker` or `{column: NAME}`";
        return field.parse_text(requirement, |text| match text {
            "auto" => Some(TimestampConfig::Auto),
            "commit" => Some(TimestampConfig::Commit),
            "broker" => Some(TimestampConfig::Broker),
            _ => None,
        });
    }
    let fields = field.map_with_keys(&["column", "unit"])?;
    let units = [
        ("s", TimeUnit::Seconds),
        ("ms", TimeUnit::Millis),
        ("us", TimeUnit::Micros),
        ("ns", TimeUnit::Nanos),
    ];
    Ok(TimestampConfig::Column {
        column: fields.need("column")?.column_template()?,
        unit: fields.read("unit", |field| field.choice(&units))?,
    })
}

fn parse_json_template(field: &Field<'_>) -> Result<JsonConfig, ConfigError> {
    if !field.is_map() {
        return field.template().map(JsonConfig::Value);
    }
    let mut members = Vec::new();
    for (name, value) in field.map_entries()? {
        members.push((name.to_owned(), parse_json_template(value)?));
    }
    Ok(JsonConfig::Object(members))
}
