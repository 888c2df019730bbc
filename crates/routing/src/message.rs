//! Builds a message's value, timestamp and partition from a row. The route provides the
//! destination, key and headers.
//!
//! The value is the first of these that applies:
//!
//! 1. A tombstone, if the payload is blank and the route has `empty_payload: tombstone`.
//! 2. The output of the route's Kafka Connect converter.
//! 3. A CloudEvent in structured mode, which is a JSON object with the attributes and the data.
//! 4. The JSON that the route's `value` setting describes.
//! 5. The unchanged payload.

use bytes::Bytes;
use pgoutbox_config::{
    Converter, Filter, JsonConfig, MessageConfig, TemplateText, TimestampConfig,
};
use pgoutbox_outbox::{Role, Shape, Transaction, types};
use pgoutbox_schema::RecordPart;

use super::cloudevents::{CloudEvents, EventData};
use super::connect::Encoder;
use super::error::RoutingError;
use super::event::{ContentKind, Headers};
use super::json::JsonTemplate;
use super::row::{Row, ValueSource};
use super::time::TimestampSource;

/// A route's message settings, with their columns resolved for one shape.
#[derive(Debug)]
pub(super) struct MessageBuilder {
    /// Where the payload is read from, which is usually the payload column.
    pub(super) payload: ValueSource,
    /// The name of the payload's column if it has the type `oid`, and so only refers to a large
    /// object.
    large_object_column: Option<String>,
    /// Whether the payload itself is JSON, text or binary.
    payload_kind: ContentKind,
    /// Whether the `value` setting or a converter makes the value JSON. This overrides
    /// `payload_kind`.
    is_json: bool,
    /// Whether the value is sent as Avro or raw bytes. This overrides `is_json` and
    /// `payload_kind`. For Avro, the route sets this field after [`Self::bind`], and encodes
    /// the value that this builder returns.
    pub(super) is_binary: bool,
    /// The route's `value` setting, which builds JSON to send in place of the payload.
    value: Option<JsonTemplate>,
    /// The Kafka Connect converter for the value, if any. It reads its input directly from the
    /// row, so the fields `value` and `payload` play no part in its output.
    value_encoder: Option<Encoder>,
    /// Whether a blank payload gives a null value.
    makes_tombstones: bool,
    /// Whether the message's timestamp comes from the commit, a column or the broker.
    time: TimestampSource,
    /// Whether the route has left the choice of the timestamp to the relay.
    pub(super) has_default_timestamp: bool,
    /// The column with the partition number, if the route names one.
    partition: Option<ValueSource>,
    pub(super) cloudevents: Option<CloudEvents>,
}

/// The parts of one row's message that [`MessageBuilder`] provides.
pub(super) struct BuiltMessage {
    /// The message value, or `None` for null.
    pub(super) value: Option<Bytes>,
    pub(super) content: ContentKind,
    /// With `None`, the broker assigns the timestamp.
    pub(super) timestamp_micros: Option<i64>,
    /// With `None`, the sink chooses the partition by the key.
    pub(super) partition: Option<u32>,
}

impl MessageBuilder {
    /// Resolves the columns that `config` refers to in `shape`.
    ///
    /// The route's list of header names starts with the `header_count` configured headers, and the
    /// CloudEvents headers follow them.
    pub(super) fn bind(config: &MessageConfig, shape: &Shape, header_count: u8) -> Self {
        let default_template = || TemplateText::placeholder(Role::Payload.name());
        let template = config.payload.clone().unwrap_or_else(default_template);
        let payload =
            template.parts.first().map(|part| ValueSource::from_template_part(part, shape));
        let payload = payload.unwrap_or_else(|| ValueSource::Null(Role::Payload.name().into()));
        // A converter encodes the JSON of the `value` setting or, without that setting, the payload
        // alone.
        let value = config.value.clone().unwrap_or(JsonConfig::Value(template));
        let content = match &payload {
            // The filter in `${payload|json}` declares that the text is JSON, whatever the column's
            // type.
            ValueSource::Filtered(_, filters) if filters.last() == Some(&Filter::Json) => {
                ContentKind::Json
            }
            ValueSource::Filtered(_, filters) if filters.last() == Some(&Filter::FromBase64) => {
                ContentKind::Binary
            }
            ValueSource::Column { type_oid: types::JSON | types::JSONB, .. } => ContentKind::Json,
            // `BYTES` is the type of a Cassandra blob.
            ValueSource::Column { type_oid: types::BYTEA | types::BYTES, .. } => {
                ContentKind::Binary
            }
            _ => ContentKind::Text,
        };

        let large_object_column = match &payload {
            ValueSource::Column { index, type_oid: types::OID } => shape.columns.get(*index),
            _ => None,
        };

        let partition = config.partition.as_ref().and_then(|column| column.parts.first());
        let partition = partition.map(|part| ValueSource::from_template_part(part, shape));
        let cloudevents = config.cloudevents.as_ref();
        let bytes_bypass_converter = config.converters.raw_bytes.contains(&RecordPart::Value);
        Self {
            // The payload is sent unchanged, so `into_opaque` turns off the formatting for its
            // column's type, such as trimming a `char(n)`.
            payload: payload.into_opaque(),
            large_object_column: large_object_column.map(|column| column.name.clone()),
            payload_kind: content,
            is_json: config.value.is_some()
                || config.converters.value.is_some_and(Converter::is_json),
            // The value stays raw bytes only if the payload is binary, and no `value` setting wraps
            // it in JSON.
            is_binary: bytes_bypass_converter
                && content == ContentKind::Binary
                && config.value.is_none(),
            value_encoder: Encoder::bind_value(&value, &config.converters, shape)
                .map(|it| it.with_raw_bytes(bytes_bypass_converter)),
            value: config.value.as_ref().map(|value| JsonTemplate::bind(value, shape)),
            makes_tombstones: config.makes_tombstones,
            time: TimestampSource::bind(&config.timestamp, shape),
            has_default_timestamp: matches!(config.timestamp, TimestampConfig::Auto),
            // If the row was written before the partition column was added, the key determines the
            // partition.
            partition: partition.filter(|source| !source.is_missing()),
            cloudevents: cloudevents.map(|config| CloudEvents::bind(config, shape, header_count)),
        }
    }

    /// Builds the message for `row`. If the route sends CloudEvents, their headers are added to
    /// `headers`.
    pub(super) fn build(
        &self,
        row: &Row<'_>,
        transaction: &Transaction,
        headers: &mut Headers,
    ) -> Result<BuiltMessage, RoutingError> {
        // The checks at startup do not see a table that appears later, nor the type that a column
        // had when an older row was written.
        if let Some(column) = &self.large_object_column {
            return Err(RoutingError::LargeObject(column.clone()));
        }

        let timestamp_micros = self.time.timestamp_micros(row, transaction)?;
        let cloudevent_time_micros = timestamp_micros.unwrap_or(transaction.commit_time_micros);

        let data_kind = if self.is_binary {
            ContentKind::Binary
        } else if self.is_json {
            ContentKind::Json
        } else {
            self.payload_kind
        };
        if let Some(cloudevents) = &self.cloudevents {
            cloudevents.add_headers(row, cloudevent_time_micros, data_kind, headers)?;
        }
        let is_structured = self.cloudevents.as_ref().is_some_and(CloudEvents::is_structured);
        let content = if is_structured { ContentKind::Json } else { data_kind };

        let partition = self.partition(row)?;
        // The source discards values of a row that exceeds `max_event_size`, so no message value
        // can be built. The `None` is never sent, because the router checks the size too,
        // and reports the event as undeliverable.
        let is_oversized = row.size_error().is_some();
        let value =
            if is_oversized { None } else { self.build_value(row, cloudevent_time_micros)? };
        Ok(BuiltMessage { value, content, timestamp_micros, partition })
    }

    /// Builds the message value, by the precedence in the module's comment. `None` is a null value.
    fn build_value(
        &self,
        row: &Row<'_>,
        cloudevent_time_micros: i64,
    ) -> Result<Option<Bytes>, RoutingError> {
        if self.makes_tombstones && self.has_blank_payload(row)? {
            return Ok(None);
        }
        if let Some(encoder) = &self.value_encoder {
            return encoder.encode(row);
        }
        let json = match (&self.cloudevents, &self.value) {
            (Some(cloudevents), value) if cloudevents.is_structured() => {
                let payload = EventData::Payload(&self.payload, self.payload_kind);
                let data = value.as_ref().map_or(payload, EventData::ConfiguredValue);
                cloudevents.structured_value(row, cloudevent_time_micros, &data)?
            }
            (_, Some(value)) => {
                let mut json = Vec::new();
                value.write(row, &mut json)?;
                json
            }
            // The payload is sent as it is, and shares the row's buffer where possible.
            (_, None) => return row.shared_bytes(&self.payload),
        };
        Ok(Some(json.into()))
    }

    /// Returns the partition number in `row`, or `None` if there is no partition column or it is
    /// NULL.
    pub(super) fn partition(&self, row: &Row<'_>) -> Result<Option<u32>, RoutingError> {
        let Some(source) = &self.partition else { return Ok(None) };
        let Some(text) = row.text(source)? else { return Ok(None) };
        // A Kafka partition number is an `i32` that is not negative.
        let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<i32>().ok());
        match number.and_then(|number| u32::try_from(number).ok()) {
            Some(partition) => Ok(Some(partition)),
            None => Err(RoutingError::InvalidPartition(row.source_name(source))),
        }
    }

    /// Returns whether the payload is NULL, or text that has no character above U+0020, the space.
    /// That is how Java's `String.trim` defines whitespace. A binary payload is blank only if
    /// it is NULL.
    fn has_blank_payload(&self, row: &Row<'_>) -> Result<bool, RoutingError> {
        Ok(match row.text(&self.payload)? {
            None => true,
            Some(text) => {
                self.payload_kind != ContentKind::Binary && text.iter().all(|byte| *byte <= b' ')
            }
        })
    }
}
