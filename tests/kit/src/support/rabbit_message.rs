//! Defines the RabbitMQ message that a test's `RabbitReader` consumes, with accessors for
//! assertions.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable};

/// The headers that the broker adds to a message: its delivery counts and its stream offset.
const BROKER_ADDED_HEADERS: [&str; 3] = ["x-delivery-count", "x-acquired-count", "x-stream-offset"];

/// The `type` property of an end marker. The reader publishes such a message to a queue, and knows
/// that it has read everything before it once the marker arrives.
pub(super) const END_MARKER_TYPE: &str = "pgoutbox-tests-mark";

#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    pub queue: String,
    pub exchange: String,
    pub routing_key: String,
    pub redelivered: bool,
    pub body: Vec<u8>,
    pub properties: BasicProperties,
    /// The message's offset in its stream, or `None` for other queue types.
    pub(super) offset: Option<i64>,
}

impl Message {
    pub(super) fn new(queue: &str, delivery: Delivery) -> Self {
        let mut this = Self {
            queue: queue.to_owned(),
            exchange: delivery.exchange.to_string(),
            routing_key: delivery.routing_key.to_string(),
            redelivered: delivery.redelivered,
            body: delivery.data,
            properties: delivery.properties,
            offset: None,
        };
        this.offset = match this.raw_header("x-stream-offset") {
            Some(AMQPValue::LongLongInt(offset)) => Some(*offset),
            _ => None,
        };
        this
    }

    pub(super) fn is_end_marker(&self) -> bool {
        self.properties.kind().as_ref().is_some_and(|kind| kind.as_str() == END_MARKER_TYPE)
    }

    pub fn id(&self) -> Option<&str> {
        Some(self.properties.message_id().as_ref()?.as_str())
    }

    /// Returns the body, which must be UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Returns a header's AMQP value, whatever its type.
    pub fn raw_header(&self, name: &str) -> Option<&AMQPValue> {
        self.properties.headers().as_ref()?.inner().get(name)
    }

    /// Returns a header's text, or `None` if the header is missing or is not a string.
    pub fn header(&self, name: &str) -> Option<&str> {
        match self.raw_header(name)? {
            AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok(),
            _ => None,
        }
    }

    /// Returns the names and values of the publisher's headers, sorted by name. A null value is
    /// `None`, and any other value that is not a string is given in its `Debug` format.
    pub fn headers(&self) -> Vec<(String, Option<Vec<u8>>)> {
        let fields = self.properties.headers().iter().flat_map(FieldTable::inner);
        fields
            .filter(|(name, _)| !BROKER_ADDED_HEADERS.contains(&name.as_str()))
            .map(|(name, value)| {
                let value = match value {
                    AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
                    AMQPValue::Void => None,
                    other => Some(format!("{other:?}").into_bytes()),
                };
                (name.to_string(), value)
            })
            .collect()
    }
}
