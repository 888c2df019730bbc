//! What a route makes of a row besides destination, key and headers: the value, its time and partition.

use bytes::Bytes;

use super::cloudevents::{CloudEvents, Data};
use super::connect::Encoder;
use super::event::{Content, Headers};
use super::json::Json;
use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use super::time::Time;
use crate::config::{Converter, Filter, JsonConfig, MessageConfig, TemplateText};
use crate::outbox::{Role, Shape, Transaction, types};
use crate::schema::RecordPart;

/// A route's messages for rows of one shape.
#[derive(Debug)]
pub(super) struct MessageParts {
    pub(super) payload: ValueSource,
    /// What the payload is.
    content: Content,
    /// The value is JSON, whatever the payload is.
    is_json: bool,
    /// The value is sent as Avro or raw bytes, which overrides both.
    pub(super) is_binary: bool,
    /// In place of the payload.
    value: Option<Json>,
    /// Replaces both, if the value has a converter.
    converted: Option<Encoder>,
    makes_tombstones: bool,
    time: Time,
    partition: Option<ValueSource>,
    pub(super) cloudevents: Option<CloudEvents>,
}

/// The message for one row.
pub(super) struct Made {
    pub(super) value: Option<Bytes>,
    pub(super) content: Content,
    pub(super) timestamp_micros: Option<i64>,
    pub(super) partition: Option<u32>,
}

impl MessageParts {
    /// `headers` is how many the route has without those that are added here.
    pub(super) fn bind(config: &MessageConfig, shape: &Shape, headers: u8) -> Self {
        let column = || TemplateText::placeholder(Role::Payload.name());
        let template = config.payload.clone().unwrap_or_else(column);
        let payload = template.parts.first().map(|part| ValueSource::of_part(part, shape));
        let payload = payload.unwrap_or(ValueSource::Null(Role::Payload));
        let value = config.value.clone().unwrap_or(JsonConfig::Value(template));
        let content = match &payload {
            ValueSource::Filtered(_, filters) if filters.last() == Some(&Filter::Json) => {
                Content::Json
            }
            ValueSource::Column { type_oid: types::JSON | types::JSONB, .. } => Content::Json,
            ValueSource::Column { type_oid: types::BYTEA | types::BYTES, .. } => Content::Binary,
            _ => Content::Text,
        };
        let partition = config.partition.as_ref().and_then(|column| column.parts.first());
        let partition = partition.map(|part| ValueSource::of_part(part, shape));
        let cloudevents = config.cloudevents.as_ref();
        let is_raw = config.converters.raw_bytes.contains(&RecordPart::Value);
        Self {
            payload: payload.into_payload(),
            content,
            is_json: config.value.is_some()
                || config.converters.value.is_some_and(Converter::is_json),
            is_binary: is_raw && content == Content::Binary && config.value.is_none(),
            converted: Encoder::bind_value(&value, &config.converters, shape)
                .map(|it| it.with_raw_bytes(is_raw)),
            value: config.value.as_ref().map(|value| Json::bind(value, shape)),
            makes_tombstones: config.makes_tombstones,
            time: Time::bind(&config.timestamp, shape),
            // The row is older than the column: the key decides.
            partition: partition.filter(|source| !source.is_missing()),
            cloudevents: cloudevents.map(|config| CloudEvents::bind(config, shape, headers)),
        }
    }

    /// The message for `row`; what a CloudEvent has in headers is added to them.
    pub(super) fn make(
        &self,
        row: &Row<'_>,
        transaction: &Transaction,
        headers: &mut Headers,
    ) -> Result<Made, Obstacle> {
        let timestamp_micros = self.time.micros(row, transaction)?;
        let micros = timestamp_micros.unwrap_or(transaction.commit_time_micros);
        let content = if self.is_json { Content::Json } else { self.content };
        let content = if self.is_binary { Content::Binary } else { content };
        if let Some(cloudevents) = &self.cloudevents {
            cloudevents.add_headers(row, micros, content, headers)?;
        }
        let is_structured = self.cloudevents.as_ref().is_some_and(CloudEvents::is_structured);
        let content = if is_structured { Content::Json } else { content };
        let partition = self.partition(row)?;
        // Without its payload, an event too large still has a place that others must not pass.
        let value = if row.omitted().is_some() { None } else { self.value(row, micros)? };
        Ok(Made { value, content, timestamp_micros, partition })
    }

    fn value(&self, row: &Row<'_>, micros: i64) -> Result<Option<Bytes>, Obstacle> {
        if self.makes_tombstones && self.has_blank_payload(row)? {
            return Ok(None);
        }
        if let Some(converted) = &self.converted {
            return converted.encode(row);
        }
        let json = match (&self.cloudevents, &self.value) {
            (Some(cloudevents), value) if cloudevents.is_structured() => {
                let payload = Data::Payload(&self.payload, self.content);
                let data = value.as_ref().map_or(payload, Data::Made);
                cloudevents.value(row, micros, &data)?
            }
            (_, Some(value)) => {
                let mut json = Vec::new();
                value.write(row, &mut json)?;
                json
            }
            (_, None) => return row.share(&self.payload),
        };
        Ok(Some(json.into()))
    }

    pub(super) fn partition(&self, row: &Row<'_>) -> Result<Option<u32>, Obstacle> {
        let Some(source) = &self.partition else { return Ok(None) };
        let Some(text) = row.text(source)? else { return Ok(None) };
        // Kafka numbers them by an `int`.
        let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<i32>().ok());
        match number.and_then(|number| u32::try_from(number).ok()) {
            Some(partition) => Ok(Some(partition)),
            None => Err(Obstacle::NoPartition(row.name(source))),
        }
    }

    /// NULL, or text with nothing in it but blanks, as Java's `trim` takes them. A bytea is what it is.
    fn has_blank_payload(&self, row: &Row<'_>) -> Result<bool, Obstacle> {
        Ok(match row.text(&self.payload)? {
            None => true,
            Some(text) => self.content != Content::Binary && text.iter().all(|byte| *byte <= b' '),
        })
    }
}
