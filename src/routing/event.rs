//! An event with everything that a sink needs to send it.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::row::unpadded;
use crate::outbox::{OutboxEvent, Role, RoleSource, Transaction, types};

/// Index of a sink in the configuration's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SinkIndex(pub u8);

/// Index of a route in the configuration's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteIndex(pub u16);

impl RouteIndex {
    /// Of events that were refused for good and go where their route sends such events.
    pub const DEAD_LETTER: Self = Self(u16::MAX);
}

/// Where an event goes within its sink.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Destination {
    /// A topic, subject or path that follows its sink's [`NameRules`](crate::config::NameRules).
    Topic(Arc<str>),
    /// A RabbitMQ exchange (the empty name is the default exchange) and the routing key for it, each
    /// of at most 255 bytes.
    Exchange { exchange: Arc<str>, routing_key: Arc<str> },
}

impl Destination {
    /// A [name](Self::name) for display, without an empty routing key. The name itself is stored and sent in dead letters.
    pub fn label(name: &str) -> &str {
        name.strip_suffix(", routing key ").unwrap_or(name)
    }

    /// What an operator knows it by; to be shown in backticks.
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

/// What a value is, judging by the type of the payload's column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Content {
    /// `json` or `jsonb`.
    Json,
    /// `bytea`: the bytes themselves.
    Binary,
    /// Any other type: its text form.
    Text,
}

impl Content {
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Binary => "application/octet-stream",
            Self::Text => "text/plain",
        }
    }
}

/// The header that names the value's media type. For RabbitMQ that is a property.
pub const CONTENT_TYPE: &str = "content-type";

/// The headers of one event: values by index into the route's names. A header whose column the row
/// does not have is left out; one whose value is NULL is there without a value.
#[derive(Clone, Debug)]
pub struct Headers {
    /// The names that the indexes refer to, shared by all events of a route.
    pub names: Arc<[Box<str>]>,
    /// (index of the name, value), in order.
    pub values: SmallVec<[(u8, Option<Bytes>); 2]>,
}

impl Headers {
    /// (name, value) in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Option<&Bytes>)> {
        self.values.iter().filter_map(|(index, value)| {
            let name = self.names.get(usize::from(*index))?;
            Some((&**name, value.as_ref()))
        })
    }
}

/// An outbox event on its way to one sink.
///
/// Everything here comes from the row or its commit, never from the clock: an event that is sent
/// again is the same to the byte (guarantee 4).
#[derive(Clone, Debug)]
pub struct RoutedEvent {
    /// The row's id as text.
    pub id: Bytes,
    /// The route that takes it.
    pub route: RouteIndex,
    pub sink: SinkIndex,
    pub destination: Destination,
    /// The message key; `None` is a null key, and for an exchange there is none.
    pub key: Option<Bytes>,
    /// The message value; `None` is a null value.
    pub value: Option<Bytes>,
    pub content: Content,
    pub headers: Headers,
    /// The message's time, since 1970; `None` leaves it to the broker.
    pub timestamp_micros: Option<i64>,
    /// The partition that the row asks for, whether or not the topic has it.
    pub partition: Option<u32>,
    /// The row, for sinks that show more of it.
    pub event: OutboxEvent,
    pub transaction: Transaction,
    /// Hash of the ordering key (guarantee 5); `None` for an event without one.
    pub ordering_key: Option<u64>,
}

impl RoutedEvent {
    /// The value's media type: what a header says, else by the payload's column.
    pub fn content_type(&self) -> &[u8] {
        let named = self.headers.iter().find(|(name, _)| *name == CONTENT_TYPE);
        named.and_then(|(_, value)| value).map_or(self.content.media_type().as_bytes(), |it| it)
    }

    /// The event's type as the row has it, whatever the headers make of it; `None` if it is NULL
    /// or the table has none.
    pub fn event_type(&self) -> Option<&[u8]> {
        self.event.text(Role::EventType).map(|text| self.without_padding(Role::EventType, text))
    }

    /// The id as its header has it, but always as text.
    pub fn message_id(&self) -> Bytes {
        self.id.slice_ref(self.without_padding(Role::Id, &self.id))
    }

    fn without_padding<'t>(&self, role: Role, text: &'t [u8]) -> &'t [u8] {
        let shape = &self.event.shape;
        let RoleSource::Column(index) = shape.role(role) else { return text };
        let is_padded = shape.columns.get(*index).is_some_and(|it| it.type_oid == types::BPCHAR);
        if is_padded { unpadded(text) } else { text }
    }
}
