//! Tests that a replaced table's undelivered rows are sent before the rows of the table that has
//! taken its name. The scenarios cover WAL mode, and a configuration whose pattern matches both
//! tables.

use serde_json::json;

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, expect_first_deliveries, insert_event_sql,
};
use crate::support::Relay;

scenarios!(
    the_backlog_in_the_slot_comes_first,
    a_streamed_table_that_stays_configured_comes_first,
    a_polled_table_that_stays_configured_comes_first,
    a_second_replacement_before_the_backfill_names_its_fix,
    the_old_table_is_reported_and_pruned_under_its_new_name,
);

const REPLACE_OUTBOX: &str = "ALTER TABLE outbox RENAME TO outbox_old;
    CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL); GRANT SELECT ON outbox TO $name";

/// Event 1 is in the slot, and event 2 needs a backfill of the new table. The unrelated table
/// `other` needs a backfill too, which ends the first session before the stream has reached
/// event 1. That event must still arrive first.
async fn the_backlog_in_the_slot_comes_first(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.o*"]));
    fixture.admin_command(&["init"]);
    fixture
        .run_sql(
            "CREATE TABLE other (LIKE outbox INCLUDING ALL); GRANT SELECT ON other TO $name;
             ALTER PUBLICATION $name ADD TABLE other;
             INSERT INTO other (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'b', 'happened', '{}')",
        )
        .await;
    fixture.insert_event(1).await;
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(2).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.insert_event(3).await;

    let relay = Relay::start(&fixture.settings);
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

/// One transaction writes event 1, replaces the table, and writes event 2 before it publishes the
/// new table. The running relay holds event 1 until its next session, because its table was
/// renamed. The slot lacks event 2, whose backfill must wait for event 1.
async fn a_streamed_table_that_stays_configured_comes_first(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;

    fixture.run_sql("BEGIN").await;
    fixture.insert_event(1).await;
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(2).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.run_sql("COMMIT").await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// The old table is unreadable for a while. Event 2, in the new table, must wait for it.
async fn a_polled_table_that_stays_configured_comes_first(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("mode", "table");
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(2).await;

    fixture.run_sql("REVOKE SELECT ON outbox_old FROM $name").await;
    let relay = Relay::start(&fixture.settings);
    fixture.wait_for_stored_state("registry::text ~ 'polling is suspended'").await;
    fixture.run_sql("GRANT SELECT ON outbox_old TO $name").await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// The outbox is replaced, and an open transaction delays the new table's backfill. That
/// transaction then renames the new table to `middle`, and gives its name to a third table. The
/// relay must report the name `middle`, and deliver all events in order once that is configured.
async fn a_second_replacement_before_the_backfill_names_its_fix(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.insert_event(1).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture
        .run_sql(
            "CREATE TABLE third (LIKE outbox INCLUDING ALL); GRANT SELECT ON third TO $name;
             ALTER PUBLICATION $name ADD TABLE third",
        )
        .await;
    let migration = fixture.open_transaction(&insert_event_sql("outbox", 2)).await;
    let mut relay = Relay::start(&fixture.settings);
    // The stored state names the open transaction once the backfill waits for it.
    fixture.wait_for_stored_state("registry::text ~ 'transaction of pid'").await;
    migration
        .run("ALTER TABLE outbox RENAME TO middle; ALTER TABLE third RENAME TO outbox; COMMIT")
        .await;
    fixture.insert_event(3).await;
    relay
        .wait_status("the cause", |status| status.to_string().contains("is now `public.middle`"))
        .await;

    drop(relay);
    fixture.set_source_option("tables", json!(["public.outbox", "public.middle"]));
    let relay = Relay::start(&fixture.settings);
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

/// The slot delivers event 1 after its table was replaced, so the table's progress does not cover
/// it. Neither the status nor `init --prune` may call it unsent, or name the live table as removed.
async fn the_old_table_is_reported_and_pruned_under_its_new_name(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture.run_sql(REPLACE_OUTBOX).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.insert_event(2).await;
    let mut relay = Relay::start(&fixture.settings);
    expect_first_deliveries(&relay, &[1, 2]).await?;
    relay
        .wait_status("the old table's gap", |status| {
            status["monitor"]["gaps"].to_string().contains("may have arrived already")
        })
        .await;

    let (succeeded, output) = fixture.try_admin_command(&fixture.settings, &["init", "--prune"]);
    assert!(succeeded, "{output}");
    let removal =
        "table public.outbox_old from the relay state, with 1 row not known to be delivered";
    assert!(output.contains(removal), "{output}");

    fixture.insert_event(3).await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}
