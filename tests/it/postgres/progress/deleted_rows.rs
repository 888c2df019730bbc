//! Tests the alert for rows that are deleted before the relay can read them: during a gap in the
//! slot, or between two polls.

use serde_json::{Value, json};

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal,
    expect_first_deliveries, insert_event_sql,
};
use crate::support::{Relay, wait_while_progressing};

scenarios!(
    deletions_in_a_gap_fire_an_alert_until_it_is_acknowledged,
    a_gap_with_reset_statistics_is_a_possible_loss,
    deletions_after_a_lost_slot_are_reported_by_the_polling_relay,
    a_possible_loss_survives_a_reshard,
    only_deletions_beyond_those_of_retention_count,
    polling_reports_rows_that_are_deleted_at_once,
);

/// For this long, a test waits for the poller's samples of the statistics, which show no progress.
const MAX_SAMPLING_SECONDS: u64 = 60;

async fn deletions_in_a_gap_fire_an_alert_until_it_is_acknowledged(
    fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    write_and_delete(&fixture, "outbox", 1).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    write_and_delete(&fixture, "outbox", 2).await;
    let mut relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[2]).await?;
    expect_equal(&stored_losses(&fixture).await, &["outbox deleted_in_gap"])?;

    // The alert outlasts the process and any length of time.
    assert!(relay.terminate().await.success());
    fixture
        .run_sql(
            r#"UPDATE pgoutbox.relay
               SET polled = jsonb_set(polled::jsonb, '{replaced_at}', '"2020-01-01T00:00:00Z"')::text,
                   epoch = pg_current_xact_id()::text::bigint
               WHERE slot = '$name/state'"#,
        )
        .await;
    let mut relay = fixture.start_relay().await;
    let status = relay.wait_status("the alert", has_gap_alert).await;
    let gap = &status["monitor"]["gaps"][0];
    assert_eq!((&gap["table"], &gap["is_loss"]), (&json!("public.outbox"), &json!(true)));
    assert!(gap["fix"].as_str().unwrap().contains("pgoutbox recover"), "{gap}");

    // Later deletions are harmless, because the slot has those rows.
    let (is_ok, output) = fixture.try_admin_command(&fixture.settings, &["recover"]);
    assert!(is_ok && output.contains("possibly events of table public.outbox"), "{output}");
    write_and_delete(&fixture, "outbox", 3).await;
    relay.wait_status("no gap", |status| status["monitor"]["gaps"] == json!([])).await;
    assert!(relay.terminate().await.success());
    let _relay = fixture.start_relay().await;
    expect_equal(&stored_losses(&fixture).await.len(), &0)
}

async fn a_gap_with_reset_statistics_is_a_possible_loss(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    write_and_delete(&fixture, "outbox", 1).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    fixture.run_sql("SELECT pg_stat_reset()").await;
    let _relay = fixture.start_relay().await;
    expect_equal(&stored_losses(&fixture).await, &["outbox unknown_deletions"])
}

async fn deletions_after_a_lost_slot_are_reported_by_the_polling_relay(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    assert!(fixture.start_relay().await.terminate().await.success());
    fixture.database.drop_slots().await;
    write_and_delete(&fixture, "outbox", 1).await;

    fixture.set_source_option("mode", "table");
    let mut relay = fixture.start_relay().await;
    relay.wait_status("the alert", has_gap_alert).await;
    expect_equal(&stored_losses(&fixture).await, &["outbox deleted_in_gap"])
}

async fn a_possible_loss_survives_a_reshard(mut fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    write_and_delete(&fixture, "outbox", 1).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    let _relay = fixture.start_relay().await;

    fixture.settings = fixture.settings.clone().with_shards(2);
    fixture.admin_command(&["reshard", "--to", "2"]);
    expect_equal(&stored_losses(&fixture).await, &["outbox deleted_in_gap"; 2])
}

/// Both tables have a gap. `clean` deletes from the first, and the application from the second.
async fn only_deletions_beyond_those_of_retention_count(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    for n in [1, 2] {
        fixture.insert_event(n).await;
        fixture.clean_until_empty("outbox").await;
    }
    assert!(relay.terminate().await.success());
    fixture.wait_for_sql("pg_stat_get_tuples_deleted('outbox'::regclass) = 2").await;

    fixture.run_sql("ALTER PUBLICATION $name DROP TABLE outbox, outbox_2").await;
    fixture.insert_event(3).await;
    write_and_delete(&fixture, "outbox_2", 4).await;
    fixture.run_sql("ALTER PUBLICATION $name ADD TABLE outbox, outbox_2").await;
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[3]).await?;
    expect_equal(&stored_losses(&fixture).await, &["outbox_2 deleted_in_gap"])
}

/// The relay reads no row from any of the tables. That is no loss for the table whose inserts are
/// rolled back during a cleanup, nor for the one with a row filter.
async fn polling_reports_rows_that_are_deleted_at_once(mut fixture: Fixture) -> ScenarioResult {
    fixture
        .run_sql(
            "CREATE TABLE cleaned (LIKE outbox INCLUDING ALL);
             CREATE TABLE filtered (LIKE outbox INCLUDING ALL);
             ALTER PUBLICATION $name SET TABLE filtered WHERE (type = 'other');
             INSERT INTO cleaned (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'old', 'happened', '{}' FROM generate_series(1, 20000)",
        )
        .await;
    fixture.set_source_option("mode", "table");
    fixture
        .set_source_option("tables", json!(["public.outbox", "public.cleaned", "public.filtered"]));
    fixture.admin_command(&["init", "--existing", "skip"]);
    let mut relay = fixture.start_relay().await;

    let started = tokio::time::Instant::now();
    let losses = wait_while_progressing("a possible loss", async || {
        fixture.run_sql(&format!("BEGIN; {}; ROLLBACK", insert_event_sql("cleaned", 1))).await;
        fixture.run_sql("DELETE FROM cleaned WHERE seq = (SELECT min(seq) FROM cleaned)").await;
        write_and_delete(&fixture, "filtered", 1).await;
        write_and_delete(&fixture, "outbox", 1).await;
        let losses = stored_losses(&fixture).await;
        let progress = started.elapsed().as_secs().min(MAX_SAMPLING_SECONDS);
        if losses.is_empty() { Err(progress) } else { Ok(losses) }
    })
    .await;
    expect_equal(&losses, &["outbox deleted_before_poll"])?;

    relay.wait_status("the alert", has_gap_alert).await;
    let check = Relay::command(&fixture.settings, "check", &[]);
    let output = String::from_utf8_lossy(&check.stdout);
    assert!(!check.status.success() && output.contains("before polling could see"), "{output}");

    // The relay has not halted, and the printed fix works.
    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[2]).await?;
    Relay::run_command_line(&fixture.settings, "pgoutbox recover");
    Relay::run_command_line(&fixture.settings, "pgoutbox check");
    Ok(())
}

/// Inserts event `n` and deletes it in the same transaction, and makes the statistics show that.
async fn write_and_delete(fixture: &Fixture, table: &str, n: u32) {
    let insert = insert_event_sql(table, n);
    fixture
        .run_sql(&format!("{insert}; DELETE FROM {table}; SELECT pg_stat_force_next_flush()"))
        .await;
    // The session reports its counters before it answers the next statement.
    fixture.run_sql("SELECT").await;
}

/// Returns the table and the cause of each possible loss in the stored state.
async fn stored_losses(fixture: &Fixture) -> Vec<String> {
    let sql = "SELECT concat(loss #>> '{table,table}', ' ', loss ->> 'cause')
               FROM pgoutbox.relay, jsonb_array_elements(resend -> 'possible_losses') AS loss";
    fixture.sql.rows(sql).await.into_iter().flatten().flatten().collect()
}

fn has_gap_alert(status: &Value) -> bool {
    status["alerts"].to_string().contains("PgoutboxTableGap")
}
