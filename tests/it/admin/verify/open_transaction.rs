//! Tests `verify` on a topic in which another producer's open transaction hides the later records
//! from a consumer with `read_committed`.

use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::util::Timeout;
use tokio::task::block_in_place;

use super::history::History;
use super::record_all_rows_as_processed;
use crate::support::{Relay, Server, Topics};

on_postgres!(events_behind_an_open_transaction_are_not_missing);

async fn events_behind_an_open_transaction_are_not_missing(server: Server) {
    let history = History::new(server, &["order"]).await;
    let settings = history.route_to("order");
    history.init(&settings);
    history.write_and_relay(&settings, 1..=2).await;
    let producer = block_in_place(|| open_transaction(&history.topics, "order"));
    history.write_and_relay(&settings, 3..=5).await;
    record_all_rows_as_processed(&history.database).await;

    // The events 3 to 5 cannot be read yet, so `verify` must say why instead of judging them.
    let output = block_in_place(|| Relay::command(&settings, "verify", &[]));
    let has_passed = output.status.success();
    let text = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap()).concat();
    assert!(!has_passed, "{text}");
    assert!(text.contains("another producer has an open transaction"), "{text}");
    assert!(!text.contains("missing"), "{text}");

    block_in_place(|| producer.abort_transaction(Timeout::Never)).unwrap();
    let (report, text) = history.assert_verify_passes(&settings).await;
    assert_eq!(report["events"], 5, "{text}");
}

/// Returns a producer that has written one record to this topic, in a transaction that stays open.
fn open_transaction(topics: &Topics, topic_suffix: &str) -> BaseProducer {
    let topic = topics.name(topic_suffix);
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", topics.brokers())
        .set("transactional.id", &topic)
        // The broker aborts the transaction after this time, which is the longest that it allows.
        .set("transaction.timeout.ms", "900000")
        .create()
        .unwrap();
    producer.init_transactions(Timeout::Never).unwrap();
    producer.begin_transaction().unwrap();
    producer.send(BaseRecord::to(&topic).key("other").payload("uncommitted")).unwrap();
    producer.flush(Timeout::Never).unwrap();
    producer
}
