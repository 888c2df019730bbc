//! Tests the commands that an operator uses with an SQS or SNS sink.

use serde_json::json;

use super::wire::ACCOUNT;
use super::{ORDERS, set_up, set_up_with_route};
use crate::common::amazon::{DUMMY_AWS_ENVIRONMENT, Service};
use crate::support::sink_outbox::{assert_complete_and_ordered, run_pgoutbox};
use crate::support::{Relay, Settings, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn paused_events_are_delivered_after_resume_and_get_receipts() {
    let (server, outbox) = set_up(Service::Sqs).await;
    let settings = outbox.settings.clone().with("monitor.interval", "300ms");
    let mut relay = Relay::streaming(&settings).await;

    Relay::run_command_line(&settings, "pgoutbox pause --sink out");
    outbox.insert_many(0..50).await;
    relay
        .wait_status("the events to be read", |status| {
            status["events_received"].as_u64().is_some_and(|count| count >= 50)
        })
        .await;
    assert!(server.batches().is_empty());

    Relay::run_command_line(&settings, "pgoutbox resume --sink out");
    outbox.wait_settled_with_parked([]).await;
    assert_complete_and_ordered(&server.numbers(ORDERS), 50);

    let id = outbox.database.event_id(49).await;
    wait_until("the receipt", async || {
        let (_, output) = run_pgoutbox(&settings, "trace", &[&id]);
        output.contains("delivered to `order.fifo`, through sink `out`").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_verifies_a_queue_without_sending() {
    let (server, outbox) = set_up(Service::Sqs).await;
    let output = passing_check(&outbox.settings);
    assert!(!output.contains("standard queue"), "{output}");

    // A queue whose name lacks `.fifo` is a standard queue, which does not keep the order.
    let output = passing_check(&outbox.settings.clone().with("routes.0.queue", "mail"));
    assert!(output.contains("standard queue"), "{output}");

    // `fail` takes the name of an API operation or a queue, and the error code to return.
    server.fail("GetQueueAttributes", "AccessDenied");
    let output = passing_check(&outbox.settings);
    assert!(output.contains("sqs:GetQueueAttributes"), "{output}");

    // SQS can also deny access by claiming that the queue is missing.
    server.fail("GetQueueAttributes", "QueueDoesNotExist");
    let output = passing_check(&outbox.settings);
    assert!(output.contains("sqs:GetQueueAttributes"), "{output}");

    server.fail(ORDERS, "QueueDoesNotExist");
    let (passed, output) = run_pgoutbox(&outbox.settings, "check", &[]);
    assert!(!passed && output.contains("queue `order.fifo` does not exist"), "{output}");
    assert!(output.contains("sqs:GetQueueUrl"), "{output}");
    assert!(server.batches().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_endpoint_variable_applies_unless_the_sink_has_an_endpoint() {
    let (server, outbox) = set_up(Service::Sqs).await;
    let mut with_endpoint = outbox.settings.clone();
    with_endpoint.environment.push(("AWS_ENDPOINT_URL_SQS", "not a URL".to_owned()));
    passing_check(&with_endpoint);

    // No public endpoint can be derived from this region, so even a bug cannot reach AWS.
    let mut without_endpoint = outbox.settings.clone().with("sinks.out.sqs", json!({}));
    without_endpoint.environment.extend([
        ("AWS_REGION", "no_such_region".to_owned()),
        ("AWS_ENDPOINT_URL_SQS", server.url.clone()),
    ]);
    let output = passing_check(&without_endpoint);
    assert!(output.contains("AWS_ENDPOINT_URL_SQS"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_a_message_group_that_is_wider_than_the_ordering_key() {
    let route = json!({"queue": ORDERS, "key": "${aggregate_type}"});
    let (_server, outbox) = set_up_with_route(Service::Sqs, route).await;
    let output = passing_check(&outbox.settings);
    assert!(output.contains("order_by: [aggregate_type]"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_a_standard_topic_without_subscriptions() {
    let (_server, outbox) = set_up_with_route(Service::Sns, json!({"topic": "mail"})).await;
    let output = passing_check(&outbox.settings);
    assert!(output.contains("standard topic") && output.contains("subscription"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn run_with_a_url_sends_to_a_queue() {
    let (server, outbox) = set_up(Service::Sqs).await;
    let environment =
        DUMMY_AWS_ENVIRONMENT.map(|(name, value)| format!("{name}={value}")).join(" ");
    let database_url = outbox.database.admin_url();
    let queue_url = format!("{}/{ACCOUNT}/{ORDERS}", server.url);
    let mut relay = Relay::start_in_shell(&format!(
        "{environment} pgoutbox run --url '{database_url}' --sqs {queue_url}"
    ));
    relay.wait_for_log(&["reading"]).await;

    outbox.database.insert("order", "a", 0).await;
    relay.wait_for_log(&["sent", "1 event"]).await;
    assert_eq!(server.numbers(ORDERS), [0]);
    assert_eq!(server.messages(ORDERS)[0].group, "a");
    relay.terminate().await;
}

/// Asserts that `check` succeeds, and returns its output.
#[track_caller]
fn passing_check(settings: &Settings) -> String {
    let (passed, output) = run_pgoutbox(settings, "check", &[]);
    assert!(passed, "{output}");
    output
}
