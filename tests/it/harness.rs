//! Tests the test harness itself, where a defect would not make any other test fail.
//!
//! A *private* server is one that a test starts for itself. `database.insert(aggregate_type,
//! aggregate_id, N)` commits event number N, whose payload is `{"n": N}`. The string that is passed
//! when a `Database` or `Topics` is created is only a label in its name.
//!
//! The submodule `rabbit` tests the RabbitMQ helpers, and `failures` tests how the harness handles
//! broken servers and failed tests.

mod rabbit;
mod failures;

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::checker::Workload;
use crate::support::{Database, PrivatePostgres, Proxy, Reader, Server, Topics, kafka_brokers};

on_postgres!(
    the_history_of_a_workload_matches_the_table,
    the_witness_slot_reports_the_end_lsn_of_each_commit,
    a_private_postgres_can_be_restarted_killed_and_failed_over,
);

/// A *workload* runs concurrent writers on the outbox. Its *history* lists the events that they
/// have committed.
async fn the_history_of_a_workload_matches_the_table(server: Server) {
    let database = Database::create(server, "history").await;
    database.create_outbox().await;
    // Run two workloads with different seeds. `big` gives each writer one transaction of 500 rows
    // per aggregate.
    let workload = Workload { transactions: 20, big: 500, ..Workload::default() };
    let mut history = workload.run(&database).await;
    let second_workload = Workload { seed: workload.seed + 100, ..workload };
    history.merge(second_workload.run(&database).await);

    let query = "SELECT id, aggregate_type, aggregate_id, type, payload FROM outbox";
    let rows = database.sql().rows(query).await;
    assert_eq!(rows.len(), history.len());
    for row in rows {
        let columns: [Option<String>; 5] = row.try_into().unwrap();
        let [id, aggregate_type, aggregate_id, event_type, payload] = columns.map(Option::unwrap);
        let event = history.get(&id.parse().unwrap()).expect("a committed event");
        assert_eq!(event.payload, payload);
        assert_eq!(
            (&event.aggregate_type, &event.aggregate_id, &event.event_type),
            (&aggregate_type, &aggregate_id, &event_type)
        );
    }
    // The default workload rolls back some of its transactions, so the comparison has covered that
    // case too.
    assert!(history.rolled_back_count() > 0);
    // The writers number each aggregate's events from 1, and keep its last number in
    // `checker_counter.n`. A rollback also undoes the increment, so the counters add up to the
    // number of committed events.
    let counters = "SELECT sum(n) FROM checker_counter";
    assert_eq!(database.sql().value(counters).await.unwrap(), history.len().to_string());
}

/// The witness is a second logical slot, from which tests read LSNs independently of the relay.
async fn the_witness_slot_reports_the_end_lsn_of_each_commit(server: Server) {
    let database = Database::create(server, "witness").await;
    database.create_outbox().await;
    database.create_witness_slot().await;
    let before = database.wal_end().await;
    database.insert("order", "a", 1).await;
    let between = database.wal_end().await;
    database.insert("order", "a", 2).await;
    let ends = database.commit_end_lsns().await;
    assert_eq!(ends.len(), 2);
    assert!(before < ends[0] && ends[0] <= between && between < ends[1], "{ends:?}");
    assert!(ends[1] <= database.wal_end().await);
}

async fn a_private_postgres_can_be_restarted_killed_and_failed_over(server: Server) {
    let mut primary = PrivatePostgres::start(server, &[("wal_sender_timeout", "2s")]).await;
    let mut database = Database::create_on(&primary.cluster(), "private").await;
    database.create_outbox().await;
    let timeout = database.sql().value("SHOW wal_sender_timeout").await;
    assert_eq!(timeout.as_deref(), Some("2s"));

    assert!(primary.stop("fast").has_stopped);
    primary.start_again().await;
    database.reconnect().await;
    database.insert("order", "a", 1).await;
    primary.kill();
    primary.start_again().await;
    database.reconnect().await;
    let count = database.sql().value("SELECT count(*) FROM outbox").await;
    assert_eq!(count.as_deref(), Some("1"));

    let standby = primary.start_standby(/* settings */ &[]).await;
    primary.kill();
    standby.promote().await;
    let promoted = standby.cluster().connect(database.name()).await;
    // A write succeeds only if the promotion has finished.
    promoted.run("DELETE FROM outbox").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kafka_reader_distinguishes_null_from_empty() {
    let topics = Topics::new(&kafka_brokers(), "reader");
    // The arguments are the topic's suffix, partition count, replication factor and settings.
    topics.create("order", 2, 1, &[]).await;
    let mut reader = Reader::new(&topics);
    assert!(reader.read_to_end().is_empty());

    produce(&topics, "order", 0, &[(None, Some("a")), (Some(""), None), (Some("k"), Some(""))]);
    // The reader must also discover a topic that is created after its start.
    topics.create("payment", 1, 1, &[]).await;
    produce(&topics, "payment", 0, &[(Some("k"), Some("b"))]);
    let records = reader.read_count(4);
    let bytes = |text: &str| Some(text.as_bytes().to_vec());
    let mut seen: Vec<_> =
        records.iter().map(|record| (record.key.clone(), record.value.clone())).collect();
    seen.sort();
    let expected =
        [(None, bytes("a")), (bytes(""), None), (bytes("k"), bytes("")), (bytes("k"), bytes("b"))];
    assert_eq!(seen, expected);
    assert_eq!(reader.read_to_end().len(), 4);
    // This tests `delete`, which returns only once the broker reports the topic as unknown.
    topics.delete("order").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_proxy_holds_bytes_and_a_cut_one_closes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::start(listener.local_addr().unwrap().port()).await;
    let mut client = TcpStream::connect(("127.0.0.1", proxy.port())).await.unwrap();
    let (mut server, _) = listener.accept().await.unwrap();

    client.write_all(b"a").await.unwrap();
    assert_eq!(server.read_u8().await.unwrap(), b'a');
    proxy.freeze();
    client.write_all(b"b").await.unwrap();
    assert!(timeout(Duration::from_millis(200), server.read_u8()).await.is_err());
    proxy.resume();
    assert_eq!(server.read_u8().await.unwrap(), b'b');

    proxy.cut();
    // Both sides see the end of the stream or a reset.
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
    assert_eq!(server.read(&mut [0]).await.unwrap_or(0), 0);
}

/// The key and value of a record. `None` is null.
type KeyAndValue<'a> = (Option<&'a str>, Option<&'a str>);

fn produce(topics: &Topics, topic_suffix: &str, partition: i32, pairs: &[KeyAndValue<'_>]) {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", topics.brokers()).create().unwrap();
    let topic = topics.name(topic_suffix);
    for (key, value) in pairs {
        let mut record = BaseRecord::<str, str>::to(&topic).partition(partition);
        record.key = *key;
        record.payload = *value;
        producer.send(record).unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
}
