//! Builds the form bodies of requests to SNS.

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::message::{DataType, Message};

const API_VERSION: &str = "2010-03-31";
const ESCAPED_CHARACTERS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(super) fn get_topic_attributes(topic_arn: &str) -> Bytes {
    begin_form("GetTopicAttributes", topic_arn).into()
}

/// Builds the request that publishes `messages`, with one entry for each.
///
/// Each entry's `Id` is the index of its message. The form itself numbers the members of a list
/// from 1.
pub(super) fn publish_batch(topic_arn: &str, messages: &[Message<'_>]) -> Bytes {
    let mut form = begin_form("PublishBatch", topic_arn);
    for (index, message) in messages.iter().enumerate() {
        let entry = format!("PublishBatchRequestEntries.member.{}.", index + 1);
        add_field(&mut form, &entry, "Id", &index.to_string());
        add_field(&mut form, &entry, "Message", &message.body);
        if let Some(group_id) = &message.group_id {
            add_field(&mut form, &entry, "MessageGroupId", group_id);
        }
        if let Some(deduplication_id) = message.deduplication_id {
            add_field(&mut form, &entry, "MessageDeduplicationId", deduplication_id);
        }

        for (attribute_index, attribute) in message.attributes.iter().enumerate() {
            let prefix = format!("{entry}MessageAttributes.entry.{}.", attribute_index + 1);
            let value_field = match attribute.data_type {
                DataType::String | DataType::Number => "Value.StringValue",
                DataType::Binary => "Value.BinaryValue",
            };
            add_field(&mut form, &prefix, "Name", attribute.name);
            add_field(&mut form, &prefix, "Value.DataType", attribute.data_type.name());
            add_field(&mut form, &prefix, value_field, &attribute.value);
        }
    }
    form.into()
}

fn begin_form(action: &str, topic_arn: &str) -> String {
    let topic_arn = utf8_percent_encode(topic_arn, ESCAPED_CHARACTERS);
    format!("Action={action}&Version={API_VERSION}&TopicArn={topic_arn}")
}

fn add_field(form: &mut String, prefix: &str, name: &str, value: &str) {
    form.extend(["&", prefix, name, "="]);
    form.extend(utf8_percent_encode(value, ESCAPED_CHARACTERS));
}
