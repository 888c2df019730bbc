//! Tests that `check` warns about RabbitMQ's message size limit, its queues' delivery limits and
//! its resource alarms.
//!
//! `Rabbit` is a fresh virtual host, in which `create_layout` declares the exchange and the queues
//! that the relay sends to. `ctl` runs `rabbitmqctl`. `version.postgres()` is the PostgreSQL
//! version that the tests pair with a RabbitMQ version.

use super::*;
use crate::support::PrivateRabbit;

on_each_rabbitmq!(
    a_broker_limit_below_the_largest_event_is_reported,
    a_queue_with_a_delivery_limit_is_reported,
    a_length_limit_from_a_policy_is_reported,
    a_resource_alarm_is_named,
);

async fn a_broker_limit_below_the_largest_event_is_reported(version: RabbitVersion) {
    let healthy = HealthySetup::new(version.postgres()).await;
    let rabbit = Rabbit::create(version, "size");
    rabbit.create_layout(QueueKind::Classic);
    let settings = rabbit_settings_with_management(&healthy.database, &rabbit);

    // The broker's default `max_message_size` is 128 MiB in version 3.10, and 16 MiB in version
    // 4.0.
    let (limit, above_limit) = match version {
        RabbitVersion::Oldest => ("134217728", "129MiB"),
        RabbitVersion::Newest => ("16777216", "17MiB"),
    };
    let large_events = settings.clone().with("source.postgres.max_event_size", above_limit);
    let fix =
        wait_for_warning(&large_events, &["sink `tasks`", "at most", limit, "is undeliverable"])
            .await;
    assert_eq!(code_spans(&fix)[0], format!("max_event_size: {limit}"));
    wait_for_clean_check(&settings.with("source.postgres.max_event_size", limit)).await;

    // An operator who has raised the broker's limit can declare that in the sink's configuration
    // instead.
    wait_for_clean_check(&large_events.with("sinks.tasks.rabbitmq.max_message_size", above_limit))
        .await;
}

/// A quorum queue drops a message that is redelivered too often. Version 4.0 allows 20 redeliveries
/// by default, whereas version 3.10 has a limit only if the queue is declared with one.
async fn a_queue_with_a_delivery_limit_is_reported(version: RabbitVersion) {
    let database = Database::create(version.postgres(), "returns").await;
    database.create_outbox().await;
    let rabbit = Rabbit::create(version, "returns");
    // The fix must escape this name both for the shell and for a regular expression.
    let queue = "it's.1";
    let (arguments, limit) = match version {
        RabbitVersion::Oldest => (json!({"x-delivery-limit": 5}), "more than 5 times"),
        RabbitVersion::Newest => (json!({}), "more than 20 times"),
    };
    rabbit.create_queue(queue, QueueKind::Quorum, arguments);
    let routes = json!([{"exchange": "", "routing_key": queue}]);
    let settings = rabbit_settings_with_management(&database, &rabbit).with("routes", routes);

    let fix = wait_for_warning(&settings, &["queue `it's.1`", limit, "delivery limit"]).await;
    if version == RabbitVersion::Newest {
        // Only the fix for the default limit is a command. It sets a policy, in which a limit of -1
        // means unlimited.
        rabbit.node().run_shell_line(&code_spans(&fix)[0]);
        let policies = ["list_queues", "-p", rabbit.name(), "effective_policy_definition"];
        let policies = rabbit.node().ctl(&policies);
        assert!(policies.contains(r#"{<<"delivery-limit">>, -1}"#), "{policies}");
    }
}

/// The two versions show a queue's policy in different ways.
async fn a_length_limit_from_a_policy_is_reported(version: RabbitVersion) {
    let database = Database::create(version.postgres(), "policy").await;
    database.create_outbox().await;
    let rabbit = Rabbit::create(version, "policy");
    rabbit.set_policy("short", "^mail$", json!({"max-length": 5}));
    rabbit.create_exchange(EXCHANGE, "topic", json!({}));
    rabbit.create_queue("mail", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "mail", "#");

    let settings = rabbit_settings_with_management(&database, &rabbit);
    wait_for_warning(&settings, &["queue `mail`", "drops its oldest message"]).await;
}

async fn a_resource_alarm_is_named(version: RabbitVersion) {
    let healthy = HealthySetup::new(version.postgres()).await;
    // An alarm blocks all publishers of a node, so the test needs a node that no other test is
    // using.
    let broker = PrivateRabbit::from_pool(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "alarm");
    rabbit.create_layout(QueueKind::Classic);
    let settings = rabbit_settings_with_management(&healthy.database, &rabbit);

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    let fix = wait_for_warning(&settings, &["sink `tasks`", "has a memory alarm"]).await;
    assert_eq!(code_spans(&fix), ["rabbitmq-diagnostics alarms"]);
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));

    // Requiring more free space than any disk has raises the disk alarm. RabbitMQ's default of 50
    // MB then clears it.
    broker.node().ctl(&["set_disk_free_limit", "900000GB"]);
    wait_for_warning(&settings, &["has a disk space alarm"]).await;
    broker.node().ctl(&["set_disk_free_limit", "50MB"]);
    wait_for_clean_check(&settings).await;
}
