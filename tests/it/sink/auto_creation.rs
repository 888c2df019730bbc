//! Tests that the relay creates missing Kafka topics and RabbitMQ exchanges and queues, if it is
//! configured to.
//!
//! The Kafka sink is named `events`, and the RabbitMQ sink `tasks`.
//!
//! `topics.name` adds the test's unique prefix to a topic name. Unless a test sets `routes`, an
//! event's aggregate type selects its topic. The string `created` is only a label in the names of
//! the test's database and broker objects.

use serde_json::json;

use crate::admin::setup::check;
use crate::support::{
    Database, KafkaOptions, PrivateKafka, Rabbit, RabbitReader, RabbitVersion, Reader, Relay,
    Server, Settings, Topics, kafka_brokers, wait_until,
};

on_postgres!(
    missing_topics_are_created_before_their_first_event,
    a_missing_create_permission_halts_the_relay_until_it_is_granted,
    a_topic_gets_three_replicas_even_while_only_one_broker_is_running,
    a_topic_gets_one_replica_on_a_single_broker_with_kafkas_defaults,
);
on_rabbitmq!(missing_exchanges_and_queues_are_created_before_their_first_event);

/// The shared broker can create topics automatically, but gives them six partitions. A topic with
/// the configured two partitions was therefore created by the relay.
async fn missing_topics_are_created_before_their_first_event(server: Server) {
    let database = Database::create(server, "created").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "created");
    let orders = topics.name("orders");
    // The retention is an arbitrary value that the output of `check` must repeat.
    let create = json!({"partitions": 2, "config": {"retention.ms": "864000001"}});
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "topic": orders},
        {"topic": topics.name("${aggregate_type}")},
    ]);
    let settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.create_topics", create)
        .with("routes", routes);
    Relay::init(&settings, &database.admin_url());

    // `check` announces the topic, but must not create it.
    let announcement = "`run` creates it with 2 partitions, 1 replica, `retention.ms=864000001`";
    check(&settings).await.expect_finding_and_get_fix("ok", &[&orders, announcement]);
    assert!(!topics.exists("orders"), "`check` has created the topic");

    // A topic with a fixed name is created at startup, and one from a template when its first event
    // arrives.
    let _relay = Relay::streaming(&settings).await;
    wait_until("the topic, before there is an event", async || {
        topics.exists("orders").then_some(())
    })
    .await;
    assert_eq!(topics.partitions("orders"), 2);
    database.insert("payment", "1", 1).await;
    Reader::new(&topics).read_count(1);
    assert_eq!(topics.partitions("payment"), 2);
}

async fn a_missing_create_permission_halts_the_relay_until_it_is_granted(server: Server) {
    let database = Database::create(server, "created").await;
    database.create_outbox().await;
    // This broker enforces ACLs on the user `relay`, as whom the relay logs in with SASL below.
    let kafka = PrivateKafka::from_pool().await;
    let topics = Topics::new(&kafka.brokers(), "created");
    let allow = |operations: &[&str]| {
        let principal = ["--add", "--allow-principal", "User:relay"];
        let resource = ["--topic", topics.prefix(), "--resource-pattern-type", "prefixed"];
        kafka.acl(&[&principal, operations, &resource].concat());
    };
    allow(&["--operation", "Write", "--operation", "Describe"]);
    // With `halting`, a rejected event halts the relay instead of being parked.
    let mut settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.brokers", json!([kafka.sasl_brokers()]))
        .with("sinks.events.kafka.create_topics", json!({}))
        .halting();
    for (name, value) in PrivateKafka::sasl_properties() {
        settings = settings.with_kafka_property(name, value);
    }
    Relay::init(&settings, &database.admin_url());

    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "1", 1).await;
    let suggested_acl = format!("--operation Create --topic {}", topics.name("order"));
    relay.wait_for_log(&["cannot be created: not authorized", &suggested_acl]).await;
    relay.wait_state("halted").await;

    // With the permission, the event arrives and the relay resumes without a restart.
    allow(&["--operation", "Create"]);
    Reader::new(&topics).read_count(1);
    relay.wait_state("streaming").await;
}

/// Starts brokers with Kafka's own defaults: one replica for a new topic, and three for the offsets
/// topic.
async fn start_with_default_replication(broker_count: usize) -> PrivateKafka {
    let properties = vec![("offsets.topic.replication.factor", "3".to_owned())];
    let options = KafkaOptions { more_brokers: broker_count - 1, properties, ..Default::default() };
    PrivateKafka::start(&options).await
}

/// Sets up a relay that creates the topic `order` with `create_topics: {}`.
async fn init_with_creation(database: &Database, topics: &Topics) -> Settings {
    database.create_outbox().await;
    let settings = Settings::new(database, topics)
        .with("sinks.events.kafka.create_topics", json!({}))
        .with("routes", json!([{"topic": topics.name("order")}]));
    Relay::init(&settings, &database.admin_url());
    settings
}

/// The cluster has no topics yet, so its metadata looks like that of a single broker.
async fn a_topic_gets_three_replicas_even_while_only_one_broker_is_running(server: Server) {
    let mut kafka = start_with_default_replication(3).await;
    kafka.kill(1);
    kafka.kill(2);
    kafka.wait_ready(1).await;
    let brokers = kafka.brokers();
    let topics = Topics::new(brokers.split(',').next().unwrap(), "created");
    let database = Database::create(server, "created").await;
    let settings = init_with_creation(&database, &topics).await;
    let report = check(&settings).await;

    let _relay = Relay::start(&settings);
    wait_until("the topic", async || topics.exists("order").then_some(())).await;
    assert_eq!(topics.replicas("order"), 3);
    assert_eq!(topics.own_setting("order", "min.insync.replicas").await.as_deref(), Some("2"));
    report.expect_finding_and_get_fix("ok", &["`run` creates it with 3 replicas"]);
}

async fn a_topic_gets_one_replica_on_a_single_broker_with_kafkas_defaults(server: Server) {
    let kafka = start_with_default_replication(1).await;
    let topics = Topics::new(&kafka.brokers(), "created");
    let database = Database::create(server, "created").await;
    let settings = init_with_creation(&database, &topics).await;
    check(&settings).await.expect_finding_and_get_fix("ok", &["`run` creates it with 1 replica"]);

    let _relay = Relay::streaming(&settings).await;
    database.insert("order", "1", 1).await;
    Reader::new(&topics).read_count(1);
    assert_eq!(topics.replicas("order"), 1);
}

async fn missing_exchanges_and_queues_are_created_before_their_first_event(version: RabbitVersion) {
    let database = Database::create(version.postgres(), "created").await;
    database.create_outbox().await;
    let rabbit = Rabbit::create(version, "created");
    let routes = json!([
        {"match": {"aggregate_type": "order"}, "exchange": "orders", "routing_key": "a.b"},
        {"match": {"aggregate_type": "payment"}, "exchange": "", "routing_key": "payments"},
        {"exchange": "${aggregate_type}", "routing_key": "a.b"},
    ]);
    let settings = Settings::rabbit(&database, &rabbit)
        // Each exchange gets a queue named `EXCHANGE.all`, with the binding key `a.*`. For the
        // default exchange `""`, the relay creates the queue that the routing key names.
        .with("sinks.tasks.rabbitmq.create", json!({"queues": {"${exchange}.all": "a.*"}}))
        .with("routes", routes);
    Relay::init(&settings, &database.admin_url());

    // At first, the relay's RabbitMQ user has no permission to create anything.
    let mut relay = Relay::streaming(&settings).await;
    let fix = "rabbitmqctl set_permissions";
    relay
        .wait_for_log(&["WARN", "lacks permission to create or bind exchange `orders`", fix])
        .await;

    // Grant the permission. `check` must still find the objects missing, because the relay retries
    // their creation only before the first message to an exchange.
    rabbit.allow_everything();
    let checked = check(&settings).await;
    for missing in
        ["exchange `orders` (topic)", "queue `orders.all` (quorum)", "queue `payments` (quorum)"]
    {
        checked
            .expect_finding_and_get_fix("ok", &[missing, "does not exist yet: `run` creates it"]);
    }

    for (n, aggregate_type) in (0..).zip(["order", "payment", "shipment", "shipment"]) {
        database.insert(aggregate_type, "1", n).await;
    }
    database.wait_confirmed(database.wal_end().await).await;
    let queues = ["orders.all", "payments", "shipment.all"];
    let mut reader = RabbitReader::new(&rabbit, &queues).await;
    assert_eq!(reader.read_to_end().await.len(), 4);
}
