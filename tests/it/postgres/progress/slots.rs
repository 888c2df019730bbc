//! Tests that no event is lost when a slot is replaced, when the relay switches to polling, or when
//! `recover` runs.
//!
//! Before it polls, a relay *drains* its slot: it delivers the events that the slot still holds. A
//! slot is *adopted* if it existed before `init`.
//!
//! `recover` requests a backfill. `--from SNAPSHOT` selects the rows that this snapshot does not
//! see, and `--without ID` excludes one event. `--skip` instead records all existing rows as
//! processed, and discards the slot's backlog.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, emit_message_sql, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Refusal, Relay};

// `unless "fault"` also runs the scenario with that sabotage enabled, and requires it to fail. With
// `trust_slot`, the relay accepts a slot at any position, and so overlooks the gap. With
// `drop_undrained`, it switches to polling without draining the slot.
scenarios!(
    a_slot_recreated_after_a_crash_is_backfilled unless "trust_slot",
    a_switch_to_polling_drains_the_slot unless "drop_undrained",
    undelivered_messages_survive_recover_and_a_refused_switch,
    an_adopted_slot_is_drained_before_polling,
    recover_replaces_an_earlier_request,
    recover_from_a_later_snapshot_does_not_overtake_the_slot,
    recover_refuses_to_exclude_an_ambiguous_id,
);

const CREATE_SLOT: &str = "SELECT pg_create_logical_replication_slot('$name', 'pgoutput')";

async fn a_slot_recreated_after_a_crash_is_backfilled(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.insert_filler_rows(1).await;
    relay.wait_printed(1).await;
    relay.kill();

    // The new slot starts after event 1. `drop` must refuse to remove the relay while that row is
    // unprocessed.
    fixture.insert_event(1).await;
    fixture.database.drop_slots().await;
    fixture.run_sql(CREATE_SLOT).await;
    let (is_droppable, _) = fixture.try_admin_command(&fixture.settings, &["drop", "--dry-run"]);
    fixture.insert_event(2).await;
    let mut relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    // The result of `drop` is asserted only now, so that a sabotaged run returns its expected `Err`
    // above instead of panicking.
    assert!(!is_droppable, "`drop` accepted a relay with an unprocessed row");

    // The status keeps listing the replaced slot among the gaps, and asks the operator to
    // acknowledge it. `recover` does that.
    relay
        .wait_status("the replaced slot", |status| {
            status["monitor"]["gaps"].to_string().contains("acknowledge")
        })
        .await;
    fixture.admin_command(&["recover"]);
    relay.wait_status("no gap", |status| status["monitor"]["gaps"] == json!([])).await;
    Ok(())
}

/// The row of event 1 is deleted, so only the slot can deliver that event.
async fn a_switch_to_polling_drains_the_slot(mut fixture: Fixture) -> ScenarioResult {
    // The outbox starts without `xid`, which streaming does not need. The column is added for
    // polling after both events are written.
    fixture.run_sql("ALTER TABLE outbox DROP xid").await;
    fixture.admin_command(&["init"]);
    fixture
        .run_sql(
            &[&insert_event_sql("outbox", 1), "DELETE FROM outbox", &insert_event_sql("outbox", 2)]
                .join(";"),
        )
        .await;
    fixture
        .run_sql("ALTER TABLE outbox ADD xid xid8, ALTER xid SET DEFAULT pg_current_xact_id()")
        .await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture.wait_for_sql("NOT EXISTS (TABLE pg_replication_slots)").await;
    fixture.insert_event(3).await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

/// Logical messages exist only in the slot. `recover` must keep the slot, and a polling relay that
/// is not configured for the messages must refuse to start.
async fn undelivered_messages_survive_recover_and_a_refused_switch(
    mut fixture: Fixture,
) -> ScenarioResult {
    let polling = fixture.settings.clone().with("source.postgres.mode", "table");
    fixture.set_source_option("messages", json!([{"prefix": "outbox"}]));
    fixture.admin_command(&["init"]);
    // The change of owner alters the publication, which the relay must treat as a possible gap.
    fixture
        .run_sql(&[&emit_message_sql(1), "ALTER PUBLICATION $name OWNER TO $name"].join(";"))
        .await;
    fixture.admin_command(&["recover"]);
    let exit_code = 1;
    Refusal::from_run(&polling, &[]).await.assert_error(exit_code, &["must be drained"]);
    let relay = fixture.start_relay().await;
    fixture.run_sql(&emit_message_sql(2)).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn an_adopted_slot_is_drained_before_polling(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql(CREATE_SLOT).await;
    fixture.insert_event(1).await;
    fixture.admin_command(&["init"]);
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    // Event 1 precedes `init`, but is still in the slot, so it must not count as processed.
    expect_equal(&fixture.rows_left_after_clean("outbox").await, &[1])?;
    fixture.insert_event(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2]).await
}

async fn recover_replaces_an_earlier_request(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    let snapshot = fixture.sql.value("SELECT pg_current_snapshot()").await.unwrap();
    fixture.insert_event(2).await;
    let id = fixture.sql.value("SELECT id FROM outbox WHERE seq = 2").await.unwrap();

    // The first two requests omit event 2. The last one includes it, and must prevail. Event 1
    // stays skipped, since the snapshot sees it.
    fixture.admin_command(&["recover", "--without", &id]);
    fixture.admin_command(&["recover", "--skip"]);
    fixture.admin_command(&["recover", "--from", &snapshot]);
    fixture.insert_event(3).await;
    expect_first_deliveries(&Relay::start(&fixture.settings), &[2, 3]).await
}

/// Two outbox tables have a row with the same ID, so `--without` cannot tell which event is meant.
async fn recover_refuses_to_exclude_an_ambiguous_id(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    fixture
        .run_sql(&[&insert_event_sql("outbox", 1), "INSERT INTO outbox_2 TABLE outbox"].join(";"))
        .await;
    let id = fixture.sql.value("SELECT id FROM outbox").await.unwrap();
    let (is_ok, output) =
        fixture.try_admin_command(&fixture.settings, &["recover", "--without", &id]);
    let names_second_table = output.contains("`public.outbox_2`");
    expect_equal(&(is_ok, names_second_table), &(false, true))
}

/// The snapshot selects only event 2 for the backfill, but event 1 is still in the slot and must
/// come first.
async fn recover_from_a_later_snapshot_does_not_overtake_the_slot(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    let snapshot = fixture.sql.value("SELECT pg_current_snapshot()").await.unwrap();
    fixture.insert_event(2).await;
    fixture.admin_command(&["recover", "--from", &snapshot]);
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2]).await
}
