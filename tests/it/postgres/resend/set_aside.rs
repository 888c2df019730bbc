//! Tests that a resend leaves out the events that are skipped or dead, and that its plan counts
//! them.

use super::selection::resent_numbers;
use super::{Fixture, assert_resend_exits};
use crate::support::{
    Reader, Relay, Server, Settings, list_parked, run_parked_ok, skip_parked, wait_until,
};

on_postgres!(
    a_resend_leaves_out_a_skipped_event,
    a_skip_outlasts_a_lower_precision_of_the_creation_time,
    a_resend_leaves_out_an_erased_event,
    a_resend_leaves_out_a_dead_event,
    a_new_row_with_the_id_of_a_skipped_event_is_resent,
    a_new_row_with_an_erased_id_and_no_creation_time_is_resent,
);

async fn a_resend_leaves_out_a_skipped_event(server: Server) {
    let fixture = Fixture::new(server, "skipped").await;
    let (_relay, mut reader) = deliver_around_a_skipped_event(&fixture).await;

    let plan = ["3 events of 1 key", "2 events to", "1 event that an operator has skipped"];
    assert_resend_exits(&fixture.settings, "--key a", 0, &plan);
    assert_eq!(resent_numbers(&mut reader, &fixture.topics.name("order")), [1, 3]);
    assert_eq!(fixture.database.parked_numbers("skipped").await, [2]);

    let only_skipped = format!("--id {} --only", fixture.database.event_id(2).await);
    let refusal = ["no selected event can be resent", "--id ID --skipped"];
    assert_resend_exits(&fixture.settings, &only_skipped, 1, &refusal);
}

async fn a_skip_outlasts_a_lower_precision_of_the_creation_time(server: Server) {
    let fixture = Fixture::new(server, "rounded").await;
    let (_relay, _reader) = deliver_around_a_skipped_event(&fixture).await;
    fixture.database.sql().run("ALTER TABLE outbox ALTER created_at TYPE timestamptz(1)").await;

    let plan = ["2 events to", "1 event that an operator has skipped"];
    assert_resend_exits(&fixture.settings, "--key a --dry-run", 0, &plan);
}

async fn a_resend_leaves_out_an_erased_event(server: Server) {
    let fixture = Fixture::new(server, "erased").await;
    let (_relay, mut reader) = deliver_around_a_skipped_event(&fixture).await;
    run_parked_ok(&fixture.settings, &["erase", "--key", "a", "--reason", "a test"]);

    let plan = ["2 events to", "1 event that an operator has skipped"];
    assert_resend_exits(&fixture.settings, "--key a", 0, &plan);
    assert_eq!(resent_numbers(&mut reader, &fixture.topics.name("order")), [1, 3]);
}

async fn a_resend_leaves_out_a_dead_event(server: Server) {
    let mut fixture = Fixture::new(server, "dead").await;
    fixture.settings = fixture.settings.clone().with("routes.0.refused", "dead_letter");
    let _relay = Relay::streaming(&fixture.settings).await;
    write_with_a_rejected_event(&fixture).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(2);
    wait_until("the dead event", async || {
        (fixture.database.parked_numbers("dead").await == [2]).then_some(())
    })
    .await;
    fixture.topics.configure("order", &[]).await;

    assert_resend_exits(&fixture.settings, "--all", 0, &["2 events to", "1 event stored as dead"]);
    assert_eq!(resent_numbers(&mut reader, &fixture.topics.name("order")), [1, 3]);
}

async fn a_new_row_with_the_id_of_a_skipped_event_is_resent(server: Server) {
    let fixture = Fixture::new(server, "reused").await;
    let (_relay, mut reader) = deliver_around_a_skipped_event(&fixture).await;
    let id = fixture.database.event_id(2).await;
    let reuse_id = format!(
        "DELETE FROM outbox WHERE id = '{id}';
         INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         VALUES ('{id}', 'order', 'a', 'happened', jsonb_build_object('n', 4))"
    );
    fixture.database.sql().run(&reuse_id).await;
    reader.read_count(3);

    assert_resend_exits(&fixture.settings, "--all --strict", 0, &["3 events to"]);
    assert_eq!(resent_numbers(&mut reader, &fixture.topics.name("order")), [1, 3, 4]);
}

async fn a_new_row_with_an_erased_id_and_no_creation_time_is_resent(server: Server) {
    let mut fixture = Fixture::new(server, "timeless").await;
    // The fixture's own routes take their timestamps from the creation time.
    fixture.settings = Settings::new(&fixture.database, &fixture.topics);
    let sql = fixture.database.sql();
    sql.run("ALTER TABLE outbox DROP created_at").await;
    let (_relay, mut reader) = deliver_around_a_skipped_event(&fixture).await;
    let id = fixture.database.event_id(2).await;
    sql.run(&format!("DELETE FROM outbox WHERE id = '{id}'")).await;
    run_parked_ok(&fixture.settings, &["erase", "--key", "a", "--reason", "a test"]);
    sql.run(&format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         VALUES ('{id}', 'order', 'a', 'happened', jsonb_build_object('n', 4))"
    ))
    .await;
    reader.read_count(3);

    assert_resend_exits(&fixture.settings, "--all --strict", 0, &["3 events to"]);
    assert_eq!(resent_numbers(&mut reader, &fixture.topics.name("order")), [1, 3, 4]);
}

/// Delivers events 1 and 3 of one key, and skips event 2. The topic would accept it afterwards.
async fn deliver_around_a_skipped_event(fixture: &Fixture) -> (Relay, Reader) {
    let relay = Relay::streaming(&fixture.settings).await;
    write_with_a_rejected_event(fixture).await;
    let id = fixture.database.event_id(2).await;
    wait_until("the rejected event", async || {
        let parked = list_parked(&fixture.settings, &[]);
        parked.iter().any(|event| event["id"] == id.as_str()).then_some(())
    })
    .await;
    skip_parked(&fixture.settings, &[&id]);
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(2);
    fixture.topics.configure("order", &[]).await;
    (relay, reader)
}

/// Writes three events of the key `a`. The topic rejects event 2 as too large.
async fn write_with_a_rejected_event(fixture: &Fixture) {
    fixture.topics.configure("order", &[("max.message.bytes", "2000")]).await;
    fixture.insert_events("order", "a", 1..=1).await;
    let insert_large = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
        VALUES ('order', 'a', 'happened', jsonb_build_object('n', 2, 'p', repeat('p', 3000)))";
    fixture.database.sql().run(insert_large).await;
    fixture.insert_events("order", "a", 3..=3).await;
}
