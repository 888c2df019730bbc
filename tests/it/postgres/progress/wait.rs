//! Tests that `pgoutbox wait` never succeeds before the rows are processed, and names the cause of
//! a timeout.

use serde_json::json;

use super::fixture::{Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal};
use crate::support::{Relay, Settings, free_port, wait_until};

scenarios!(an_update_or_a_rename_does_not_count_as_a_delivery, a_timeout_names_its_cause);

/// No relay runs, so `wait` must time out, although updates keep giving the row a new `xmin`. That
/// makes the row look as if it were written after the start of `wait`, which waits only for earlier
/// rows.
async fn an_update_or_a_rename_does_not_count_as_a_delivery(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;

    // The first pass keeps the order column `seq`, since a bare SELECT does nothing. The second
    // runs without that column.
    for change in ["SELECT", "ALTER TABLE outbox DROP seq"] {
        fixture.run_sql(change).await;
        let mut wait = Relay::start_command(&fixture.settings, "wait", &["--timeout", "1s"]);
        while wait.exit_status().is_none() {
            fixture.run_sql("UPDATE outbox SET type = type; SELECT pg_sleep(0.02)").await;
        }
        expect_equal(&wait.whole_log().contains("timed out"), &true)?;
    }

    // The row is still undelivered, so `wait` must also fail once its table has another name.
    fixture.run_sql("ALTER TABLE outbox RENAME TO renamed").await;
    expect_timeout_with_cause(&fixture.settings, "was renamed").await
}

async fn a_timeout_names_its_cause(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture.insert_event(1).await;
    expect_timeout_with_cause(&fixture.settings, "ALTER PUBLICATION").await?;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    expect_timeout_with_cause(&fixture.settings, "no relay is active").await?;

    // Nothing listens on the sink's port. With `http: off`, `wait` has no relay endpoint to ask,
    // and probes the sink itself. In the second case, it takes the cause from the status of a
    // running relay.
    let sink = json!({"http": {"url": format!("http://127.0.0.1:{}", free_port())}});
    let settings = fixture.settings.clone().with("sinks.out", sink);
    expect_timeout_with_cause(&settings.clone().with("http", "off"), "sink `out` is unavailable")
        .await?;
    let mut relay = Relay::start(&settings);
    relay.wait_status("the outage", |status| status["problems"][0]["kind"] == "sink_down").await;
    expect_timeout_with_cause(&settings, "sink `out` cannot connect").await
}

/// Repeats `pgoutbox wait` until its error names `cause`. Every attempt must exit with code 1.
///
/// One attempt may miss the cause, because the command allows only 1 s for the relay's answer and
/// 3 s for its own diagnosis.
async fn expect_timeout_with_cause(settings: &Settings, cause: &str) -> ScenarioResult {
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
