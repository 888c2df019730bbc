//! Tests that a replaced table's undelivered rows are sent before the rows of the table that has
//! taken its name. The scenarios cover WAL mode, and a configuration whose pattern matches both
//! tables. They also test which rows of the old table count as processed.

use serde_json::{Value, json};

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal,
    expect_first_deliveries, insert_event_sql,
};
use crate::support::Relay;

scenarios!(
    the_backlog_in_the_slot_comes_first,
    a_streamed_table_that_stays_configured_comes_first,
    a_polled_table_that_stays_configured_comes_first,
    a_second_replacement_before_the_backfill_names_its_fix,
    the_old_table_is_reported_and_pruned_under_its_new_name,
    the_last_rows_of_a_named_table_leave_no_gap,
    the_last_rows_of_a_table_of_a_pattern_leave_no_gap,
    a_standby_outlasts_the_replacement_without_paging,
    a_row_that_the_old_table_gets_while_unpublished_is_a_gap,
    a_row_under_the_new_name_halts_the_relay_whatever_its_columns,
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

/// The slot delivers event 1 after its table has left the publication, so the table's progress does
/// not cover it. Neither the status nor `init --prune` may call it unsent, or name the live table
/// as removed.
async fn the_old_table_is_reported_and_pruned_under_its_new_name(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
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

/// Writes event 1 and replaces its table in one transaction, so that no check sees that event
/// before the rename. Then writes event 2, and publishes the new table once the relay has paged.
/// Returns the relay when its progress covers both events, and no table is pinned.
async fn replace_under_traffic(fixture: &Fixture) -> Result<Relay, String> {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    let last_row = insert_event_sql("outbox", 1);
    fixture.run_sql(&format!("BEGIN; {last_row}; {REPLACE_OUTBOX}; COMMIT")).await;
    fixture.insert_event(2).await;
    let has_paged =
        |status: &Value| status["alerts"].to_string().contains("PgoutboxPublicationGap");
    relay.wait_status("the page", has_paged).await;

    fixture.run_sql(PUBLISH_OUTBOX).await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    fixture.wait_processed().await;
    Ok(relay)
}

/// Returns the number of rows in the gap of `outbox_old`, or `None` if it has no gap.
fn rows_in_old_gap(status: &Value) -> Option<u64> {
    let gaps = status["monitor"]["gaps"].as_array()?;
    gaps.iter().find(|gap| gap["table"] == "public.outbox_old")?["rows"].as_u64()
}

/// The fix of the first page ends the incident, and `init --prune` finds no undelivered row.
async fn the_last_rows_of_a_named_table_leave_no_gap(fixture: Fixture) -> ScenarioResult {
    let mut relay = replace_under_traffic(&fixture).await?;
    let is_healthy = |status: &Value| {
        let has_gaps = status["monitor"]["gaps"].as_array().is_some_and(|gaps| !gaps.is_empty());
        !has_gaps && !status["alerts"].to_string().contains("Gap")
    };
    relay.wait_status("the end of the incident", is_healthy).await;

    let (succeeded, output) = fixture.try_admin_command(&fixture.settings, &["init", "--prune"]);
    assert!(succeeded, "{output}");
    assert!(output.contains("table public.outbox_old from the relay state"), "{output}");
    assert!(!output.contains("not known to be delivered"), "{output}");
    Ok(())
}

async fn the_last_rows_of_a_table_of_a_pattern_leave_no_gap(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.*box"]));
    the_last_rows_of_a_named_table_leave_no_gap(fixture).await
}

/// Only the active instance pages. The standby takes over before the new table is published, and
/// then pages with the same alert.
async fn a_standby_outlasts_the_replacement_without_paging(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut active = fixture.start_relay().await;
    // The timeout is also the interval at which a standby repeats the checks of its start.
    let settings = fixture.settings.clone().with("source.postgres.wal_sender_timeout", "10s");
    // Without its delay, a needless `PgoutboxTableGap` would fire at once.
    let settings = settings.with("alerts.rules", json!([{"manual_table_gaps": {"for": "0s"}}]));
    let mut standby = Relay::start(&settings.with_free_http_port());
    standby.wait_state("standby").await;

    let first_row = insert_event_sql("outbox", 1);
    fixture.run_sql(&format!("BEGIN; {REPLACE_OUTBOX}; {first_row}; COMMIT")).await;
    let has_paged =
        |status: &Value| status["alerts"].to_string().contains("PgoutboxPublicationGap");
    active.wait_status("the page", has_paged).await;
    let sees_gap = |status: &Value| status["monitor"]["gaps"].to_string().contains("not cover");
    standby.wait_status("the new table's gap", sees_gap).await;

    // The standby opens a new connection each time it has passed those checks.
    let now = fixture.sql.value("SELECT now()").await.unwrap();
    let has_repeated_checks = format!(
        "SELECT bool_or(backend_start > '{now}') FROM pg_stat_activity
         WHERE application_name = 'pgoutbox:orders standby'"
    );
    fixture.wait_for_sql(&has_repeated_checks).await;
    let status = standby.wait_status("the standby", |status| status["state"] == "standby").await;
    assert!(!status["alerts"].to_string().contains("Gap"), "{status}");

    drop(active);
    standby.wait_status("the page after the takeover", has_paged).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&standby, &[1, 2]).await
}

/// The slot lacks event 3, although its table is published again before the relay's next check.
/// The gap must have that event alone, even after the progress has passed a later one.
async fn a_row_that_the_old_table_gets_while_unpublished_is_a_gap(
    fixture: Fixture,
) -> ScenarioResult {
    drop(replace_under_traffic(&fixture).await?);
    fixture.run_sql("ALTER PUBLICATION $name DROP TABLE outbox_old").await;
    fixture.run_sql(&insert_event_sql("outbox_old", 3)).await;
    fixture.run_sql("ALTER PUBLICATION $name ADD TABLE outbox_old").await;
    fixture.insert_event(4).await;

    let mut relay = Relay::start(&fixture.settings);
    let xid = fixture.sql.value("SELECT xid FROM outbox WHERE payload = '4'").await.unwrap();
    let snapshot = "(checkpoint #>> '{progress,snapshot}')::pg_snapshot";
    fixture.wait_for_stored_state(&format!("pg_visible_in_snapshot('{xid}', {snapshot})")).await;
    let status = relay.wait_status("the gap", |status| rows_in_old_gap(status).is_some()).await;
    expect_equal(&rows_in_old_gap(&status), &Some(1))
}

/// Event 3 has neither a configured table name nor an outbox's columns, and its session began after
/// the replacement. The old table follows the shared progress, so the reader must not pass the row.
async fn a_row_under_the_new_name_halts_the_relay_whatever_its_columns(
    fixture: Fixture,
) -> ScenarioResult {
    drop(replace_under_traffic(&fixture).await?);
    fixture
        .run_sql(
            "ALTER TABLE outbox_old RENAME payload TO body;
             INSERT INTO outbox_old (aggregate_type, aggregate_id, type, body) VALUES ('order', 'a', 'happened', '3')",
        )
        .await;
    let mut relay = Relay::start(&fixture.settings);
    let has_halted = |status: &Value| {
        status["state"] == "halted" && status["reason"].to_string().contains("was renamed")
    };
    relay.wait_status("the halt", has_halted).await;

    let (succeeded, output) = fixture.try_admin_command(&fixture.settings, &["init", "--prune"]);
    assert!(succeeded, "{output}");
    assert!(output.contains("with 1 row not known to be delivered"), "{output}");
    Ok(())
}
