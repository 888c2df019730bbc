//! Tests events with the header `x-delay`, which a delayed exchange stores and also returns.
//!
//! Behind the [`delay_proxy`], the topic exchange `reminders` acts as a delayed one.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_routing::{Headers, RoutedEvent};
use serde_json::json;

use super::delay_proxy;
use super::setup::{self, event};
use crate::sink::driver::SinkDriver;
use crate::support::{Message, QueueKind, Rabbit, RabbitReader, RabbitVersion};

on_rabbitmq!(
    a_delayed_exchange_gets_each_event_once,
    an_event_is_not_repeated_while_the_type_of_its_exchange_is_unknown,
    an_event_that_an_ordinary_exchange_may_have_passed_on_is_not_repeated,
    a_delay_that_is_no_integer_is_never_published,
);
on_each_rabbitmq!(an_unroutable_event_with_a_delay_waits_for_a_binding_of_its_ordinary_exchange);

async fn a_delayed_exchange_gets_each_event_once(version: RabbitVersion) {
    let rabbit = create_unbound_exchange(version);
    rabbit.bind("reminders", "mail", "order");
    rabbit.allow_everything();
    let mut driver = start_behind_proxy(&rabbit).await;

    driver.push([plain_event("1"), delayed_event("2"), delayed_event("3"), plain_event("4")]);
    driver.run_until_settled().await;
    assert!(driver.returned.is_empty(), "{:?}", driver.returned);
    assert_eq!(read_mail(&rabbit).await, ["1", "2", "3", "4"]);
    driver.stop().await;
}

async fn an_event_is_not_repeated_while_the_type_of_its_exchange_is_unknown(
    version: RabbitVersion,
) {
    let rabbit = create_unbound_exchange(version);
    rabbit.bind("reminders", "mail", "order");
    // The relay's user has only the write permission.
    let mut driver = start_behind_proxy(&rabbit).await;

    driver.push([delayed_event("1"), plain_event("2")]);
    driver.run_until("three retries", |driver| driver.returned_count("exchange_type") > 3).await;
    let failure = &driver.returned[0].failure;
    assert!(failure.to_string().contains("lacks the configure permission"), "{failure}");
    assert!(failure.known_fix().unwrap().contains("set_permissions"), "{failure:?}");
    assert!(driver.acked.is_empty());

    rabbit.allow_everything();
    driver.run_until_settled().await;
    assert_eq!(read_mail(&rabbit).await, ["1", "2"]);
    driver.stop().await;
}

async fn an_event_that_an_ordinary_exchange_may_have_passed_on_is_not_repeated(
    version: RabbitVersion,
) {
    let rabbit = Rabbit::create(version, "delayed");
    // The proxy returns the message too, but does not show a direct exchange as a delayed one.
    rabbit.create_exchange("reminders", "direct", json!({}));
    rabbit.create_queue("mail", QueueKind::Classic, json!({}));
    rabbit.bind("reminders", "mail", "order");
    rabbit.allow_everything();
    let mut driver = start_behind_proxy(&rabbit).await;

    driver.push([delayed_event("1")]);
    driver.run_until("three retries", |driver| driver.returned_count("exchange_type") > 3).await;
    assert_eq!(read_mail(&rabbit).await, ["1"]);
    driver.stop().await;
}

async fn a_delay_that_is_no_integer_is_never_published(version: RabbitVersion) {
    let rabbit = create_unbound_exchange(version);
    rabbit.bind("reminders", "mail", "order");
    // The proxy would return a message that had the header, even with a null value.
    let mut driver = start_behind_proxy(&rabbit).await;

    let delays = [Some("5s"), Some("1500.0"), Some(""), None];
    driver.push(delays.map(|delay| event_with_delay("1", delay)));
    driver.run_until_settled().await;
    assert_eq!(driver.poison.len(), 3, "{:?}", driver.poison);
    assert!(driver.returned.is_empty(), "{:?}", driver.returned);
    assert_eq!(read_mail(&rabbit).await, ["1"]);
    driver.stop().await;
}

/// A broker without the plugin says so even to a user who may only write.
async fn an_unroutable_event_with_a_delay_waits_for_a_binding_of_its_ordinary_exchange(
    version: RabbitVersion,
) {
    let rabbit = create_unbound_exchange(version);
    let mut driver = setup::start(rabbit.relay_url()).await;

    driver.push([delayed_event("1")]);
    driver.run_until("a retry", |driver| driver.returned.len() > 1).await;
    assert_eq!(driver.returned_count("NO_ROUTE"), driver.returned.len(), "{:?}", driver.returned);
    assert_eq!(driver.resets, 0, "the inspection has disturbed the sink's connection");

    rabbit.bind("reminders", "mail", "order");
    driver.run_until_settled().await;
    assert_eq!(read_mail(&rabbit).await, ["1"]);
    driver.stop().await;
}

fn create_unbound_exchange(version: RabbitVersion) -> Rabbit {
    let rabbit = Rabbit::create(version, "delayed");
    rabbit.create_exchange("reminders", "topic", json!({}));
    rabbit.create_queue("mail", QueueKind::Classic, json!({}));
    rabbit
}

async fn start_behind_proxy(rabbit: &Rabbit) -> SinkDriver {
    let port = delay_proxy::start(rabbit.node().port).await;
    setup::start(rabbit.relay_url_through(port)).await
}

/// Builds an event whose body is its ID. All these events have the same ordering key.
fn plain_event(id: &'static str) -> RoutedEvent {
    event("reminders", "order", id, Some(1), id)
}

fn delayed_event(id: &'static str) -> RoutedEvent {
    event_with_delay(id, Some("1000"))
}

fn event_with_delay(id: &'static str, delay: Option<&'static str>) -> RoutedEvent {
    let headers = Headers {
        names: Arc::new([Box::from("x-delay")]),
        values: [(0, delay.map(Bytes::from))].into_iter().collect(),
    };
    RoutedEvent { headers, ..plain_event(id) }
}

async fn read_mail(rabbit: &Rabbit) -> Vec<String> {
    let mut reader = RabbitReader::new(rabbit, &["mail"]).await;
    reader.read_to_end().await.iter().map(Message::text).map(str::to_owned).collect()
}
