//! A running relay whose state becomes inaccessible or is dropped.

use serde_json::Value;

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal};
use crate::support::typed;

scenarios!(unreadable_state_is_critical_only_if_delivery_stops, dropped_state_hides_no_halt);

async fn unreadable_state_is_critical_only_if_delivery_stops(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    scene.run("REVOKE ALL ON pgoutbox.relay FROM $name").await;
    let status = relay.wait_status("a warning", |it| leads_with(it, "warning")).await;
    equal(&status["state"], "streaming")?;
    scene.insert(2).await;
    scene
        .database
        .wait_confirmed(scene.sql.lsn("SELECT pg_current_wal_flush_lsn() - 1").await)
        .await;
    // The table's next row waits for a complete check.
    scene.run("ALTER TABLE outbox ADD remark text").await;
    scene.insert(3).await;
    let status = relay.wait_status("stopped delivery", |it| leads_with(it, "critical")).await;
    scene.run(&typed(status["problems"][0]["fix"].as_str().unwrap()).join(";")).await;
    relay.wait_status("the recovery", |it| it["state_error"].is_null()).await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn dropped_state_hides_no_halt(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.run(&format!("DROP SCHEMA pgoutbox CASCADE; {UNPUBLISH}")).await;
    let is_halted =
        |it: &Value, cause| it["state"] == "halted" && it["reason"].to_string().contains(cause);
    relay.wait_status("the gap", |it| is_halted(it, "publication")).await;
    scene.run(PUBLISH).await;
    scene.insert(1).await;
    relay.wait_status("the missing state", |it| is_halted(it, "state does not exist")).await;
    scene.admin(&["init"]);
    delivers(&relay, &[1]).await
}

fn leads_with(status: &Value, severity: &str) -> bool {
    let worst = &status["problems"][0];
    worst["kind"] == "state_unavailable" && worst["severity"] == severity
}
