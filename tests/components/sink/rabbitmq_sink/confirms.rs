//! Tests how the RabbitMQ sink handles publisher confirms, nacks and returned messages.

use std::collections::BTreeMap;

use lapin::types::{AMQPValue, ShortString};
use serde_json::json;

use super::setup::{self, config, event};
use crate::sink::driver::EVENT_TIME_SECONDS;
use crate::support::{
    EXCHANGE, Message, QueueKind, Rabbit, RabbitReader, RabbitVersion, small_unless_soak,
};

in_fast_suite!(
    an_unroutable_event_is_not_acknowledged_until_a_queue_is_bound,
    events_of_a_key_that_are_in_flight_together_keep_their_order
);
on_rabbitmq!(
    every_event_arrives_once_and_in_the_order_of_its_key,
    a_message_carries_the_body_properties_and_headers_of_its_event,
    returns_are_matched_to_their_events_among_many_in_flight,
    a_nack_holds_back_only_its_own_key,
    a_message_is_nacked_if_one_of_its_queues_is_full
);

async fn every_event_arrives_once_and_in_the_order_of_its_key(version: RabbitVersion) {
    for kind in [QueueKind::Quorum, QueueKind::Classic, QueueKind::Stream] {
        let rabbit = Rabbit::create(version, "arrives");
        rabbit.create_layout(kind);
        let mut driver = setup::start(rabbit.relay_url()).await;
        let count = small_unless_soak(1000, 3000);
        driver.push((0..count as u64).map(|number| numbered_event("order", number, number % 50)));
        driver.run_until_settled().await;
        assert_eq!((driver.acked.len(), driver.resets, driver.returned.len()), (count, 0, 0));

        let mut reader = RabbitReader::new(&rabbit, &["order"]).await;
        let messages = reader.read_count(count).await;
        assert_eq!(messages.len(), count, "the queue has duplicates");
        for (key, numbers) in numbers_by_key(messages, 50) {
            // With 50 keys, a key has the events `key`, `key + 50`, `key + 100` and so on.
            let expected: Vec<u64> = (0..count as u64 / 50).map(|step| step * 50 + key).collect();
            assert_eq!(numbers, expected, "{kind:?}");
        }
        driver.stop().await;
    }
}

async fn events_of_a_key_that_are_in_flight_together_keep_their_order(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "together");
    rabbit.create_layout(QueueKind::Quorum);
    let mut config = config(&[rabbit.relay_url()]);
    config.max_unsettled_per_key = 100;
    let known_exchanges = &[];
    let mut driver =
        setup::start_with_config(&config, known_exchanges).await.expect("the sink starts");
    driver.push((0..2000).map(|number| numbered_event("order", number, number % 2)));
    driver.run_until_settled().await;
    let mut reader = RabbitReader::new(&rabbit, &["order"]).await;
    let numbers = numbers_by_key(reader.read_to_end().await, 2);
    assert!(numbers[&0].iter().copied().eq((0..2000).step_by(2)));
    assert!(numbers[&1].iter().copied().eq((1..2000).step_by(2)));
    driver.stop().await;
}

async fn a_message_carries_the_body_properties_and_headers_of_its_event(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "message");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    let mut with_headers = event(EXCHANGE, "order", "id-1", None, b"{}".to_vec());
    with_headers.headers.names =
        std::sync::Arc::new(["text", "null", "raw", "Content-Type"].map(Box::<str>::from));
    // Each value is paired with the index of its name.
    with_headers.headers.values = [
        (0, Some("é\0".as_bytes().to_vec().into())),
        (1, None),
        (2, Some(vec![0xff, 0x00].into())),
        (3, Some(b"text/csv".to_vec().into())),
    ]
    .into_iter()
    .collect();
    let mut without_payload = event("", "order", "id-2", None, b"".to_vec());
    without_payload.value = None;
    driver.push([with_headers, without_payload]);
    driver.run_until_settled().await;

    let mut reader = RabbitReader::new(&rabbit, &["order"]).await;
    let messages = reader.read_to_end().await;
    let [with_headers, without_payload] = messages else { panic!("{messages:?}") };
    let properties = &with_headers.properties;
    assert_eq!((with_headers.id(), with_headers.text()), (Some("id-1"), "{}"));
    // Delivery mode 2 is persistent, and every test event has this timestamp.
    assert_eq!(properties.delivery_mode(), &Some(2));
    assert_eq!(properties.timestamp(), &Some(EVENT_TIME_SECONDS.cast_unsigned()));
    // A capitalized `Content-Type` sets the property, and remains a header.
    assert_eq!(properties.content_type().as_ref().map(ShortString::as_str), Some("text/csv"));
    assert_eq!(with_headers.header("Content-Type"), Some("text/csv"));
    let default_content_type = without_payload.properties.content_type().as_ref();
    assert_eq!(default_content_type.map(ShortString::as_str), Some("text/plain"));
    assert_eq!(properties.app_id().as_ref().map(ShortString::as_str), Some("pgoutbox"));
    assert_eq!(with_headers.header("text"), Some("é\0"));
    assert_eq!(with_headers.raw_header("null"), Some(&AMQPValue::Void));
    assert_eq!(with_headers.raw_header("raw"), Some(&AMQPValue::ByteArray(vec![0xff, 0].into())));
    assert_eq!(
        (without_payload.id(), without_payload.text(), without_payload.exchange.as_str()),
        (Some("id-2"), "", "")
    );
    // An AMQP body cannot be null, so this header distinguishes a NULL payload from an empty one.
    assert_eq!(without_payload.raw_header("pgoutbox-null"), Some(&AMQPValue::Boolean(true)));
    driver.stop().await;
}

async fn an_unroutable_event_is_not_acknowledged_until_a_queue_is_bound(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "unroutable");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    // No queue is bound to `refund`. The last event has the same ordering key, 2, and so waits too.
    driver.push([
        event(EXCHANGE, "order", "1", Some(1), b"1".to_vec()),
        event(EXCHANGE, "refund", "2", Some(2), b"2".to_vec()),
        event(EXCHANGE, "order", "3", Some(3), b"3".to_vec()),
        event(EXCHANGE, "order", "4", Some(2), b"4".to_vec()),
    ]);
    // Wait until the refund has been returned twice, and the events of the keys 1 and 3 are
    // acknowledged.
    driver
        .run_until("it came back", |driver| {
            driver.returned_count("NO_ROUTE") >= 2 && driver.acked.len() == 2
        })
        .await;
    let failure = &driver.returned[0].failure;
    // This `id` is the driver's number, which counts from 0, so 1 is the refund.
    assert_eq!(driver.returned[0].id, 1);
    let text = failure.to_string();
    assert!(text.starts_with("no queue is bound to exchange `events`"), "{text}");
    let fix = failure.known_fix().expect("a fix");
    assert!(fix.contains("--vhost=") && fix.contains("source=events"), "{fix}");

    rabbit.create_queue("refund", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "refund", "refund");
    driver.run_until_settled().await;
    let mut reader = RabbitReader::new(&rabbit, &["order", "refund"]).await;
    let mut texts: Vec<&str> = reader.read_to_end().await.iter().map(Message::text).collect();
    texts.sort_unstable();
    assert_eq!(texts, ["1", "2", "3", "4"]);
    driver.stop().await;
}

/// The AMQP client library, lapin, attaches a returned message to an arbitrary confirm. The sink
/// must therefore work out which event was returned.
async fn returns_are_matched_to_their_events_among_many_in_flight(version: RabbitVersion) {
    for (run, one_in) in [3, 2, 20, 200].into_iter().enumerate() {
        let rabbit = Rabbit::create(version, "returns");
        rabbit.create_layout(QueueKind::Classic);
        let mut driver = setup::start(rabbit.relay_url()).await;
        // One in every `one_in` events is unroutable. The arbitrary prime 7919 and `run` only vary
        // which events those are.
        let is_unroutable = |number: u64| (number * 7919 + run as u64).is_multiple_of(one_in);
        // No queue is ever bound to `nowhere`, so its events settle only if they are not retried.
        driver.retries_returned = false;
        let count = small_unless_soak(2000, 8000);
        driver.push((0..count).map(|number| {
            let queue = if is_unroutable(number) { "nowhere" } else { "order" };
            numbered_event(queue, number, number)
        }));
        let routable = (0..count).filter(|number| !is_unroutable(*number)).count();
        driver.run_until_settled().await;

        for number in 0..count {
            assert_eq!(driver.is_acked(number), !is_unroutable(number), "{number} in run {run}");
        }
        let wrongly_returned = driver.returned.iter().find(|returned| !is_unroutable(returned.id));
        assert!(wrongly_returned.is_none(), "{wrongly_returned:?}");
        let mut reader = RabbitReader::new(&rabbit, &["order"]).await;
        assert_eq!(reader.read_to_end().await.len(), routable, "lost or duplicate messages");
        driver.stop().await;
    }
}

async fn a_nack_holds_back_only_its_own_key(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "nack");
    rabbit.create_exchange(EXCHANGE, "direct", json!({}));
    let full = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
    rabbit.create_queue("full", QueueKind::Classic, full);
    rabbit.create_queue("roomy", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "full", "full");
    rabbit.bind(EXCHANGE, "roomy", "roomy");

    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..4).map(|number| numbered_event("full", number, 1)));
    driver.push((4..8).map(|number| numbered_event("roomy", number, 2)));
    // Five events are acknowledged: the four for `roomy`, and the one that fits into `full`. The
    // next is nacked repeatedly.
    driver
        .run_until("a nack", |driver| driver.returned_count("nack") >= 3 && driver.acked.len() >= 5)
        .await;
    assert_eq!(driver.resets, 0);

    // The reader drains the full queue, so that the retries succeed.
    let mut reader = RabbitReader::new(&rabbit, &["full", "roomy"]).await;
    driver.run_until_settled().await;
    let messages = reader.read_count(8).await;
    let full: Vec<u64> = messages.iter().filter(|m| m.queue == "full").map(event_number).collect();
    assert_eq!(full, [0, 1, 2, 3]);
    driver.stop().await;
}

/// The queue that has room still receives the message, once for each attempt.
async fn a_message_is_nacked_if_one_of_its_queues_is_full(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "nacks");
    rabbit.create_exchange(EXCHANGE, "direct", json!({}));
    let full = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
    rabbit.create_queue("full", QueueKind::Classic, full);
    rabbit.create_queue("roomy", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "full", "key");
    rabbit.bind(EXCHANGE, "roomy", "key");

    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..4).map(|number| numbered_event("key", number, 1)));
    driver.run_until("nacks", |driver| driver.returned_count("nack") >= 3).await;
    // One message fits into `full`. The assertion tolerates one more.
    assert!(driver.acked.len() <= 2, "the full queue has accepted too many events");

    let mut reader = RabbitReader::new(&rabbit, &["full", "roomy"]).await;
    driver.run_until_settled().await;
    let messages = reader.read_to_end().await;
    let mut first_occurrences = Vec::new();
    for number in messages.iter().filter(|message| message.queue == "roomy").map(event_number) {
        if !first_occurrences.contains(&number) {
            first_occurrences.push(number);
        }
    }
    assert_eq!(first_occurrences, [0, 1, 2, 3]);
    driver.stop().await;
}

/// Builds an event whose ID and body are its number.
pub(super) fn numbered_event(
    routing_key: &str,
    number: u64,
    ordering_key: u64,
) -> pgoutbox_routing::RoutedEvent {
    let text = number.to_string();
    event(EXCHANGE, routing_key, &text, Some(ordering_key), text.clone().into_bytes())
}

/// Parses the body of a [`numbered_event`].
pub(super) fn event_number(message: &Message) -> u64 {
    message.text().parse().expect("a number")
}

/// Groups the event numbers by ordering key, which is the number modulo `key_count`.
fn numbers_by_key(messages: &[Message], key_count: u64) -> BTreeMap<u64, Vec<u64>> {
    let mut found: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for number in messages.iter().map(event_number) {
        found.entry(number % key_count).or_default().push(number);
    }
    found
}
