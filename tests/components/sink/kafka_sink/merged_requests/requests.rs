//! Tests how many Produce requests the Kafka sink sends, and how large they are. The fixture's
//! `fill_connection` holds the broker's responses back until the client may send no further
//! request. The events that are pushed next therefore wait together until `release_responses`.
//!
//! `Partition::create` takes the partition count and the settings of a new topic, and returns its
//! partitions.

use std::collections::BTreeMap;

use pgoutbox_config::Secret;

use super::fixture::{Fixture, Partition, SMALL_EVENT_BYTES};
use crate::sink::kafka_sink::broker::Broker;
use crate::sink::kafka_sink::{deduplicated_numbers_by_key, setup};
use crate::support::{Certificates, KafkaListener, KafkaOptions, wait_until};

/// No merged request may be larger, because Azure Event Hubs accepts little more.
const MAX_REQUEST_BYTES: usize = 1_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn sixty_partitions_need_one_request() {
    assert_eq!(count_requests_for_sixty_partitions(/* merge_requests */ true).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_merging_each_partition_needs_a_request() {
    let requests = count_requests_for_sixty_partitions(/* merge_requests */ false).await;
    assert!(requests >= 60, "{requests}");
}

/// Delivers one event to each partition of two topics, while the broker is slow to respond.
async fn count_requests_for_sixty_partitions(merge_requests: bool) -> usize {
    let mut partitions = Partition::create(&Broker::shared(), 40, &[]).await;
    partitions.extend(Partition::create(&Broker::shared(), 20, &[]).await);
    let mut fixture =
        Fixture::start(&partitions, |config, _| config.merge_requests = merge_requests).await;

    fixture.fill_connection().await;
    fixture.push_to_each(&partitions, SMALL_EVENT_BYTES);
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;

    let requests = fixture.proxy.produced().requests;
    fixture.stop_and_assert_delivered("sixty partitions").await;
    requests
}

/// Without the patch, librdkafka sends no further batch of a partition while five of its events are
/// unanswered. The patch counts unanswered batches instead, so all three batches here are in flight
/// together.
#[tokio::test(flavor = "multi_thread")]
async fn a_busy_partition_has_several_batches_in_flight() {
    const BATCHES: usize = 3;
    const EVENTS_PER_BATCH: usize = 10;
    let partitions = Partition::create(&Broker::shared(), 1, &[]).await;
    // The client lingers, so that events which are pushed together form one batch.
    let mut fixture = Fixture::start(&partitions, |config, _| {
        config.properties.insert("linger.ms".to_owned(), Secret::new("200"));
    })
    .await;

    fixture.proxy.hold_responses();
    for batch in 1..=BATCHES {
        for _ in 0..EVENTS_PER_BATCH {
            fixture.push(&partitions[0], SMALL_EVENT_BYTES);
        }
        wait_until("a batch behind the unanswered ones", async || {
            (fixture.proxy.produced().records >= batch * EVENTS_PER_BATCH).then_some(())
        })
        .await;
    }
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;

    let produced = fixture.proxy.produced();
    assert!(produced.max_in_flight_per_partition >= BATCHES, "{produced:?}");
    assert_eq!(produced.records, BATCHES * EVENTS_PER_BATCH, "a batch was retried: {produced:?}");
    fixture.stop_and_assert_delivered("a busy partition").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_split_into_requests_within_the_size_limit() {
    let partitions = Partition::create(&Broker::shared(), 12, &[]).await;
    // Raise `batch.size`, so that only the patch limits the size of a request.
    let mut fixture = Fixture::start(&partitions, |config, _| {
        config.properties.insert("batch.size".to_owned(), Secret::new("2000000"));
    })
    .await;

    // Each event's value is a quarter of the limit. With their headers, four events exceed it, so a
    // request can carry only three.
    fixture.fill_connection().await;
    fixture.push_to_each(&partitions, MAX_REQUEST_BYTES / 4);
    fixture.proxy.release_responses();
    fixture.driver.run_until_settled().await;

    let produced = fixture.proxy.produced();
    assert!(produced.max_batches_per_request >= 3, "{produced:?}");
    assert!(produced.max_request_bytes <= MAX_REQUEST_BYTES, "{produced:?}");
    fixture.stop_and_assert_delivered("a backlog").await;
}

/// The proxy cannot read TLS, so the broker enforces the limit. It closes the connection on a
/// larger request, and logs that.
#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_large_events_stays_within_the_size_limit_over_tls_and_scram() {
    // Some sums of neighboring sizes are just below the limit, and others just above it.
    const VALUE_BYTES: [usize; 7] = [990_000, 9_000, 499_000, 499_000, 3_000, 333_000, 667_000];
    const EVENTS: usize = 70;
    let certificates =
        Certificates::new(/* CA name */ "pgoutbox tests", /* host */ "127.0.0.1");
    let broker = Broker::start_dedicated(&KafkaOptions {
        tls: Some((&certificates).into()),
        properties: vec![("socket.request.max.bytes", MAX_REQUEST_BYTES.to_string())],
        ..KafkaOptions::default()
    })
    .await;
    let partitions = Partition::create(&broker, 12, &[]).await;
    let topic = &partitions[0].topic;
    let ca_file = certificates.ca_certificate();
    let properties = [
        ("security.protocol", "sasl_ssl"),
        ("ssl.ca.location", ca_file.to_str().unwrap()),
        ("sasl.mechanism", "SCRAM-SHA-512"),
        ("sasl.username", "relay"),
        ("sasl.password", "secret"),
        // A request does not fit into the socket's buffer, so it takes several writes.
        ("socket.send.buffer.bytes", "131072"),
    ];
    let config = broker.sink_config_for_listener(KafkaListener::Scram, &properties);
    let mut driver = setup::start_with_config(&config, &[topic]).await.expect("the sink starts");

    let mut expected: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for number in 0..EVENTS {
        let partition = &partitions[number % partitions.len()];
        expected.entry(partition.key()).or_default().push(number as u64);
        driver.push([partition.event(number as u64, VALUE_BYTES[number % VALUE_BYTES.len()])]);
    }
    driver.run_until_settled().await;
    driver.stop().await;

    let log = broker.log();
    assert!(!log.contains("InvalidReceiveException"), "{log}");
    assert_eq!(deduplicated_numbers_by_key(broker.read_keyed(topic)), expected);
}
