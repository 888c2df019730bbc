//! Defines the result of routing: a [`RoutedEvent`], which has everything that a sink needs to send
//! one message. The router creates it, and the core passes it to the sink.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Transaction, types};
use smallvec::SmallVec;

use super::row::unpadded;

/// Index of a sink in the configuration's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SinkIndex(pub u8);

/// Index of a route in the configuration's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteIndex(pub u16);

impl RouteIndex {
    /// The pseudo-route of all dead letters. No configured route has this index.
    pub const DEAD_LETTER: Self = Self(u16::MAX);
}

/// Where an event goes within its sink.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Destination {
    /// A topic, SQS queue, NATS subject or HTTP path, which is valid under its sink's
    /// [`NameRules`](pgoutbox_config::NameRules).
    Topic(Arc<str>),
    /// A RabbitMQ exchange (the empty name is the default exchange) and the routing key for it,
    /// each of at most 255 bytes.
    Exchange { exchange: Arc<str>, routing_key: Arc<str> },
}

impl Destination {
    /// Shortens a result of [`Self::name`] for display: if the routing key is empty, `exchange
    /// orders, routing key ` becomes `exchange orders`. The database and the headers of dead
    /// letters keep the full name.
    pub fn label(name: &str) -> &str {
        name.strip_suffix(", routing key ").unwrap_or(name)
    }

    /// Splits a result of [`Self::name`] into its exchange and routing key. Returns `None` for a
    /// topic, and for the default exchange.
    pub fn exchange_and_routing_key(name: &str) -> Option<(&str, &str)> {
        name.strip_prefix("exchange ")?.split_once(", routing key ")
    }

    /// Returns the name by which logs, errors and commands identify the destination. The name is
    /// not quoted.
    pub fn name(&self) -> Cow<'_, str> {
        match self {
            Self::Topic(topic) => Cow::Borrowed(topic),
            Self::Exchange { exchange, routing_key } if exchange.is_empty() => {
                Cow::Owned(format!("default exchange, routing key {routing_key}"))
            }
            Self::Exchange { exchange, routing_key } => {
                Cow::Owned(format!("exchange {exchange}, routing key {routing_key}"))
            }
        }
    }
}

/// The format of a message value. It follows from the payload column's type, unless the route
/// encodes the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ContentKind {
    /// JSON, as from a `json` or `jsonb` column.
    Json,
    /// Raw bytes, as from a `bytea` column.
    Binary,
    /// The text format of any other column type.
    Text,
}

impl ContentKind {
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Binary => "application/octet-stream",
            Self::Text => "text/plain",
        }
    }
}

/// The header that names the value's media type. The RabbitMQ sink sends it as a message property.
pub const CONTENT_TYPE: &str = "content-type";

/// The headers of one event. The names are stored apart from the values, so that the events of a
/// route can share them.
///
/// A header is omitted if the row lacks its column. If the column is NULL, the header is present
/// with a null value.
#[derive(Clone, Debug)]
pub struct Headers {
    /// The names that the indexes in `values` refer to.
    pub names: Arc<[Box<str>]>,
    /// The headers in the order in which they are sent, each as an index into `names` and a
    /// nullable value.
    pub values: SmallVec<(u8, Option<Bytes>), 2>,
}

impl Headers {
    /// Iterates over the name and nullable value of each header, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Option<&Bytes>)> {
        self.values.iter().filter_map(|(index, value)| {
            let name = self.names.get(usize::from(*index))?;
            Some((&**name, value.as_ref()))
        })
    }
}

/// An outbox event with the message that one sink is to send for it.
///
/// Everything here comes from the row or its commit, and never from a clock, so a redelivered
/// message is identical to the original.
#[derive(Clone, Debug)]
pub struct RoutedEvent {
    /// The row's ID as text, including the padding of a `char(n)` column, which
    /// [`Self::message_id`] removes.
    pub id: Bytes,
    /// The route that matched the event.
    pub route: RouteIndex,
    pub sink: SinkIndex,
    pub destination: Destination,
    /// The message key, or `None` for a null key. A message for a RabbitMQ exchange never has one.
    pub key: Option<Bytes>,
    /// The message value; `None` is a null value.
    pub value: Option<Bytes>,
    pub content: ContentKind,
    pub headers: Headers,
    /// The message timestamp, counted from the Unix epoch. With `None`, the broker assigns it.
    pub timestamp_micros: Option<i64>,
    /// Whether the route has left the choice of the timestamp to the relay. A sink may then
    /// replace one that would make its broker delete the message early.
    pub has_default_timestamp: bool,
    /// The Kafka partition that the row requests, if the route's `partition` setting names a
    /// column for that. Routing does not check that the topic has this partition.
    pub partition: Option<u32>,
    /// The original row, for code that needs columns that are not part of the message. It still
    /// has the members that the route omits.
    pub event: OutboxEvent,
    pub transaction: Transaction,
    /// The hash of the ordering key, or `None` for an event without one.
    pub ordering_key: Option<u64>,
}

impl RoutedEvent {
    /// Returns the value's media type, which is the `content-type` header if that is set, and
    /// otherwise follows from `content`.
    ///
    /// The lowercase name takes precedence. A header with another spelling, such as `Content-Type`,
    /// can hold anything, so it counts only if its value looks like a media type.
    pub fn content_type(&self) -> &[u8] {
        let mut other_spelling: Option<&[u8]> = None;
        for (name, value) in self.headers.iter() {
            let Some(value) = value else { continue };
            if name == CONTENT_TYPE {
                return value;
            }
            if other_spelling.is_none()
                && name.eq_ignore_ascii_case(CONTENT_TYPE)
                && is_media_type(value)
            {
                other_spelling = Some(&value[..]);
            }
        }
        other_spelling.unwrap_or(self.content.media_type().as_bytes())
    }

    /// Returns the event type, or `None` if it is NULL or the table has no such column. It is read
    /// from the row and not from the message's `eventType` header, because a route can give
    /// that header another value.
    pub fn event_type(&self) -> Option<&[u8]> {
        self.event.text(Role::EventType).map(|text| self.without_padding(Role::EventType, text))
    }

    /// Returns the event ID in PostgreSQL's text format, without the padding of a `char(n)` column.
    /// A `bytea` ID thus stays in hexadecimal. The message's `id` header can differ, because it
    /// has the decoded bytes or a Kafka Connect converter's output.
    pub fn message_id(&self) -> Bytes {
        self.id.slice_ref(self.without_padding(Role::Id, &self.id))
    }

    /// Removes the trailing spaces from `text`, the value of `role`, if the role's column is a
    /// `char(n)`.
    fn without_padding<'t>(&self, role: Role, text: &'t [u8]) -> &'t [u8] {
        let shape = &self.event.shape;
        let RoleSource::Column(index) = shape.role(role) else { return text };
        let is_padded = shape.columns.get(*index).is_some_and(|it| it.type_oid == types::BPCHAR);
        if is_padded { unpadded(text) } else { text }
    }
}

/// Whether `text` looks like a media type, and fits into AMQP's `content-type` property. A value
/// that a JSON converter has quoted does not look like a media type.
fn is_media_type(text: &[u8]) -> bool {
    const MAX_BYTES: usize = 255;
    text.len() <= MAX_BYTES
        && text.first().is_some_and(u8::is_ascii_alphabetic)
        && text.contains(&b'/')
        && text.iter().all(|byte| (b' '..=b'~').contains(byte))
}
