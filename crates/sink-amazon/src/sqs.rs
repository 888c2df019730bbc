//! Builds the JSON bodies of requests to SQS.

use bytes::Bytes;
use pgoutbox_primitives::failure::Failure;
use serde::{Serialize, Serializer};
use serde_json::json;

use super::message::{Attribute, DataType, Message};

/// An estimate of what the syntax and the IDs add to each message, for sizing the buffer.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// Without an `account`, SQS looks for the queue in the account of the credentials.
pub(super) fn get_queue_url(name: &str, account: Option<&str>) -> Bytes {
    let request = match account {
        Some(account) => json!({ "QueueName": name, "QueueOwnerAWSAccountId": account }),
        None => json!({ "QueueName": name }),
    };
    request.to_string().into()
}

pub(super) fn get_queue_attributes(queue_url: &str) -> Bytes {
    json!({ "QueueUrl": queue_url, "AttributeNames": ["All"] }).to_string().into()
}

/// Each entry's `Id` is the index of its message.
pub(super) fn send_message_batch(
    queue_url: &str,
    messages: &[Message<'_>],
) -> Result<Bytes, Failure> {
    let entries = messages.iter().enumerate().map(|(index, message)| JsonEntry {
        id: index.to_string(),
        message_body: &message.body,
        message_attributes: (!message.attributes.is_empty())
            .then_some(JsonAttributes(&message.attributes)),
        message_group_id: message.group_id.as_deref(),
        message_deduplication_id: message.deduplication_id,
    });
    let request = JsonBatch { queue_url, entries: entries.collect() };

    let capacity = messages.iter().map(|message| message.size() + ENTRY_OVERHEAD_BYTES).sum();
    let mut body: Vec<u8> = Vec::with_capacity(capacity);
    serde_json::to_writer(&mut body, &request)
        .map_err(|error| Failure::transient("cannot encode a request").cause(error))?;
    Ok(body.into())
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JsonBatch<'a> {
    queue_url: &'a str,
    entries: Vec<JsonEntry<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JsonEntry<'a> {
    id: String,
    message_body: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_attributes: Option<JsonAttributes<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_group_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_deduplication_id: Option<&'a str>,
}

/// Serializes attributes as an object whose keys are their names.
struct JsonAttributes<'a>(&'a [Attribute<'a>]);

#[derive(Serialize)]
#[serde(tag = "DataType", rename_all_fields = "PascalCase")]
enum JsonAttributeValue<'a> {
    String { string_value: &'a str },
    Number { string_value: &'a str },
    Binary { binary_value: &'a str },
}

impl Serialize for JsonAttributes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|attribute| {
            let value = match attribute.data_type {
                DataType::String => JsonAttributeValue::String { string_value: &attribute.value },
                DataType::Number => JsonAttributeValue::Number { string_value: &attribute.value },
                DataType::Binary => JsonAttributeValue::Binary { binary_value: &attribute.value },
            };
            (attribute.name, value)
        }))
    }
}
