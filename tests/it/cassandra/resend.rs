//! Tests `pgoutbox resend` on the Cassandra backend.
//!
//! `resent_numbers` returns the event numbers of the records that have the header
//! `pgoutbox-resent`.

use super::fixture::{
    Fixture, assert_contains_all, assert_fails_with, event_number_of, run_successfully,
};
use crate::support::{OutboxRow, Relay};

#[tokio::test(flavor = "multi_thread")]
async fn a_period_is_resent_with_the_later_rows_of_its_keys() {
    let mut fixture = Fixture::without_group().await;
    for (n, key, age_minutes) in [(1, 0, 50), (2, 1, 30), (3, 0, 25), (4, 2, 10), (5, 1, 5)] {
        fixture.keyspace.insert(OutboxRow::aged(n, key, age_minutes * 60)).await;
    }
    run_successfully(&fixture.settings, "init");
    // Event 6, of key 3, gets the current time.
    let last = fixture.insert(6, 3).await;
    // The `clean` below deletes a row only after the last sweep of its minute, so schedule a single
    // sweep after one second.
    fixture.settings =
        fixture.settings_with_source_option("lease", "60s").with("source.cassandra.sweeps", "1s");
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered(&[1, 2, 3, 4, 5, 6]);

    // A row can be resent only once the relay's stored position has passed it.
    crate::support::wait_until("the cursor to be stored", async || {
        let (code, _) = super::fixture::exit_code_and_output(
            &fixture.settings,
            &format!("resend --dry-run --id {}", last.id()),
        );
        (code == 0).then_some(())
    })
    .await;

    // The period contains events 2 and 3. Event 5 follows, because it is a later event of the key
    // of event 2.
    assert_contains_all(
        &run_successfully(&fixture.settings, "resend --since 40m --until 20m"),
        &["3 events of 2 keys", "3 of 3 events"],
    );
    let records =
        fixture.reader.read_to_end().iter().filter(|it| it.header("pgoutbox-resent").is_some());
    assert_eq!(records.map(event_number_of).collect::<Vec<_>>(), [2, 3, 5]);

    // Retention deletes event 1, which leaves five rows. The period of that event can then no
    // longer be resent.
    crate::support::wait_until("the first row to be deleted", async || {
        super::fixture::exit_code_and_output(&fixture.settings, "clean --keep 40m");
        (fixture.keyspace.rows::<(i64,)>("SELECT count(*) FROM $k.outbox_events").await == [(5,)])
            .then_some(())
    })
    .await;
    assert_fails_with(
        &fixture.settings,
        "resend --since 2h --until 40m",
        &["retention has deleted"],
    );
    // The Cassandra backend cannot select events by their type.
    assert_fails_with(&fixture.settings, "resend --type x", &["`--type` needs PostgreSQL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_can_omit_later_rows_use_another_topic_and_be_canceled() {
    let mut fixture = Fixture::without_group().await;
    fixture.topics.create("rebuild", 1, 1, &[("cleanup.policy", "compact")]).await;
    // Event 0 is ten minutes old, and the other 299 are five minutes old.
    let first = fixture.keyspace.insert(OutboxRow::aged(0, 0, 600)).await;
    for n in 1..300 {
        fixture.keyspace.insert(OutboxRow::aged(n, 0, 300)).await;
    }
    run_successfully(&fixture.settings, "init");
    let _relay = Relay::streaming(&fixture.settings).await;
    run_successfully(&fixture.settings, "wait --timeout 5m");

    // All 300 events have one key. `--only` resends the first without the 299 later ones.
    let resend = format!("resend --id {}", first.id());
    let rebuild = fixture.topics.name("rebuild");
    assert_contains_all(
        &run_successfully(&fixture.settings, &format!("{resend} --dry-run")),
        &["299 later events"],
    );
    run_successfully(&fixture.settings, &format!("{resend} --only"));
    assert_eq!(fixture.resent_numbers(), [0]);

    // A redirect sends only the selected event. A compacted topic would keep that as the key's
    // latest value, so the command refuses.
    assert_fails_with(
        &fixture.settings,
        &format!("{resend} --to-topic {rebuild}"),
        &["is compacted"],
    );
    // With `--all`, the topic gets all events of the key. `--strict` makes the command fail if any
    // selected event is not sent.
    let plan = format!("300 events to `{rebuild}` instead of");
    let redirect = format!("resend --all --to-topic {rebuild} --strict");
    assert_contains_all(&run_successfully(&fixture.settings, &redirect), &[&plan, "300 of 300"]);
    let records = fixture.reader.read_to_end().iter().filter(|it| it.topic == rebuild);
    assert_eq!(records.map(event_number_of).collect::<Vec<_>>(), Vec::from_iter(0..300));

    // Cancel a slow resend after its first record. That is record 602, after the 300 original
    // records, the one from `--only` and the 300 redirected ones.
    run_successfully(&fixture.settings, "resend --all --rate 1 --no-wait");
    fixture.reader.read_count(602);
    // A plain cancellation still finishes the keys that were started, and says that their events
    // follow. `--force` stops immediately.
    assert_contains_all(
        &run_successfully(&fixture.settings, "resend --cancel --no-wait"),
        &["still follow", "--force"],
    );
    assert_contains_all(
        &run_successfully(&fixture.settings, "resend --cancel --force"),
        &["canceled"],
    );
    // A complete resend would add 300 records to the 301 resent ones. The bound allows for those
    // sent before the cancellation.
    assert!(fixture.resent_numbers().len() < 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirected_resend_fails_if_the_newest_event_of_a_key_is_rejected() {
    let fixture = Fixture::without_group().await;
    fixture.topics.create("small", 1, 1, &[("max.message.bytes", "1000")]).await;
    // Random bytes do not compress, so the topic rejects this value as too large.
    let value = Some((0..4000).map(|_| rand::random()).collect());
    fixture.keyspace.insert(OutboxRow::aged(1, 0, 600)).await;
    fixture.keyspace.insert(OutboxRow { value, ..OutboxRow::aged(2, 0, 300) }).await;
    run_successfully(&fixture.settings, "init");
    let _relay = Relay::streaming(&fixture.settings).await;
    run_successfully(&fixture.settings, "wait --timeout 5m");
    let resend = format!("resend --all --to-topic {}", fixture.topics.name("small"));
    assert_fails_with(&fixture.settings, &resend, &["may end with an old event"]);
}
