//! Tests the Kafka sink against brokers that forget a producer, and against services that implement
//! Kafka's protocol differently. A proxy in front of a real broker imitates them.
//!
//! A broker that has forgotten an idempotent producer accepts any sequence number, so a batch can
//! overtake a failed one. A broker judges how long a producer has been idle by the timestamps of
//! its records. An event is *old* if its timestamp could make the broker forget the producer, and
//! the sink must then keep only one batch in flight per partition.
//!
//! The *expiry* is how long a broker remembers an idle producer. The sink reads it from the
//! broker's settings, and sends several batches at once only if it knows and trusts that value.
//!
//! `Fixture::new` takes the topic's partition count and the age of the events. `proxy.faults()`
//! selects the behavior to imitate, and `proxy.produced()` returns statistics of the Produce
//! requests.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgoutbox_config::{KafkaConfig, Secret};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink_kafka::cluster;
use rdkafka::types::RDKafkaErrorCode as Code;
use tokio::time::{Instant, timeout};

use super::broker::{Broker, Topic};
use super::{deduplicated_numbers_by_key, setup};
use crate::sink::driver::SinkDriver;
use crate::support::{KafkaOptions, KafkaProxy, wait_until};

/// This age is well above Kafka's default producer expiry of one day.
const THREE_DAYS: Duration = Duration::from_secs(3 * 24 * 60 * 60);

#[tokio::test(flavor = "multi_thread")]
async fn old_events_stay_in_order_when_the_broker_has_forgotten_their_producer() {
    let fixture = Fixture::new(1, THREE_DAYS).await;
    let mut driver = fixture.start_and_deliver_event_0().await;
    fixture.forget_producer_and_reject_event_1(&mut driver).await;

    driver.push(fixture.events(2..20));
    // A sink that does not wait for the response sends the later events in this time.
    driver.run_for(Duration::from_millis(500)).await;
    fixture.proxy.release_responses();
    driver.run_until_settled().await;

    assert_eq!(fixture.numbers_in_topic(), Vec::from_iter(0..20));
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_brokers_producer_expiry_decides_which_events_are_old() {
    // A record is old after a quarter of the expiry, but after 30 minutes at the latest. With this
    // expiry of 40 minutes, it is old after 10.
    let properties = vec![("producer.id.expiration.ms", "2400000".to_owned())];
    let broker =
        Broker::start_dedicated(&KafkaOptions { properties, ..KafkaOptions::default() }).await;
    let mut fixture = Fixture::with_broker(broker, 1, Duration::ZERO).await;
    let mut driver = fixture.start_and_deliver_event_0().await;

    // Event 2 is sent while event 1 is unanswered, which the sink does only after it has read the
    // broker's expiry.
    fixture.proxy.hold_responses();
    fixture.send(&mut driver, 1..2).await;
    fixture.event_age = Duration::from_secs(20 * 60);
    fixture.send(&mut driver, 2..3).await;

    // Event 2 has an age of 20 minutes, so it is old, and the sink must not send event 3 until
    // event 2 is answered.
    let earlier_requests = fixture.proxy.produced().requests;
    driver.push(fixture.events(3..4));
    driver.run_for(Duration::from_millis(500)).await;
    assert_eq!(fixture.proxy.produced().requests, earlier_requests, "event 3 was sent too early");

    fixture.proxy.release_responses();
    driver.run_until_settled().await;
    assert_eq!(fixture.numbers_in_topic(), Vec::from_iter(0..4));
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recent_events_stay_in_order_when_reading_the_expiry_is_denied() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    fixture.proxy.faults().denies_broker_settings = true;
    fixture.assert_order_survives_a_forgotten_producer().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redpanda_gets_one_batch_at_a_time_and_a_long_request_timeout() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    fixture.proxy.faults().has_redpanda_id = true;
    fixture.assert_order_survives_a_forgotten_producer().await;

    // Redpanda gets a request timeout of 30 s. The sink creates its first producer with a shorter
    // one, before it has recognized Redpanda, so it must have replaced that producer before the
    // first request.
    assert_eq!(fixture.proxy.produced().first_timeout_ms, Some(30_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_expiry_allows_several_batches_when_the_brokers_hide_theirs() {
    let mut fixture = Fixture::new(1, Duration::ZERO).await;
    fixture.proxy.faults().denies_broker_settings = true;
    fixture.configured_expiry = Some(THREE_DAYS);
    let mut driver = fixture.start_and_deliver_event_0().await;

    fixture.proxy.hold_responses();
    fixture.send(&mut driver, 1..2).await;
    fixture.send(&mut driver, 2..3).await;
    fixture.proxy.release_responses();
    driver.run_until_settled().await;

    assert_eq!(fixture.proxy.produced().max_in_flight_per_partition, 2);
    assert_eq!(fixture.numbers_in_topic(), [0, 1, 2]);
    driver.stop().await;
}

/// The broker *evicts* the producer: it forgets it before the expiry. The sink cannot foresee that,
/// so event 2 overtakes the rejected event 1. The sink must then send event 1 and all later events
/// again, so that the key still ends on its newest event.
#[tokio::test(flavor = "multi_thread")]
async fn an_overtaken_event_of_an_evicted_producer_is_redelivered_with_all_later_ones() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    let mut driver = fixture.start_and_deliver_event_0().await;
    fixture.forget_producer_and_reject_event_1(&mut driver).await;

    fixture.send(&mut driver, 2..20).await;
    fixture.proxy.release_responses();
    driver.run_until_settled().await;

    let numbers = fixture.numbers_in_topic();
    assert!(numbers.starts_with(&[0, 2]), "event 2 did not overtake event 1: {numbers:?}");
    assert!(numbers.ends_with(&Vec::from_iter(1..20)), "{numbers:?}");
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_events_are_sent_in_large_batches_with_one_in_flight_per_partition() {
    const PARTITIONS: u32 = 4;
    const EVENTS: u32 = 4_000;
    let fixture = Fixture::new(PARTITIONS, THREE_DAYS).await;
    fixture.proxy.faults().produce_latency = Duration::from_millis(10);
    let config = fixture.config(&[("batch.size", "8192")]);
    let mut driver =
        setup::start_with_config(&config, &[&fixture.topic]).await.expect("the sink starts");

    for number in 0..EVENTS {
        // The pattern of sizes repeats every 397 events. That is no multiple of the partition
        // count, so the large events fall on different partitions in each repetition.
        let size = match number % 397 {
            // This event exceeds `batch.size`.
            100 => 10_000,
            // A batch holds only two of these, and each partition gets three in a row.
            200..212 => 3_000,
            // The other sizes vary between 10 and 209 bytes.
            _ => 10 + number * 37 % 200,
        };
        driver.push([fixture.event(number, size as usize)]);
        // Let the sink send at intervals, so that most events arrive while a batch of their
        // partition is in flight.
        if number.is_multiple_of(250) {
            driver.run_for(Duration::from_millis(5)).await;
        }
    }
    driver.run_until_settled().await;

    let produced = fixture.proxy.produced();
    assert_eq!(produced.max_in_flight_per_partition, 1, "{produced:?}");
    assert!(produced.records >= 10 * produced.batches, "the batches are small: {produced:?}");
    let mut expected = Vec::from_iter(0..EVENTS);
    expected.sort_by_key(|number| number % PARTITIONS);
    assert_eq!(fixture.numbers_in_topic(), expected);
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_returns_no_offsets_gets_each_event_once() {
    for event_age in [Duration::ZERO, THREE_DAYS] {
        let fixture = Fixture::new(1, event_age).await;
        fixture.proxy.faults().hides_offsets = true;
        let mut driver = fixture.start().await;

        for numbers in [0..1, 1..50, 50..51, 51..100] {
            driver.push(fixture.events(numbers));
            // If the sink mistook a missing offset for a failure, it would ask for its events again
            // and again, which the driver counts in `resets`. Give up after a few of
            // those, so that the assertion below fails instead of the test hanging.
            let is_done = |driver: &SinkDriver| driver.unsettled_count() == 0 || driver.resets > 3;
            driver.run_until("the acknowledgements", is_done).await;
        }

        assert_eq!(fixture.numbers_in_topic(), Vec::from_iter(0..100), "age: {event_age:?}");
        assert_eq!(driver.acked.len(), 100);
        driver.stop().await;
    }
}

/// Azure Event Hubs answers like this when its throttling delay exceeds the request's timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_policy_violation_with_a_throttle_time_blocks_no_topic() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    let mut driver = fixture.start_and_deliver_event_0().await;
    fixture.proxy.faults().throttle_time_ms = 1_000;
    fixture.proxy.faults().produce_error = Some(Code::PolicyViolation);

    fixture.send(&mut driver, 1..20).await;
    let topic: &str = &fixture.topic;
    // Give the sink five seconds in which it could wrongly report the topic as blocked. The timeout
    // is the expected outcome.
    let blocked = driver.run_until("a report", |driver| driver.blocked_code(Some(topic)).is_some());
    timeout(Duration::from_secs(5), blocked).await.ok();
    assert_eq!(driver.blocked_code(Some(topic)), None);
    assert!(driver.poison.is_empty(), "{:?}", driver.poison);

    fixture.proxy.faults().produce_error = None;
    let throttling_ended = Instant::now();
    driver.run_until_settled().await;
    let delay = throttling_ended.elapsed();

    assert!(delay < Duration::from_secs(10), "delivery ended after {delay:?}");
    let numbers_by_key = deduplicated_numbers_by_key(fixture.broker.read_keyed(topic));
    assert_eq!(numbers_by_key["k"], Vec::from_iter(0..20));
    driver.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_checked_on_a_service_without_describe_configs() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    fixture.proxy.faults().lacks_describe_configs = true;
    let missing = fixture.broker.unused_topic_name().to_string();
    let names = vec![fixture.topic.to_string(), missing.clone()];

    let config = fixture.config(&[]);
    let found =
        cluster::describe_cluster(&config, "test", names).await.expect("the brokers respond");

    assert_eq!(found.missing, [missing]);
    assert_eq!(found.topics.len(), 1);
    assert!(found.topics[0].settings.is_empty());
    assert!(found.lacks_describe_configs);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_waits_out_the_connection_rate_limit_of_msk() {
    let fixture = Fixture::new(1, Duration::ZERO).await;
    // The first two logins fail with the message of Amazon MSK's connection rate limit.
    fixture.proxy.faults().login_errors = vec!["[446c81dc]: Too many connects"; 2];
    let config = fixture.config(&[
        ("security.protocol", "sasl_plaintext"),
        ("sasl.mechanism", "PLAIN"),
        ("sasl.username", "relay"),
        ("sasl.password", "secret"),
    ]);

    let driver = setup::start_as_probe(&config, &[&fixture.topic]).await.expect("the sink starts");

    assert!(fixture.proxy.faults().login_errors.is_empty());
    driver.stop().await;
}

/// A topic behind a proxy, and numbered events for it.
struct Fixture {
    broker: Broker,
    proxy: KafkaProxy,
    topic: Topic,
    partitions: u32,
    /// How far the events' timestamps are in the past.
    event_age: Duration,
    /// The sink's `producer_expiry`.
    configured_expiry: Option<Duration>,
}

impl Fixture {
    async fn new(partitions: u32, event_age: Duration) -> Self {
        Self::with_broker(Broker::shared(), partitions, event_age).await
    }

    async fn with_broker(broker: Broker, partitions: u32, event_age: Duration) -> Self {
        let topic = broker.create_topic(partitions.try_into().unwrap(), &[]).await;
        let proxy = KafkaProxy::start(&broker.sink_config().brokers[0]).await;
        Self { broker, proxy, topic, partitions, event_age, configured_expiry: None }
    }

    fn config(&self, properties: &[(&str, &str)]) -> KafkaConfig {
        let mut config = self.broker.sink_config();
        config.brokers = vec![self.proxy.address()];
        config.producer_expiry = self.configured_expiry;
        for &(name, value) in properties {
            config.properties.insert(name.to_owned(), Secret::new(value));
        }
        config
    }

    async fn start(&self) -> SinkDriver {
        setup::start_with_config(&self.config(&[]), &[&self.topic]).await.expect("the sink starts")
    }

    /// Starts a sink and delivers one event. A lane sends one event at a time until its first
    /// acknowledgement, and the tests need several in flight.
    async fn start_and_deliver_event_0(&self) -> SinkDriver {
        let mut driver = self.start().await;
        driver.push(self.events(0..1));
        driver.run_until_settled().await;
        driver
    }

    /// Makes the broker forget the producer, and sends event 1, which gets a retriable error that
    /// the proxy holds back.
    ///
    /// Later batches must be able to overtake this one, so it has only one event. With
    /// `merge_requests: false`, librdkafka sends no further batch to a partition that has five or
    /// more unacknowledged records.
    async fn forget_producer_and_reject_event_1(&self, driver: &mut SinkDriver) {
        self.proxy.faults().has_forgotten_producers = true;
        self.proxy.faults().next_produce_error = Some(Code::NotLeaderForPartition);
        self.proxy.hold_responses();
        self.send(driver, 1..2).await;
    }

    /// Runs a sink, and checks that it sends no batch behind one that fails.
    async fn assert_order_survives_a_forgotten_producer(&self) {
        let mut driver = self.start_and_deliver_event_0().await;
        self.forget_producer_and_reject_event_1(&mut driver).await;

        driver.push(self.events(2..20));
        // In this time the sink tries to read the broker's expiry. If it wrongly concluded that
        // several batches in flight are safe, it would send the later events.
        driver.run_for(Duration::from_secs(3)).await;
        self.proxy.release_responses();
        driver.run_until_settled().await;

        assert_eq!(self.numbers_in_topic(), Vec::from_iter(0..20));
        assert_eq!(self.proxy.produced().max_in_flight_per_partition, 1);
        driver.stop().await;
    }

    /// Enqueues events, and runs the driver until the proxy has received another Produce request.
    async fn send(&self, driver: &mut SinkDriver, numbers: Range<u32>) {
        let earlier_requests = self.proxy.produced().requests;
        driver.push(self.events(numbers));
        wait_until("a Produce request", async || {
            driver.run_for(Duration::from_millis(10)).await;
            (self.proxy.produced().requests > earlier_requests).then_some(())
        })
        .await;
    }

    fn events(&self, numbers: Range<u32>) -> Vec<RoutedEvent> {
        let value_bytes = 10;
        numbers.map(|number| self.event(number, value_bytes)).collect()
    }

    /// Builds an event whose value is its number, padded to `size` bytes. Events go to the
    /// partitions in turn.
    fn event(&self, number: u32, size: usize) -> RoutedEvent {
        let timestamp = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() - self.event_age;
        let value = format!("{number:0size$}");
        RoutedEvent {
            timestamp_micros: Some(timestamp.as_micros().try_into().unwrap()),
            partition: Some(number % self.partitions),
            ..setup::event(&self.topic, "k", value.into_bytes())
        }
    }

    /// Returns the number of each record, including duplicates, ordered by partition and offset.
    fn numbers_in_topic(&self) -> Vec<u32> {
        let records = self.broker.read(&self.topic).into_iter();
        records.map(|(_, value)| String::from_utf8(value).unwrap().parse().unwrap()).collect()
    }
}
