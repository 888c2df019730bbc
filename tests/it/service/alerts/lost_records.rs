//! Tests that the relay reports a topic that has lost records without having to write to it, and
//! reports no other topic.
//!
//! To show that a topic is not reported, a test also recreates the topic `canary`. The relay checks
//! all topics together, so a false report would come no later than that of the canary.

use std::time::Duration;

use rdkafka::admin::AdminOptions;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use serde_json::{Value, json};

use crate::support::{
    Database, PrivateKafka, Relay, Server, Settings, Topics, code_spans, kafka_brokers, wait_until,
};

on_postgres!(
    a_loss_while_the_relay_is_stopped_is_reported_until_the_events_are_resent,
    a_loss_is_reported_although_a_backlog_refills_the_topic,
    a_loss_on_an_idle_partition_is_reported_without_receipts,
    a_standby_that_takes_over_reports_a_loss,
    retention_compaction_and_an_open_transaction_are_no_loss,
    a_move_to_another_cluster_is_no_loss,
    a_check_that_cannot_start_is_logged,
);

const KAFKA_TIMEOUT: Duration = Duration::from_secs(60);

async fn a_loss_while_the_relay_is_stopped_is_reported_until_the_events_are_resent(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order", "canary"]).await;
    let settings = outbox.settings.clone();
    outbox.deliver_and_stop(&settings, &["order", "order", "order", "canary"]).await;
    outbox.recreate("order").await;

    let mut relay = Relay::streaming(&settings).await;
    let status = outbox.expect_only_loss(&mut relay, "order").await;
    let problems = status["problems"].as_array().unwrap();
    let problem = problems.iter().find(|it| it["kind"] == "topic_recreated").unwrap();
    let verify = code_spans(problem["fix"].as_str().unwrap()).remove(0);
    assert!(verify.ends_with(&format!("--topic {}", outbox.topics.name("order"))), "{verify}");

    relay.reload(&settings);
    relay.wait_for_log(&["configuration reloaded"]).await;
    relay.wait_state("streaming").await;
    outbox.expect_only_loss(&mut relay, "order").await;

    // One event is enough to make the higher offsets of the earlier receipts obsolete.
    Relay::run_command_line(&settings, "pgoutbox resend --key 1");
    relay.wait_status("the resent event", |it| it["sinks"][0]["delivered"] == 1).await;
    assert!(relay.terminate().await.success());
    outbox.recreate("canary").await;
    outbox.expect_only_loss(&mut Relay::streaming(&settings).await, "canary").await;
}

async fn a_loss_is_reported_although_a_backlog_refills_the_topic(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order"]).await;
    let settings = outbox.settings.clone();
    outbox.deliver_and_stop(&settings, &["order"]).await;
    outbox.recreate("order").await;
    outbox.insert(&["order"; 5]).await;

    outbox.expect_only_loss(&mut Relay::streaming(&settings).await, "order").await;
}

async fn a_loss_on_an_idle_partition_is_reported_without_receipts(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order", "invoice"]).await;
    let settings = outbox.settings.clone().with("source.postgres.receipts", "off");
    let mut relay =
        outbox.deliver(&settings.with_eager_topic_retirement(), &["order", "invoice"]).await;

    outbox.recreate("order").await;
    outbox.expect_only_loss(&mut relay, "order").await;
}

async fn a_standby_that_takes_over_reports_a_loss(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order", "invoice"]).await;
    let settings = outbox.settings.clone();
    let mut active = outbox.deliver(&settings, &["order", "invoice"]).await;
    let mut standby = Relay::start(&settings.with_free_http_port());
    standby.wait_state("standby").await;

    outbox.recreate("order").await;
    assert!(active.terminate().await.success());
    outbox.insert(&["invoice"]).await;
    outbox.expect_only_loss(&mut standby, "order").await;
}

async fn retention_compaction_and_an_open_transaction_are_no_loss(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let mut outbox = Outbox::new(server, &kafka.brokers(), &["expired", "shared", "canary"]).await;
    let settings = outbox.settings.clone();
    let compaction =
        [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];
    outbox.topics.create("compacted", 1, 1, &compaction).await;
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", kafka.brokers());

    // The transaction begins before the relay's record, and stays open.
    let mut transactional = client.clone();
    transactional.set("transactional.id", outbox.topics.prefix());
    let transactional: BaseProducer =
        transactional.set("transaction.timeout.ms", "600000").create().unwrap();
    transactional.init_transactions(KAFKA_TIMEOUT).unwrap();
    transactional.begin_transaction().unwrap();
    produce(&transactional, &outbox.topics.name("shared"), "other");
    outbox.deliver_and_stop(&settings, &["compacted", "expired", "shared", "canary"]).await;

    let mut everything = TopicPartitionList::new();
    everything.add_partition_offset(&outbox.topics.name("expired"), 0, Offset::End).unwrap();
    outbox.topics.admin().delete_records(&everything, &AdminOptions::new()).await.unwrap();

    // Newer records with the key of the relay's record make the broker remove that one.
    let compacted = outbox.topics.name("compacted");
    let producer: BaseProducer = client.create().unwrap();
    let consumer: BaseConsumer = client.set("group.id", "unused").create().unwrap();
    let mut start = TopicPartitionList::new();
    start.add_partition_offset(&compacted, 0, Offset::Beginning).unwrap();
    wait_until("the compaction", async || {
        produce(&producer, &compacted, "1");
        consumer.assign(&start).unwrap();
        let first = consumer.poll(KAFKA_TIMEOUT)?.ok()?.offset();
        (first > 0).then_some(())
    })
    .await;

    outbox.recreate("canary").await;
    outbox.expect_only_loss(&mut Relay::streaming(&settings).await, "canary").await;
    transactional.abort_transaction(KAFKA_TIMEOUT).unwrap();
}

async fn a_move_to_another_cluster_is_no_loss(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order", "canary"]).await;
    let settings = outbox.settings.clone();
    let former_cluster = PrivateKafka::from_pool().await;
    let former_topics = Topics::named(&former_cluster.brokers(), outbox.topics.prefix());
    former_topics.create("order", 1, 1, &[]).await;
    let former = Settings::new(&outbox.database, &former_topics);
    outbox.deliver_and_stop(&former, &["order"; 3]).await;
    outbox.deliver_and_stop(&settings, &["canary"]).await;

    outbox.recreate("canary").await;
    outbox.expect_only_loss(&mut Relay::streaming(&settings).await, "canary").await;
}

async fn a_check_that_cannot_start_is_logged(server: Server) {
    let mut outbox = Outbox::new(server, &kafka_brokers(), &["order"]).await;
    // Only a consumer needs this to exceed its fetch size.
    let property = "receive.message.max.bytes";
    let settings = outbox.settings.clone().with_kafka_property(property, "100000");

    let mut relay = outbox.deliver(&settings, &["order"]).await;
    relay.wait_for_log(&["the check for lost records cannot start", property]).await;
}

/// An initialized outbox, whose events go to the topic of their aggregate type.
struct Outbox {
    database: Database,
    topics: Topics,
    settings: Settings,
    /// The number of the last event, which is also its key.
    last_event: u32,
}

impl Outbox {
    async fn new(server: Server, brokers: &str, aggregate_types: &[&str]) -> Self {
        let database = Database::create(server, "lost").await;
        database.create_outbox().await;
        let topics = Topics::new(brokers, "lost");
        for name in aggregate_types {
            topics.create(name, 1, 1, &[]).await;
        }
        let settings = Settings::new(&database, &topics).with_short_waits();
        Relay::init(&settings, &database.admin_url());
        Self { database, topics, settings, last_event: 0 }
    }

    /// Inserts one event for each entry.
    async fn insert(&mut self, aggregate_types: &[&str]) {
        for name in aggregate_types {
            self.last_event += 1;
            self.database.insert(name, &self.last_event.to_string(), self.last_event).await;
        }
    }

    /// Starts a relay, and has it deliver one event for each entry.
    async fn deliver(&mut self, settings: &Settings, aggregate_types: &[&str]) -> Relay {
        let mut relay = Relay::streaming(settings).await;
        self.insert(aggregate_types).await;
        let count = aggregate_types.len();
        relay.wait_status("the events", |it| it["sinks"][0]["delivered"] == count).await;
        relay
    }

    async fn deliver_and_stop(&mut self, settings: &Settings, aggregate_types: &[&str]) {
        let mut relay = self.deliver(settings, aggregate_types).await;
        assert!(relay.terminate().await.success());
    }

    async fn recreate(&self, topic: &str) {
        self.topics.delete(topic).await;
        wait_until("the deletion", async || (!self.topics.exists(topic)).then_some(())).await;
        self.topics.create(topic, 1, 1, &[]).await;
    }

    /// Waits until `topic` is reported, asserts that no other is, and returns the status.
    async fn expect_only_loss(&self, relay: &mut Relay, topic: &str) -> Value {
        let has_loss = |status: &Value| status["sinks"][0]["recreated_topics"].is_array();
        let status = relay.wait_status("the report of a loss", has_loss).await;
        assert_eq!(status["sinks"][0]["recreated_topics"], json!([self.topics.name(topic)]));
        status
    }
}

fn produce(producer: &BaseProducer, topic: &str, key: &str) {
    let record = BaseRecord::to(topic).key(key).payload("from another producer");
    producer.send(record).unwrap();
    producer.flush(KAFKA_TIMEOUT).unwrap();
}
