//! Tests the relay with RabbitMQ queues that are deleted, unbound or full, beside others that are
//! healthy.
//!
//! An event's aggregate type is its routing key. The queue `billing` subscribes to `order`, and
//! none subscribes to `view`.
//!
//! The RabbitMQ sink is named `tasks`.
//!
//! By default, the relay parks an event that no queue receives.

use serde_json::{Value, json};

use crate::admin::setup::check;
use crate::support::{
    Database, EXCHANGE, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, Settings,
    list_parked, run_parked, wait_until,
};

on_rabbitmq!(
    a_deleted_queue_is_declared_again_and_misses_nothing,
    an_exchange_that_is_declared_again_is_reported_as_a_loss,
    events_without_a_subscriber_are_dropped_only_if_the_route_says_so,
    a_missing_binding_is_one_problem_for_all_its_routing_keys,
    a_skip_warns_of_an_event_that_an_earlier_process_parked,
    a_full_queue_does_not_flood_a_healthy_one_with_duplicates,
);

/// If a queue that the sink's `create` setting names is deleted, the broker returns its events as
/// unroutable. The relay must then declare the queue again, and not drop those events, even with
/// `unroutable: drop`.
async fn a_deleted_queue_is_declared_again_and_misses_nothing(version: RabbitVersion) {
    let fixture = Fixture::new(version, "deleted").await;
    // The relay needs these permissions to declare the queue itself.
    fixture.rabbit.allow_everything();
    let create = json!({"queues": {"billing": "order"}, "queue_type": "classic"});
    let settings = fixture.settings.clone().with("sinks.tasks.rabbitmq.create", create);
    let mut relay = Relay::streaming(&settings).await;
    // This event is unroutable. The fix must not guess that the configured queue wants it.
    fixture.database.insert("view", "a", 0).await;
    relay.wait_for_log(&["NO_ROUTE", "--destination=QUEUE --routing-key=KEY"]).await;
    relay.terminate().await;

    let _relay =
        Relay::streaming(&settings.with("routes", routes_with_unroutable_policy("drop"))).await;
    fixture.database.insert("order", "a", 1).await;
    fixture.wait_settled().await;
    fixture.rabbit.delete_queue("billing");
    for n in 2..=4 {
        fixture.database.insert("order", "a", n).await;
    }
    fixture.wait_settled().await;
    // Event 1 was deleted with the old queue.
    assert_eq!(fixture.read("billing").await, [2, 3, 4]);
}

async fn an_exchange_that_is_declared_again_is_reported_as_a_loss(version: RabbitVersion) {
    let fixture = Fixture::new(version, "redeclared").await;
    fixture.rabbit.allow_everything();
    let create = json!({"queues": {"archive": "#"}, "queue_type": "classic"});
    let settings = fixture.settings.clone().with("sinks.tasks.rabbitmq.create", create);
    let mut relay = Relay::streaming(&settings).await;
    fixture.database.insert("order", "a", 1).await;
    fixture.wait_settled().await;

    fixture.rabbit.delete_exchange(EXCHANGE);
    fixture.database.insert("order", "a", 2).await;
    let alert = relay.wait_for_log(&["PgoutboxTopicRecreated", "alert firing"]).await;
    assert!(alert.contains(&format!("exchange `{EXCHANGE}` was deleted")), "{alert}");
    let status = relay.status().await.unwrap();
    assert_eq!(status["sinks"][0]["recreated_exchanges"], json!([EXCHANGE]));

    fixture.wait_settled().await;
    assert_eq!(fixture.read("archive").await, [1, 2]);
    assert_eq!(fixture.read("billing").await, [1]);
}

async fn events_without_a_subscriber_are_dropped_only_if_the_route_says_so(version: RabbitVersion) {
    let fixture = Fixture::new(version, "unroutable").await;
    // `check` needs the management API to see the bindings.
    let api = json!({"url": fixture.rabbit.node().management.url(), "username": "guest", "password": "guest"});
    let settings = fixture.settings.clone().with("sinks.tasks.rabbitmq.management", api);
    let mut relay = Relay::streaming(&settings).await;
    fixture.database.insert("view", "a", 1).await;
    relay.wait_for_log(&["NO_ROUTE", "`unroutable: drop`"]).await;
    check(&settings).await.expect_finding_and_get_fix("error", &["no queue is bound", "`view`"]);
    relay.terminate().await;

    let settings = settings.with("routes", routes_with_unroutable_policy("drop"));
    let relay = Relay::streaming(&settings).await;
    fixture.database.insert("view", "a", 2).await;
    fixture.database.insert("order", "a", 3).await;
    fixture.wait_settled().await;
    assert_eq!(fixture.read("billing").await, [3]);
    let dropped = relay.metric("pgoutbox_events_dropped_total", &[r#"by="unroutable""#]).await;
    // Both `view` events are dropped, including the one that the first relay could not deliver.
    assert_eq!(dropped, Some(2.0));
    check(&settings)
        .await
        .expect_finding_and_get_fix("ok", &["`view`", "these events are dropped"]);
}

async fn a_missing_binding_is_one_problem_for_all_its_routing_keys(version: RabbitVersion) {
    let fixture = Fixture::new(version, "one_problem").await;
    let api = json!({"url": fixture.rabbit.node().management.url(), "username": "guest", "password": "guest"});
    let settings = fixture.settings.clone().with("sinks.tasks.rabbitmq.management", api);
    let relay = Relay::streaming(&settings).await;
    let routing_keys = ["click", "scroll", "view"];
    for routing_key in routing_keys {
        fixture.database.insert(routing_key, routing_key, 1).await;
    }
    let status = wait_until("three parked events", async || {
        relay.status().await.filter(|status| status["parked"]["events"] == 3)
    })
    .await;
    let assert_is_one_problem = |text: &str| {
        assert_eq!(text.matches("rabbitmqadmin").count(), 1, "{text}");
        assert!(!text.contains("other causes"), "{text}");
        assert!(routing_keys.iter().all(|key| text.contains(&format!("`{key}`"))), "{text}");
    };

    assert_is_one_problem(&status["attention"].to_string());
    let (_http_status, page) = relay.get("/page.json").await.unwrap();
    assert_is_one_problem(&serde_json::from_str::<Value>(&page).unwrap()["parked"].to_string());
    let report = check(&settings).await;
    assert_is_one_problem(&format!("{report:?}"));

    // A binding for one of the routing keys still releases its event.
    fixture.rabbit.bind(EXCHANGE, "billing", "view");
    wait_until("the delivery of one event", async || {
        (list_parked(&settings, &[]).len() == 2).then_some(())
    })
    .await;
    assert_eq!(fixture.read("billing").await, [1]);
}

async fn a_skip_warns_of_an_event_that_an_earlier_process_parked(version: RabbitVersion) {
    let fixture = Fixture::new(version, "doubt").await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert("view", "a", 1).await;
    fixture.database.insert("view", "b", 2).await;
    wait_until("two parked events", async || {
        (list_parked(&fixture.settings, &[]).len() == 2).then_some(())
    })
    .await;

    // This skips a key's events, and returns the command's warnings.
    let skip = |key| {
        let output = run_parked(&fixture.settings, &["skip", "--key", key, "--reason", "a test"]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    // This process knows that the broker returned the event, so it has no reason to warn.
    assert_eq!(skip("b"), "", "the skip warned of an event that no queue has received");

    relay.terminate().await;
    let _relay = Relay::streaming(&fixture.settings).await;
    // The new process cannot know whether an attempt of its predecessor reached the broker, so it
    // warns.
    let warning = skip("a");
    assert!(warning.contains("1 skipped event may already have reached the broker"), "{warning}");
}

/// If one of an event's queues is full, RabbitMQ rejects the event but still adds it to the other
/// queues. Each retry that is published therefore puts another copy into `billing`. To limit these
/// copies, the sink fails most retries without publishing them.
async fn a_full_queue_does_not_flood_a_healthy_one_with_duplicates(version: RabbitVersion) {
    let fixture = Fixture::new(version, "flood").await;
    let limits = json!({"x-max-length": 0, "x-overflow": "reject-publish"});
    fixture.rabbit.create_queue("full", QueueKind::Classic, limits);
    fixture.rabbit.bind(EXCHANGE, "full", "order");

    let relay = Relay::streaming(&fixture.settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', n, 'happened', jsonb_build_object('n', n) FROM generate_series(1, 100) n";
    fixture.database.sql().run(insert).await;
    wait_until("five rejections of each event", async || {
        let nacks = relay.metric("pgoutbox_events_failed_total", &[r#"reason="nack""#]).await;
        (nacks >= Some(500.0)).then_some(())
    })
    .await;

    fixture.rabbit.delete_queue("full");
    fixture.wait_settled().await;
    let mut received = fixture.read("billing").await;
    // If all five rejected attempts and the successful one had reached the healthy queue, it would
    // have at least 600 messages for the 100 events. The limit allows for a few copies of each
    // event, but is well below that.
    assert!(received.len() < 350, "{} messages", received.len());
    received.sort_unstable();
    received.dedup();
    assert_eq!(received, Vec::from_iter(1..=100));
}

fn routes_with_unroutable_policy(unroutable: &str) -> Value {
    json!([{"exchange": EXCHANGE, "routing_key": "${aggregate_type}", "unroutable": unroutable}])
}

/// Holds an outbox, a topic exchange, and the queue `billing` for orders.
struct Fixture {
    settings: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl Fixture {
    async fn new(version: RabbitVersion, name_hint: &str) -> Self {
        let database = Database::create(version.postgres(), name_hint).await;
        database.create_outbox().await;
        let rabbit = Rabbit::create(version, name_hint);
        rabbit.create_exchange(EXCHANGE, "topic", json!({}));
        rabbit.create_queue("billing", QueueKind::Classic, json!({}));
        rabbit.bind(EXCHANGE, "billing", "order");
        let settings = Settings::rabbit(&database, &rabbit);
        Relay::init(&settings, &database.admin_url());
        Self { settings, database, rabbit }
    }

    /// Waits until all events are confirmed, and none is parked.
    async fn wait_settled(&self) {
        self.database.wait_confirmed(self.database.wal_end().await).await;
        self.database.wait_parked([]).await;
    }

    /// Returns the numbers of the events in a queue, including duplicates.
    async fn read(&self, queue: &str) -> Vec<u64> {
        let mut reader = RabbitReader::new(&self.rabbit, &[queue]).await;
        let number = |text| serde_json::from_str::<Value>(text).unwrap()["n"].as_u64().unwrap();
        reader.read_to_end().await.iter().map(|message| number(message.text())).collect()
    }
}
