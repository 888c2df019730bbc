//! An event as an AMQP message.
//!
//! ```text
//!  id ─▶ message_id         event type ─▶ type        time ─▶ timestamp (seconds)
//!  value ─▶ body, what it is ─▶ content_type          headers ─▶ headers
//! ```
//!
//! Everything comes from the row or its commit, so a message that is sent again is the same.
//!
//! What a broker would refuse is found before it is sent: RabbitMQ answers by closing the channel or the
//! connection, along with everything that is on its way. The bounds are AMQP 0-9-1's own (a short string
//! has one byte for its length, a content header is one frame) and RabbitMQ's `max_message_size`.

use std::str;
use std::sync::Arc;

use bytes::Bytes;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, ByteArray, FieldTable, LongString, ShortString};

use super::tap::Greeting;
use crate::routing::{CONTENT_TYPE, Destination, RoutedEvent};
use crate::sink::DeliveryId;

/// `app_id` of every message.
const APP: &str = "pgoutbox";

/// Survives a restart of the broker, in a queue that does.
const PERSISTENT: u8 = 2;

/// A body cannot be missing, so that of a NULL payload is empty and has this header, `true`.
const NULL_PAYLOAD: &str = "pgoutbox-null";

/// The most bytes of a short string: names, keys, most properties.
const SHORT: usize = 255;

/// What a content header's frame holds besides the texts among its properties: the frame's type,
/// channel, size and end; class, weight, body size and property flags; delivery mode and timestamp.
const HEADER: usize = 8 + (2 + 2 + 8 + 2) + (1 + 8);

const MIB: usize = 1024 * 1024;

/// An event, ready to be published.
#[derive(Debug)]
pub(super) struct AmqpMessage {
    pub(super) id: DeliveryId,
    pub(super) envelope: Envelope,
    pub(super) properties: BasicProperties,
    pub(super) body: Bytes,
}

/// Where a message goes and which event it is; a returned message is known by these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) exchange: Arc<str>,
    pub(super) routing_key: Arc<str>,
    /// The event's id, in UTF-8.
    pub(super) message_id: Bytes,
}

/// What one connection takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageLimits {
    /// Bytes of a frame, as negotiated.
    pub(super) frame: usize,
    /// Bytes of a message's body.
    pub(super) body: usize,
}

impl MessageLimits {
    /// `max_message_size` is the configuration's, which counts more than what the server's version suggests.
    pub(super) fn new(
        frame: u32,
        greeting: Option<&Greeting>,
        max_message_size: Option<usize>,
    ) -> Self {
        let body = max_message_size.unwrap_or_else(|| default_body(greeting));
        Self { frame: usize::try_from(frame).unwrap_or(usize::MAX), body }
    }

    /// Whether a content header whose frame has `header` bytes and a body of `body` bytes fit.
    fn check(&self, header: usize, body: usize) -> Result<(), Unfit> {
        if header > self.frame {
            return Err(Unfit::LargeHeaders { size: header, limit: self.frame });
        }
        if body > self.body {
            return Err(Unfit::LargeBody { size: body, limit: self.body });
        }
        Ok(())
    }
}

/// RabbitMQ's `max_message_size` where nobody changed it: 128 MiB up to 3.x, 16 MiB from 4.0.
fn default_body(greeting: Option<&Greeting>) -> usize {
    let major = greeting
        .filter(|greeting| greeting.product == "RabbitMQ")
        .and_then(|greeting| greeting.version.split('.').next()?.parse::<u32>().ok());
    match major {
        Some(major) if major < 4 => 128 * MIB,
        _ => 16 * MIB,
    }
}

/// Why an event can never be a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unfit {
    #[error("{what} has {size} bytes, but AMQP allows at most {SHORT}")]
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
}

impl AmqpMessage {
    /// # Errors
    ///
    /// What the broker would close the channel for, or what AMQP cannot say.
    pub(super) fn new(
        id: DeliveryId,
        event: &RoutedEvent,
        limits: &MessageLimits,
    ) -> Result<Self, Unfit> {
        let Destination::Exchange { exchange, routing_key } = &event.destination else {
            return Err(Unfit::NoExchange);
        };
        check_short("its exchange", exchange.as_bytes())?;
        check_short("its routing key", routing_key.as_bytes())?;
        let mut size = HEADER;
        let mut counted = |text: ShortString| {
            size += 1 + text.as_str().len();
            text
        };
        let message_id = event.message_id();
        let mut properties = BasicProperties::default()
            .with_message_id(counted(short("its id", &message_id)?))
            .with_content_type(counted(short("its content type", event.content_type())?))
            .with_app_id(counted(ShortString::from(APP)))
            .with_delivery_mode(PERSISTENT);
        if let Some(micros) = event.timestamp_micros {
            let seconds = u64::try_from(micros.div_euclid(1_000_000)).unwrap_or(0);
            properties = properties.with_timestamp(seconds);
        }
        if let Some(event_type) = event.event_type() {
            properties = properties.with_type(counted(short("its type", event_type)?));
        }
        let (headers, headers_size) = headers(event)?;
        if headers_size > 0 {
            properties = properties.with_headers(headers);
        }
        let body = event.value.clone().unwrap_or_default();
        limits.check(size + headers_size, body.len())?;
        let envelope = Envelope {
            exchange: Arc::clone(exchange),
            routing_key: Arc::clone(routing_key),
            message_id,
        };
        Ok(Self { id, envelope, properties, body })
    }
}

fn short(what: &'static str, text: &[u8]) -> Result<ShortString, Unfit> {
    check_short(what, text)?;
    let text = str::from_utf8(text).map_err(|_| Unfit::NotUtf8(what))?;
    Ok(ShortString::from(text))
}

fn check_short(what: &'static str, text: &[u8]) -> Result<(), Unfit> {
    match text.len() {
        size if size > SHORT => Err(Unfit::LongText { what, size }),
        _ if text.contains(&0) => Err(Unfit::HasZero(what)),
        _ => Ok(()),
    }
}

/// The headers, and the bytes they take with their length before them; 0 for none.
fn headers(event: &RoutedEvent) -> Result<(FieldTable, usize), Unfit> {
    let mut table = FieldTable::default();
    let mut size = 0;
    let mut insert = |name: &str, value: AMQPValue, value_size: usize| {
        check_short("the name of a header", name.as_bytes())?;
        // The name with its length, the value with its type.
        size += 1 + name.len() + 1 + value_size;
        table.insert(ShortString::from(name), value);
        Ok::<_, Unfit>(())
    };
    for (name, value) in event.headers.iter().filter(|(name, _)| *name != CONTENT_TYPE) {
        let value_size = value.map_or(0, |value| 4 + value.len());
        insert(name, header(value), value_size)?;
    }
    if event.value.is_none() {
        insert(NULL_PAYLOAD, AMQPValue::Boolean(true), 1)?;
    }
    Ok((table, if size == 0 { 0 } else { 4 + size }))
}

/// Text is a long string, which clients show as text; what is not UTF-8 is a byte array.
fn header(value: Option<&Bytes>) -> AMQPValue {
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
    fn the_largest_body_is_the_configurations_or_the_versions() {
        let body = |greeting: Option<&Greeting>, configured| {
            MessageLimits::new(131_072, greeting, configured).body / MIB
        };
        assert_eq!(body(Some(&greeting("RabbitMQ", "3.10.8")), None), 128);
        assert_eq!(body(Some(&greeting("RabbitMQ", "4.0.5")), None), 16);
        assert_eq!(body(Some(&greeting("RabbitMQ", "5.0.0-rc.1")), None), 16);
        assert_eq!(body(Some(&greeting("LavinMQ", "2.3.0")), None), 16);
        assert_eq!(body(None, None), 16);
        assert_eq!(body(Some(&greeting("RabbitMQ", "4.0.5")), Some(64 * MIB)), 64);
    }

    #[test]
    fn a_bound_is_the_last_that_fits() {
        let limits = MessageLimits { frame: 4096, body: 100 };
        assert_eq!(limits.check(4096, 100), Ok(()));
        assert_eq!(limits.check(4097, 0), Err(Unfit::LargeHeaders { size: 4097, limit: 4096 }));
        assert_eq!(limits.check(0, 101), Err(Unfit::LargeBody { size: 101, limit: 100 }));
        assert!(check_short("its id", &[b'x'; 255]).is_ok());
        assert!(check_short("its id", &[b'x'; 256]).is_err());
        assert_eq!(check_short("its id", b"a\0"), Err(Unfit::HasZero("its id")));
    }
}
