//! Tests that progress survives the conversion of an outbox to a partitioned table, in which the
//! old table becomes the first partition of a new table with the same name.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n`
//! has the payload `n`, and all numbered events belong to one aggregate.
//! The source mode `table` means polling.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and
//! publication. Conditions on the stored state read two JSON values: `checkpoint` holds the
//! progress and the read cursors, and `registry` holds one entry per table, which has a `pin` until
//! the table's gap is backfilled.
//!
//! `scenarios!` runs each listed function as a test, with a new fixture on which `init` has not
//! run. `expect_first_deliveries` waits for the last of the given events, and requires exactly
//! those events in that order, ignoring duplicates. `delivered_numbers` includes the duplicates.
//! `clean_until_empty` repeats `pgoutbox clean` until the table is empty, which proves that all its
//! rows count as processed. `throttled_settings` limits the relay to 20 events per second.

use super::fixture::{
    Fixture, ScenarioResult, delivered_numbers, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Relay, wait_until};

scenarios!(
    streamed_rows_stay_processed,
    polled_rows_stay_processed,
    the_manuals_statements_work_for_an_identity_column,
    a_backfill_continues_from_its_cursor,
    skipped_rows_without_an_xid_keep_their_baseline,
    unprocessed_rows_of_every_partition_are_sent,
    a_table_that_is_attached_later_has_its_unprocessed_rows_sent,
);

/// Renames the outbox to `old`, and creates a partitioned outbox whose new rows have a `seq`
/// above 100.
const REPLACE_WITH_PARTITIONED_TABLE: &str = "\
ALTER TABLE outbox RENAME TO old;
CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS) PARTITION BY RANGE (seq);
CREATE TABLE new PARTITION OF outbox FOR VALUES FROM (100) TO (MAXVALUE);
SELECT setval('outbox_seq_seq', 100);
GRANT SELECT ON outbox TO $name;
ALTER PUBLICATION $name SET (publish_via_partition_root);
ALTER PUBLICATION $name SET TABLE outbox";
const ATTACH_OLD_TABLE: &str =
    "ALTER TABLE outbox ATTACH PARTITION old FOR VALUES FROM (MINVALUE) TO (100)";

async fn streamed_rows_stay_processed(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;
    fixture.run_sql(&format!("{REPLACE_WITH_PARTITIONED_TABLE}; {ATTACH_OLD_TABLE}")).await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    fixture.clean_until_empty("outbox").await;
    expect_equal(&delivered_numbers(&relay), &[1, 2])
}

async fn polled_rows_stay_processed(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("mode", "table");
    streamed_rows_stay_processed(fixture).await
}

/// Lets a polling relay process event 1, stops the relay, and inserts event 2.
async fn leave_a_backlog(fixture: &mut Fixture) {
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let mut relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;
    relay.terminate().await;
    fixture.insert_event(2).await;
}

async fn unprocessed_rows_of_every_partition_are_sent(mut fixture: Fixture) -> ScenarioResult {
    // Event 3 commits before the relay stores its progress, and so will look processed. It must be
    // sent nevertheless, because the relay has never read its table. Its `seq` of 50 sorts it
    // between events 2 and 4.
    fixture.run_sql("CREATE TABLE other (LIKE outbox INCLUDING DEFAULTS); ALTER TABLE other ALTER seq SET DEFAULT 50").await;
    fixture.run_sql(&insert_event_sql("other", 3)).await;
    leave_a_backlog(&mut fixture).await;
    // The old table's range ends at 50 here, to leave room for `other`.
    fixture
        .run_sql(&format!(
            "{REPLACE_WITH_PARTITIONED_TABLE}; {}",
            ATTACH_OLD_TABLE.replace("100", "50")
        ))
        .await;
    fixture
        .run_sql("ALTER TABLE outbox ATTACH PARTITION other FOR VALUES FROM (50) TO (100)")
        .await;
    fixture.insert_event(4).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3, 4]).await
}

async fn a_table_that_is_attached_later_has_its_unprocessed_rows_sent(
    mut fixture: Fixture,
) -> ScenarioResult {
    leave_a_backlog(&mut fixture).await;
    fixture.run_sql(REPLACE_WITH_PARTITIONED_TABLE).await;
    let relay = fixture.start_relay().await;
    fixture.insert_event(3).await;
    expect_first_deliveries(&relay, &[2, 3]).await?;

    // The relay has drained the old table and no longer reads it, so only the attachment can
    // deliver this row.
    let late_insert = insert_event_sql("old", 4);
    fixture.run_sql(&format!("{late_insert}; UPDATE old SET seq = 99 WHERE seq >= 100")).await;
    fixture.run_sql(ATTACH_OLD_TABLE).await;
    expect_first_deliveries(&relay, &[2, 3, 4]).await?;
    fixture.clean_until_empty("outbox").await;
    Ok(())
}

async fn the_manuals_statements_work_for_an_identity_column(fixture: Fixture) -> ScenarioResult {
    fixture
        .run_sql("ALTER TABLE outbox DROP seq, ADD seq bigint GENERATED BY DEFAULT AS IDENTITY")
        .await;
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;

    // Run the manual's first SQL block, with this test's name in place of its example roles and
    // publication.
    let page = include_str!("../../../../docs/maintenance.md");
    let (_, from_block) = page.split_once("```sql").unwrap();
    let (block, _) = from_block.split_once("```").unwrap();
    let mut statements = block.to_owned();
    for example_name in [" app", " relay", " pgoutbox"] {
        statements = statements.replace(example_name, " $name");
    }
    fixture.run_sql(&statements).await;

    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[1, 2]).await?;
    // The new table's identity must continue after the old one, instead of starting at 1 again.
    fixture.wait_for_sql("SELECT count(DISTINCT seq) = 2 FROM outbox").await;
    expect_equal(&delivered_numbers(&relay), &[1, 2])
}

async fn a_backfill_continues_from_its_cursor(mut fixture: Fixture) -> ScenarioResult {
    for n in 1..=60 {
        fixture.insert_event(n).await;
    }
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init", "--existing", "send"]);
    let mut first = Relay::start(&fixture.throttled_settings());
    // Stop the relay once the backfill has stored a cursor or has finished.
    fixture.wait_for_stored_state("checkpoint #>> '{backfill,after}' IS NOT NULL OR NOT jsonb_path_exists(registry, '$.tables.*.pin')").await;
    first.terminate().await;

    fixture.run_sql(&format!("{REPLACE_WITH_PARTITIONED_TABLE}; {ATTACH_OLD_TABLE}")).await;
    fixture.insert_event(61).await;
    let second = fixture.start_relay().await;
    wait_until("the last event", async || delivered_numbers(&second).contains(&61).then_some(()))
        .await;

    let sent = [delivered_numbers(&first), delivered_numbers(&second)].concat();
    let missing_count = (1..=61).filter(|n| !sent.contains(n)).count();
    expect_equal(&missing_count, &0)?;
    let has_restarted_backfill = delivered_numbers(&second).contains(&1);
    expect_equal(&has_restarted_backfill, &false)
}

/// Whether a row with a NULL `xid` is processed normally depends on its `xmin`, which an update
/// changes. The relay therefore also stores a *baseline*: the last `seq` and creation time of such
/// processed rows. Rows up to the baseline stay processed after an update. The baseline must
/// survive the conversion, so the backfill after the lost slot must not send the updated event 1.
async fn skipped_rows_without_an_xid_keep_their_baseline(fixture: Fixture) -> ScenarioResult {
    fixture
        .run_sql(&format!("{}; UPDATE outbox SET xid = NULL", insert_event_sql("outbox", 1)))
        .await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql(&format!("{REPLACE_WITH_PARTITIONED_TABLE}; {ATTACH_OLD_TABLE}")).await;

    // A streaming relay does not compute a new baseline, so the new table has one only if it
    // inherits that of the old table.
    let mut relay = fixture.start_relay().await;
    fixture.insert_event(2).await;
    fixture.wait_processed().await;
    relay.terminate().await;

    fixture.run_sql("UPDATE outbox SET type = 'changed' WHERE xid IS NULL").await;
    fixture.database.drop_slots().await;
    fixture.admin_command(&["recover"]);
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[3]).await
}
