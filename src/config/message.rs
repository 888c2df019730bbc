//! What a route's messages hold besides key and headers: `timestamp`, `partition`, `payload`, `value`,
//! `empty_payload`, `cloudevents` and `converters`.

use super::cloudevents::{self, CloudEventsConfig, CloudEventsMode};
use super::converters::{self, ConvertersConfig};
use super::field::{Field, Fields};
use super::{ConfigError, SinkConfig, TemplatePart, TemplateText};

/// The keys of a route that are read here.
pub(super) const KEYS: [&str; 7] =
    ["timestamp", "partition", "payload", "value", "empty_payload", "cloudevents", "converters"];

/// By default the payload as it is, with the time of its commit.
#[derive(Clone, Debug, Default)]
pub struct MessageConfig {
    pub timestamp: TimestampConfig,
    /// Kafka: the column that has the partition.
    pub partition: Option<TemplateText>,
    /// One placeholder that replaces the payload column.
    pub payload: Option<TemplateText>,
    /// What is sent in place of the payload.
    pub value: Option<JsonConfig>,
    /// There is no value where the payload is NULL or blank.
    pub makes_tombstones: bool,
    pub cloudevents: Option<CloudEventsConfig>,
    pub converters: ConvertersConfig,
}

/// Where a message's time comes from.
#[derive(Clone, Debug, Default)]
pub enum TimestampConfig {
    #[default]
    Commit,
    /// The broker's clock, or that of its client.
    Broker,
    /// A `timestamptz` or `timestamp`, or a number with this unit.
    Column { column: TemplateText, unit: Option<TimeUnit> },
}

/// What a number counts since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Millis,
    Micros,
    Nanos,
}

/// A JSON value to be made from a row.
#[derive(Clone, Debug)]
pub enum JsonConfig {
    /// One placeholder alone gives its column's value with its type; anything else is text.
    Value(TemplateText),
    Object(Vec<(String, JsonConfig)>),
}

impl MessageConfig {
    /// Whether a CloudEvent is the whole value.
    pub(super) fn is_structured(&self) -> bool {
        self.cloudevents.as_ref().is_some_and(|it| it.mode == CloudEventsMode::Value)
    }

    /// Every template in it.
    pub(super) fn templates(&self) -> Vec<&TemplateText> {
        let mut templates: Vec<&TemplateText> = self.partition.iter().collect();
        templates.extend(self.payload.iter().chain(&self.converters.schema_name));
        if let TimestampConfig::Column { column, .. } = &self.timestamp {
            templates.push(column);
        }
        self.value.iter().for_each(|value| value.list(&mut templates));
        templates.extend(self.cloudevents.iter().flat_map(CloudEventsConfig::templates));
        templates
    }
}

impl JsonConfig {
    fn list<'a>(&'a self, templates: &mut Vec<&'a TemplateText>) {
        match self {
            Self::Value(template) => templates.push(template),
            Self::Object(members) => members.iter().for_each(|(_, value)| value.list(templates)),
        }
    }
}

/// Reads those of a route's fields that are in [`KEYS`].
pub(super) fn message(
    fields: &Fields<'_>,
    sink: &SinkConfig,
) -> Result<MessageConfig, ConfigError> {
    let empty = [("keep", false), ("tombstone", true)];
    let message = MessageConfig {
        payload: fields.read("payload", payload)?,
        converters: fields.read("converters", converters::converters)?.unwrap_or_default(),
        timestamp: fields.read_or("timestamp", "commit", timestamp)?,
        partition: fields.read("partition", Field::column)?,
        value: fields.read("value", json)?,
        makes_tombstones: fields.read_or("empty_payload", "keep", |field| field.choice(&empty))?,
        cloudevents: fields.read("cloudevents", |field| cloudevents::cloudevents(field, sink))?,
    };
    if message.payload.is_some() && message.value.is_some() {
        let must = "cannot be combined with `value`: use its placeholder there";
        return Err(fields.need("payload")?.invalid(must));
    }
    if message.is_structured() && message.converters.value.is_some() {
        let must = "cannot have a `value` converter with `cloudevents: {mode: structured}`";
        return Err(fields.need("converters")?.invalid(must));
    }
    Ok(message)
}

fn payload(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let template = field.template()?;
    match &*template.parts {
        [TemplatePart::Placeholder(..)] => Ok(template),
        _ => Err(field.invalid("must be one placeholder, as in `${content.body}`")),
    }
}

fn timestamp(field: &Field<'_>) -> Result<TimestampConfig, ConfigError> {
    if !field.is_map() {
        let must = "must be `commit`, `broker` or `{column: NAME}`";
        return field.parsed(must, |text| match text {
            "commit" => Some(TimestampConfig::Commit),
            "broker" => Some(TimestampConfig::Broker),
            _ => None,
        });
    }
    let fields = field.fields(&["column", "unit"])?;
    let units = [
        ("s", TimeUnit::Seconds),
        ("ms", TimeUnit::Millis),
        ("us", TimeUnit::Micros),
        ("ns", TimeUnit::Nanos),
    ];
    Ok(TimestampConfig::Column {
        column: fields.need("column")?.column()?,
        unit: fields.read("unit", |field| field.choice(&units))?,
    })
}

fn json(field: &Field<'_>) -> Result<JsonConfig, ConfigError> {
    if !field.is_map() {
        return field.template().map(JsonConfig::Value);
    }
    let member = |(name, value): (&str, &Field<'_>)| Ok((name.to_owned(), json(value)?));
    field.named()?.into_iter().map(member).collect::<Result<_, _>>().map(JsonConfig::Object)
}
