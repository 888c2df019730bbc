//! Reads a delivered record back from Kafka.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use serde_json::value::RawValue;
use tracing::warn;

use super::TracedEvent;
use crate::admin::verify::bare_id;
use crate::config::{AvroConfig, Config, PostgresConfig, RouteConfig, SinkConfig, TargetConfig};
use crate::net::registry;
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::schema::RecordPart;
use crate::sink::RecordOffset;
use crate::sink::kafka::log::{TopicLogs, WholeRecord};

#[derive(Clone, Debug, Serialize)]
pub struct StoredRecord {
    pub key: Option<String>,
    pub headers: Vec<(String, Option<String>)>,
    pub value: Option<String>,
    /// Set unless the key, the value and all header values are UTF-8. It then applies to all of them.
    pub is_base64: bool,
    /// Avro as JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded_key: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded_value: Option<Box<RawValue>>,
}

/// `None` if the event was not delivered to Kafka.
pub async fn read_record(
    config: &Config<PostgresConfig>,
    event: &TracedEvent,
) -> Result<Option<StoredRecord>, Failure> {
    let TracedEvent {
        sink: Some(sink),
        destination: Some(topic),
        partition: Some(partition),
        offset: Some(offset),
        ..
    } = event
    else {
        return Ok(None);
    };
    let Some((_, SinkConfig::Kafka(kafka))) = config.sinks.iter().find(|(name, _)| name == sink)
    else {
        return Err(Failure::definite(format!(
            "the configuration no longer has the Kafka sink `{sink}`"
        )));
    };
    let logs = TopicLogs::find(kafka, "pgoutbox-trace").await?;
    let Some(record) =
        logs.record(topic, RecordOffset { partition: *partition, offset: *offset }).await?
    else {
        return Err(Failure::definite(format!(
            "topic `{topic}` no longer has offset {offset} of partition {partition}: retention or compaction has removed it, or the topic was recreated"
        )));
    };
    let ids = id_headers(&config.routes).filter_map(|name| record.header(name).flatten());
    match ids.filter_map(|header| is_same_id(&event.id, header)).max() {
        Some(true) => {}
        Some(false) => {
            let failure = Failure::definite(format!(
                "offset {offset} of partition {partition} holds another event: topic `{topic}` was recreated or truncated after this delivery"
            ));
            let table = event
                .table
                .iter()
                .filter(|_| event.has_other_tables)
                .flat_map(|it| ["--table", it]);
            let resend = RESEND.with(["--id", &event.id].into_iter().chain(table));
            return Err(if event.has_row { failure.fix(format!("`{resend}`")) } else { failure });
        }
        None => warn!(
            topic,
            "the record has no comparable ID header; if the topic was recreated, it is another event's"
        ),
    }
    let decoded_key = Box::pin(decode(config, topic, &record, RecordPart::Key)).await;
    let decoded_value = Box::pin(decode(config, topic, &record, RecordPart::Value)).await;
    let WholeRecord { key, value, headers, .. } = record;
    let mut all =
        key.iter().chain(&value).chain(headers.iter().filter_map(|(_, value)| value.as_ref()));
    let is_base64 = all.any(|bytes| str::from_utf8(bytes).is_err());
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

/// The headers that hold the event's ID in every route that sets them.
fn id_headers(routes: &[RouteConfig]) -> impl Iterator<Item = &str> {
    routes.iter().filter_map(RouteConfig::id_header).filter(|name| {
        routes.iter().all(|it| {
            it.id_header() == Some(*name) || it.headers.iter().all(|(own, _)| own != *name)
        })
    })
}

/// `None` if the header may have the ID in a binary encoding, as for `bytea` and `numeric`.
fn is_same_id(id: &str, header: &[u8]) -> Option<bool> {
    let own = bare_id(id.as_bytes());
    let found = bare_id(header);
    let is_same = own.trim_ascii_end() == found.trim_ascii_end();
    let is_number = |text: &[u8]| text.iter().all(|it| it.is_ascii_digit() || b"-.".contains(it));
    let may_be_encoded = id.starts_with("\\x") || is_number(&own) && !is_number(&found);
    (is_same || !may_be_encoded).then_some(is_same)
}

/// Tries each Avro route that can lead to `topic`.
async fn decode(
    config: &Config<PostgresConfig>,
    topic: &str,
    record: &WholeRecord,
    part: RecordPart,
) -> Option<Box<RawValue>> {
    for route in &config.routes {
        let leads_here = matches!(&route.target, TargetConfig::Topic { topic: own, .. } if own.literal().is_none_or(|it| it == topic));
        let Some(avro) = route.avro(part).filter(|_| leads_here) else { continue };
        match decode_with(route, avro, topic, record).await {
            Ok(Some(json)) => return RawValue::from_string(json).ok(),
            Ok(None) => {}
            Err(failure) => warn!(%failure, "cannot decode the record's {}", part.name()),
        }
    }
    None
}

/// Uses the schema that the record names, which may be older than the route's.
async fn decode_with(
    route: &RouteConfig,
    avro: &AvroConfig,
    topic: &str,
    record: &WholeRecord,
) -> Result<Option<String>, Failure> {
    let bytes = if avro.part == RecordPart::Key { &record.key } else { &record.value };
    let [id_header, _] = avro.part.header_names(avro.id_type);
    let Some((id, data)) =
        bytes.as_ref().and_then(|it| avro.framing.split(it, record.header(&id_header).flatten()))
    else {
        return Ok(None);
    };
    if let Some((registry, id)) = avro.registry.as_ref().zip(id) {
        return Ok(registry::avro_by_id(registry, avro.id_type, id).await?.decode(data));
    }
    let mut route = route.clone();
    registry::load(std::slice::from_mut(&mut route), registry::LoadPurpose::Command).await?;
    Ok(route.avro(avro.part).and_then(|it| it.decode(topic, id, data)))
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
            ("7", "\"Bw==\"", None),
            ("\\x07", "Bw==", None),
        ] {
            assert_eq!(is_same_id(id, header.as_bytes()), expected, "{id} {header}");
        }
    }
}
