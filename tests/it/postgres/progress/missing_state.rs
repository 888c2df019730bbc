//! Tests what a running relay reports when its stored state becomes inaccessible or is dropped, and that it recovers.
//!
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.

use serde_json::Value;

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal};
use crate::support::typed;

scenarios!(unreadable_state_is_critical_only_if_delivery_stops, dropped_state_hides_no_halt);

async fn unreadable_state_is_critical_only_if_delivery_stops(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;
    fixture.insert(1).await;
    fixture.wait_published().await;

    // Without access to its state, the relay warns, but keeps delivering and confirming.
    fixture.run("REVOKE ALL ON pgoutbox.relay FROM $name").await;
    let status = relay.wait_status("a warning", |status| leads_with(status, "warning")).await;
    equal(&status["state"], "streaming")?;
    fixture.insert(2).await;
    // The relay confirms one byte short of a position that it has not stored.
    let confirmable = fixture.sql.lsn("SELECT pg_current_wal_flush_lsn() - 1").await;
    fixture.database.wait_confirmed(confirmable).await;

    // After a schema change, the table's next row waits for a catalog check, which cannot complete without the state.
    fixture.run("ALTER TABLE outbox ADD remark text").await;
    fixture.insert(3).await;
    let status =
        relay.wait_status("stopped delivery", |status| leads_with(status, "critical")).await;

    fixture.run(&typed(status["problems"][0]["fix"].as_str().unwrap()).join(";")).await;
    relay.wait_status("the recovery", |status| status["state_error"].is_null()).await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn dropped_state_hides_no_halt(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;
    fixture.run(&format!("DROP SCHEMA pgoutbox CASCADE; {UNPUBLISH}")).await;
    let is_halted = |status: &Value, cause| {
        status["state"] == "halted" && status["reason"].to_string().contains(cause)
    };
    relay.wait_status("the gap", |status| is_halted(status, "publication")).await;

    fixture.run(PUBLISH).await;
    fixture.insert(1).await;
    relay
        .wait_status("the missing state", |status| is_halted(status, "state does not exist"))
        .await;
    fixture.admin(&["init"]);
    delivers(&relay, &[1]).await
}

/// Returns whether the highest-ranked problem in `status` is `state_unavailable`, with this severity.
fn leads_with(status: &Value, severity: &str) -> bool {
    let worst = &status["problems"][0];
    worst["kind"] == "state_unavailable" && worst["severity"] == severity
}
