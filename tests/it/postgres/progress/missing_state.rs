//! Tests what a running relay reports when its stored state becomes inaccessible or is dropped, and
//! that it recovers.

use serde_json::Value;

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal,
    expect_first_deliveries,
};
use crate::support::code_spans;

scenarios!(
    unreadable_state_is_critical_only_if_delivery_stops,
    halts_are_reported_after_the_state_is_dropped
);

async fn unreadable_state_is_critical_only_if_delivery_stops(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;

    // Without access to its state, the relay warns, but keeps delivering and confirming.
    fixture.run_sql("REVOKE ALL ON pgoutbox.relay FROM $name").await;
    let status = relay
        .wait_status("a warning", |status| top_problem_is_unavailable_state(status, "warning"))
        .await;
    expect_equal(&status["state"], "streaming")?;
    fixture.insert_event(2).await;
    // The relay cannot store its position, so it confirms a tagged position, which is one byte
    // before the end of the WAL.
    let confirmable = fixture.sql.lsn("SELECT pg_current_wal_flush_lsn() - 1").await;
    fixture.database.wait_confirmed(confirmable).await;

    // After a schema change, the relay holds the table's next row until it has checked that the
    // publication still covers the table. That check needs the stored state, so delivery now
    // stops.
    fixture.run_sql("ALTER TABLE outbox ADD remark text").await;
    fixture.insert_event(3).await;
    let status = relay
        .wait_status("stopped delivery", |status| {
            top_problem_is_unavailable_state(status, "critical")
        })
        .await;

    let fix = status["problems"][0]["fix"].as_str().unwrap();
    expect_equal(&code_spans(fix)[0].starts_with("pgoutbox init"), &true)?;
    fixture.admin_command(&["init"]);
    relay.wait_status("the recovery", |status| status["state_error"].is_null()).await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

async fn halts_are_reported_after_the_state_is_dropped(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.run_sql(&format!("DROP SCHEMA pgoutbox CASCADE; {UNPUBLISH_OUTBOX}")).await;
    let is_halted = |status: &Value, cause| {
        status["state"] == "halted" && status["reason"].to_string().contains(cause)
    };
    relay.wait_status("the gap", |status| is_halted(status, "publication")).await;

    // Once the publication is repaired, the relay must report the dropped state, until `init`
    // creates it again.
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.insert_event(1).await;
    relay
        .wait_status("the missing state", |status| is_halted(status, "state does not exist"))
        .await;
    fixture.admin_command(&["init"]);
    expect_first_deliveries(&relay, &[1]).await
}

/// Returns whether the highest-ranked problem in `status` is `state_unavailable`, with this
/// severity.
fn top_problem_is_unavailable_state(status: &Value, severity: &str) -> bool {
    let worst = &status["problems"][0];
    worst["kind"] == "state_unavailable" && worst["severity"] == severity
}
