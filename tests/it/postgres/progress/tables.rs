//! Tests that no event is lost or reordered when tables join or leave the configuration or the
//! publication, or are renamed.

use std::time::Duration;

use serde_json::{Value, json};

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, expect_equal,
    expect_first_deliveries, insert_event_sql,
};
use crate::support::{Refusal, Relay, code_spans};

/// Drops the event type's column. That stops the relay from reading the table, provided that
/// `name_event_type_column` has put the column's name into the configuration.
const DROP_USED_COLUMN: &str = "ALTER TABLE outbox DROP type";
const RESTORE_USED_COLUMN: &str = "ALTER TABLE outbox ADD type text DEFAULT 'happened'";

// `unless "fault"` also runs the scenario with that sabotage enabled, and requires it to fail:
// - `never_pin` lets a table's progress advance although the slot may have missed some of its rows.
// - `skip_gate` streams a table's rows without first checking whether its publication has changed.
// - `trust_new_tables` counts the existing rows of a new table as processed.
scenarios!(
    a_publication_gap_is_backfilled unless "never_pin",
    a_relay_restarts_while_its_only_table_is_unpublished,
    an_unpublished_table_prevents_a_start_before_init,
    no_row_overtakes_a_brief_gap unless "skip_gate",
    a_tenant_is_sent_from_its_first_row unless "trust_new_tables",
    a_table_added_during_a_rollout_is_sent_from_the_time_of_init,
    run_with_init_sends_an_added_table_from_its_first_row,
    an_unlogged_partition_is_a_gap,
    no_row_overtakes_a_gap_while_a_column_is_missing,
    no_row_overtakes_a_gap_during_a_drain,
    no_row_overtakes_a_gap_while_its_table_is_renamed,
    no_row_overtakes_a_gap_that_is_detected_after_a_rename,
    a_replaced_table_delivers_its_backlog,
    a_new_tenant_is_read_under_its_current_name,
    a_gap_that_cannot_be_stored_is_reported_as_blocking,
    a_backlog_survives_the_rename_of_its_table_and_payload_column,
    another_relays_tenant_is_kept_until_it_is_pruned,
    a_relay_without_events_does_not_block_cleaning,
);

const CREATE_SECOND_OUTBOX: &str =
    "CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL); GRANT SELECT ON outbox_2 TO $name";

async fn a_publication_gap_is_backfilled(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    for statement in [
        &insert_event_sql("outbox", 1),
        UNPUBLISH_OUTBOX,
        &insert_event_sql("outbox", 2),
        PUBLISH_OUTBOX,
        &insert_event_sql("outbox", 3),
    ] {
        fixture.run_sql(statement).await;
    }
    let relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await?;
    fixture.clean_until_empty("outbox").await;
    Ok(())
}

/// The slot misses event 2, which is written while no relay runs, and event 3, which is written
/// after the restart.
async fn a_relay_restarts_while_its_only_table_is_unpublished(
    mut fixture: Fixture,
) -> ScenarioResult {
    // This makes the relay send a status update every 4 s.
    fixture.set_source_option("wal_sender_timeout", "16s");
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;
    assert!(relay.terminate().await.success());

    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture.insert_event(2).await;
    let within_gap = fixture.database.wal_end().await;
    let mut relay = Relay::start(&fixture.settings);
    let has_paged =
        |status: &Value| status["alerts"].to_string().contains("PgoutboxPublicationGap");
    let status = relay.wait_status("the page", has_paged).await;
    fixture.insert_event(3).await;

    fixture.wait_for_sql("SELECT bool_or(state <> 'startup') FROM pg_stat_replication").await;
    let assert_gap_is_unconfirmed =
        async |_| assert!(fixture.database.confirmed().await.unwrap() < within_gap);
    let status_updates = 2;
    fixture.database.check_during_status_updates(status_updates, assert_gap_is_unconfirmed).await;

    fixture.run_sql(&code_spans(status["publication_gap"]["fix"].as_str().unwrap())[0]).await;
    fixture.insert_event(4).await;
    expect_first_deliveries(&relay, &[2, 3, 4]).await?;
    fixture.database.wait_confirmed(within_gap).await;
    Ok(())
}

/// Without stored state, nothing would record the gap.
async fn an_unpublished_table_prevents_a_start_before_init(fixture: Fixture) -> ScenarioResult {
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture.run_sql("SELECT pg_create_logical_replication_slot('$name', 'pgoutput')").await;
    let exit_code = 1;
    Refusal::from_run(&fixture.settings, &[])
        .await
        .assert_error(exit_code, &["is not in publication"]);
    Ok(())
}

/// The table leaves and rejoins the publication within one transaction, so the slot misses event 2
/// but has event 3.
async fn no_row_overtakes_a_brief_gap(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    expect_first_deliveries(&relay, &[1]).await?;
    fixture
        .run_sql(
            &[
                UNPUBLISH_OUTBOX,
                &insert_event_sql("outbox", 2),
                PUBLISH_OUTBOX,
                &insert_event_sql("outbox", 3),
            ]
            .join(";"),
        )
        .await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

async fn a_tenant_is_sent_from_its_first_row(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture
        .run_sql(
            &[
                CREATE_SECOND_OUTBOX,
                &insert_event_sql("outbox_2", 1),
                "ALTER PUBLICATION $name ADD TABLE outbox_2",
            ]
            .join(";"),
        )
        .await;
    fixture.run_sql(&insert_event_sql("outbox_2", 2)).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// `init` skips event 1. The old relay does not know the new table and confirms past event 2, which
/// retention must keep and the next relay must send.
async fn a_table_added_during_a_rollout_is_sent_from_the_time_of_init(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut old_relay = fixture.start_relay().await;
    fixture.run_sql(&[CREATE_SECOND_OUTBOX, &insert_event_sql("outbox_2", 1)].join(";")).await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql(&insert_event_sql("outbox_2", 2)).await;
    // An unnumbered event in `outbox` gives the old relay something to confirm after event 2.
    fixture.insert_filler_rows(1).await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    assert!(old_relay.terminate().await.success());

    expect_equal(&fixture.rows_left_after_clean("outbox_2").await, &[2])?;
    fixture.run_sql(&insert_event_sql("outbox_2", 3)).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// Retention keeps a row that a second relay has not processed. Removing the table from that
/// relay's configuration is not enough to release the row; that takes `init --prune`.
async fn another_relays_tenant_is_kept_until_it_is_pruned(mut fixture: Fixture) -> ScenarioResult {
    // The second relay starts with the pattern. Save its settings without the pattern first, to
    // remove `outbox_2` from its configuration later.
    let second_without_pattern = fixture.second_relay_settings();
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    let (succeeded, _) = fixture.try_admin_command(&fixture.second_relay_settings(), &["init"]);
    assert!(succeeded);
    fixture.run_sql(&[CREATE_SECOND_OUTBOX, &insert_event_sql("outbox_2", 1)].join(";")).await;
    // The first relay's `init` skips the existing row, so only the second relay still needs it.
    fixture.admin_command(&["init", "--existing", "skip"]);
    expect_equal(&fixture.rows_left_after_clean("outbox_2").await, &[1])?;

    let (succeeded, _) = fixture.try_admin_command(&second_without_pattern, &["init"]);
    assert!(succeeded);
    expect_equal(&fixture.rows_left_after_clean("outbox_2").await, &[1])?;

    let (succeeded, _) = fixture.try_admin_command(&second_without_pattern, &["init", "--prune"]);
    assert!(succeeded);
    expect_equal(&fixture.rows_left_after_clean("outbox_2").await.len(), &0)
}

/// The second relay's row filter matches no row, but its stored progress must still advance.
async fn a_relay_without_events_does_not_block_cleaning(fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("CREATE PUBLICATION second FOR TABLE outbox WHERE (type = 'other') WITH (publish = 'insert')").await;
    let second = fixture.second_relay_settings();
    fixture.admin_command(&["init"]);
    let (succeeded, _) = fixture.try_admin_command(&second, &["init"]);
    assert!(succeeded);
    let relay = fixture.start_relay().await;
    let quiet = Relay::streaming(&second).await;

    fixture.insert_event(1).await;
    expect_first_deliveries(&relay, &[1]).await?;
    let sees_every_row = "(SELECT bool_and(pg_visible_in_snapshot(xid, (checkpoint #>> '{progress,snapshot}')::pg_snapshot)) FROM outbox)";
    fixture.wait_for_stored_state(sees_every_row).await;
    fixture.clean_until_empty("outbox").await;

    // Both relays must then become idle: one relay's writes of its state must not cause writes by
    // the other. Six seconds without a write count as idle.
    fixture
        .wait_for_sql("SELECT max(updated_at) < now() - interval '6 s' FROM pgoutbox.relay")
        .await;
    expect_equal(&quiet.printed().len(), &0)
}

async fn run_with_init_sends_an_added_table_from_its_first_row(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.run_sql(&[CREATE_SECOND_OUTBOX, &insert_event_sql("outbox_2", 1)].join(";")).await;
    fixture.set_source_option("tables", json!(["public.outbox", "public.outbox_2"]));
    // `run --init` adds the table to the publication, so the relay connects as the administrator.
    fixture.set_source_option("url", fixture.database.admin_url());
    let mut relay = Relay::start_with(&fixture.settings, &["--init"], &[]);
    relay.wait_state("streaming").await;
    fixture.run_sql(&insert_event_sql("outbox_2", 2)).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// Event 1 goes to an unlogged partition, so it never reaches the slot.
async fn an_unlogged_partition_is_a_gap(fixture: Fixture) -> ScenarioResult {
    // Turn the fixture's published table into a partition of a new `outbox`, which `init` then
    // publishes.
    fixture.run_sql(
        "ALTER PUBLICATION $name SET (publish_via_partition_root = true); ALTER TABLE outbox RENAME TO old;
         CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS) PARTITION BY LIST (seq); ALTER TABLE outbox ATTACH PARTITION old DEFAULT",
    ).await;
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;

    fixture.run_sql("CREATE UNLOGGED TABLE fast PARTITION OF outbox FOR VALUES IN (1)").await;
    fixture.insert_event(1).await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    fixture.insert_event(2).await;
    expect_equal(&fixture.rows_left_after_clean("outbox").await, &[1, 2])?;
    fixture.run_sql(&code_spans(status["fix"].as_str().unwrap())[0]).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_while_a_column_is_missing(mut fixture: Fixture) -> ScenarioResult {
    fixture.name_event_type_column();
    fixture.admin_command(&["init"]);
    expect_order_despite_blocked_backfill(fixture, DROP_USED_COLUMN, RESTORE_USED_COLUMN).await
}

/// The relay drains its slot in order to switch to polling, while the table is missing from the
/// publication. Event 2 is in the slot, and must still wait for event 1.
async fn no_row_overtakes_a_gap_during_a_drain(mut fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.set_source_option("mode", "table");
    expect_order_despite_blocked_backfill(fixture, UNPUBLISH_OUTBOX, PUBLISH_OUTBOX).await
}

async fn no_row_overtakes_a_gap_while_its_table_is_renamed(mut fixture: Fixture) -> ScenarioResult {
    fixture.name_event_type_column();
    fixture.admin_command(&["init"]);
    let mut relay = start_with_blocked_backfill(&fixture, DROP_USED_COLUMN).await;
    fixture.wait_for_stored_state("registry @? '$.tables.*.pin'").await;
    fixture.run_sql(&format!("{RESTORE_USED_COLUMN}; ALTER TABLE outbox RENAME TO events")).await;
    // A faulty relay would receive event 2 instead of reporting the rename. Stop waiting then too,
    // so that the order check fails.
    relay
        .wait_status("the new name or an event", |status| {
            status["reason"].to_string().contains("was renamed") || status["events_received"] != 0
        })
        .await;

    fixture.set_source_option("tables", json!(["public.events"]));
    relay.reload(&fixture.settings);
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_that_is_detected_after_a_rename(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    let rename = "ALTER TABLE outbox RENAME TO events";
    fixture
        .run_sql(
            &[
                UNPUBLISH_OUTBOX,
                &insert_event_sql("outbox", 1),
                PUBLISH_OUTBOX,
                &insert_event_sql("outbox", 2),
                rename,
            ]
            .join(";"),
        )
        .await;
    fixture.wait_for_stored_state("registry @? '$.tables.*.pin'").await;
    relay
        .wait_status("the new name", |status| status["reason"].to_string().contains("was renamed"))
        .await;

    fixture.set_source_option("tables", json!(["public.events"]));
    relay.reload(&fixture.settings);
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn a_replaced_table_delivers_its_backlog(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture
        .run_sql(
            "ALTER TABLE outbox RENAME TO replaced; CREATE TABLE outbox (LIKE replaced INCLUDING ALL);
             GRANT SELECT ON outbox TO $name; ALTER PUBLICATION $name SET TABLE outbox",
        )
        .await;
    expect_first_deliveries(&fixture.start_relay().await, &[1]).await
}

/// In the WAL, event 1 has a table name that no longer exists. The relay can substitute the current
/// name only for a table that existed when its session began. It must therefore end the session,
/// log why, and read the event again.
async fn a_new_tenant_is_read_under_its_current_name(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture
        .run_sql(&format!("{CREATE_SECOND_OUTBOX}; ALTER PUBLICATION $name ADD TABLE outbox_2"))
        .await;
    fixture
        .wait_for_stored_state("registry::text ~ 'outbox_2' AND NOT registry @? '$.tables.*.pin'")
        .await;

    let rename = "ALTER TABLE outbox_2 RENAME TO outbox_3";
    let rename_back = "ALTER TABLE outbox_3 RENAME TO outbox_2";
    fixture
        .run_sql(
            &[
                rename,
                &insert_event_sql("outbox_3", 1),
                rename_back,
                &insert_event_sql("outbox_2", 2),
            ]
            .join(";"),
        )
        .await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    expect_equal(&relay.log().contains("created and renamed"), &true)
}

async fn a_gap_that_cannot_be_stored_is_reported_as_blocking(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.run_sql("REVOKE UPDATE ON pgoutbox.relay FROM $name").await;
    fixture
        .run_sql(
            &[
                UNPUBLISH_OUTBOX,
                &insert_event_sql("outbox", 1),
                PUBLISH_OUTBOX,
                &insert_event_sql("outbox", 2),
            ]
            .join(";"),
        )
        .await;
    let is_blocked = |status: &Value| {
        status["state"] == "blocked" && status["reason"].to_string().contains("pgoutbox.relay")
    };
    relay.wait_status("the failed write", is_blocked).await;

    // The relay retries every 500 ms, and must report `blocked` throughout several retries.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        expect_equal(&relay.status().await.is_some_and(|status| is_blocked(&status)), &true)?;
    }

    fixture.run_sql("GRANT UPDATE ON pgoutbox.relay TO $name").await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn a_backlog_survives_the_rename_of_its_table_and_payload_column(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    fixture
        .run_sql("ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox RENAME TO events")
        .await;
    fixture.run_sql(&insert_event_sql("events", 2).replace("payload", "body")).await;

    // In the WAL, event 1 has the column `payload`, and event 2 has `body`.
    fixture.set_source_option(
        "tables",
        json!([{"table": "public.events", "columns": {"payload": "body"}}]),
    );
    expect_first_deliveries(&Relay::start(&fixture.settings), &[1, 2]).await
}

/// Checks that a streamed event waits for an earlier one whose backfill `obstacle_sql` blocks,
/// until `repair_sql` has run.
async fn expect_order_despite_blocked_backfill(
    fixture: Fixture,
    obstacle_sql: &str,
    repair_sql: &str,
) -> ScenarioResult {
    let relay = start_with_blocked_backfill(&fixture, obstacle_sql).await;
    fixture.run_sql(repair_sql).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// Leaves event 1 in a gap and event 2 in the slot, and runs `obstacle_sql`, which prevents the
/// backfill. Then starts a relay, and waits until it is blocked or has received an event. The
/// latter keeps a faulty relay from causing a timeout, so that the caller's check reports the wrong
/// order.
async fn start_with_blocked_backfill(fixture: &Fixture, obstacle_sql: &str) -> Relay {
    for statement in [
        UNPUBLISH_OUTBOX,
        &insert_event_sql("outbox", 1),
        PUBLISH_OUTBOX,
        &insert_event_sql("outbox", 2),
        obstacle_sql,
    ] {
        fixture.run_sql(statement).await;
    }
    let mut relay = Relay::start(&fixture.settings);
    relay
        .wait_status("a stall or an event", |status| {
            status["state"] == "blocked" || status["events_received"] != 0
        })
        .await;
    relay
}
