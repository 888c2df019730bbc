//! Tests backfills that a released binary begins and the current one finishes, and the reverse.
//!
//! The event types say when a row is delivered. To interrupt a backfill at a known point, a relay
//! gets a route only for `early` events, and so halts at the first `late` one. `live` events are
//! written after the backfill has begun.
//!
//! In the tests with a filter, an event's number equals its `seq` column, so `seq % 5 <> 0`
//! excludes every fifth event.

use serde_json::json;

use crate::release::upgrade::deployment::run_successfully;
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, Settings};

scenarios! {
    a_backfill_of_existing_rows_resumes: wal = Wal, polling = Polling;
    a_filtered_backfill_resumes: wal = Wal, polling = Polling;
    the_backfill_filter_does_not_apply_to_later_rows: wal = Wal, polling = Polling;
    the_backfill_after_a_lost_slot_resumes: wal = Wal;
    a_backfill_survives_a_rollback: wal = Wal, polling = Polling;
    a_pinned_table_survives_a_rollback: wal = Wal, polling = Polling;
}

/// A backfill stores its cursor after each page of 5,000 rows, so this many events take it past its
/// first page.
const EVENTS_PAST_FIRST_PAGE: usize = 5001;

/// A resumed backfill repeats the early events after its first page. The backlog has 6,500 early
/// events, and a page has 5,000.
const MAX_DUPLICATES_ON_RESUME: usize = 1500;

async fn a_backfill_of_existing_rows_resumes(mut scenario: Scenario) {
    write_backlog(&mut scenario).await;
    scenario.init(&scenario.released_settings(), &["--existing", "send"]);
    upgrade_halfway(scenario).await;
}

async fn a_filtered_backfill_resumes(mut scenario: Scenario) {
    write_backlog(&mut scenario).await;
    scenario.expected.retain(|n, _| n % 5 != 0);
    scenario.init(
        &scenario.released_settings(),
        &["--existing", "send", "--existing-where", "seq % 5 <> 0"],
    );
    upgrade_halfway(scenario).await;
}

/// `--existing-where` must not exclude rows that are written after `init`. The release stops within
/// its first page, so it has not yet stored any progress of the backfill.
async fn the_backfill_filter_does_not_apply_to_later_rows(mut scenario: Scenario) {
    scenario.insert_events("outbox", "early", 1..=10).await;
    scenario.insert_events("outbox", "late", 11..=20).await;
    scenario.expected.retain(|n, _| n % 5 != 0);
    scenario.init(
        &scenario.released_settings(),
        &["--existing", "send", "--existing-where", "seq % 5 <> 0"],
    );
    // The filter selects 8 of the 10 early events. All 8 may be sent again.
    let selected_early = 8;
    scenario
        .stop(run_until_halted(scenario.released_settings(), selected_early).await, "TERM")
        .await;
    scenario.insert_events("outbox", "live", 21..=30).await;
    scenario
        .finish_allowing_duplicates(Relay::start(&scenario.current_settings()), selected_early)
        .await;
}

async fn the_backfill_after_a_lost_slot_resumes(mut scenario: Scenario) {
    scenario.init(&scenario.released_settings(), &[]);
    scenario.database.drop_slots().await;
    write_backlog(&mut scenario).await;
    run_successfully(&scenario.released_settings(), "recover", &[]);
    upgrade_halfway(scenario).await;
}

async fn a_backfill_survives_a_rollback(mut scenario: Scenario) {
    write_backlog(&mut scenario).await;
    scenario.init(&scenario.current_settings(), &["--existing", "send"]);
    scenario
        .stop(run_until_halted(scenario.current_settings(), EVENTS_PAST_FIRST_PAGE).await, "TERM")
        .await;
    scenario.insert_events("outbox", "live", 9001..=9010).await;

    // The release continues from the stored cursor, so only its halt is awaited.
    scenario
        .stop(run_until_halted(scenario.released_settings(), /* count */ 0).await, "TERM")
        .await;
    // At worst, the rollback and the second upgrade each repeat all 6,500 early events.
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 2 * 6500).await;
}

async fn a_pinned_table_survives_a_rollback(mut scenario: Scenario) {
    scenario.init(&scenario.released_settings(), &[]);
    scenario.stop(Relay::streaming(&scenario.current_settings()).await, "TERM").await;

    // The current binary adds a table with existing rows, which pins that table until it is
    // backfilled.
    scenario.insert_events("outbox2", "early", 1..=10).await;
    scenario.set_tables(json!(["app.outbox", "app.outbox2"]));
    scenario.init(&scenario.current_settings(), &["--existing", "send"]);
    scenario.insert_events("outbox", "live", 11..=20).await;

    // Roll back before the backfill has run. The release delivers at least the 10 live events.
    let mut old = Relay::start(&scenario.released_settings());
    old.wait_printed(10).await;
    scenario.stop(old, "TERM").await;

    // The release's retention must not delete the pinned table's undelivered rows. Every row has a
    // creation time one day in the past, so `--keep 1m` does not protect it.
    scenario.run_sql("GRANT DELETE, UPDATE ON ALL TABLES IN SCHEMA app TO $name").await;
    let clean = Relay::command(&scenario.released_settings(), "clean", &["--keep", "1m"]);
    assert!(clean.status.success(), "{clean:?}");
    // All 10 rows must still exist, unless the release has delivered them.
    let left = scenario.database.sql().value("SELECT count(*) FROM app.outbox2").await.unwrap();
    assert!(
        left == "10" || (1..=10).all(|n| scenario.delivered.contains(&n)),
        "{left} rows are left"
    );
    // Each of the 20 events may be sent again.
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 20).await;
}

async fn write_backlog(scenario: &mut Scenario) {
    scenario.insert_events("outbox", "early", 1..=6500).await;
    scenario.insert_events("outbox", "late", 6501..=9000).await;
}

/// Halts the release in the middle of the backlog, and checks that the current binary resumes from
/// the stored cursor.
async fn upgrade_halfway(mut scenario: Scenario) {
    scenario
        .stop(run_until_halted(scenario.released_settings(), EVENTS_PAST_FIRST_PAGE).await, "TERM")
        .await;
    // The backfill must be unfinished, but so far along that restarting it would exceed the limit
    // on duplicates.
    let delivered = scenario.delivered.len();
    assert!(delivered > MAX_DUPLICATES_ON_RESUME && delivered < scenario.expected.len());

    scenario.insert_events("outbox", "live", 9001..=9010).await;
    scenario
        .finish_allowing_duplicates(
            Relay::start(&scenario.current_settings()),
            MAX_DUPLICATES_ON_RESUME,
        )
        .await;
}

/// Starts a relay, and returns it once it has halted at the first late event and printed at least
/// `count` early ones.
async fn run_until_halted(settings: Settings, count: usize) -> Relay {
    let routes = json!([{"match": {"event_type": "early"}, "sink": "out"}]);
    // With `halting`, an event without a route halts the relay instead of being parked.
    let mut relay = Relay::start(&settings.with("routes", routes).halting());
    relay.wait_state("halted").await;
    relay.wait_printed(count).await;
    relay
}
