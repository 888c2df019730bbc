//! Parses the responses of SQS, which are JSON, and of SNS, which are XML. Each parser returns
//! `None` for an unreadable body.
//!
//! Only the code of an error is read, because its message can quote secrets.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::xml::XmlElement;

pub(super) const MAX_ERROR_CODE_BYTES: usize = 80;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EntryStatus {
    Accepted,
    Failed {
        code: Option<String>,
        is_sender_fault: bool,
    },
    /// The entry is missing, is listed twice, or lacks a message ID.
    Unconfirmed,
}

/// The response to `SendMessageBatch` or `PublishBatch`. An empty list may be absent.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BatchResponse {
    successful: Option<Vec<ListedEntry>>,
    failed: Option<Vec<ListedEntry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedEntry {
    id: Option<String>,
    message_id: Option<String>,
    code: Option<String>,
    sender_fault: Option<bool>,
}

impl BatchResponse {
    pub(super) fn from_sqs(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok()
    }

    pub(super) fn from_sns(body: &[u8]) -> Option<Self> {
        let root = XmlElement::parse(body)?;
        let result = root.child("PublishBatchResult")?;
        let read_entry = |member: &XmlElement<'_>| ListedEntry {
            id: member.text_of("Id"),
            message_id: member.text_of("MessageId"),
            code: member.text_of("Code"),
            sender_fault: member.text_of("SenderFault").map(|it| it.eq_ignore_ascii_case("true")),
        };
        Some(Self {
            successful: Some(result.list("Successful").iter().map(read_entry).collect()),
            failed: Some(result.list("Failed").iter().map(read_entry).collect()),
        })
    }

    /// Returns the status of the request's entry at `index`, which is also that entry's `Id`.
    pub(super) fn status(&self, index: usize) -> EntryStatus {
        let id = Some(index.to_string());
        let mut successes = self.successful.iter().flatten().filter(|entry| entry.id == id);
        let mut failures = self.failed.iter().flatten().filter(|entry| entry.id == id);
        let status = match (successes.next(), failures.next()) {
            (Some(entry), None) if entry.message_id.as_ref().is_some_and(|it| !it.is_empty()) => {
                EntryStatus::Accepted
            }
            (None, Some(entry)) => EntryStatus::Failed {
                code: entry.code.as_deref().and_then(bare_error_code),
                is_sender_fault: entry.sender_fault == Some(true),
            },
            _ => EntryStatus::Unconfirmed,
        };
        let is_repeated = successes.next().is_some() || failures.next().is_some();
        if is_repeated { EntryStatus::Unconfirmed } else { status }
    }
}

/// Parses the response to `GetQueueUrl`.
pub(super) fn queue_url(body: &[u8]) -> Option<String> {
    let response: Value = serde_json::from_slice(body).ok()?;
    response.get("QueueUrl")?.as_str().filter(|url| !url.is_empty()).map(str::to_owned)
}

/// Parses the response to `GetQueueAttributes`.
pub(super) fn queue_attributes(body: &[u8]) -> Option<BTreeMap<String, String>> {
    let response: Value = serde_json::from_slice(body).ok()?;
    let Some(attributes) = response.get("Attributes") else { return Some(BTreeMap::new()) };
    let entries = attributes.as_object()?.iter();
    Some(
        entries
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect(),
    )
}

/// Parses the response to `GetTopicAttributes`.
pub(super) fn topic_attributes(body: &[u8]) -> Option<BTreeMap<String, String>> {
    let root = XmlElement::parse(body)?;
    let entries = root.child("GetTopicAttributesResult")?.list("Attributes");
    Some(
        entries
            .iter()
            .filter_map(|entry| entry.text_of("key").zip(entry.text_of("value")))
            .collect(),
    )
}

/// Returns the code in an error response of either service.
pub(super) fn error_code(body: &[u8]) -> Option<String> {
    if let Ok(error) = serde_json::from_slice::<Value>(body) {
        let code = error.get("__type").or_else(|| error.get("code"))?;
        return bare_error_code(code.as_str()?);
    }
    let root = XmlElement::parse(body)?;
    let errors = root.child("Errors").unwrap_or(&root);
    bare_error_code(&errors.child("Error")?.text_of("Code")?)
}

/// Extracts the code from `namespace#Code:details` or `Code;Sender`. Returns `None` for text that
/// does not look like a code, because the result is logged and stored.
pub(super) fn bare_error_code(text: &str) -> Option<String> {
    let qualified_code = text.split([':', ';']).next()?;
    let code = qualified_code.rsplit('#').next()?;
    let is_identifier = code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.');
    (is_identifier && (1..=MAX_ERROR_CODE_BYTES).contains(&code.len())).then(|| code.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In both responses, entry 0 has succeeded, 1 has failed, 2 is in both lists, 3 has no message
    /// ID, and 4 is missing.
    const SQS_BATCH: &[u8] = include_bytes!("../../../fuzz/seeds/amazon_response/batch.json");
    const SNS_BATCH: &[u8] = include_bytes!("../../../fuzz/seeds/amazon_response/batch.xml");

    #[test]
    fn only_an_unambiguous_success_is_accepted() {
        for response in [BatchResponse::from_sqs(SQS_BATCH), BatchResponse::from_sns(SNS_BATCH)] {
            let response = response.unwrap();
            assert_eq!(response.status(0), EntryStatus::Accepted);
            let code = Some("InvalidParameter".to_owned());
            assert_eq!(response.status(1), EntryStatus::Failed { code, is_sender_fault: true });
            for index in 2..=4 {
                assert_eq!(response.status(index), EntryStatus::Unconfirmed);
            }
        }
    }

    #[test]
    fn truncated_xml_is_unreadable() {
        for length in 0..SNS_BATCH.trim_ascii_end().len() {
            assert!(BatchResponse::from_sns(&SNS_BATCH[..length]).is_none(), "{length}");
        }
    }

    #[test]
    fn only_an_identifier_is_taken_from_an_error() {
        for (body, code) in [
            (r#"{"__type":"com.amazonaws.sqs#KmsThrottled"}"#, Some("KmsThrottled")),
            (
                "<ErrorResponse><Error><Code>NotFound</Code></Error></ErrorResponse>",
                Some("NotFound"),
            ),
            (r#"{"__type":"cannot send 'secret'"}"#, None),
            ("</html>", None),
        ] {
            assert_eq!(error_code(body.as_bytes()).as_deref(), code);
        }
    }
}
