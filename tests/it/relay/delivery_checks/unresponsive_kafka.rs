//! Tests that a Kafka connection or replica that silently stops responding causes neither a loss
//! nor a needless redelivery.
//!
//! Each test borrows a Kafka cluster from a pool, for its exclusive use.

use super::leaders::wait_for_more_records;
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, KafkaListener, PrivateKafka, Proxy, Reader, Relay, Server, Settings, Topics,
    wait_until,
};

on_postgres!(a_silently_dropped_connection_is_replaced);
on_postgres!(a_hanging_replica_causes_no_loss_or_redelivery);
on_postgres!(a_hanging_replica_repeats_pipelined_events_only_if_they_lack_an_offset);

/// Values of the sink's `producer_expiry`. The sink allows a partition several batches in flight
/// only if the expiry is long.
const EXPIRY_WITH_PIPELINING: &str = "1d";
const EXPIRY_WITHOUT_PIPELINING: &str = "60s";

/// The proxy acts like a firewall that drops an idle connection without notifying either end.
async fn a_silently_dropped_connection_is_replaced(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let port = |address: String| address.rsplit_once(':').unwrap().1.parse().unwrap();
    // This listener advertises a port other than its own. The proxy listens there, so all of the
    // relay's traffic crosses it.
    let listener = kafka.brokers_of(KafkaListener::Misadvertised);
    let advertised_port = port(kafka.misadvertised_address());
    let broker_port = port(listener);
    let proxy = Proxy::start_at(advertised_port, broker_port).await;

    let database = Database::create(server, "silence").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "silence");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    // The short socket timeout makes librdkafka give up on the silent connection within seconds.
    let settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.brokers", vec![kafka.misadvertised_address()])
        .with_kafka_property("socket.timeout.ms", "4000");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let mut reader = Reader::new(&topics);
    database.insert("order", "1", /* event number */ 1).await;
    reader.read_count(1);
    // The existing connections stay open but carry no more data. New connections work.
    proxy.freeze_existing();
    database.insert("order", "1", 2).await;
    assert_eq!(reader.read_count(2).len(), 2);
    assert_eq!(count_redeliveries(&relay).await, 0.0);
}

/// While an in-sync replica hangs, the leader acknowledges nothing. The relay must wait without
/// replacing its producer.
async fn a_hanging_replica_causes_no_loss_or_redelivery(server: Server) {
    let outcome = deliver_while_a_replica_hangs(server, EXPIRY_WITHOUT_PIPELINING).await;
    assert_eq!(outcome.redeliveries, 0.0, "{:?}", outcome.producer_replacements);
}

/// A batch can time out just before the hanging replica leaves the in-sync replicas, while the next
/// batch succeeds. librdkafka then reports the first batch without an offset, so its delivery is
/// uncertain. Only in this case may the relay replace its producer, and it must then send again.
async fn a_hanging_replica_repeats_pipelined_events_only_if_they_lack_an_offset(server: Server) {
    let outcome = deliver_while_a_replica_hangs(server, EXPIRY_WITH_PIPELINING).await;
    for log_line in &outcome.producer_replacements {
        assert!(log_line.contains("NoOffset"), "{log_line}");
    }
    if outcome.producer_replacements.is_empty() {
        assert_eq!(outcome.redeliveries, 0.0);
    }
}

struct HangOutcome {
    redeliveries: f64,
    /// The log line of each replacement, which gives its reason.
    producer_replacements: Vec<String>,
}

/// Suspends a follower under load, and asserts that every event is delivered in order.
async fn deliver_while_a_replica_hangs(server: Server, producer_expiry: &str) -> HangOutcome {
    let kafka = PrivateKafka::two_brokers_from_pool().await;
    let database = Database::create(server, "hangs").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "hangs");
    let workload = Workload { types: &["order"], ..Workload::endless() };
    // The topic has one partition, which broker 0 leads.
    topics.create_led_by_first("order").await;
    // The relay sets `request.timeout.ms` to a seventh of the socket timeout, here 500 ms. The
    // leader needs longer than that to remove the hanging replica from the in-sync replicas, so
    // librdkafka must retry its requests.
    let settings = Settings::new(&database, &topics)
        .with_kafka_property("socket.timeout.ms", "3500")
        .with("sinks.events.kafka.producer_expiry", producer_expiry);
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let load = workload.start(&database).await;
    let mut records_seen = 0;
    wait_for_more_records(&topics, &mut records_seen);

    // Suspend broker 1, the follower, and wait until the cluster has only one broker.
    kafka.signal(/* broker */ 1, "STOP");
    kafka.wait_ready(/* broker count */ 1).await;
    wait_for_more_records(&topics, &mut records_seen);
    kafka.signal(/* broker */ 1, "CONT");

    let history = load.stop().await;
    judge_topics(&history, read_all_committed(&history, &mut Reader::new(&topics)), &topics)
        .assert_clean();

    let redeliveries = count_redeliveries(&relay).await;
    // To compare this count between two builds, run the test with `--nocapture`, and set `TEST_BIN`
    // to the other binary.
    eprintln!("the relay sent {redeliveries} events again");
    let log = relay.log();
    let replacements = log.lines().filter(|line| line.contains("replacing the producer"));
    HangOutcome { redeliveries, producer_replacements: replacements.map(str::to_owned).collect() }
}

/// Counts the events that the relay has passed to librdkafka again, as it does after replacing a
/// producer. Such a redelivery can cause a duplicate, whereas Kafka deduplicates librdkafka's own
/// retries. The metric calls redelivered events "resent".
async fn count_redeliveries(relay: &Relay) -> f64 {
    let resent = wait_until("the relay's figures", async || {
        relay.metric("pgoutbox_events_resent_total", /* labels */ &[]).await
    });
    resent.await
}
