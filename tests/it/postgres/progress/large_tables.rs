//! Tests backfills and long polling rounds of tables that lack an index, have stale statistics, or
//! take long to read.
//!
//! Rounds and backfills read in pages, which the window limits, and must not scan the table for
//! each page. The tests that count scans set a long `monitor.interval`, so that the monitor's
//! queries do not distort the count. The relay reads tables on the connection named
//! `pgoutbox:orders`.

use std::ops::RangeInclusive;

use serde_json::json;

use super::fixture::{
    Fixture, PUBLISH_OUTBOX, ScenarioResult, UNPUBLISH_OUTBOX, delivered_numbers, expect_equal,
    expect_first_deliveries,
};
use crate::support::{Relay, wait_until};

scenarios!(
    a_backfill_scans_its_table_a_few_times,
    stale_statistics_do_not_make_each_page_read_all_remaining_rows,
    rows_that_move_during_a_backfill_are_sent_in_order,
    a_long_read_keeps_the_lease,
    polling_uses_a_partial_index_on_the_row_filter,
    a_larger_gap_causes_no_more_scans,
    a_larger_round_causes_no_more_scans,
    rows_that_change_during_a_round_are_not_skipped,
);

/// Inserts these events in a random physical order.
async fn insert_shuffled(fixture: &Fixture, events: &RangeInclusive<u32>) {
    fixture
        .run_sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, seq)
             SELECT 'order', 'a', 'happened', to_jsonb(n), n FROM generate_series({}, {}) AS n ORDER BY md5(n::text)",
            events.start(),
            events.end()
        ))
        .await;
}

/// Inserts the events 1 to `rows`, and requests a backfill of those that satisfy the SQL
/// `condition`.
async fn request_backfill(fixture: &Fixture, rows: u32, condition: &str) {
    insert_shuffled(fixture, &(1..=rows)).await;
    fixture.admin_command(&["init", "--existing", "send", "--existing-where", condition]);
}

async fn a_backfill_scans_its_table_a_few_times(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("window", json!({"events": 20}));
    fixture.settings = fixture.settings.clone().with("monitor.interval", "10m");
    // The backfill must not mistake this index for one that can serve its pages. Neither a forward
    // nor a backward scan of it gives `ORDER BY seq`, which is ascending with NULLs last.
    fixture.run_sql("CREATE INDEX ON outbox (seq DESC NULLS LAST)").await;
    request_backfill(&fixture, 1000, "true").await;
    let scans = statistic_after_backfill(&fixture, "seq_scan + idx_scan").await?;
    // The 1,000 rows make 50 pages of 20, so a scan for each page would be twice this bound.
    if scans < 25 { Ok(()) } else { Err(format!("{scans} scans for 50 pages")) }
}

/// Without autovacuum, the table is never analyzed, so the planner has no statistics on its 1,000
/// rows.
async fn stale_statistics_do_not_make_each_page_read_all_remaining_rows(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.set_source_option("window", json!({"events": 20}));
    fixture.settings = fixture.settings.clone().with("monitor.interval", "10m");
    fixture
        .run_sql("ALTER TABLE outbox SET (autovacuum_enabled = off); CREATE INDEX ON outbox (seq)")
        .await;
    request_backfill(&fixture, 1000, "true").await;
    let rows = statistic_after_backfill(&fixture, "idx_tup_fetch").await?;
    // If each of the 50 pages fetched all remaining rows, there would be about 25,000 fetches.
    if rows < 10_000 { Ok(()) } else { Err(format!("{rows} index fetches for 1,000 rows")) }
}

async fn polling_uses_a_partial_index_on_the_row_filter(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("ALTER PUBLICATION $name SET TABLE outbox WHERE (seq % 1000 = 0)").await;
    fixture.set_source_option("mode", "table");
    // Without receipts there is no audit, which could use the index too.
    fixture.set_source_option("receipts", "off");
    fixture.admin_command(&["init"]);
    insert_shuffled(&fixture, &(1..=3000)).await;
    fixture
        .run_sql("CREATE INDEX own_rows ON outbox (xid, seq) WHERE seq % 1000 = 0; ANALYZE outbox")
        .await;

    let mut relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &[1000, 2000, 3000]).await?;
    relay.terminate().await;
    let scans = final_statistic(&fixture, "pg_stat_get_numscans('own_rows'::regclass)").await;
    if scans > 0 { Ok(()) } else { Err("no plan has used the partial index".to_owned()) }
}

/// Runs a relay until it has delivered the events 1 to 1,000, and then reads `expression` from
/// `pg_stat_user_tables`.
async fn statistic_after_backfill(fixture: &Fixture, expression: &str) -> Result<u32, String> {
    let mut relay = fixture.start_relay().await;
    expect_first_deliveries(&relay, &Vec::from_iter(1..=1000)).await?;
    relay.terminate().await;
    Ok(final_statistic(fixture, expression).await)
}

/// Waits until the relay has disconnected, and reads `expression` from the outbox's row in
/// `pg_stat_user_tables`.
async fn final_statistic(fixture: &Fixture, expression: &str) -> u32 {
    // An SQL session reports its statistics when it ends. The relay's role has the name of the
    // database.
    fixture
        .wait_for_sql(
            "NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = current_database())",
        )
        .await;
    let sql = format!("SELECT {expression} FROM pg_stat_user_tables WHERE relname = 'outbox'");
    fixture.sql.value(&sql).await.unwrap().parse().unwrap()
}

async fn rows_that_move_during_a_backfill_are_sent_in_order(fixture: Fixture) -> ScenarioResult {
    request_backfill(&fixture, 90, "true").await;
    // At 20 events per second and five per page, the backfill is still running when the rows move.
    let relay = Relay::start(&fixture.throttled_settings());
    // Each statement moves rows physically, and runs once the event with the given number has been
    // delivered.
    let changes = [
        (1, "UPDATE outbox SET type = 'changed' WHERE seq IN (30, 31, 35)"),
        (40, "CLUSTER outbox USING outbox_pkey"),
    ];
    for (after_event, change) in changes {
        wait_until("the backfill", async || {
            delivered_numbers(&relay).contains(&after_event).then_some(())
        })
        .await;
        fixture.run_sql(change).await;
    }
    let all = Vec::from_iter(1..=90);
    expect_first_deliveries(&relay, &all).await?;
    // No event may have been sent twice.
    expect_equal(&delivered_numbers(&relay), &all)
}

/// A relay that reads tables holds a lease, which keeps other instances on standby until
/// `held_until`.
async fn a_long_read_keeps_the_lease(fixture: Fixture) -> ScenarioResult {
    // As the backfill's condition, this function blocks the relay's query until the test advances
    // the sequence `ready`.
    let create_function = "CREATE FUNCTION is_ready() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
        WHILE current_setting('application_name') = 'pgoutbox:orders' AND NOT (SELECT is_called FROM public.ready) LOOP
            PERFORM pg_sleep(0.1);
        END LOOP; RETURN true; END $$";
    fixture
        .run_sql(&format!(
            "CREATE SEQUENCE ready; GRANT SELECT ON ready TO $name; {create_function}"
        ))
        .await;
    request_backfill(&fixture, 3, "(SELECT public.is_ready())").await;

    let relay = Relay::start(&fixture.settings);
    // A lease lasts 15 s, so one that ends over 18 s after the query's start was renewed during the
    // query.
    fixture
        .wait_for_sql(
            "SELECT bool_or(held_until > query_start + interval '18 s') FROM pgoutbox.relay, pg_stat_activity
             WHERE application_name = 'pgoutbox:orders' AND wait_event = 'PgSleep'",
        )
        .await;
    fixture.run_sql("SELECT nextval('ready')").await;
    expect_first_deliveries(&relay, &[1, 2, 3]).await
}

async fn a_larger_gap_causes_no_more_scans(fixture: Fixture) -> ScenarioResult {
    fixture.admin_command(&["init"]);
    compare_scans_of_two_gaps(fixture).await
}

async fn a_larger_round_causes_no_more_scans(mut fixture: Fixture) -> ScenarioResult {
    poll_without_index(&mut fixture).await;
    compare_scans_of_two_gaps(fixture).await
}

/// Initializes polling, and drops the index on `xid` that `init` creates for it. This case occurs
/// in practice: a relay that reads the WAL does not need that index, and can switch to polling
/// without another `init`.
async fn poll_without_index(fixture: &mut Fixture) {
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    fixture.run_sql("DROP INDEX outbox_xid_seq_idx").await;
}

/// Checks that delivering 1,000 waiting rows takes about as many table scans as delivering 100. A
/// streaming relay reads them as a gap, and a polling relay in a round.
async fn compare_scans_of_two_gaps(mut fixture: Fixture) -> ScenarioResult {
    // A few extra scans are tolerated, because it depends on timing how often the relay polls or
    // checks the table before it stops.
    const TOLERATED_SCANS: u32 = 5;

    fixture.set_source_option("window", json!({"events": 20}));
    // Without receipts there is no audit, whose scans would distort the count.
    fixture.set_source_option("receipts", "off");
    fixture.settings = fixture.settings.clone().with("monitor.interval", "10m");
    let small = scans_for_gap(&fixture, 1..=100).await?;
    let large = scans_for_gap(&fixture, 101..=1100).await?;
    if large > small + TOLERATED_SCANS {
        return Err(format!("{small} scans for 5 pages, but {large} for 50"));
    }
    Ok(())
}

/// Counts the scans of a relay that delivers `events`, which are written while the table is
/// unpublished.
async fn scans_for_gap(fixture: &Fixture, events: RangeInclusive<u32>) -> Result<u32, String> {
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    insert_shuffled(fixture, &events).await;
    fixture.run_sql(PUBLISH_OUTBOX).await;
    let before = final_statistic(fixture, "seq_scan + idx_scan").await;

    let mut relay = fixture.start_relay().await;
    wait_for_event(&relay, *events.end()).await;
    let mut delivered = delivered_numbers(&relay);
    delivered.retain(|n| events.contains(n));
    expect_equal(&delivered, &Vec::from_iter(events))?;
    relay.terminate().await;

    Ok(final_statistic(fixture, "seq_scan + idx_scan").await - before)
}

async fn rows_that_change_during_a_round_are_not_skipped(mut fixture: Fixture) -> ScenarioResult {
    poll_without_index(&mut fixture).await;
    insert_shuffled(&fixture, &(1..=100)).await;
    let relay = Relay::start(&fixture.throttled_settings());

    // A page has five rows, so the round is past its first page at event 6. Move all rows
    // physically then. Later, update, delete and reorder three arbitrary rows that the round
    // has not reached yet.
    wait_for_event(&relay, 6).await;
    fixture.run_sql("CLUSTER outbox USING outbox_pkey").await;
    wait_for_event(&relay, 30).await;
    fixture
        .run_sql(
            "UPDATE outbox SET type = 'changed' WHERE seq = 82;
             DELETE FROM outbox WHERE seq = 87;
             UPDATE outbox SET seq = 500 WHERE seq = 88",
        )
        .await;

    // This event belongs to the next round.
    insert_shuffled(&fixture, &(1000..=1000)).await;
    wait_for_event(&relay, 1000).await;
    let delivered = delivered_numbers(&relay);
    // Event 87 was deleted.
    let skipped: Vec<u32> = (1..=100).filter(|n| *n != 87 && !delivered.contains(n)).collect();
    if skipped.is_empty() { Ok(()) } else { Err(format!("skipped {skipped:?}")) }
}

async fn wait_for_event(relay: &Relay, n: u32) {
    wait_until(&format!("event {n}"), async || delivered_numbers(relay).contains(&n).then_some(()))
        .await;
}
