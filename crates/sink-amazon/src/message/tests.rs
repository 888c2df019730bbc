//! Tests the mapping from events to messages, on both sides of each limit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox_config::{AmazonService, AwsIam};
use pgoutbox_outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_routing::{ContentKind, Destination, Headers, RouteIndex, SinkIndex};
use serde_json::{Value, json};

use super::*;

const DEDUPLICATION_ID: &str = "0123";

fn sqs() -> AmazonConfig {
    AmazonConfig {
        service: AmazonService::Sqs,
        aws_iam: AwsIam::default(),
        account: None,
        endpoint: None,
        timeout: Duration::from_secs(15),
        concurrency: 320,
        body: BodyEncoding::Text,
    }
}

/// Builds an event with the key `42` for a FIFO queue. Its row is a dummy, which the mapping does
/// not read.
fn event(value: &[u8], headers: &[(&str, &str)]) -> RoutedEvent {
    let shape = Shape {
        declarations: Vec::new(),
        bindings: Default::default(),
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: Vec::new(),
        roles: std::array::from_fn(|_| RoleSource::Literal(Bytes::new())),
        created_at: None,
        receipt_time: None,
    };
    let names = headers.iter().map(|(name, _)| Box::<str>::from(*name)).collect();
    let values = headers.iter().map(|(_, text)| Some(Bytes::copy_from_slice(text.as_bytes())));
    RoutedEvent {
        id: Bytes::from_static(b"1"),
        route: RouteIndex(0),
        sink: SinkIndex(0),
        destination: Destination::Topic("orders.fifo".into()),
        key: Some(Bytes::from_static(b"42")),
        value: Some(Bytes::copy_from_slice(value)),
        content: ContentKind::Text,
        timestamp_micros: None,
        has_default_timestamp: false,
        partition: None,
        headers: Headers { names, values: (0..=u8::MAX).zip(values).collect() },
        event: OutboxEvent {
            shape: Arc::new(shape),
            tuple: Tuple::from_values([pgoutbox_outbox::Value::Null]),
        },
        transaction: Transaction { xid: 1, commit_lsn: Lsn::new(1), commit_time_micros: 1 },
        ordering_key: None,
    }
}

/// Builds an event with nine headers, followed by `more`. Nine is the limit, because a message
/// allows ten attributes, and one is reserved for the relay's headers.
fn event_with_nine_headers_and(more: &[(&str, &str)]) -> RoutedEvent {
    let nine = ["a", "b", "c", "d", "e", "f", "g", "h", "i"].map(|name| (name, "1"));
    event(b"x", &[nine.as_slice(), more].concat())
}

fn message<'a>(config: &AmazonConfig, event: &'a RoutedEvent) -> Message<'a> {
    Message::new(config, event, DEDUPLICATION_ID).unwrap()
}

/// Asserts that the event is poison with this `code` and a fix. The failure must not quote
/// `secret`, which the tests put into payloads and header values.
#[track_caller]
fn assert_poison(config: &AmazonConfig, event: &RoutedEvent, code: &str) {
    let failure = Message::new(config, event, DEDUPLICATION_ID).unwrap_err();
    assert_eq!(failure.class(), FailureClass::Poison);
    assert_eq!(failure.error_code(), Some(code));
    assert!(failure.known_fix().is_some());
    assert!(!failure.to_string().contains("secret"));
}

#[test]
fn only_a_fifo_destination_gets_a_group_and_a_deduplication_id() {
    let fifo = event(b"x", &[]);
    assert_eq!(message(&sqs(), &fifo).group_id.as_deref(), Some("42"));
    assert_eq!(message(&sqs(), &fifo).deduplication_id, Some(DEDUPLICATION_ID));

    let standard = RoutedEvent { destination: Destination::Topic("orders".into()), ..fifo };
    assert!(message(&sqs(), &standard).group_id.is_none());
    assert!(message(&sqs(), &standard).deduplication_id.is_none());
}

#[test]
fn a_key_that_is_no_valid_group_id_is_hashed() {
    let group = |key: &str| group_id(Some(key.as_bytes()), DEDUPLICATION_ID).into_owned();
    // A group ID has 1 to 128 visible ASCII characters. Any other key is replaced by its SHA-256,
    // in 64 hexadecimal digits.
    assert_eq!(group(&"k".repeat(128)), "k".repeat(128));
    assert_eq!(group(""), "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
    for key in ["a b", "é", &"k".repeat(129)] {
        assert_eq!(group(key).len(), 64, "{key}");
    }
    assert_eq!(group_id(None, DEDUPLICATION_ID), DEDUPLICATION_ID);
}

#[test]
fn a_body_must_be_nonempty_and_needs_base64_unless_it_is_valid_text() {
    let text = "\t\n\r é\u{FFFD}\u{10000}";
    assert_eq!(message(&sqs(), &event(text.as_bytes(), &[])).body, text);

    let base64 = AmazonConfig { body: BodyEncoding::Base64, ..sqs() };
    for value in
        ["secret\0".as_bytes(), b"\x1f", b"\xff", "\u{FFFE}".as_bytes(), "\u{FFFF}".as_bytes()]
    {
        assert_poison(&sqs(), &event(value, &[]), "invalid_body");
        assert_eq!(message(&base64, &event(value, &[])).body, STANDARD.encode(value));
    }
    assert_poison(&base64, &event(b"", &[]), "empty_body");
    assert_poison(&sqs(), &RoutedEvent { value: None, ..event(b"x", &[]) }, "empty_body");
}

#[test]
fn the_size_limit_includes_attributes_and_base64() {
    let sized = |bytes: usize| event(&vec![b'x'; bytes], &[("id", "1234")]);
    // The name, the type and the value of an attribute all count toward the limit.
    let room = MAX_MESSAGE_BYTES - "idString1234".len();
    for (body, largest) in [(BodyEncoding::Text, room), (BodyEncoding::Base64, room / 4 * 3)] {
        let config = AmazonConfig { body, ..sqs() };
        assert_eq!(message(&config, &sized(largest)).size(), MAX_MESSAGE_BYTES);
        assert_poison(&config, &sized(largest + 1), "message_too_large");
    }
}

#[test]
fn a_header_is_binary_if_the_service_rejects_it_as_a_string() {
    let event = event(b"x", &[("empty", ""), ("text", "é"), ("control", "\0"), ("emoji", "😀")]);
    for (service, emoji) in
        [(AmazonService::Sqs, ("String", "😀")), (AmazonService::Sns, ("Binary", "8J+YgA=="))]
    {
        let attributes = message(&AmazonConfig { service, ..sqs() }, &event).attributes;
        let values: Vec<_> =
            attributes.iter().map(|it| (it.data_type.name(), &*it.value)).collect();
        assert_eq!(values, [("String", "é"), ("Binary", "AA=="), emoji]);
    }
}

#[test]
fn ordinary_symbols_are_strings_on_sns() {
    let sns = AmazonConfig { service: AmazonService::Sns, ..sqs() };
    let event = event(b"x", &[("type", "★✓○注文")]);
    assert_eq!(message(&sns, &event).attributes[0].data_type, DataType::String);
}

#[test]
fn only_a_suffix_makes_a_header_a_number() {
    let numbers = event(b"x", &[("amount:Number", "-4.20"), ("count", "7"), ("none:Number", "")]);
    let attributes = message(&sqs(), &numbers).attributes;
    let found: Vec<_> = attributes.iter().map(|it| (it.name, it.data_type, &*it.value)).collect();
    assert_eq!(found, [("amount", DataType::Number, "-4.20"), ("count", DataType::String, "7")]);

    for value in ["secret", "NaN", "Infinity", "1 "] {
        assert_poison(&sqs(), &event(b"x", &[("amount:Number", value)]), "invalid_header");
    }
}

#[test]
fn a_number_replaces_the_plain_header_of_its_name() {
    let both = event(b"x", &[("a", "1"), ("a:Number", "2")]);
    let attributes = message(&sqs(), &both).attributes;
    let found: Vec<_> = attributes.iter().map(|it| (it.name, it.data_type, &*it.value)).collect();
    assert_eq!(found, [("a", DataType::Number, "2")]);
}

#[test]
fn too_many_headers_are_listed() {
    let event = event_with_nine_headers_and(&[("j", "secret")]);
    let Err(failure) = Message::new(&sqs(), &event, DEDUPLICATION_ID) else { panic!("it fits") };
    assert!(failure.to_string().contains(", `j`"), "{failure}");
}

#[test]
fn a_number_is_sent_as_text_with_its_type() {
    let event = event(b"x", &[("amount:Number", "500")]);
    let messages = [message(&sqs(), &event)];

    let request = crate::sqs::send_message_batch("url", &messages).unwrap();
    let request: Value = serde_json::from_slice(&request).unwrap();
    let expected = json!({"amount": {"DataType": "Number", "StringValue": "500"}});
    assert_eq!(request["Entries"][0]["MessageAttributes"], expected);

    let form = crate::sns::publish_batch("arn", &messages);
    let form = String::from_utf8_lossy(&form);
    for field in [".Name=amount&", ".DataType=Number&", ".StringValue=500"] {
        assert!(form.contains(field), "{form}");
    }
}

#[test]
fn no_header_is_dropped_to_make_an_event_fit() {
    // Each name is invalid as an attribute's, except `repeated`, which the event then has twice.
    for name in ["", ".a", "a.", "a..b", "a b", "aWs.a", "Amazon.a", "repeated", &"n".repeat(257)] {
        let event = event(b"x", &[("repeated", "secret"), (name, "secret")]);
        assert_poison(&sqs(), &event, "invalid_header");
    }
    assert_poison(&sqs(), &event_with_nine_headers_and(&[("j", "secret")]), "too_many_headers");
}

#[test]
fn the_relays_headers_share_the_tenth_attribute() {
    let tenth = |event: &RoutedEvent, name: &str| {
        let mut attributes = message(&sqs(), event).attributes;
        assert_eq!(attributes.len(), 10);
        assert_eq!(attributes[9].name, name);
        attributes.remove(9).value.into_owned()
    };
    let resent = event_with_nine_headers_and(&[]).into_resent("noon", None).unwrap();
    assert_eq!(tenth(&resent, "pgoutbox-resent"), "noon");

    let swept =
        event_with_nine_headers_and(&[("pgoutbox-late", "true"), ("pgoutbox-sweep", "noon")]);
    let object: Value = tenth(&swept, "pgoutbox-headers").parse().unwrap();
    assert_eq!(object, json!({"pgoutbox-late": "true", "pgoutbox-sweep": "noon"}));

    let mut dead =
        event_with_nine_headers_and(&[("pgoutbox-resent", "noon"), ("pgoutbox-code", "X")]);
    dead.route = RouteIndex::DEAD_LETTER;
    let object: Value = tenth(&dead, "pgoutbox-dead-letter").parse().unwrap();
    assert_eq!(object, json!({"pgoutbox-resent": "noon", "pgoutbox-code": "X"}));
}
