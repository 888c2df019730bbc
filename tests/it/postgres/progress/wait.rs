//! `wait` never succeeds early, and names the cause of a timeout.

use serde_json::json;

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, equal};
use crate::support::{Relay, Settings, free_port, wait_until};

scenarios!(an_update_or_a_rename_delivers_nothing, a_timeout_names_its_cause);

async fn an_update_or_a_rename_delivers_nothing(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    for change in ["SELECT", "ALTER TABLE outbox DROP seq"] {
        scene.run(change).await;
        let mut wait = Relay::start_command(&scene.settings, "wait", &["--timeout", "1s"]);
        while wait.ended().is_none() {
            scene.run("UPDATE outbox SET type = type; SELECT pg_sleep(0.02)").await;
        }
        equal(&wait.whole_log().contains("timed out"), &true)?;
    }
    scene.run("ALTER TABLE outbox RENAME TO renamed").await;
    times_out(&scene.settings, "was renamed").await
}

async fn a_timeout_names_its_cause(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(UNPUBLISH).await;
    scene.insert(1).await;
    times_out(&scene.settings, "ALTER PUBLICATION").await?;
    scene.run(PUBLISH).await;
    times_out(&scene.settings, "no relay is active").await?;
    let sink = json!({"http": {"url": format!("http://127.0.0.1:{}", free_port())}});
    let settings = scene.settings.clone().with("sinks.out", sink);
    times_out(&settings.clone().with("http", "off"), "sink `out` is unavailable").await?;
    let mut relay = Relay::start(&settings);
    relay.wait_status("the outage", |it| it["problems"][0]["kind"] == "sink_down").await;
    times_out(&settings, "sink `out` cannot connect").await
}

/// Repeats `wait` until it names `cause`, because it gives the relay only 1 s to answer and its own diagnosis 3 s.
/// Every attempt must fail.
async fn times_out(settings: &Settings, cause: &str) -> Verdict {
    wait_until(cause, async || {
        let output = Relay::command(settings, "wait", &["--timeout", "0s"]);
        if output.status.code() != Some(1) {
            return Some(Err(format!("{cause}: {output:?}")));
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        eprintln!("{errors}");
        errors.contains(cause).then_some(Ok(()))
    })
    .await
}
