//! Converts an event to an AMQP message when the RabbitMQ sink accepts it.
//!
//! | Event | Message |
//! |---|---|
//! | ID | `message_id` |
//! | Event type | `type` |
//! | Timestamp | `timestamp`, in seconds |
//! | Payload, and its media type | The body, and `content_type` |
//! | Headers | `headers` |
//!
//! Everything comes from the row or its commit, so a redelivered message equals the original.
//!
//! The broker's limits are checked here, because RabbitMQ answers a violation by closing the
//! channel or the connection, which fails every message in flight. In AMQP 0-9-1, a *short string*
//! has at most 255 bytes, and the *content header*, which holds all properties, must fit into one
//! frame. RabbitMQ's `max_message_size` limits the body.

use std::str;
use std::sync::Arc;

use bytes::Bytes;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, ByteArray, FieldTable, LongString, ShortString};
use pgoutbox_routing::{CONTENT_TYPE, Destination, RouteIndex, RoutedEvent};
use pgoutbox_sink::{DeliveryId, Lane};

use super::tap::Greeting;

/// The `app_id` property of every message.
const APP_ID: &str = "pgoutbox";

/// The delivery mode with which a message in a durable queue survives a restart of the broker.
const PERSISTENT: u8 = 2;

/// The header that is set to `true` for a NULL payload. AMQP has no null body, so such a message
/// has an empty one.
const NULL_PAYLOAD_HEADER: &str = "pgoutbox-null";

/// The header with the milliseconds for which a [delayed exchange](super::delayed) keeps a message.
const DELAY_HEADER: &str = "x-delay";

/// The limit of a short string, which is the type of names, routing keys and most properties.
const MAX_SHORT_STRING_BYTES: usize = 255;

/// The size of the length prefix of a short string.
const SHORT_PREFIX_BYTES: usize = 1;
/// The size of the length prefix of a long string, a byte array or a table.
const LONG_PREFIX_BYTES: usize = 4;
/// The size of the tag that precedes each value in a table.
const TYPE_TAG_BYTES: usize = 1;
const BOOLEAN_BYTES: usize = 1;

/// The size of a content header's frame without its strings and its table of headers. The three
/// terms are:
///
/// - the frame's type, channel, size and end marker;
/// - the class, weight, body size and property flags;
/// - the delivery mode and timestamp.
const FIXED_HEADER_BYTES: usize = 8 + (2 + 2 + 8 + 2) + (1 + 8);

const MIB: usize = 1024 * 1024;

/// An event, ready to be published.
#[derive(Debug)]
pub(super) struct AmqpMessage {
    /// The delivery's ID, which is not sent to the broker.
    pub(super) id: DeliveryId,
    /// The hash of the ordering key. The messages of one lane must reach the broker in order.
    pub(super) lane: Lane,
    pub(super) envelope: Envelope,
    pub(super) properties: BasicProperties,
    pub(super) body: Bytes,
    pub(super) delay: Option<Delay>,
}

/// Marks a message that its exchange would store for later, if that were a
/// [delayed exchange](super::delayed).
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    /// Whether the event's route has `unroutable: drop`, so that a return ends its delivery
    /// whatever the exchange's type is.
    pub(super) is_droppable: bool,
}

/// Identifies a message that the broker returns as unroutable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) exchange: Arc<str>,
    pub(super) routing_key: Arc<str>,
    /// The event's id, in UTF-8.
    pub(super) message_id: Bytes,
}

/// The size limits for the messages on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageLimits {
    /// The frame size that was negotiated with the broker.
    pub(super) max_frame_bytes: usize,
    pub(super) max_body_bytes: usize,
}

impl MessageLimits {
    /// Determines a connection's limits. The configured `max_message_size` overrides the default
    /// for the server's version. `greeting` holds the product and version that the server has
    /// announced, if they are known.
    pub(super) fn new(
        frame_bytes: u32,
        greeting: Option<&Greeting>,
        max_message_size: Option<usize>,
    ) -> Self {
        let body = max_message_size.unwrap_or_else(|| default_max_body_bytes(greeting));
        Self {
            max_frame_bytes: usize::try_from(frame_bytes).unwrap_or(usize::MAX),
            max_body_bytes: body,
        }
    }

    /// Checks the sizes of a message's content header frame and of its body.
    fn check(&self, header_bytes: usize, body_bytes: usize) -> Result<(), InvalidAmqpMessage> {
        if header_bytes > self.max_frame_bytes {
            return Err(InvalidAmqpMessage::LargeHeaders {
                size: header_bytes,
                limit: self.max_frame_bytes,
            });
        }
        if body_bytes > self.max_body_bytes {
            return Err(InvalidAmqpMessage::LargeBody {
                size: body_bytes,
                limit: self.max_body_bytes,
            });
        }
        Ok(())
    }
}

/// Returns RabbitMQ's default `max_message_size`: 128 MiB up to 3.x, and 16 MiB from 4.0 or for an
/// unknown server.
fn default_max_body_bytes(greeting: Option<&Greeting>) -> usize {
    let major = greeting
        .filter(|greeting| greeting.product == "RabbitMQ")
        .and_then(|greeting| greeting.version.split('.').next()?.parse::<u32>().ok());
    match major {
        Some(major) if major < 4 => 128 * MIB,
        _ => 16 * MIB,
    }
}

/// Why an event can never be published. The strings name the offending part, such as "its routing
/// key".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidAmqpMessage {
    #[error("{what} has {size} bytes, but AMQP allows at most {MAX_SHORT_STRING_BYTES}")]
    LongText { what: &'static str, size: usize },
    #[error("its headers need a frame of {size} bytes, but the broker allows at most {limit}")]
    LargeHeaders { size: usize, limit: usize },
    #[error("its payload has {size} bytes, but the broker allows at most {limit}")]
    LargeBody { size: usize, limit: usize },
    #[error("{0} is not UTF-8")]
    NotUtf8(&'static str),
    #[error("{0} contains a zero byte, which is not allowed in AMQP names")]
    HasZero(&'static str),
    #[error("it has no exchange")]
    NoExchange,
    #[error("its `{DELAY_HEADER}` header is not a whole number of milliseconds")]
    Delay,
}

impl AmqpMessage {
    /// Builds the message for an event. The `dropping_routes` are those with `unroutable: drop`.
    ///
    /// # Errors
    ///
    /// Fails if the event exceeds the broker's `limits`, or cannot be represented in AMQP.
    pub(super) fn new(
        id: DeliveryId,
        lane: Lane,
        event: &RoutedEvent,
        limits: &MessageLimits,
        dropping_routes: &[RouteIndex],
    ) -> Result<Self, InvalidAmqpMessage> {
        let Destination::Exchange { exchange, routing_key } = &event.destination else {
            return Err(InvalidAmqpMessage::NoExchange);
        };
        check_short_string("its exchange", exchange.as_bytes())?;
        check_short_string("its routing key", routing_key.as_bytes())?;

        let message_id = event.message_id();
        let id_property = to_short_string("its id", &message_id)?;
        let content_type = to_short_string("its content type", event.content_type())?;
        let app_id = ShortString::from(APP_ID);
        let encoded_size = |text: &ShortString| SHORT_PREFIX_BYTES + text.as_str().len();
        let mut frame_size = FIXED_HEADER_BYTES
            + encoded_size(&id_property)
            + encoded_size(&content_type)
            + encoded_size(&app_id);

        let mut properties = BasicProperties::default()
            .with_message_id(id_property)
            .with_content_type(content_type)
            .with_app_id(app_id)
            .with_delivery_mode(PERSISTENT);
        if let Some(micros) = event.timestamp_micros {
            // AMQP timestamps are unsigned, so a time before 1970 becomes 0.
            let seconds = u64::try_from(micros.div_euclid(1_000_000)).unwrap_or(0);
            properties = properties.with_timestamp(seconds);
        }
        if let Some(event_type) = event.event_type() {
            let event_type = to_short_string("its type", event_type)?;
            frame_size += encoded_size(&event_type);
            properties = properties.with_type(event_type);
        }
        // The default exchange never leads to a delayed one.
        let may_reach_plugin = !exchange.is_empty();
        let (headers, headers_size) = header_table(event, may_reach_plugin)?;
        let may_be_delayed = may_reach_plugin && has_valid_delay(&headers);
        let delay =
            may_be_delayed.then(|| Delay { is_droppable: dropping_routes.contains(&event.route) });
        if headers_size > 0 {
            properties = properties.with_headers(headers);
        }

        // `value` is the payload, which is `None` for NULL.
        let body = event.value.clone().unwrap_or_default();
        limits.check(frame_size + headers_size, body.len())?;
        let envelope = Envelope {
            exchange: Arc::clone(exchange),
            routing_key: Arc::clone(routing_key),
            message_id,
        };
        Ok(Self { id, lane, envelope, properties, body, delay })
    }
}

/// Whether the headers have a delay from 1 to `u32::MAX`. A delayed exchange routes a message with
/// any other number at once, so a return then means that it is unroutable.
fn has_valid_delay(headers: &FieldTable) -> bool {
    let Some(AMQPValue::LongString(text)) = headers.inner().get(DELAY_HEADER) else { return false };
    text.to_string().parse::<u32>().is_ok_and(|millis| millis > 0)
}

fn is_integer(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| text.parse::<i64>().is_ok())
}

/// Converts `text` to a short string. `what` names the text in the error.
fn to_short_string(what: &'static str, text: &[u8]) -> Result<ShortString, InvalidAmqpMessage> {
    check_short_string(what, text)?;
    let text = str::from_utf8(text).map_err(|_| InvalidAmqpMessage::NotUtf8(what))?;
    Ok(ShortString::from(text))
}

/// Checks that `text` fits into a short string, and has no zero byte. `what` names the text in the
/// error.
fn check_short_string(what: &'static str, text: &[u8]) -> Result<(), InvalidAmqpMessage> {
    match text.len() {
        size if size > MAX_SHORT_STRING_BYTES => Err(InvalidAmqpMessage::LongText { what, size }),
        _ if text.contains(&0) => Err(InvalidAmqpMessage::HasZero(what)),
        _ => Ok(()),
    }
}

/// Returns the event's headers as an AMQP table, and its encoded size. The size is 0 for an empty
/// table, which is not sent. `may_reach_plugin` says whether a delayed exchange may read it.
fn header_table(
    event: &RoutedEvent,
    may_reach_plugin: bool,
) -> Result<(FieldTable, usize), InvalidAmqpMessage> {
    let mut table = FieldTable::default();
    let mut size = 0;
    let mut insert = |name: &str, value: AMQPValue, value_size: usize| {
        check_short_string("the name of a header", name.as_bytes())?;
        size += SHORT_PREFIX_BYTES + name.len() + TYPE_TAG_BYTES + value_size;
        table.insert(ShortString::from(name), value);
        Ok::<_, InvalidAmqpMessage>(())
    };

    // The lowercase `content-type` is sent only as a property. Other spellings remain headers too,
    // because consumers may read them there.
    for (name, value) in event.headers.iter().filter(|(name, _)| *name != CONTENT_TYPE) {
        if may_reach_plugin && name == DELAY_HEADER {
            // The plugin closes the connection unless the delay is an integer. Null means no delay.
            let Some(delay) = value else { continue };
            if !is_integer(delay) {
                return Err(InvalidAmqpMessage::Delay);
            }
        }
        // A null header is encoded as its type tag alone.
        let value_size = value.map_or(0, |value| LONG_PREFIX_BYTES + value.len());
        insert(name, header_value(value), value_size)?;
    }
    if event.value.is_none() {
        insert(NULL_PAYLOAD_HEADER, AMQPValue::Boolean(true), BOOLEAN_BYTES)?;
    }

    let table_size = if size == 0 { 0 } else { LONG_PREFIX_BYTES + size };
    Ok((table, table_size))
}

/// Encodes a header's value. UTF-8 becomes a long string, which clients display as text, and
/// anything else a byte array.
fn header_value(value: Option<&Bytes>) -> AMQPValue {
    match value {
        None => AMQPValue::Void,
        Some(value) => match str::from_utf8(value) {
            Ok(text) => AMQPValue::LongString(LongString::from(text)),
            Err(_) => AMQPValue::ByteArray(ByteArray::from(&**value)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(product: &str, version: &str) -> Greeting {
        Greeting { product: product.to_owned(), version: version.to_owned(), ..Greeting::default() }
    }

    #[test]
    fn the_body_limit_is_the_configured_one_or_else_the_default_of_the_server_version() {
        // This returns the limit on the body in MiB, given the server's greeting and the setting
        // `max_message_size`, if any.
        let limit_mib = |greeting: Option<&Greeting>, configured| {
            // The frame size is RabbitMQ's default, and does not affect the limit on the body.
            MessageLimits::new(131_072, greeting, configured).max_body_bytes / MIB
        };
        assert_eq!(limit_mib(Some(&greeting("RabbitMQ", "3.10.8")), None), 128);
        assert_eq!(limit_mib(Some(&greeting("RabbitMQ", "4.0.5")), None), 16);
        assert_eq!(limit_mib(Some(&greeting("RabbitMQ", "5.0.0-rc.1")), None), 16);
        assert_eq!(limit_mib(Some(&greeting("LavinMQ", "2.3.0")), None), 16);
        assert_eq!(limit_mib(None, None), 16);
        assert_eq!(limit_mib(Some(&greeting("RabbitMQ", "4.0.5")), Some(64 * MIB)), 64);
    }

    #[test]
    fn only_a_delay_that_the_plugin_would_apply_is_valid() {
        let is_valid = |text: &str| {
            let mut headers = FieldTable::default();
            headers.insert(DELAY_HEADER.into(), AMQPValue::LongString(text.into()));
            has_valid_delay(&headers)
        };
        for text in ["1", "+100", "0100", "4294967295"] {
            assert!(is_valid(text), "{text}");
        }
        for text in ["0", "-5", "4294967296", "1.5", ""] {
            assert!(!is_valid(text), "{text}");
        }
        assert!(!has_valid_delay(&FieldTable::default()));
    }

    #[test]
    fn the_limits_are_inclusive() {
        let limits = MessageLimits { max_frame_bytes: 4096, max_body_bytes: 100 };
        assert_eq!(limits.check(4096, 100), Ok(()));
        assert_eq!(
            limits.check(4097, 0),
            Err(InvalidAmqpMessage::LargeHeaders { size: 4097, limit: 4096 })
        );
        assert_eq!(
            limits.check(0, 101),
            Err(InvalidAmqpMessage::LargeBody { size: 101, limit: 100 })
        );
        assert!(check_short_string("its id", &[b'x'; 255]).is_ok());
        assert!(check_short_string("its id", &[b'x'; 256]).is_err());
        assert_eq!(
            check_short_string("its id", b"a\0"),
            Err(InvalidAmqpMessage::HasZero("its id"))
        );
    }
}
