//! Tests that the relay trusts progress only on the server where it was recorded. Progress consists
//! of transaction IDs, which mean other transactions after a failover or a restore.
//!
//! `recover` requests a backfill of the rows that are not known to be processed, whereas `recover
//! --skip` records all existing rows as processed.

use super::fixture::{
    Fixture, ScenarioResult, advance_xid_sql, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Proxy, Refusal, free_port};

// Each scenario becomes a test. `unless "name"` also runs the scenario with that sabotage enabled,
// and requires it to fail:
//
// - `ignore_incarnation`: the relay does not notice a restart or failover of the server, and keeps
//   the progress that it has in memory.
// - `trust_copies`: the relay trusts stored state that was restored from a dump.
// - `ignore_horizon`: the relay ignores the stored transaction ID before which all rows count as
//   processed, and judges a row only by the value in its `xid` column.
scenarios!(
    a_failover_to_a_lagging_standby_discards_the_progress_in_memory unless "ignore_incarnation",
    restored_state_counts_no_row_as_processed unless "trust_copies",
    a_skipped_row_with_a_foreign_xid_stays_skipped unless "ignore_horizon",
    edited_state_halts_until_it_is_accepted,
);

async fn a_failover_to_a_lagging_standby_discards_the_progress_in_memory(
    mut fixture: Fixture,
) -> ScenarioResult {
    let failover_port = free_port();
    let name = fixture.database.name().to_owned();
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);

    // The relay's URL gets a second host, on which nothing listens until the failover.
    let second_host = format!(",127.0.0.1:{failover_port}/{name}");
    let first_host =
        fixture.database.relay_url().strip_suffix(&format!("/{name}")).unwrap().to_owned();
    fixture.set_source_option("url", first_host + &second_host);
    let relay = fixture.start_relay().await;

    // The servers diverge. On the promoted standby, event 2 has a transaction ID below 2000, and
    // event 3 one above 4000.
    let standby = fixture.postgres.start_standby(&[]).await;
    standby.promote().await;
    let promoted = standby.cluster().connect(&name).await;
    for statement in
        [insert_event_sql("outbox", 2), advance_xid_sql(4000), insert_event_sql("outbox", 3)]
    {
        promoted.run(&statement).await;
    }

    // On the old primary, the relay's progress passes 2000, which would wrongly cover event 2 after
    // the failover.
    fixture.run_sql(&advance_xid_sql(2000)).await;
    fixture.insert_event(1).await;
    expect_first_deliveries(&relay, &[1]).await?;

    let _proxy = Proxy::start_at(failover_port, standby.cluster().port()).await;
    fixture.postgres.kill();
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

/// A restore usually changes the tables' OIDs, which reveals it. Two restores into new servers
/// assign the same OIDs, so this test restores twice. The relay must recognize the second database
/// as a copy of the first even then.
async fn restored_state_counts_no_row_as_processed(mut fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    fixture.restore_on_new_server().await;
    // Store progress that is ahead of the next server's transaction IDs.
    fixture.run_sql(&advance_xid_sql(2000)).await;
    fixture.admin_command(&["recover", "--skip"]);
    fixture.insert_event(1).await;

    fixture.restore_on_new_server().await;
    // The restored progress must not count here. So `clean` keeps event 1, and the relay refuses to
    // start because of that one row.
    expect_equal(&fixture.rows_left_after_clean("outbox").await, &[1])?;
    let exit_code = 1;
    Refusal::from_run(&fixture.settings, &[])
        .await
        .assert_error(exit_code, &["a copy of the database", "1 row"]);
    fixture.admin_command(&["recover"]);
    fixture.insert_event(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2]).await
}

/// The skipped row has the `xid` 2000, as if from another server. It must not be sent when this
/// server passes that ID.
async fn a_skipped_row_with_a_foreign_xid_stays_skipped(mut fixture: Fixture) -> ScenarioResult {
    fixture
        .run_sql(&[&insert_event_sql("outbox", 1), "UPDATE outbox SET xid = '2000'"].join(";"))
        .await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql(&advance_xid_sql(2001)).await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

async fn edited_state_halts_until_it_is_accepted(fixture: Fixture) -> ScenarioResult {
    fixture.insert_event(1).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.insert_event(2).await;

    // VACUUM FULL is not an edit, so `init` still succeeds. An UPDATE is one, even if it changes no
    // value.
    fixture.run_sql("VACUUM (FULL, FREEZE) pgoutbox.relay").await;
    fixture.admin_command(&["init"]);
    fixture.run_sql("UPDATE pgoutbox.relay SET timeline = timeline").await;
    let exit_code = 1;
    let refusal = Refusal::from_run(&fixture.settings, &[])
        .await
        .assert_error(exit_code, &["or a manual edit"]);

    // The fix offers to send both rows, or to trust the state with `--accept`. Only event 2 is sent
    // then, because the first `init` recorded the existing event 1 as processed.
    assert!(
        refusal.fix.contains("send 2 rows: ") && refusal.fix.ends_with("send 1 row"),
        "{refusal:?}"
    );
    assert!(refusal.fix.contains("`--accept`"), "{refusal:?}");
    fixture.admin_command(&["recover", "--accept"]);
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}
