//! Tests rows that an application's earlier poller has left with an *other status*: a value that is
//! neither the `unsent` nor the `sent` value of the `mark` setting, which configures the status
//! column.
//!
//! Such rows may be undelivered, so the relay *records* them in its state, and retention keeps
//! them. It lists their IDs, but if there are 1,000 or more, it stores only their highest value of
//! the order column.
//!
//! In these tests, `unsent` is `PENDING` and `sent` is `SENT`. A row is *reset* when it is updated
//! to `PENDING`. The stream does not deliver updates, so a streaming relay never sends a reset row,
//! and must neither mark nor delete it.

use serde_json::json;

use super::fixture::{Fixture, ScenarioResult, expect_equal, expect_first_deliveries};
use crate::support::{Relay, code_spans, wait_until};

scenarios!(
    rows_with_another_status_are_reported_and_kept,
    init_needs_a_choice_for_rows_with_another_status,
    init_on_a_terminal_offers_to_send_rows_with_another_status,
    a_row_that_is_reset_after_the_backfill_is_kept,
    one_of_many_rows_that_is_reset_is_kept,
    a_row_that_is_reset_after_polling_is_kept,
    a_row_that_is_reset_after_mark_was_added_is_kept,
    a_reset_row_is_kept_after_the_order_column_is_dropped,
    pending_rows_are_kept_until_rows_with_another_status_are_recorded,
    a_reset_row_is_sent_after_a_switch_to_polling,
    a_reset_row_is_polled_after_the_order_column_is_dropped,
    a_relay_without_mark_keeps_the_rows_of_another,
);

/// Adds and configures a status column, and inserts four events: 1 is sent, 2 and 3 have another
/// status, and 4 is pending.
async fn insert_rows_with_each_status(fixture: &mut Fixture) {
    fixture.run_sql("ALTER TABLE outbox ADD status text DEFAULT 'PENDING'").await;
    for (n, status) in [(1, "'SENT'"), (2, "'RETRY'"), (3, "NULL"), (4, "'PENDING'")] {
        fixture.insert_event(n).await;
        fixture
            .run_sql(&format!("UPDATE outbox SET status = {status} WHERE payload = '{n}'"))
            .await;
    }
    let mark = json!({"column": "status", "unsent": "PENDING", "sent": "SENT"});
    fixture.set_source_option("tables", json!([{"table": "public.outbox", "mark": mark}]));
}

/// Runs `pgoutbox clean` until it has deleted event `n`, and returns the numbers of the remaining
/// events. `description` names the wait if it times out.
async fn clean_until_deleted(fixture: &Fixture, n: u32, description: &str) -> Vec<u32> {
    wait_until(description, async || {
        let remaining = fixture.rows_left_after_clean("outbox").await;
        if remaining.contains(&n) { None } else { Some(remaining) }
    })
    .await
}

async fn rows_with_another_status_are_reported_and_kept(mut fixture: Fixture) -> ScenarioResult {
    const REPORTED_ROWS: &str = "2 rows whose status is 'RETRY' or NULL";
    insert_rows_with_each_status(&mut fixture).await;
    let (_, output) = fixture.try_admin_command(&fixture.settings, &["init", "--existing", "send"]);
    let (_, fix) =
        output.lines().find_map(|line| line.split_once(REPORTED_ROWS)).ok_or(output.clone())?;
    expect_equal(
        &Relay::run_command_line(&fixture.settings, "pgoutbox check").contains(REPORTED_ROWS),
        &true,
    )?;

    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[4]).await?;
    let remaining = clean_until_deleted(&fixture, 4, "the backfilled row to be deleted").await;
    expect_equal(&remaining, &[2, 3])?;

    // The last statement of the fix treats the rows as sent.
    fixture.run_sql(code_spans(fix).last().unwrap()).await;
    fixture.clean_until_empty("outbox").await;
    Ok(())
}

async fn init_needs_a_choice_for_rows_with_another_status(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    fixture.run_sql("DELETE FROM outbox WHERE status = 'PENDING'").await;
    let (is_ok, output) = fixture.try_admin_command(&fixture.settings, &["init"]);
    expect_equal(&is_ok, &false)?;

    let (_, fix) = output.split_once("to send them:").ok_or(output.clone())?;
    fixture.run_sql(code_spans(fix).first().unwrap()).await;
    fixture.admin_command(&["init", "--existing", "send"]);
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// The table has neither an order column nor a transaction ID column. Event 3 is deleted, so only
/// event 2 has another status.
async fn a_row_that_is_reset_after_the_backfill_is_kept(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    fixture
        .run_sql("ALTER TABLE outbox DROP xid, DROP seq; DELETE FROM outbox WHERE status IS NULL")
        .await;
    fixture.admin_command(&["init", "--existing", "send"]);
    expect_reset_row_is_kept(fixture, ResetCase { other_kept_rows: 0, migration: None }).await
}

/// Here and in the next test, the 1,201 other kept rows are event 3 and the 1,200 failed rows.
async fn one_of_many_rows_that_is_reset_is_kept(mut fixture: Fixture) -> ScenarioResult {
    init_with_many_failed_rows(&mut fixture).await;
    expect_reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1201, migration: None }).await
}

async fn a_reset_row_is_kept_after_the_order_column_is_dropped(
    mut fixture: Fixture,
) -> ScenarioResult {
    init_with_many_failed_rows(&mut fixture).await;
    let migration = Some("ALTER TABLE outbox DROP seq");
    expect_reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1201, migration }).await
}

async fn pending_rows_are_kept_until_rows_with_another_status_are_recorded(
    mut fixture: Fixture,
) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    // `init` runs without `mark`, so nothing is recorded until the relay starts. Until then,
    // retention cannot tell the skipped, pending event 4 from a reset row, and must keep it
    // too.
    let with_mark = fixture.settings.clone();
    fixture.set_source_option("tables", json!(["public.outbox"]));
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.settings = with_mark;
    expect_equal(&fixture.rows_left_after_clean("outbox").await, &[2, 3, 4])?;

    let _relay = fixture.start_relay().await;
    let remaining = clean_until_deleted(&fixture, 4, "the skipped row to be deleted").await;
    expect_equal(&remaining, &[2, 3])
}

async fn a_reset_row_is_sent_after_a_switch_to_polling(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

async fn a_reset_row_is_polled_after_the_order_column_is_dropped(
    mut fixture: Fixture,
) -> ScenarioResult {
    init_with_many_failed_rows(&mut fixture).await;
    let relay = fixture.start_relay().await;
    fixture
        .wait_for_sql("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')")
        .await;
    // Reset event 2 once the backfilled event 4 is marked. When the later event 5 is marked too,
    // the stream has passed the reset.
    fixture.wait_for_sql("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;
    fixture.run_sql("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.insert_event(5).await;
    fixture
        .wait_for_sql("EXISTS (SELECT FROM outbox WHERE payload = '5' AND status = 'SENT')")
        .await;

    fixture.set_source_option("mode", "table");
    drop(relay);
    // The state records the failed rows by their highest `seq`, and the poller must cope with that
    // record after `seq` is dropped. Drop the slot too. Otherwise the relay would first stream
    // what is left in it, and would replace the record before the poller sees it.
    fixture.wait_for_sql("NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND active)").await;
    fixture.run_sql("SELECT pg_drop_replication_slot('$name'); ALTER TABLE outbox DROP seq").await;
    fixture.admin_command(&["init"]);
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

/// A second relay, which has no `mark` setting, must not delete the rows that the first relay has
/// recorded.
async fn a_relay_without_mark_keeps_the_rows_of_another(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.settings = fixture.second_relay_settings();
    fixture.set_source_option("tables", json!(["public.outbox"]));
    fixture.admin_command(&["init", "--existing", "skip"]);
    expect_equal(&fixture.rows_left_after_clean("outbox").await, &[2, 3])
}

/// Inserts the four usual events and 1,200 failed rows, which are too many to record by ID, and
/// runs `init`. With event 3, that makes 1,201 rows besides event 2 that have another status. The
/// failed rows also get the payload 3, because `rows_left_after_clean` parses each payload as a
/// number.
async fn init_with_many_failed_rows(fixture: &mut Fixture) {
    insert_rows_with_each_status(fixture).await;
    fixture.insert_filler_rows(1200).await;
    fixture
        .run_sql("UPDATE outbox SET status = 'FAILED', payload = '3' WHERE aggregate_id = 'filler'")
        .await;
    fixture.admin_command(&["init", "--existing", "send"]);
}

/// Here and in the next test, the one other kept row is event 3, whose status is NULL.
async fn a_row_that_is_reset_after_polling_is_kept(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    fixture.set_source_option("mode", "wal");
    fixture.admin_command(&["init"]);
    expect_reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1, migration: None }).await
}

async fn a_row_that_is_reset_after_mark_was_added_is_kept(mut fixture: Fixture) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    let with_mark = fixture.settings.clone();
    fixture.set_source_option("tables", json!(["public.outbox"]));
    fixture.admin_command(&[
        "init",
        "--existing",
        "send",
        "--existing-where",
        "status = 'PENDING'",
    ]);
    fixture.settings = with_mark;
    fixture.admin_command(&["init"]);
    expect_reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1, migration: None }).await
}

/// The parameters of `expect_reset_row_is_kept`.
struct ResetCase {
    /// How many rows besides event 2 have another status, and must therefore be kept too.
    other_kept_rows: usize,
    /// A statement that drops the order column after the reset.
    migration: Option<&'static str>,
}

/// Resets event 2 while the relay streams, and checks that its row is kept and reported until an
/// operator applies the fix.
async fn expect_reset_row_is_kept(fixture: Fixture, case: ResetCase) -> ScenarioResult {
    let relay = fixture.start_relay().await;
    fixture
        .wait_for_sql("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')")
        .await;
    // Before the reset, wait until event 4 and the streamed event 5 are marked.
    fixture.insert_event(5).await;
    fixture.wait_for_sql("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;

    fixture.run_sql("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    if let Some(migration) = case.migration {
        fixture.run_sql(migration).await;
        // Wait until the relay no longer records the rows by their highest order value
        // (`max_order`). Despite its name, the column `resend` holds the stored state of
        // each table.
        fixture
            .wait_for_sql(
                "NOT EXISTS (SELECT FROM pgoutbox.relay WHERE resend::text ~ 'max_order')",
            )
            .await;
    }

    // Once the later event 6 is marked and deleted, both marking and retention have passed the
    // reset row.
    fixture.insert_event(6).await;
    expect_first_deliveries(&relay, &[4, 5, 6]).await?;
    fixture
        .wait_for_sql("EXISTS (SELECT FROM outbox WHERE payload = '6' AND status = 'SENT')")
        .await;
    let remaining = clean_until_deleted(&fixture, 6, "the streamed row to be deleted").await;
    // Only the reset event 2 and the rows that still have another status may remain.
    expect_equal(&(remaining.contains(&2), remaining.len()), &(true, case.other_kept_rows + 1))?;

    // `check` reports the reset row, and its fix lets retention delete all rows.
    let check = Relay::run_command_line(&fixture.settings, "pgoutbox check");
    let (before_warning, _) = check.split_once("; they may be undelivered").ok_or(check.clone())?;
    expect_equal(&before_warning.lines().last().unwrap().contains("'PENDING'"), &true)?;
    let (_, fix) = check.split_once("treat all as sent").ok_or(check.clone())?;
    fixture.run_sql(&code_spans(fix)[0]).await;
    fixture.clean_until_empty("outbox").await;
    Ok(())
}

async fn init_on_a_terminal_offers_to_send_rows_with_another_status(
    mut fixture: Fixture,
) -> ScenarioResult {
    insert_rows_with_each_status(&mut fixture).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, fixture.settings.text()).unwrap();
    let path = file.path().display();
    let url = fixture.database.admin_url();
    // The first `y` chooses to send the existing rows, and the second accepts the offer.
    let mut init =
        Relay::start_on_terminal(&format!("pgoutbox init -c {path} --url {url}"), "y\ny\n");
    assert!(init.wait_exit().await.success(), "{}", init.log());
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3, 4]).await
}
