//! Parses the requests of the scripted server, and writes its responses. SQS uses JSON for both.
//! SNS takes a form, and responds with XML.

use std::collections::BTreeMap;

use hyper::HeaderMap;
use reqwest::Url;
use serde_json::{Value, json};

use crate::common::amazon::Service;
use crate::support::sink_outbox::event_number_in;

pub(super) const ACCOUNT: &str = "123456789012";
/// The ID that the server gives to every message.
const MESSAGE_ID: &str = "5fea7756-0ea4-451a-a703-a558b933e274";

#[derive(Clone)]
pub(super) struct Call {
    service: Service,
    host: String,
    /// The name of the operation, such as `SendMessageBatch`.
    pub action: String,
    /// The name of the queue or topic.
    pub destination: String,
    /// The ID of the access key that has signed the request.
    pub key_id: String,
    pub session_token: String,
    /// This is empty unless the call sends a batch.
    pub entries: Vec<Entry>,
}

/// One message of a batch. A field that the request omits is empty.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    id: String,
    pub body: String,
    pub group: String,
    pub deduplication_id: String,
    /// The string value of each attribute. They are parsed only for SQS.
    pub attributes: BTreeMap<String, String>,
}

/// How a response lists an entry. The scripted server stores only accepted entries.
#[derive(Clone, Copy)]
pub(super) enum EntryResult {
    Accepted,
    /// The entry has failed with this code, and with `SenderFault`.
    Rejected(&'static str),
    InternalError,
    /// The entry is listed as neither successful nor failed.
    Missing,
    /// The entry is listed as both successful and failed.
    InBothLists,
}

impl Entry {
    pub(super) fn number(&self) -> u32 {
        event_number_in(self.body.as_bytes())
    }
}

impl Call {
    pub(super) fn parse(headers: &HeaderMap, body: &str) -> Self {
        let header = |name: &str| headers.get(name).map_or("", |value| value.to_str().unwrap());
        // The header begins with `AWS4-HMAC-SHA256 Credential=KEY_ID/`.
        let key_id = header("authorization").split(['=', '/']).nth(1).unwrap_or_default();
        let mut call = Self {
            service: Service::Sqs,
            host: header("host").to_owned(),
            action: header("x-amz-target").trim_start_matches("AmazonSQS.").to_owned(),
            destination: String::new(),
            key_id: key_id.to_owned(),
            session_token: header("x-amz-security-token").to_owned(),
            entries: Vec::new(),
        };
        // Only a request to SQS has the header `x-amz-target`.
        if call.action.is_empty() {
            call.read_sns_form(body);
        } else {
            call.read_sqs_json(body);
        }
        call
    }

    fn read_sqs_json(&mut self, body: &str) {
        let request: Value = serde_json::from_str(body).unwrap();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let name_or_url = text(request.get("QueueName").unwrap_or(&request["QueueUrl"]));
        self.destination = name_or_url.rsplit('/').next().unwrap().to_owned();

        for entry in request["Entries"].as_array().into_iter().flatten() {
            let attributes = entry["MessageAttributes"].as_object().into_iter().flatten();
            self.entries.push(Entry {
                id: text(&entry["Id"]),
                body: text(&entry["MessageBody"]),
                group: text(&entry["MessageGroupId"]),
                deduplication_id: text(&entry["MessageDeduplicationId"]),
                attributes: attributes
                    .map(|(name, value)| (name.clone(), text(&value["StringValue"])))
                    .collect(),
            });
        }
    }

    fn read_sns_form(&mut self, body: &str) {
        // A form has the same encoding as the query of a URL.
        let url = Url::parse(&format!("form:?{body}")).unwrap();
        let form: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let field = |name: &str| form.get(name).cloned().unwrap_or_default();
        self.service = Service::Sns;
        self.action = field("Action");
        self.destination = field("TopicArn").rsplit(':').next().unwrap().to_owned();

        let entry_count = form.keys().filter(|name| name.ends_with(".Id")).count();
        for position in 1..=entry_count {
            let member =
                |name: &str| field(&format!("PublishBatchRequestEntries.member.{position}.{name}"));
            self.entries.push(Entry {
                id: member("Id"),
                body: member("Message"),
                group: member("MessageGroupId"),
                deduplication_id: member("MessageDeduplicationId"),
                attributes: BTreeMap::new(),
            });
        }
    }

    pub(super) fn error_response(&self, code: &str) -> String {
        match self.service {
            Service::Sqs => {
                json!({"__type": format!("com.amazonaws.sqs#{code}"), "message": "scripted"})
                    .to_string()
            }
            Service::Sns => format!(
                "<ErrorResponse><Error><Code>{code}</Code><Message>scripted</Message></Error></ErrorResponse>"
            ),
        }
    }

    /// Returns the response to a call that asks for a queue's URL, or for attributes. For a topic,
    /// the response reports no subscriptions.
    pub(super) fn lookup_response(&self) -> String {
        let is_fifo = self.destination.ends_with(".fifo");
        match self.service {
            Service::Sqs => json!({
                "QueueUrl": format!("http://{}/{ACCOUNT}/{}", self.host, self.destination),
                "Attributes": {"FifoQueue": is_fifo.to_string(), "MaximumMessageSize": "1048576"},
            })
            .to_string(),
            Service::Sns => self.sns_response(&format!(
                "<Attributes><entry><key>FifoTopic</key><value>{is_fifo}</value></entry>\
                 <entry><key>SubscriptionsConfirmed</key><value>0</value></entry></Attributes>"
            )),
        }
    }

    /// Returns the response to a batch. It lists the entries in reverse, so that the relay must
    /// match them by their IDs.
    pub(super) fn batch_response(&self, results: &[EntryResult]) -> String {
        let mut successful = Vec::new();
        let mut failed = Vec::new();
        for (entry, result) in self.entries.iter().zip(results).rev() {
            let success = json!({"Id": entry.id, "MessageId": MESSAGE_ID});
            let internal_error =
                json!({"Id": entry.id, "Code": "InternalError", "SenderFault": false});
            match result {
                EntryResult::Accepted => successful.push(success),
                EntryResult::Rejected(code) => {
                    failed.push(json!({"Id": entry.id, "Code": code, "SenderFault": true}));
                }
                EntryResult::InternalError => failed.push(internal_error),
                EntryResult::Missing => {}
                EntryResult::InBothLists => {
                    successful.push(success);
                    failed.push(internal_error);
                }
            }
        }

        match self.service {
            Service::Sqs => json!({"Successful": successful, "Failed": failed}).to_string(),
            Service::Sns => self.sns_response(&format!(
                "<Successful>{}</Successful><Failed>{}</Failed>",
                xml_members(&successful),
                xml_members(&failed)
            )),
        }
    }

    fn sns_response(&self, result: &str) -> String {
        let action = &self.action;
        format!("<{action}Response><{action}Result>{result}</{action}Result></{action}Response>")
    }
}

/// Writes flat JSON objects as the members of an XML list.
fn xml_members(objects: &[Value]) -> String {
    let mut xml = String::new();
    for object in objects {
        xml.push_str("<member>");
        for (name, value) in object.as_object().unwrap() {
            let text = value.to_string().replace('"', "");
            xml.push_str(&format!("<{name}>{text}</{name}>"));
        }
        xml.push_str("</member>");
    }
    xml
}
