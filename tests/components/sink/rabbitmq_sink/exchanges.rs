//! Tests that a missing (404) or forbidden (403) exchange holds back only its own events.
//!
//! A publish to such an exchange closes the sink's channel, which the driver counts in `resets`.
//! The sink's later attempts to use the exchange must not close that channel again.
//!
//! Two tests spread 2,000 events with `exchange_for`. The 200 whose number ends in 3 go to the
//! faulty exchange `invoices`, and the other 1,800 must be acknowledged regardless.

use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_routing::RoutedEvent;
use serde_json::json;

use super::setup::{self, config, event};
use crate::support::{EXCHANGE, QueueKind, Rabbit, RabbitReader, RabbitVersion};

on_rabbitmq!(
    a_probe_finds_that_a_configured_exchange_is_missing,
    a_missing_exchange_holds_back_only_its_own_events,
    an_exchange_deleted_while_in_use_is_reported_and_resumes_when_recreated,
    an_exchange_without_write_permission_holds_back_only_its_own_events,
    many_missing_exchanges_close_the_channel_once,
    the_fix_for_a_forbidden_exchange_matches_the_cause,
    a_missing_exchange_is_retried_immediately_on_request,
    an_unroutable_message_is_accepted_by_an_alternate_exchange,
);

async fn a_probe_finds_that_a_configured_exchange_is_missing(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "named");
    rabbit.create_layout(QueueKind::Classic);
    let config = config(&[rabbit.relay_url()]);
    let failure =
        setup::start_as_probe(&config, &[EXCHANGE, "invoices"]).await.err().expect("must fail");
    assert_eq!((failure.class(), failure.error_code()), (FailureClass::Fixable, Some("404")));
    assert!(failure.to_string().contains("`invoices`"), "{failure}");
    assert!(failure.known_fix().is_some_and(|fix| fix.contains("declare exchange")));
    let driver = setup::start_with_config(&config, &[EXCHANGE, "", "amq.topic"])
        .await
        .expect("the sink did not start, although all these exchanges exist");
    driver.stop().await;
}

async fn a_missing_exchange_holds_back_only_its_own_events(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "missing");
    rabbit.create_layout(QueueKind::Quorum);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..2000).map(|number| event_to(exchange_for(number), number)));
    driver.run_until("the other events", |driver| driver.acked.len() >= 1800).await;
    // The sink tests the missing exchange on a separate channel, so that result can arrive after
    // all those acknowledgements.
    driver.run_until("a 404", |driver| driver.returned_count("404") > 0).await;
    // The channel normally closes once, but a few more times if the broker is slow to report which
    // exchange is missing. The limit of 10 allows for that, and is far below one close for each
    // of the 200 events.
    let resets = driver.resets;
    assert!(resets < 10, "200 events have closed the channel {resets} times");
    for returned in &driver.returned {
        assert_eq!(returned.id % 10, 3, "{}", returned.failure);
    }
    assert_eq!(driver.returned[0].failure.class(), FailureClass::Fixable);

    driver.push((2000..4000).map(|number| event_to(EXCHANGE, number)));
    // All 2,000 new events are acknowledged, in addition to the earlier 1,800.
    driver.run_until("the later events", |driver| driver.acked.len() >= 3800).await;

    rabbit.create_exchange("invoices", "fanout", json!({}));
    rabbit.bind("invoices", "payment", "");
    driver.run_until_settled().await;
    assert_eq!(driver.resets, resets, "a retry has closed the channel again");
    let mut reader = RabbitReader::new(&rabbit, &["payment"]).await;
    assert_eq!(reader.read_to_end().await.len(), 200);
    driver.stop().await;
}

async fn an_exchange_deleted_while_in_use_is_reported_and_resumes_when_recreated(
    version: RabbitVersion,
) {
    let rabbit = Rabbit::create(version, "deleted");
    rabbit.create_layout(QueueKind::Classic);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..100).map(|number| event_to(EXCHANGE, number)));
    driver.run_until_settled().await;

    rabbit.delete_exchange(EXCHANGE);
    driver.push((100..200).map(|number| event_to(EXCHANGE, number)));
    driver.run_until("a 404", |driver| driver.returned_count("404") > 0).await;

    rabbit.create_layout(QueueKind::Classic);
    driver.run_until_settled().await;
    let mut reader = RabbitReader::new(&rabbit, &["order"]).await;
    assert_eq!(reader.read_to_end().await.len(), 200);
    driver.stop().await;
}

async fn an_exchange_without_write_permission_holds_back_only_its_own_events(
    version: RabbitVersion,
) {
    let rabbit = Rabbit::create(version, "refused");
    rabbit.create_layout(QueueKind::Quorum);
    rabbit.create_exchange("invoices", "fanout", json!({}));
    rabbit.bind("invoices", "payment", "");
    rabbit.allow_writing("^events$");

    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..2000).map(|number| event_to(exchange_for(number), number)));
    driver.run_until("the other events", |driver| driver.acked.len() >= 1800).await;
    driver.run_until("a 403", |driver| driver.returned_count("403") > 0).await;
    assert!(driver.resets <= 1, "the channel was closed {} times", driver.resets);
    let refused = driver.returned.iter().find(|returned| returned.code == "403").expect("no 403");
    assert_eq!((refused.id % 10, refused.failure.class()), (3, FailureClass::Fixable));

    rabbit.allow_writing(".*");
    driver.run_until_settled().await;
    assert_eq!(driver.resets, 1, "a retry has closed the channel again");
    driver.stop().await;
}

async fn many_missing_exchanges_close_the_channel_once(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "many");
    rabbit.create_layout(QueueKind::Classic);
    let mut driver = setup::start(rabbit.relay_url()).await;
    for number in 0..20 {
        driver.push([
            event_to(&format!("missing{number}"), number),
            event_to(EXCHANGE, 100 + number),
        ]);
        let quoted_exchange = format!("`missing{number}`");
        driver
            .run_until("one is returned and one acknowledged", |driver| {
                // Each round adds one acknowledged event, so this round's has arrived once there
                // are `number + 1`.
                let is_acked = driver.acked.len() as u64 > number;
                let mut failures =
                    driver.returned.iter().map(|returned| returned.failure.to_string());
                is_acked && failures.any(|failure| failure.contains(&quoted_exchange))
            })
            .await;
    }
    assert_eq!(driver.resets, 1);
    driver.stop().await;
}

async fn the_fix_for_a_forbidden_exchange_matches_the_cause(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "causes");
    let management = &rabbit.node().management;
    let name = rabbit.name();
    management.put(&["exchanges", name, "internal"], &json!({"type": "topic", "internal": true}));
    rabbit.create_exchange("restricted", "topic", json!({}));
    let topics = json!({"exchange": "restricted", "write": "^other$", "read": ""});
    management.put(&["topic-permissions", name, name], &topics);

    for (exchange, fix) in [("internal", "not internal"), ("restricted", "set_topic_permissions")] {
        let mut driver = setup::start(rabbit.relay_url()).await;
        driver.push([event_to(exchange, 0)]);
        driver.run_until("a 403", |driver| driver.returned_count("403") > 0).await;
        let failure = &driver.returned[0].failure;
        assert!(failure.known_fix().is_some_and(|it| it.contains(fix)), "{failure:?}");
        driver.stop().await;
    }
}

/// During its backoff, the sink fails the events of a missing exchange without asking the broker.
/// When an operator requests a retry, which `end_backoffs` imitates, the sink must ask the broker
/// at once.
async fn a_missing_exchange_is_retried_immediately_on_request(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "mended");
    rabbit.create_layout(QueueKind::Classic);
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push([event_to("invoices", 0)]);
    // The driver retries every 100 ms, so 30 failures give the sink's backoff for this exchange
    // about 3 s to grow.
    driver.run_until("30 failed attempts", |driver| driver.returned_count("404") >= 30).await;

    rabbit.create_exchange("invoices", "fanout", json!({}));
    rabbit.bind("invoices", "payment", "");
    driver.end_backoffs();
    driver.push([event_to("invoices", 1)]);
    driver.run_until_settled().await;
    // Event 1 must have succeeded at its first attempt.
    assert!(driver.returned.iter().all(|returned| returned.id == 0), "{:?}", driver.returned);
    driver.stop().await;
}

async fn an_unroutable_message_is_accepted_by_an_alternate_exchange(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "alternate");
    rabbit.create_exchange("lost", "fanout", json!({}));
    rabbit.create_queue("found", QueueKind::Quorum, json!({}));
    rabbit.bind("lost", "found", "");
    rabbit.create_exchange(EXCHANGE, "direct", json!({"alternate-exchange": "lost"}));
    let mut driver = setup::start(rabbit.relay_url()).await;
    driver.push((0..10).map(|number| event_to(EXCHANGE, number)));
    driver.run_until_settled().await;
    assert!(driver.returned.is_empty());
    let mut reader = RabbitReader::new(&rabbit, &["found"]).await;
    assert_eq!(reader.read_to_end().await.len(), 10);
    driver.stop().await;
}

fn exchange_for(number: u64) -> &'static str {
    if number % 10 == 3 { "invoices" } else { EXCHANGE }
}

/// Builds an event with the routing key `order`, whose ID, ordering key and body are its number.
fn event_to(exchange: &str, number: u64) -> RoutedEvent {
    let text = number.to_string();
    event(exchange, "order", &text, Some(number), text.clone().into_bytes())
}
