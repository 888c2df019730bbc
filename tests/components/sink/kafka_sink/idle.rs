//! Tests the Kafka sink while it, or one of its topics, gets no events. Each event's value is one
//! byte, its number.

use std::time::Duration;

use pgoutbox_config::{CreateTopics, KafkaConfig, Secret};

use super::broker::Broker;
use super::deduplicated_first_bytes;
use super::setup::{self, event};
use crate::common::proxy::Proxy;
use crate::support::{Topics, kafka_brokers, wait_until};

/// The sink gets no events and knows no topic, like that of a standby instance.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_topics_reconnects_after_an_outage() {
    let port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
    let mut proxy = Proxy::start_for_broker(port).await;
    let brokers = vec![format!("127.0.0.1:{}", proxy.port())];
    let config = KafkaConfig { brokers, ..Broker::shared().sink_config() };
    let standby = setup::start_with_config(&config, &[]).await.expect("the sink starts");

    proxy.close().await;
    wait_until("the disconnection", async || (!standby.is_connected()).then_some(())).await;
    proxy.listen().await;
    wait_until("the reconnection", async || standby.is_connected().then_some(())).await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_an_idle_connection_is_no_outage_and_repeats_no_event() {
    let broker = Broker::shared();
    let topic = broker.create_topic(1, &[]).await;
    let properties = [("connections.max.idle.ms".to_owned(), Secret::new("1000"))].into();
    let config = KafkaConfig { properties, ..broker.sink_config() };
    let mut driver = setup::start_with_config(&config, &[&topic]).await.expect("the sink starts");
    driver.push([event(&topic, "k", vec![0])]);
    driver.run_until_settled().await;
    let resets = driver.resets;

    // librdkafka looks for idle connections once a second.
    driver.run_for(Duration::from_secs(3)).await;
    assert!(driver.is_connected());
    assert_eq!(driver.blocked_code(None), None);

    driver.push([event(&topic, "k", vec![1])]);
    driver.run_until_settled().await;
    assert_eq!(driver.resets, resets, "the producer must be the same");
    assert_eq!(broker.read(&topic), [(0, vec![0]), (0, vec![1])]);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_idle_topic_is_created_only_for_its_next_event() {
    tokio::join!(delete_idle_topic(None), delete_idle_topic(Some(CreateTopics::default())));
}

/// Deletes an idle topic, and checks that only its next event recreates it. Without
/// `create_topics`, the broker creates it.
async fn delete_idle_topic(create_topics: Option<CreateTopics>) {
    let broker = Broker::shared();
    // The test does not create the topic, so that it gets the broker's default number of partitions
    // both times.
    let topic = broker.unused_topic_name();
    let properties = [("topic.metadata.refresh.interval.ms".to_owned(), Secret::new("200"))].into();
    let config = KafkaConfig { properties, create_topics, ..broker.sink_config() };
    let topics = Topics::named(&kafka_brokers(), &topic);
    let mut driver = setup::start_with_config(&config, &[]).await.expect("the sink starts");
    driver.push([event(&topic, "k", vec![0])]);
    driver.run_until_settled().await;

    // When the sink notices the deletion, it replaces its producer with one that does not know the
    // topic. The driver counts such replacements in `resets`.
    let resets = driver.resets;
    broker.delete_topic(&topic).await;
    driver.run_until("a producer without the topic", |driver| driver.resets > resets).await;
    // This is long enough for five metadata refreshes, none of which may recreate the topic.
    driver.run_for(Duration::from_secs(1)).await;
    // `Topics` addresses a topic by a prefix and a suffix, and here the prefix is the whole name.
    let no_suffix = "";
    assert!(!topics.exists(no_suffix));
    // No event is waiting for the missing topic, so the sink must not report it as blocked.
    assert_eq!(driver.blocked_code(Some(&topic)), None);

    driver.push((1..20).map(|number| event(&topic, "k", vec![number])));
    driver.run_until_settled().await;
    // Event 0 was deleted with the old topic.
    assert_eq!(deduplicated_first_bytes(&broker, &topic), Vec::from_iter(1..20));
    driver.stop().await;
}
