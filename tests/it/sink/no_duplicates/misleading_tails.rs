//! Tests that the relay sends an event although its partition has a record with the same bytes, if
//! leaving it out would lose it, or leave its key on an old event.

use rdkafka::producer::{BaseProducer, Producer as _};
use tokio::task::block_in_place;

use super::{Fixture, KAFKA_TIMEOUT, numbers_of, wait_for_deliveries};
use crate::support::{Reader, Relay, Server, wait_until};

on_postgres!(
    a_key_whose_repeat_was_interrupted_ends_on_its_newest_event,
    a_copy_in_an_aborted_transaction_does_not_count,
    every_one_of_many_identical_rows_arrives,
);

/// The key `a` has the records 1, 2, 1, and the next session starts at event 2.
async fn a_key_whose_repeat_was_interrupted_ends_on_its_newest_event(server: Server) {
    let fixture = Fixture::new(server).await;
    let mut relay = Relay::streaming(&fixture.blocked_settings()).await;
    fixture.insert(&[("a", 1)]).await;
    fixture.wait_all_confirmed().await;
    fixture.insert_blockers().await;
    fixture.insert(&[("a", 2), ("b", 3)]).await;
    wait_for_deliveries(&relay, 3).await;
    relay.kill();

    let producer: BaseProducer = fixture.client_config().create().unwrap();
    fixture.produce_copy(&producer, &fixture.reader().read_count(1)[0]);

    // Event 2 is sent again. Event 3 is not, because its key has no repeat.
    let _relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 1, 2]);
}

async fn a_copy_in_an_aborted_transaction_does_not_count(server: Server) {
    let mut fixture = Fixture::new(server).await;
    // The first relay writes to another topic, from which the test takes the exact records.
    let settings = fixture.settings.clone();
    fixture.topics.create("draft", /* partitions */ 1, /* replicas */ 1, &[]).await;
    fixture.settings = settings.clone().with("routes.1.topic", fixture.topics.name("draft"));
    fixture.deliver_and_crash(&[("a", 1), ("b", 2)]).await;
    let drafts = Reader::new(&fixture.topics).read_count(2).to_vec();

    // The relay finds the ordinary copy of event 1, which proves that the copies are exact.
    let producer: BaseProducer = fixture.client_config().create().unwrap();
    fixture.produce_copy(&producer, &drafts[0]);
    let transaction = fixture.begin_kafka_transaction();
    fixture.produce_copy(&transaction, &drafts[1]);
    block_in_place(|| transaction.abort_transaction(KAFKA_TIMEOUT)).unwrap();
    wait_until("the abort marker", async || (fixture.readable_end().await == 3).then_some(()))
        .await;

    fixture.settings = settings;
    let _relay = fixture.restart().await;
    assert_eq!(fixture.readable_end().await, 4, "exactly one event must be sent");
    assert_eq!(numbers_of(fixture.reader().read_count(2)), [1, 2]);
}

/// The rows have the same ID, key, payload and commit time, so one record matches all of them.
async fn every_one_of_many_identical_rows_arrives(server: Server) {
    const ROWS: usize = 3000;
    let fixture = Fixture::new(server).await;
    fixture.database.sql().run("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey").await;
    let mut relay = Relay::streaming(&fixture.settings.clone().with("max_rate", 20)).await;
    let insert = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         SELECT md5('same')::uuid, 'order', 'a', 'happened', jsonb_build_object('n', 1)
         FROM generate_series(1, {ROWS})"
    );
    fixture.database.sql().run(&insert).await;
    wait_for_deliveries(&relay, 20).await;
    relay.kill();
    assert!(fixture.numbers().len() < ROWS, "the crash came after the transaction");

    let _relay = fixture.restart().await;
    let records = fixture.numbers().len();
    assert!(records >= ROWS, "only {records} of {ROWS} rows have arrived");
}
