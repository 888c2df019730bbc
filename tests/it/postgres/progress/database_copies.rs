//! Tests `pgoutbox recover` on a copy of the database: it must not keep progress that would skip
//! the copy's new events, and it can discard the original's parked events, scheduled events and
//! open resend.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, advance_xid_sql, expect_equal, expect_first_deliveries,
};
use crate::support::{Refusal, Relay, code_spans};

scenarios!(
    progress_from_another_server_is_never_accepted,
    a_staging_copy_discards_pending_events_only_on_request,
);

/// Counts the parked events, the scheduled events and the open resends together.
const COUNT_PENDING_SQL: &str = "\
SELECT (SELECT count(*) FROM pgoutbox.parked WHERE fate = 'parked')
     + (SELECT count(*) FROM pgoutbox.scheduled_outbox)
     + (SELECT count(*) FROM pgoutbox.relay WHERE resend ? 'asked_at' AND resend ->> 'ended_at' IS NULL)";

async fn progress_from_another_server_is_never_accepted(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("mode", "table");
    fixture.run_sql(&advance_xid_sql(2000)).await;
    fixture.admin_command(&["init"]);
    fixture.restore_on_new_server().await;
    fixture.insert_event(1).await;
    assert_accept_is_refused(&fixture).await;

    // Event 1 has a low transaction ID, which the original's progress counts as processed. That
    // remains so after the copy's transaction IDs have passed the original's, so `--accept` must
    // still be refused.
    fixture.run_sql(&advance_xid_sql(2500)).await;
    let suggested_command = assert_accept_is_refused(&fixture).await;

    Relay::run_command_line(&fixture.settings, &suggested_command);
    fixture.insert_event(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2]).await
}

async fn a_staging_copy_discards_pending_events_only_on_request(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("tables", json!([{"table": "public.outbox", "schedule": true}]));
    fixture.admin_command(&["init"]);

    // Event 1 is parked because it has no route, and event 2 is due.
    let routes = json!([{"match": {"aggregate_type": "other"}, "sink": "out"}]);
    let mut relay = Relay::streaming(&fixture.settings.clone().with("routes", routes)).await;
    fixture.insert_event(1).await;
    fixture.wait_for_sql("SELECT count(*) = 1 FROM pgoutbox.parked").await;
    relay.terminate().await;
    let schedule_event = "INSERT INTO pgoutbox.scheduled_outbox (aggregate_type, aggregate_id, type, payload, deliver_at)
                          VALUES ('order', 'a', 'happened', '2', now())";
    fixture.run_sql(schedule_event).await;

    // Store a request to resend all rows. No relay is running, so the resend stays open.
    let resend = json!({
        "filter": {"ids": []}, "only": false, "asked_at": "2026-01-01T00:00:00.000000Z", "lsn": "0/0", "events": 1, "keys": 1,
    });
    fixture
        .run_sql(&format!("UPDATE pgoutbox.relay SET resend = '{resend}' WHERE slot = '$name'"))
        .await;

    fixture.restore_on_new_server().await;
    let pending = "1 parked event and 1 scheduled event and the rest of an open resend";
    let exit_code = 1;
    let refusal =
        Refusal::from_run(&fixture.settings, &[]).await.assert_error(exit_code, &[pending]);
    let discard_command = code_spans(&refusal.fix).pop().unwrap();

    // Only the suggested `recover --skip --discard-pending` discards anything. `--all` in place of
    // `--skip`, a dry run, and `--skip` alone do not.
    let (is_ok, output) =
        fixture.try_admin_command(&fixture.settings, &["recover", "--all", "--discard-pending"]);
    assert!(!is_ok, "{output}");
    Relay::run_command_line(&fixture.settings, &format!("{discard_command} --dry-run"));
    let output = Relay::run_command_line(&fixture.settings, "pgoutbox recover --skip");
    assert!(output.contains(pending) && output.contains("`--discard-pending`"), "{output}");
    expect_equal(&fixture.sql.value(COUNT_PENDING_SQL).await.unwrap(), "3")?;

    Relay::run_command_line(&fixture.settings, &discard_command);
    expect_equal(&fixture.sql.value(COUNT_PENDING_SQL).await.unwrap(), "0")?;
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[3]).await
}

/// Asserts that `recover --accept`, which would keep the stored progress, is neither offered nor
/// obeyed, and returns the command that `recover` suggests instead.
async fn assert_accept_is_refused(fixture: &Fixture) -> String {
    let exit_code = 1;
    let refusal = Refusal::from_run(&fixture.settings, &[])
        .await
        .assert_error(exit_code, &["a copy of the database"]);
    assert!(!refusal.fix.contains("--accept"), "{refusal:?}");

    let (is_ok, output) = fixture.try_admin_command(&fixture.settings, &["recover", "--accept"]);
    assert!(!is_ok && output.contains("would skip new events"), "{output}");
    code_spans(&output).pop().unwrap()
}
