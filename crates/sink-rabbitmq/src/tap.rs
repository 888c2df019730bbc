//! Inspects the frames that the broker sends to lapin. The sink needs two facts that lapin hides:
//!
//! - `connection.start` names the server's version and its SASL mechanisms.
//! - `basic.return` identifies a message that no queue has taken. RabbitMQ then acks that message
//!   like any other, so only the return shows that it has failed. lapin attaches the return to
//!   whatever confirm it completes next, which may be another message's (see its
//!   `Acknowledgements::complete_pending`). This module records the return with its message's ID
//!   instead. The broker sends the return before the ack, so the record exists when the sink
//!   handles the ack.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use amq_protocol::frame::{AMQPFrame, parse_frame};
use amq_protocol::protocol::{AMQPClass, basic, connection};
use amq_protocol::types::{AMQPValue, FieldTable};
use parking_lot::Mutex;

use super::message::Envelope;

/// The facts collected from one connection's incoming frames.
#[derive(Debug, Default)]
pub(super) struct Tap {
    greeting: OnceLock<Greeting>,
    /// The returned messages that the sink has not taken yet, by channel number.
    returns: Mutex<HashMap<u16, Vec<(Envelope, basic::Return)>>>,
}

/// The server's description of itself in `connection.start`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Greeting {
    /// The product name, such as `RabbitMQ`.
    pub(super) product: String,
    /// The product version, such as `4.0.5`.
    pub(super) version: String,
    /// SASL mechanisms, with a space between them.
    pub(super) mechanisms: String,
}

/// A callback that receives all bytes that are read from the server.
pub(super) type OnRead = Box<dyn FnMut(&[u8]) + Send>;

impl Tap {
    /// Returns the callback that feeds this tap. It buffers incomplete frames, so the bytes may
    /// arrive in chunks of any size.
    pub(super) fn reader(self: &Arc<Self>) -> OnRead {
        let tap = Arc::clone(self);
        let mut buffer = Vec::new();
        let mut awaiting_header = HashMap::new();
        Box::new(move |chunk| {
            buffer.extend_from_slice(chunk);
            let mut rest = buffer.as_slice();
            // Parse errors need no handling: lapin reads the same bytes, and disconnects if a frame
            // is invalid or too large.
            while let Ok((after_frame, frame)) = parse_frame(rest) {
                tap.record_frame(frame, &mut awaiting_header);
                rest = after_frame;
            }
            let parsed_len = buffer.len() - rest.len();
            buffer.drain(..parsed_len);
        })
    }

    /// Records a greeting or a returned message. The message ID of a `basic.return` follows in a
    /// header frame, and until then the return is kept in `awaiting_header` under its channel
    /// number.
    fn record_frame(&self, frame: AMQPFrame, awaiting_header: &mut HashMap<u16, basic::Return>) {
        match frame {
            AMQPFrame::Method(_, AMQPClass::Connection(connection::AMQPMethod::Start(start))) => {
                self.greeting.get_or_init(|| Greeting::new(&start));
            }
            AMQPFrame::Method(channel, AMQPClass::Basic(basic::AMQPMethod::Return(method))) => {
                awaiting_header.insert(channel, method);
            }
            AMQPFrame::Header(channel, header) => {
                let Some(method) = awaiting_header.remove(&channel) else { return };
                let message_id = header.properties.message_id().clone().unwrap_or_default();
                let envelope = Envelope {
                    exchange: method.exchange.as_str().into(),
                    routing_key: method.routing_key.as_str().into(),
                    message_id: message_id.to_string().into(),
                };
                self.returns.lock().entry(channel).or_default().push((envelope, method));
            }
            _ => {}
        }
    }

    /// Returns the server's greeting, or `None` if it has not arrived.
    pub(super) fn greeting(&self) -> Option<&Greeting> {
        self.greeting.get()
    }

    /// Removes and yields the messages that the broker has returned on `channel`, oldest first.
    pub(super) fn take_returns(&self, channel: u16) -> Vec<(Envelope, basic::Return)> {
        self.returns.lock().remove(&channel).unwrap_or_default()
    }
}

impl Greeting {
    fn new(start: &connection::Start) -> Self {
        Self {
            product: string_field_or_empty(&start.server_properties, "product"),
            version: string_field_or_empty(&start.server_properties, "version"),
            mechanisms: start.mechanisms.to_string(),
        }
    }

    /// Whether the server refuses a passive declaration without the configure permission. Only two
    /// releases do. Earlier ones require no permission. Later ones are satisfied with any
    /// permission, so a refusal from one of them proves that the user may not publish either.
    pub(super) fn passive_declare_needs_configure(&self) -> bool {
        let without_suffix = self.version.split(['-', '+']).next();
        matches!(without_suffix, Some("4.2.6" | "4.3.0"))
    }

    /// The first number of the server's version, if it reports one.
    pub(super) fn major_version(&self) -> Option<u32> {
        self.version.split('.').next()?.parse().ok()
    }
}

fn string_field_or_empty(table: &FieldTable, key: &str) -> String {
    match table.inner().get(key) {
        Some(AMQPValue::LongString(text)) => text.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::frame::{AMQPContentHeader, gen_frame};
    use amq_protocol::protocol::BasicProperties;
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    const NO_ROUTE_REPLY_CODE: u16 = 312;
    const BASIC_CLASS_ID: u16 = 60;

    fn encode_frames(frames: &[AMQPFrame]) -> Vec<u8> {
        let write = |bytes, frame| gen_frame(frame)(bytes).unwrap();
        let (bytes, _position) = frames.iter().fold(Vec::new().into(), write).into_inner();
        bytes
    }

    fn connection_start() -> AMQPFrame {
        let mut server_properties = FieldTable::default();
        for (key, value) in [("product", "RabbitMQ"), ("version", "4.0.5")] {
            server_properties.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        let start = connection::Start {
            version_major: 0,
            version_minor: 9,
            server_properties,
            mechanisms: "PLAIN AMQPLAIN".into(),
            locales: "en_US".into(),
        };
        // Channel 0 carries the methods that concern the whole connection.
        AMQPFrame::Method(0, AMQPClass::Connection(connection::AMQPMethod::Start(start)))
    }

    /// Builds the frames with which the broker returns the message `id` as unroutable.
    fn return_frames(channel: u16, id: u8) -> [AMQPFrame; 3] {
        let method = basic::Return {
            reply_code: NO_ROUTE_REPLY_CODE,
            reply_text: "NO_ROUTE".into(),
            exchange: "x".into(),
            routing_key: "k".into(),
        };
        let header = AMQPContentHeader {
            class_id: BASIC_CLASS_ID,
            body_size: 3,
            properties: BasicProperties::default().with_message_id(id.to_string().into()),
        };
        [
            AMQPFrame::Method(channel, AMQPClass::Basic(basic::AMQPMethod::Return(method))),
            AMQPFrame::Header(channel, header),
            AMQPFrame::Body(channel, b"{1}".to_vec()),
        ]
    }

    /// Builds a publisher confirm. The tap must skip it, so its fields are arbitrary.
    fn ack(channel: u16) -> AMQPFrame {
        let ack = basic::Ack { delivery_tag: 1, multiple: true };
        AMQPFrame::Method(channel, AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))
    }

    fn envelope(id: u8) -> Envelope {
        Envelope {
            exchange: Arc::from("x"),
            routing_key: Arc::from("k"),
            message_id: Bytes::from(id.to_string()),
        }
    }

    proptest! {
        #[test]
        fn the_greeting_and_returns_are_recorded_for_any_chunk_size(
            // Each message has a channel number, and is either returned or not.
            messages in prop::collection::vec((1_u16..4, any::<bool>()), 0..20),
            chunk_size in 1_usize..300,
        ) {
            let mut frames = vec![connection_start()];
            for (id, (channel, is_returned)) in (0..).zip(&messages) {
                if *is_returned {
                    frames.extend(return_frames(*channel, id));
                }
                frames.push(ack(*channel));
            }

            let tap = Arc::new(Tap::default());
            let mut reader = tap.reader();
            encode_frames(&frames).chunks(chunk_size).for_each(&mut reader);

            let greeting = tap.greeting().unwrap();
            prop_assert_eq!((&*greeting.product, &*greeting.version), ("RabbitMQ", "4.0.5"));
            prop_assert_eq!(&greeting.mechanisms, "PLAIN AMQPLAIN");
            for channel in 1..4 {
                let returned = (0..).zip(&messages).filter(|(_, (sent_on, is_returned))| *sent_on == channel && *is_returned);
                let expected: Vec<_> = returned.map(|(id, _)| (envelope(id), NO_ROUTE_REPLY_CODE)).collect();
                let taken = tap.take_returns(channel).into_iter().map(|(message, method)| (message, method.reply_code));
                prop_assert_eq!(taken.collect::<Vec<_>>(), expected);
                // A return can be taken only once.
                prop_assert!(tap.take_returns(channel).is_empty(), "once");
            }
        }
    }

    #[test]
    fn only_two_releases_need_configure_for_a_passive_declare() {
        for (version, expected) in
            [("4.2.5", false), ("4.2.6", true), ("4.3.0+1", true), ("4.3.1", false)]
        {
            let greeting = Greeting { version: version.to_owned(), ..Greeting::default() };
            assert_eq!(greeting.passive_declare_needs_configure(), expected, "{version}");
        }
    }

    #[test]
    fn bytes_of_another_protocol_are_ignored() {
        let tap = Arc::new(Tap::default());
        tap.reader()(b"HTTP/1.1 400 Bad Request\r\n");
        assert!(tap.greeting().is_none());
    }
}
