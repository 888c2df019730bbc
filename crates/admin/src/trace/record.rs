//! Reads a delivered event's record back from Kafka, at the offset in its receipt, for `pgoutbox
//! trace --record`.
//!
//! The record's ID header is checked where possible, because a recreated topic can have another
//! event at that offset.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pgoutbox_config::{AvroConfig, Config, PostgresConfig, RouteConfig, SinkConfig, TargetConfig};
use pgoutbox_net::registry;
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_schema::RecordPart;
use pgoutbox_sink::RecordOffset;
use pgoutbox_sink_kafka::log::{TopicLogs, WholeRecord};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{EventOutcome, TracedEvent};
use crate::verify::normalize_id_header;

/// A Kafka record in printable form. `None` stands for a null key, header value or value.
#[derive(Clone, Debug, Serialize)]
pub struct StoredRecord {
    pub key: Option<String>,
    pub headers: Vec<(String, Option<String>)>,
    pub value: Option<String>,
    /// Whether the key, the value and all header values are in base64. They all are if any of them
    /// is not UTF-8.
    pub is_base64: bool,
    /// The key as JSON, if it could be decoded as Avro.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded_key: Option<Box<RawValue>>,
    /// The value as JSON, if it could be decoded as Avro.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded_value: Option<Box<RawValue>>,
}

/// Reads the event's record. Returns `None` if the event has no Kafka offset, and fails if the
/// record is gone or belongs to another event.
#[boxed]
pub async fn read_record(
    config: &Config<PostgresConfig>,
    event: &TracedEvent,
) -> Result<Option<StoredRecord>, Failure> {
    let EventOutcome {
        sink: Some(sink),
        destination: Some(topic),
        partition: Some(partition),
        offset: Some(offset),
        ..
    } = &event.outcome
    else {
        return Ok(None);
    };
    let Some((_, SinkConfig::Kafka(kafka))) = config.sinks.iter().find(|(name, _)| name == sink)
    else {
        return Err(Failure::definite(format!(
            "the configuration no longer has the Kafka sink `{sink}`"
        )));
    };

    let logs = TopicLogs::connect(kafka, "pgoutbox-trace").await?;
    let Some(record) =
        logs.record(topic, RecordOffset { partition: *partition, offset: *offset }).await?
    else {
        return Err(Failure::definite(format!(
            "topic `{topic}` no longer has offset {offset} of partition {partition}: retention or compaction has removed it, or the topic was recreated"
        )));
    };

    let ids = id_headers(&config.routes).filter_map(|name| record.header(name).flatten());
    // One matching header is enough. The result is `None` if no header can be compared.
    let has_event_id = ids.filter_map(|header| is_same_id(&event.id, header)).reduce(|a, b| a || b);
    match has_event_id {
        Some(true) => {}
        Some(false) => {
            let failure = Failure::definite(format!(
                "offset {offset} of partition {partition} holds another event: topic `{topic}` was recreated or truncated after this delivery"
            ));
            let mut options = vec!["--id", event.id.as_str()];
            // If the relay has several tables, they can share IDs, so the command must name the
            // table.
            if event.has_other_tables
                && let Some(table) = &event.table
            {
                options.extend(["--table", table.as_str()]);
            }
            // A resend is suggested only if the event's outbox row still exists.
            let resend = RESEND.with_args(options);
            return Err(if event.has_row { failure.fix(format!("`{resend}`")) } else { failure });
        }
        None => warn!(
            topic,
            "the record has no comparable ID header; if the topic was recreated, it is another event's"
        ),
    }

    let decoded_key = Box::pin(decode_avro(config, topic, &record, RecordPart::Key)).await;
    let decoded_value = Box::pin(decode_avro(config, topic, &record, RecordPart::Value)).await;

    let WholeRecord { key, value, headers, .. } = record;
    let mut all_parts =
        key.iter().chain(&value).chain(headers.iter().filter_map(|(_, value)| value.as_ref()));
    let is_base64 = all_parts.any(|bytes| str::from_utf8(bytes).is_err());
    let text = |bytes: Vec<u8>| {
        if is_base64 {
            BASE64_STANDARD.encode(bytes)
        } else {
            String::from_utf8_lossy(&bytes).into_owned()
        }
    };
    let headers = headers.into_iter().map(|(name, value)| (name, value.map(text))).collect();
    Ok(Some(StoredRecord {
        key: key.map(text),
        headers,
        value: value.map(text),
        is_base64,
        decoded_key,
        decoded_value,
    }))
}

/// Returns the names of the routes' event ID headers, except those that another route uses for
/// something else.
fn id_headers(routes: &[RouteConfig]) -> impl Iterator<Item = &str> {
    routes.iter().filter_map(RouteConfig::id_header).filter(|name| {
        routes.iter().all(|route| {
            route.id_header() == Some(*name)
                || route.headers.iter().all(|(header, _)| header != *name)
        })
    })
}

/// Returns whether `header` holds `id`, ignoring padding and the quotes or schema of Kafka
/// Connect's converters. Returns `None` if they differ but the header may hold the ID in a binary
/// encoding, as for `bytea` and `numeric`.
fn is_same_id(id: &str, header: &[u8]) -> Option<bool> {
    let expected = normalize_id_header(id.as_bytes());
    let found = normalize_id_header(header);
    let is_same = expected.trim_ascii_end() == found.trim_ascii_end();
    let is_number = |text: &[u8]| text.iter().all(|it| it.is_ascii_digit() || b"-.".contains(it));
    let is_bytea = id.starts_with("\\x");
    // If the ID is a number and the header is not, the header may hold that number's bytes in
    // base64.
    let may_be_encoded = is_bytea || (is_number(&expected) && !is_number(&found));
    if !is_same && may_be_encoded {
        return None;
    }
    Some(is_same)
}

/// Decodes the record's key or value from Avro to JSON, trying each Avro route that can send to
/// `topic`. Returns `None` if none of them can decode it.
async fn decode_avro(
    config: &Config<PostgresConfig>,
    topic: &str,
    record: &WholeRecord,
    part: RecordPart,
) -> Option<Box<RawValue>> {
    for route in &config.routes {
        let TargetConfig::Topic { topic: template, .. } = &route.target else { continue };
        // Only a route whose topic has no placeholders can be ruled out.
        if template.literal().is_some_and(|fixed_topic| fixed_topic != topic) {
            continue;
        }
        let Some(avro) = route.avro(part) else { continue };
        match decode_avro_with_route(route, avro, topic, record).await {
            Ok(Some(json)) => return RawValue::from_string(json).ok(),
            Ok(None) => {}
            Err(failure) => warn!(%failure, "cannot decode the record's {}", part.name()),
        }
    }
    None
}

/// Decodes the key or value with one route's Avro settings, or returns `None` if it does not match
/// them. It uses the schema whose ID is in the record, which may be older than the route's.
async fn decode_avro_with_route(
    route: &RouteConfig,
    avro: &AvroConfig,
    topic: &str,
    record: &WholeRecord,
) -> Result<Option<String>, Failure> {
    let bytes = if avro.part == RecordPart::Key { &record.key } else { &record.value };
    // Apicurio's serializers can put the schema ID in a header, whose name depends on the part and
    // on the kind of ID.
    let [schema_id_header, _encoding_header] = avro.part.header_names(avro.id_type);
    let header_value = record.header(&schema_id_header).flatten();
    // The route's framing says whether the schema ID is a prefix or a header.
    let Some((schema_id, data)) =
        bytes.as_ref().and_then(|bytes| avro.framing.split(bytes, header_value))
    else {
        return Ok(None);
    };
    if let Some((registry, schema_id)) = avro.registry.as_ref().zip(schema_id) {
        let subject = avro.subject.as_deref();
        let schema = registry::avro_by_id(registry, avro.id_type, schema_id, subject).await?;
        return Ok(schema.decode(data));
    }

    // Without a registry or a schema ID, use the route's own schemas. `load` stores them in the
    // route, which is why it gets a copy.
    let mut route = route.clone();
    registry::load(std::slice::from_mut(&mut route), registry::LoadPurpose::Command).await?;
    Ok(route.avro(avro.part).and_then(|it| it.decode(topic, schema_id, data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encoded_id_is_not_taken_for_another_one() {
        for (id, header, expected) in [
            ("a", "\"a\"", Some(true)),
            ("a", "a  ", Some(true)),
            ("a", "b", Some(false)),
            ("7", "8", Some(false)),
            // `Bw==` is the byte 7 in base64.
            ("7", "\"Bw==\"", None),
            ("\\x07", "Bw==", None),
        ] {
            assert_eq!(is_same_id(id, header.as_bytes()), expected, "{id} {header}");
        }
    }
}
