//! Reads RabbitMQ messages and converts them for `judge`, which checks deliveries against the
//! history of a test's writes.
//!
//! The tests' *standard layout* has one queue per aggregate type. The type is both the queue's name
//! and its routing key. AMQP properties are compared as pseudo-headers whose names begin with a
//! colon.

use std::collections::{BTreeMap, HashSet};

use uuid::Uuid;

use super::{Content, Delivery, Event, ExpectedMessage, History, Report, judge};
use crate::support::{EXCHANGE, Message, RabbitReader};

/// Converts messages to deliveries, grouped by queue. The order within each queue is kept.
pub fn deliveries_from_messages(messages: &[Message]) -> Vec<Delivery> {
    let mut messages: Vec<&Message> = messages.iter().collect();
    messages.sort_by_key(|message| &message.queue);
    messages.into_iter().map(delivery).collect()
}

/// Reads until every committed event has arrived at least once in each queue that `queues` returns
/// for it, and then drains the queues. Queues that `reader` does not consume are ignored.
pub async fn read_expected_messages<'a>(
    history: &History,
    reader: &'a mut RabbitReader,
    queues: impl Fn(&Event) -> Vec<ExpectedMessage>,
) -> &'a [Message] {
    let mut missing = MissingMessages::default();
    for event in history.committed() {
        let consumed =
            queues(event).into_iter().filter(|expected| reader.reads(&expected.destination));
        missing.0.extend(consumed.map(|expected| (expected.destination, event.id)));
    }
    let mut checked_count = 0;
    let description = format!("all of {} messages", missing.0.len());
    reader
        .read_until(&description, |messages| {
            for message in &messages[checked_count..] {
                if let Some(id) = event_id(message) {
                    missing.0.remove(&(message.queue.clone(), id));
                }
            }
            checked_count = messages.len();
            missing.0.is_empty()
        })
        .await;
    reader.read_to_end().await
}

/// The queue and event ID of each outstanding message. If the test panics, up to five per queue are
/// printed.
#[derive(Default)]
struct MissingMessages(HashSet<(String, Uuid)>);

impl Drop for MissingMessages {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let mut queues: BTreeMap<&str, Vec<Uuid>> = BTreeMap::new();
        for (queue, id) in &self.0 {
            queues.entry(queue).or_default().push(*id);
        }
        for (queue, ids) in queues {
            eprintln!("missing in {queue}: {}, such as {:?}", ids.len(), &ids[..ids.len().min(5)]);
        }
    }
}

/// Reads until every committed event has arrived in its queue of the standard layout, and then
/// drains the queues.
pub async fn read_queues<'a>(history: &History, reader: &'a mut RabbitReader) -> &'a [Message] {
    read_expected_messages(history, reader, |event| vec![expected_in_queue(event)]).await
}

/// Checks the messages of a relay that uses the standard layout and sets the headers `id` and
/// `eventType`.
pub fn judge_queues(history: &History, messages: &[Message]) -> Report {
    judge(history, &deliveries_from_messages(messages), |event| vec![expected_in_queue(event)])
}

/// Returns the message that an event must produce in the standard layout.
pub fn expected_in_queue(event: &Event) -> ExpectedMessage {
    expected_with_routing_key(event, &event.aggregate_type, &event.aggregate_type)
}

/// Returns the message that `queue` must receive if the event is published to [`EXCHANGE`] with
/// `routing_key`.
pub fn expected_with_routing_key(event: &Event, queue: &str, routing_key: &str) -> ExpectedMessage {
    let headers = [
        ("id", event.id.to_string()),
        ("eventType", event.event_type.clone()),
        (":exchange", EXCHANGE.to_owned()),
        (":type", event.event_type.clone()),
        (":content-type", "application/json".to_owned()),
        // Delivery mode 2 means persistent.
        (":delivery-mode", "2".to_owned()),
    ];
    ExpectedMessage {
        destination: queue.to_owned(),
        key: Some(routing_key.as_bytes().to_vec()),
        headers: headers.map(|(name, value)| (name.to_owned(), value.into_bytes())).to_vec(),
    }
}

fn event_id(message: &Message) -> Option<Uuid> {
    Uuid::parse_str(message.id()?).ok()
}

fn delivery(message: &Message) -> Delivery {
    let mut headers = message.headers();
    headers.extend(pseudo_headers(message));
    Delivery {
        id: event_id(message),
        // A queue has no partitions, so it counts as partition 0.
        lane: (message.queue.clone(), 0),
        content: Content {
            key: Some(message.routing_key.clone().into_bytes()),
            value: Some(message.body.clone()),
            headers,
            timestamp: message.properties.timestamp().map(|seconds| seconds.try_into().unwrap()),
        },
    }
}

/// Returns the exchange and each property that is set, as the name and value of a pseudo-header.
fn pseudo_headers(message: &Message) -> impl Iterator<Item = (String, Option<Vec<u8>>)> {
    let properties = &message.properties;
    let text = |text: &Option<lapin::types::ShortString>| text.as_ref().map(ToString::to_string);
    let number = |number: &Option<u8>| number.map(|n| n.to_string());
    let all = [
        (":exchange", Some(message.exchange.clone())),
        (":type", text(properties.kind())),
        (":content-type", text(properties.content_type())),
        (":content-encoding", text(properties.content_encoding())),
        (":delivery-mode", number(properties.delivery_mode())),
        (":priority", number(properties.priority())),
        (":expiration", text(properties.expiration())),
        (":correlation-id", text(properties.correlation_id())),
        (":reply-to", text(properties.reply_to())),
        (":user-id", text(properties.user_id())),
        (":app-id", text(properties.app_id())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Some(value?.into_bytes()))))
}
