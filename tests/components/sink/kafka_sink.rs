//! Tests the Kafka sink against real brokers. This file covers oversized events and topic creation,
//! and has the helpers that the submodules share.
//!
//! The `setup::start` functions take the topics to check at startup, and return a driver. By
//! default, the driver parks a rejected event and the later events of its key, until the test
//! retries or skips it. `event` takes a topic, a key and a value.
//!
//! `Broker::shared` creates topics automatically, whereas `Broker::private` is a single broker that
//! does not. `create_topic` takes the partition count and the topic's settings, and `read` returns
//! the partition and value of each record.

mod unavailable_broker;
mod broker;
mod idle;
mod setup;
mod login;
mod protocol;
mod reauthentication;
mod merged_requests;
mod sizes;
mod blocked_destinations;
mod tokens;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use broker::{Broker, Topic};
use pgoutbox_config::{CreateTopics, KafkaConfig, Secret};
use pgoutbox_primitives::failure::FailureClass;
use setup::event;

use crate::sink::driver::Policy;

/// A value of this size exceeds the limit of a [`size_limited_topic`].
const OVERSIZED_BYTES: usize = 3_000;

/// Creates a topic that accepts batches of at most 2,000 bytes.
async fn size_limited_topic(broker: &Broker, partitions: i32) -> Topic {
    broker.create_topic(partitions, &[("max.message.bytes", "2000")]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_event_holds_back_the_later_events_of_its_key() {
    let broker = Broker::shared();
    let topic = size_limited_topic(&broker, 1).await;
    let mut driver = setup::start(&broker, &[]).await;

    driver.push([
        event(&topic, "k", b"1".to_vec()),
        event(&topic, "k", vec![b'2'; OVERSIZED_BYTES]),
        event(&topic, "k", b"3".to_vec()),
    ]);
    driver.run_until("the sink's report", |driver| !driver.poison.is_empty()).await;
    assert_eq!(broker.read(&topic), [(0, b"1".to_vec())], "only the first event may have arrived");
    let (id, failure) = driver.poison.pop().expect("no event was rejected");
    // Event 1 is the second, oversized one. Its failure names the topic's limit.
    assert_eq!((id, failure.class()), (1, FailureClass::Poison));
    assert!(failure.to_string().contains("2000"), "{failure}");

    driver.skip_parked(id);
    driver.run_until_settled().await;
    assert_eq!(broker.read(&topic), [(0, b"1".to_vec()), (0, b"3".to_vec())]);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_first_event_of_a_producer_is_reported_as_poison() {
    let broker = Broker::shared();
    let topic = size_limited_topic(&broker, 1).await;
    let mut driver = setup::start(&broker, &[&topic]).await;
    driver
        .push([event(&topic, "k", vec![b'1'; OVERSIZED_BYTES]), event(&topic, "k", b"2".to_vec())]);
    driver.run_until("the sink's report", |driver| !driver.poison.is_empty()).await;
    assert!(broker.read(&topic).is_empty(), "an event has overtaken the oversized one");
    driver.skip_parked(0);
    driver.run_until_settled().await;
    assert_eq!(broker.read(&topic), [(0, b"2".to_vec())]);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_created_while_its_first_events_are_sent() {
    let broker = Broker::shared();
    let topic = broker.unused_topic_name();
    let mut driver = setup::start(&broker, &[]).await;
    driver.push((0..50).map(|number| event(&topic, "k", number.to_string().into_bytes())));
    driver.run_for(Duration::from_millis(300)).await;
    // The shared broker creates topics automatically. It does not matter whether the broker or this
    // call is first.
    broker.create_named_topic(&topic, /* partitions */ 3, /* config */ &[]).await;
    driver.push((50..100).map(|number| event(&topic, "k", number.to_string().into_bytes())));
    driver.run_until_settled().await;
    let values: Vec<Vec<u8>> = broker.read(&topic).into_iter().map(|(_, value)| value).collect();
    let expected: Vec<Vec<u8>> = (0..100).map(|number| number.to_string().into_bytes()).collect();
    assert_eq!(values, expected);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn random_rejections_lose_and_reorder_nothing() {
    let runs: Vec<_> = (0..20).map(|seed| tokio::spawn(run_with_random_rejections(seed))).collect();
    for run in runs {
        run.await.expect("a run has panicked");
    }
}

/// Sends 200 events of nine keys, of which about one in 40 is oversized. With an odd seed the sink
/// compresses, so it cannot predict the final size, and the broker rejects those events instead of
/// the sink.
async fn run_with_random_rejections(seed: u64) {
    let broker = Broker::shared();
    let topic = size_limited_topic(&broker, 3).await;
    let config = if seed.is_multiple_of(2) { broker.sink_config() } else { lz4_config(&broker) };
    let mut driver = setup::start_with_config(&config, &[]).await.expect("the sink starts");
    // This only makes the default explicit. `run_until_settled` does not wait for parked events.
    driver.policy = Policy::Park;

    let mut random = seeded_generator(seed);
    let mut expected: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for number in 0..200 {
        let key = format!("key-{}", random() % 9);
        let is_large = random().is_multiple_of(40);
        // An ordinary event has 20 to 219 bytes, which is well below the topic's limit.
        let size = if is_large { OVERSIZED_BYTES } else { 20 + (random() % 200) as usize };
        let value = [format!("{number}|").as_bytes(), &incompressible_text(size)].concat();
        expected.entry(key.clone()).or_default().push(number);
        driver.push([event(&topic, &key, value)]);
    }
    driver.run_until_settled().await;

    // Each key has arrived in order, up to its first oversized event.
    let mut found = deduplicated_numbers_by_key(broker.read_keyed(&topic));
    for (key, numbers) in &expected {
        let found = found.remove(key).unwrap_or_default();
        assert!(numbers.starts_with(&found), "seed {seed}, {key}: {found:?} of {numbers:?}");
    }

    // With a higher limit, the parked events follow.
    broker.configure_topic(&topic, &[("max.message.bytes", "5000")]).await;
    while driver.parked_count() > 0 {
        driver.end_backoffs();
        driver.retry_parked();
        driver.run_until_settled().await;
    }
    assert_eq!(deduplicated_numbers_by_key(broker.read_keyed(&topic)), expected, "seed {seed}");
    driver.stop().await;
}

fn lz4_config(broker: &Broker) -> KafkaConfig {
    let properties = [("compression.type".to_owned(), Secret::new("lz4"))].into();
    KafkaConfig { properties, ..broker.sink_config() }
}

/// Returns random text that `lz4` cannot compress.
fn incompressible_text(length: usize) -> Vec<u8> {
    let mut random = seeded_generator(length as u64);
    // Each byte is one of the 64 ASCII characters that start at `0`.
    (0..length).map(|_| b'0' + random().to_le_bytes()[0] % 64).collect()
}

/// Takes (key, value) records whose values begin with `<number>|`, and returns each key's numbers
/// in the order of their first occurrence. Duplicates are ignored, because delivery is at least
/// once.
fn deduplicated_numbers_by_key(records: Vec<(String, Vec<u8>)>) -> BTreeMap<String, Vec<u64>> {
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (key, value) in records {
        let text = String::from_utf8(value).expect("text");
        let number = text.split('|').next().and_then(|number| number.parse().ok());
        let number = number.expect("a number");
        let seen = found.entry(key).or_default();
        if !seen.contains(&number) {
            seen.push(number);
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_missing_at_a_probe_or_deleted_while_in_use_is_reported() {
    let broker = Broker::private().await;
    let missing = broker.unused_topic_name();
    let failure =
        setup::start_as_probe(&broker.sink_config(), &[&missing]).await.err().expect("must fail");
    assert_eq!(failure.class(), FailureClass::Fixable);
    assert_eq!(failure.error_code(), Some("UNKNOWN_TOPIC_OR_PART"));
    assert!(failure.known_fix().is_some_and(|fix| fix.contains("kafka-topics.sh")));

    let config_with_creation =
        KafkaConfig { create_topics: Some(CreateTopics::default()), ..broker.sink_config() };
    tokio::join!(
        assert_recovers_from_topic_deletion(&broker, broker.sink_config()),
        assert_recovers_from_topic_deletion(&broker, config_with_creation)
    );
}

/// Deletes a topic that is in use, and checks that the sink reports it as blocked and later
/// resumes. The sink must do so even if it recreates the topic itself, because the new topic needs
/// a fresh producer.
async fn assert_recovers_from_topic_deletion(broker: &Broker, config: KafkaConfig) {
    let topic = broker.create_topic(/* partitions */ 1, /* config */ &[]).await;
    let mut driver = setup::start_with_config(&config, &[&topic]).await.expect("the sink starts");
    driver.push([event(&topic, "k", vec![0])]);
    driver.run_until_settled().await;

    broker.delete_topic(&topic).await;
    driver.push((1..20u8).map(|number| event(&topic, "k", vec![number])));
    driver
        .run_until("the sink's report", |driver| driver.blocked_code(Some(&topic)).is_some())
        .await;

    if config.create_topics.is_none() {
        broker.create_named_topic(&topic, /* partitions */ 1, /* config */ &[]).await;
    }
    driver.run_until_settled().await;
    // Event 0 was deleted with the old topic.
    assert_eq!(deduplicated_first_bytes(broker, &topic), Vec::from_iter(1..20));
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_creation_reports_invalid_settings_and_tolerates_a_race() {
    let broker = Broker::private().await;
    let config_with_creation =
        |create| KafkaConfig { create_topics: Some(create), ..broker.sink_config() };
    // The second setting is deliberately misspelled.
    let settings = [("retention.ms", "1000"), ("retention.mss", "5")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let topic = broker.unused_topic_name();
    let defaults = CreateTopics::default();

    // The single broker cannot hold three replicas, and does not know the misspelled setting.
    for (create, code, fix) in [
        (
            CreateTopics { replication_factor: Some(3), ..defaults.clone() },
            "INVALID_REPLICATION_FACTOR",
            "`replication_factor: 1`",
        ),
        (
            CreateTopics { config: settings, ..defaults.clone() },
            "INVALID_CONFIG",
            "create_topics.config",
        ),
    ] {
        let failure = setup::start_as_probe(&config_with_creation(create), &[&topic])
            .await
            .err()
            .expect("must fail");
        assert_eq!((failure.class(), failure.error_code()), (FailureClass::Fixable, Some(code)));
        assert!(failure.known_fix().is_some_and(|it| it.contains(fix)), "{failure:?}");
        let names_invalid_setting = failure.to_string().contains("`retention.mss: 5`");
        assert_eq!(names_invalid_setting, code == "INVALID_CONFIG", "{failure}");
    }

    // Two sinks create the same topic at the same time.
    let config = config_with_creation(defaults);
    let topics = [&topic];
    let (one, two) = tokio::join!(
        setup::start_with_config(&config, &topics),
        setup::start_with_config(&config, &topics)
    );
    for mut driver in [one.expect("the first"), two.expect("the second")] {
        driver.push([event(&topic, "k", vec![1])]);
        driver.run_until_settled().await;
        driver.stop().await;
    }
    assert_eq!(broker.read(&topic).len(), 2);
}

/// Returns the first byte of each value in the topic, in order and without duplicates.
fn deduplicated_first_bytes(broker: &Broker, topic: &Topic) -> Vec<u8> {
    let mut seen = HashSet::new();
    let bytes = broker.read(topic).into_iter().map(|(_, value)| value[0]);
    bytes.filter(|byte| seen.insert(*byte)).collect()
}

/// Returns a xorshift64 generator, whose sequence depends only on `seed`.
fn seeded_generator(seed: u64) -> impl FnMut() -> u64 {
    // The multiplication spreads small seeds over all bits. The state must not be zero.
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state >> 11
    }
}
