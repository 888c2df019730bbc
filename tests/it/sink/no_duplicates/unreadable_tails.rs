//! Tests that the relay sends its events again, and logs why, if it cannot read the end of their
//! partition or must not trust it.

use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use tokio::task::block_in_place;

use super::{Fixture, KAFKA_TIMEOUT, THREE_EVENTS, UNREADABLE_MESSAGE, found_count, numbers_of};
use crate::admin::setup::check;
use crate::support::{Database, PrivateKafka, Relay, Server, wait_until};

on_postgres!(
    without_the_read_acl_events_are_repeated_and_check_names_it,
    an_open_transaction_of_another_producer_leads_to_sending,
    a_partition_with_too_few_replicas_is_not_trusted,
    an_excessive_tail_leads_to_sending,
);

/// The most records that a session reads.
const MAX_TAIL_RECORDS: i64 = 400_000;

async fn without_the_read_acl_events_are_repeated_and_check_names_it(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let mut fixture = Fixture::on_brokers(server, &kafka.brokers()).await;
    let topic = fixture.topics.name("order");
    let allow = |operation: &str| {
        let user = ["--add", "--allow-principal", "User:relay"];
        kafka.acl(&[&user[..], &["--operation", operation, "--topic", &topic]].concat());
    };
    // `Write` implies `Describe`.
    allow("Write");
    fixture.settings = fixture
        .settings
        .with("sinks.events.kafka.brokers", vec![kafka.sasl_brokers()])
        .with("routes.1.topic", topic.as_str());
    for (name, value) in PrivateKafka::sasl_properties() {
        fixture.settings = fixture.settings.with_kafka_property(name, value);
    }
    fixture.deliver_and_crash(&THREE_EVENTS).await;

    let mut relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 1, 2, 3]);
    expect_reason(&fixture, &mut relay, "INFO", "Read").await;
    assert!(relay.terminate().await.success());
    check(&fixture.settings).await.expect_finding_and_get_fix("ok", &[&topic, "--operation Read"]);

    // That ACL is enough. The relay needs none for a consumer group or the topic's settings.
    allow("Read");
    wait_until("a check without the note", async || {
        let report = format!("{:?}", check(&fixture.settings).await);
        (!report.contains("--operation Read")).then_some(())
    })
    .await;
    fixture.deliver_and_crash(&[("c", 4), ("c", 5)]).await;
    let _relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 1, 2, 3, 4, 5]);
}

/// The transaction hides the end of the partition, where a repeat may have been interrupted.
async fn an_open_transaction_of_another_producer_leads_to_sending(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    let transaction = fixture.begin_kafka_transaction();
    fixture.produce_copy(&transaction, &fixture.reader().read_count(1)[0]);

    let mut relay = fixture.restart().await;
    expect_reason(&fixture, &mut relay, "WARN", "transaction").await;

    block_in_place(|| transaction.abort_transaction(KAFKA_TIMEOUT)).unwrap();
    assert_eq!(numbers_of(fixture.reader().read_count(6)), [1, 2, 3, 1, 2, 3]);
}

async fn a_partition_with_too_few_replicas_is_not_trusted(server: Server) {
    let kafka = PrivateKafka::two_brokers_from_pool().await;
    let brokers = kafka.brokers();
    let (first_broker, _) = brokers.split_once(',').unwrap();
    let database = Database::create(server, "tails").await;
    let mut fixture = Fixture::uninitialized(database, first_broker).await;
    // Parking would take the events out of the stream while the partition rejects them.
    fixture.settings = fixture.settings.halting().with_short_waits();
    // The broker that is frozen must be the follower. A new leader would refuse to tell its
    // offsets, which is another reason to discard the tail.
    fixture.topics.create_led_by_first("order").await;
    fixture.topics.configure("order", &[("min.insync.replicas", "2")]).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    fixture.deliver_and_crash(&THREE_EVENTS).await;

    kafka.signal(/* broker */ 1, "STOP");
    kafka.wait_ready(/* broker count */ 1).await;
    let mut relay = Relay::start(&fixture.settings);
    expect_reason(&fixture, &mut relay, "WARN", "replica").await;

    kafka.signal(/* broker */ 1, "CONT");
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 1, 2, 3]);
}

async fn an_excessive_tail_leads_to_sending(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    block_in_place(|| produce_empty_records(&fixture, MAX_TAIL_RECORDS));
    let end = fixture.readable_end().await;
    assert!(end > MAX_TAIL_RECORDS);

    let mut relay = fixture.restart().await;
    expect_reason(&fixture, &mut relay, "WARN", "records").await;
    assert_eq!(fixture.readable_end().await, end + 3);
}

/// Waits until `relay` logs that it has discarded the tail, with a reason that contains `word`.
async fn expect_reason(fixture: &Fixture, relay: &mut Relay, level: &str, word: &str) {
    let line = relay.wait_for_log(&[UNREADABLE_MESSAGE]).await;
    for expected in [level, &fixture.topics.name("order"), "\"partition\":0"] {
        assert!(line.contains(expected), "expected {expected:?} in {line}");
    }
    let (_, reason) = line.split_once("\"reason\":").expect("a reason");
    assert!(reason.contains(word), "expected {word:?} in {line}");
    assert_eq!(found_count(relay).await, 0);
}

fn produce_empty_records(fixture: &Fixture, count: i64) {
    let mut config = fixture.client_config();
    config.set("delivery.report.only.error", "true").set("linger.ms", "100");
    let producer: BaseProducer = config.create().unwrap();
    let topic = fixture.topics.name("order");
    for number in 1..=count {
        producer.send(BaseRecord::<str, str>::to(&topic).partition(0)).unwrap();
        // The producer's queue is too small for all records.
        if number % 50_000 == 0 || number == count {
            producer.flush(KAFKA_TIMEOUT).unwrap();
        }
    }
}
