//! Tests that `init --existing` and `--existing-where` send exactly the selected rows that precede
//! the relay's setup.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, delivered_numbers, emit_message_sql, expect_equal,
    expect_first_deliveries, insert_event_sql,
};
use crate::support::{Relay, code_spans, wait_until};

scenarios!(
    rows_without_xid_or_order_come_first,
    a_corrected_condition_applies_to_existing_rows_only,
    a_table_whose_rows_are_all_marked_sends_no_history,
    logical_messages_written_before_the_first_run_are_kept,
    a_lock_does_not_restart_the_backfill,
    skip_applies_to_a_polled_status_column,
    a_condition_applies_to_a_polled_status_column,
    skip_applies_to_an_added_table_with_a_status_column,
);

async fn rows_without_xid_or_order_come_first(mut fixture: Fixture) -> ScenarioResult {
    fixture
        .run_sql(
            &[
                &insert_event_sql("outbox", 1),
                &insert_event_sql("outbox", 2),
                "ALTER TABLE outbox ALTER seq DROP NOT NULL",
            ]
            .join(";"),
        )
        .await;
    // Both rows lose their `xid`, and event 1 also loses its order value.
    fixture.run_sql("UPDATE outbox SET xid = NULL, seq = nullif(seq, 1)").await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init", "--existing", "send"]);
    fixture.insert_event(3).await;
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await?;
    fixture.clean_until_empty("outbox").await;
    Ok(())
}

async fn a_corrected_condition_applies_to_existing_rows_only(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.insert_event(1).await;
    fixture.insert_event(2).await;
    fixture.set_source_option("mode", "table");
    let init_succeeds = |condition| {
        let arguments = ["init", "--existing", "send", "--existing-where", condition];
        let (succeeded, _) = fixture.try_admin_command(&fixture.settings, &arguments);
        succeeded
    };
    // The first condition misspells the column.
    assert!(!init_succeeds("sqe = 2"));
    assert!(init_succeeds("seq = 2"));
    // Event 3 fails the condition too, but must be sent because it is written after `init`.
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// `--existing send` must send no existing row of `outbox`, because its only row is marked. It must
/// still send event 2, the unmarked row of `outbox_2`.
async fn a_table_whose_rows_are_all_marked_sends_no_history(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.run_sql("ALTER TABLE outbox ADD processed_at timestamptz; CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    fixture
        .run_sql(
            &[
                &insert_event_sql("outbox", 1),
                "UPDATE outbox SET processed_at = now()",
                &insert_event_sql("outbox_2", 2),
            ]
            .join(";"),
        )
        .await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin_command(&["init", "--existing", "send"]);
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[2]).await?;
    fixture.insert_event(3).await;
    expect_first_deliveries(&relay, &[2, 3]).await
}

async fn logical_messages_written_before_the_first_run_are_kept(
    mut fixture: Fixture,
) -> ScenarioResult {
    // One existing row makes the relay start with a backfill. The relay then prints two events:
    // this row and the logical message. A filler row has no event number, so
    // `expect_first_deliveries` sees only the message, which is event 1.
    fixture.insert_filler_rows(1).await;
    fixture.set_source_option("messages", json!([{"prefix": "outbox"}]));
    fixture.admin_command(&["init", "--existing", "send"]);
    fixture.run_sql(&emit_message_sql(1)).await;
    let mut relay = fixture.start_relay().await;
    relay.wait_printed(2).await;
    expect_first_deliveries(&relay, &[1]).await
}

async fn a_lock_does_not_restart_the_backfill(fixture: Fixture) -> ScenarioResult {
    // At the throttled rate of 20 events per second, the backfill takes 10 s. It must still run
    // when the lock is granted.
    let expected: Vec<_> = (1..=200).collect();
    fixture
        .run_sql(
            &expected.iter().map(|n| insert_event_sql("outbox", *n)).collect::<Vec<_>>().join(";"),
        )
        .await;
    fixture.admin_command(&["init", "--existing", "send"]);
    let mut relay = Relay::start(&fixture.throttled_settings());
    relay.wait_printed(10).await;

    let lock = fixture.open_transaction("LOCK outbox").await;
    // Wait until the stored entry of the pinned table records that the backfill has failed to read
    // it.
    fixture.wait_for_stored_state("jsonb_path_exists(registry, '$.tables.*.pin.error[0]')").await;
    lock.run("COMMIT").await;
    wait_for_event(&relay, 200).await;
    expect_equal(&delivered_numbers(&relay), &expected)
}

async fn wait_for_event(relay: &Relay, n: u32) {
    wait_until(&format!("event {n}"), async || delivered_numbers(relay).contains(&n).then_some(()))
        .await;
}

async fn skip_applies_to_a_polled_status_column(mut fixture: Fixture) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture.insert_event(1).await;
    fixture.insert_event(2).await;
    let (_, output) = fixture.try_admin_command(&fixture.settings, &["init", "--existing", "skip"]);
    fixture.insert_event(3).await;

    // The lock delays the marking of a skipped row, which must still not be sent.
    let locker =
        fixture.open_transaction("SELECT FROM outbox WHERE payload = '2' FOR UPDATE").await;
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[3]).await?;
    locker.run("COMMIT").await;
    fixture.insert_event(4).await;
    fixture.wait_for_sql("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    expect_first_deliveries(&relay, &[3, 4]).await?;

    // `init` has printed a `resend` command for the skipped rows. The first quoted text in that
    // line is its start time.
    let notice =
        output.lines().find(|it| it.starts_with("skipped  2 rows")).ok_or(output.clone())?;
    let since = notice.split('\'').nth(1).ok_or(output.clone())?;
    assert!(code_spans(notice).last().unwrap().starts_with("pgoutbox resend"), "{notice}");
    assert!(Relay::command(&fixture.settings, "resend", &["--since", since]).status.success());
    expect_first_deliveries(&relay, &[3, 4, 1, 2]).await
}

async fn a_condition_applies_to_a_polled_status_column(mut fixture: Fixture) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture.insert_event(1).await;
    fixture.insert_event(2).await;
    fixture.admin_command(&["init", "--existing", "send", "--existing-where", "seq = 2"]);
    fixture.insert_event(3).await;
    let relay = fixture.start_relay().await;
    fixture.wait_for_sql("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    expect_first_deliveries(&relay, &[2, 3]).await
}

/// The first `init` leaves the unmarked event 1 to be sent. `--existing skip` then applies only to
/// the added table, with event 2.
async fn skip_applies_to_an_added_table_with_a_status_column(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture.insert_event(1).await;
    fixture.admin_command(&["init"]);
    fixture
        .run_sql(&format!(
            "CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL); {}",
            insert_event_sql("outbox_2", 2)
        ))
        .await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql(&insert_event_sql("outbox_2", 3)).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1, 3]).await
}
