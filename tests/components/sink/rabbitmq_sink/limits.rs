//! Tests that an event above one of RabbitMQ's size limits is reported as poison, without affecting
//! other events.
//!
//! The broker would close the channel for such an event, so the sink rejects it beforehand if it
//! knows the limit.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_routing::RoutedEvent;

use super::confirms::numbered_event;
use super::setup::{self, config, event};
use crate::support::{EXCHANGE, PrivateRabbit, QueueKind, Rabbit, RabbitVersion};

const MIB: usize = 1024 * 1024;
/// The broker's default `frame_max`. A message's properties and headers must fit into one frame.
const MAX_FRAME_BYTES: usize = 131_072;
/// AMQP's limit for names, routing keys and message IDs.
const MAX_SHORT_STRING_BYTES: usize = 255;

on_rabbitmq!(
    an_event_exactly_at_the_limits_is_delivered,
    a_message_that_the_broker_rejects_is_identified_among_those_in_flight
);
on_each_rabbitmq!(an_event_above_a_known_limit_is_poison_and_affects_no_other);

/// Builds an event with exactly one header. An event stores its header names in a list, and each
/// value with the index of its name.
fn event_with_header(number: u64, name: &str, value: Vec<u8>) -> RoutedEvent {
    let mut event = numbered_event("order", number, number);
    event.headers.names = Arc::new([Box::from(name)]);
    let name_index = 0;
    event.headers.values = [(name_index, Some(Bytes::from(value)))].into_iter().collect();
    event
}

fn default_max_message_bytes(version: RabbitVersion) -> usize {
    match version {
        RabbitVersion::Oldest => 128 * MIB,
        RabbitVersion::Newest => 16 * MIB,
    }
}

async fn an_event_above_a_known_limit_is_poison_and_affects_no_other(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "limits");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    let long = "x".repeat(MAX_SHORT_STRING_BYTES + 1);
    let body = vec![b'x'; default_max_message_bytes(version) + 1];
    // Each event between the first and the last exceeds one limit. The expected messages below name
    // them in order.
    driver.push([
        numbered_event("order", 0, 0),
        event(EXCHANGE, &long, "1", None, b"1".to_vec()),
        event(&long, "order", "2", None, b"2".to_vec()),
        event(EXCHANGE, "order", &long, None, b"3".to_vec()),
        event_with_header(4, &long, b"4".to_vec()),
        event_with_header(5, "big", vec![b'x'; MAX_FRAME_BYTES]),
        event(EXCHANGE, "order", "6", None, body),
        numbered_event("order", 7, 7),
    ]);
    driver.run_until_settled().await;

    let poison: Vec<u64> = driver.poison.iter().map(|(id, _)| *id).collect();
    assert_eq!((poison, driver.acked.len(), driver.resets), (vec![1, 2, 3, 4, 5, 6], 2, 0));
    for ((id, failure), word) in driver.poison.iter().zip([
        "routing key",
        "exchange",
        "its id has 256",
        "name of a header",
        "headers need",
        "payload",
    ]) {
        assert_eq!(failure.class(), FailureClass::Poison);
        assert!(failure.to_string().contains(word), "{id}: {failure}");
    }
    driver.stop().await;
}

async fn an_event_exactly_at_the_limits_is_delivered(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "largest");
    rabbit.create_layout(QueueKind::Classic);
    let mut driver = setup::start(rabbit.relay_url()).await;
    let longest = "x".repeat(MAX_SHORT_STRING_BYTES);
    // This event has the longest ID, and the largest body that the source reads by default. Its
    // default header `id` is removed.
    let mut largest_event = event("", "order", &longest, None, vec![b'x'; 16 * MIB]);
    largest_event.headers.values.clear();

    // Compute the size of the header value with which event 1 exactly fills a frame.
    // The framing takes 8 bytes, and the content header 14.
    let frame_overhead = 8 + 14;
    // The message ID, the content type and the app ID each have a length byte.
    let string_property_bytes = (1 + "1".len()) + (1 + "text/plain".len()) + (1 + "pgoutbox".len());
    // The delivery mode takes 1 byte, and the timestamp 8.
    let property_bytes = string_property_bytes + 1 + 8;
    // The header table has its length, the name with a length byte, the value's type and the
    // value's length.
    let table_overhead = 4 + (1 + MAX_SHORT_STRING_BYTES) + 1 + 4;
    let max_value_bytes = MAX_FRAME_BYTES - frame_overhead - property_bytes - table_overhead;

    driver.push([largest_event, event_with_header(1, &longest, vec![b'x'; max_value_bytes])]);
    driver.run_until_settled().await;
    assert_eq!((driver.acked.len(), driver.resets), (2, 0), "{:?}", driver.poison);

    // One byte more makes the event poison.
    driver.push([event_with_header(2, &longest, vec![b'x'; max_value_bytes + 1])]);
    driver.run_until_settled().await;
    assert_eq!((driver.acked.len(), driver.poison.len()), (2, 1));
    driver.stop().await;
}

/// The broker has a lower size limit than the sink assumes. It closes the channel with 406
/// (`PRECONDITION_FAILED`), without saying which message was too large. The sink finds out by
/// retrying each unconfirmed message on a channel of its own. That must work even if there are more
/// such messages than the 30 channels that the connection allows.
async fn a_message_that_the_broker_rejects_is_identified_among_those_in_flight(
    version: RabbitVersion,
) {
    let node =
        PrivateRabbit::start(version, &[("max_message_size", "10000"), ("channel_max", "30")])
            .await;
    let rabbit = Rabbit::create_on(node.node(), "size");
    rabbit.create_layout(QueueKind::Quorum);
    let mut config = config(&[rabbit.relay_url()]);
    let mut driver =
        setup::start_with_config(&config, /* exchanges */ &[]).await.expect("the sink starts");
    let large = |number: u64| {
        event(EXCHANGE, "order", &number.to_string(), Some(number), vec![b'x'; 10_001])
    };

    driver.push((0..50).map(|number| numbered_event("order", number, number)));
    driver.push([large(50)]);
    driver.push((51..100).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;
    assert_eq!(driver.acked.len(), 99, "{:?}", driver.poison);
    let [(50, failure)] = driver.poison.as_slice() else { panic!("{:?}", driver.poison) };
    assert_eq!((failure.class(), failure.error_code()), (FailureClass::Poison, Some("406")));
    driver.stop().await;

    // With the limit in its configuration, the sink rejects the event itself.
    config.max_message_size = Some(10_000);
    let mut driver =
        setup::start_with_config(&config, /* exchanges */ &[]).await.expect("the sink starts");
    driver.push([large(0), numbered_event("order", 1, 1)]);
    driver.run_until_settled().await;
    assert_eq!((driver.acked.len(), driver.poison.len(), driver.resets), (1, 1, 0));
    driver.stop().await;
}
