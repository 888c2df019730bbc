//! Backfills and long rounds of tables that lack an index, have stale statistics, or take long to read.

use std::ops::RangeInclusive;

use serde_json::json;

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, numbers};
use crate::support::{Relay, wait_until};

scenarios!(
    a_backfill_scans_its_table_a_few_times,
    stale_statistics_do_not_make_each_page_read_all_remaining_rows,
    rows_that_move_during_a_backfill_are_sent_in_order,
    a_long_read_keeps_the_lease,
    a_larger_gap_causes_no_more_scans,
    a_larger_round_causes_no_more_scans,
    rows_that_change_during_a_round_are_not_skipped,
);

/// Inserts these events in a random physical order.
async fn insert_shuffled(scene: &Scene, events: &RangeInclusive<u32>) {
    scene
        .run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, seq)
             SELECT 'order', 'a', 'happened', to_jsonb(n), n FROM generate_series({}, {}) AS n ORDER BY md5(n::text)",
            events.start(),
            events.end()
        ))
        .await;
}

/// Requests a backfill of the events 1 to `rows`.
async fn request_backfill(scene: &Scene, rows: u32, condition: &str) {
    insert_shuffled(scene, &(1..=rows)).await;
    scene.admin(&["init", "--existing", "send", "--existing-where", condition]);
}

async fn a_backfill_scans_its_table_a_few_times(mut scene: Scene) -> Verdict {
    scene.set("window", json!({"events": 20}));
    scene.settings = scene.settings.clone().with("monitor.interval", "10m");
    // This index cannot give the default order.
    scene.run("CREATE INDEX ON outbox (seq DESC NULLS LAST)").await;
    request_backfill(&scene, 1000, "true").await;
    let scans = statistic_after_backfill(&scene, "seq_scan + idx_scan").await?;
    if scans < 25 { Ok(()) } else { Err(format!("{scans} scans for 50 pages")) }
}

async fn stale_statistics_do_not_make_each_page_read_all_remaining_rows(
    mut scene: Scene,
) -> Verdict {
    scene.set("window", json!({"events": 20}));
    scene.settings = scene.settings.clone().with("monitor.interval", "10m");
    scene
        .run("ALTER TABLE outbox SET (autovacuum_enabled = off); CREATE INDEX ON outbox (seq)")
        .await;
    request_backfill(&scene, 1000, "true").await;
    let rows = statistic_after_backfill(&scene, "idx_tup_fetch").await?;
    if rows < 10_000 { Ok(()) } else { Err(format!("{rows} index fetches for 1,000 rows")) }
}

/// A column of `pg_stat_user_tables`, once 1,000 rows are delivered.
async fn statistic_after_backfill(scene: &Scene, column: &str) -> Result<u32, String> {
    let mut relay = scene.start().await;
    delivers(&relay, &Vec::from_iter(1..=1000)).await?;
    relay.terminate().await;
    Ok(final_statistic(scene, column).await)
}

/// A column of `pg_stat_user_tables`, once the relay has disconnected.
async fn final_statistic(scene: &Scene, column: &str) -> u32 {
    // A session reports its statistics when it ends.
    scene
        .wait_for("NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = current_database())")
        .await;
    let sql = format!("SELECT {column} FROM pg_stat_user_tables WHERE relname = 'outbox'");
    scene.sql.value(&sql).await.unwrap().parse().unwrap()
}

async fn rows_that_move_during_a_backfill_are_sent_in_order(scene: Scene) -> Verdict {
    request_backfill(&scene, 90, "true").await;
    let relay = Relay::start(&scene.throttled());
    let changes = [
        (1, "UPDATE outbox SET type = 'changed' WHERE seq IN (30, 31, 35)"),
        (40, "CLUSTER outbox USING outbox_pkey"),
    ];
    for (after, change) in changes {
        wait_until("the backfill", async || numbers(&relay).contains(&after).then_some(())).await;
        scene.run(change).await;
    }
    let all = Vec::from_iter(1..=90);
    delivers(&relay, &all).await?;
    equal(&numbers(&relay), &all)
}

async fn a_long_read_keeps_the_lease(scene: Scene) -> Verdict {
    let slow = "CREATE FUNCTION is_ready() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
        WHILE current_setting('application_name') = 'pgoutbox:orders' AND NOT (SELECT is_called FROM public.ready) LOOP
            PERFORM pg_sleep(0.1);
        END LOOP; RETURN true; END $$";
    scene.run(&format!("CREATE SEQUENCE ready; GRANT SELECT ON ready TO $name; {slow}")).await;
    request_backfill(&scene, 3, "(SELECT public.is_ready())").await;
    let relay = Relay::start(&scene.settings);
    // The lease lasts 15 s, so it was renewed during the read.
    scene
        .wait_for(
            "SELECT bool_or(held_until > query_start + interval '18 s') FROM pgoutbox.relay, pg_stat_activity
             WHERE application_name = 'pgoutbox:orders' AND wait_event = 'PgSleep'",
        )
        .await;
    scene.run("SELECT nextval('ready')").await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn a_larger_gap_causes_no_more_scans(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    compare_scans_of_two_gaps(scene).await
}

async fn a_larger_round_causes_no_more_scans(mut scene: Scene) -> Verdict {
    poll_without_index(&mut scene).await;
    compare_scans_of_two_gaps(scene).await
}

/// A relay in WAL mode also polls without an index on `xid`, until its new slot exists.
async fn poll_without_index(scene: &mut Scene) {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.run("DROP INDEX outbox_xid_seq_idx").await;
}

async fn compare_scans_of_two_gaps(mut scene: Scene) -> Verdict {
    // The number of rounds and checks before the relay stops depends on timing.
    const TOLERATED_SCANS: u32 = 5;

    scene.set("window", json!({"events": 20}));
    scene.set("receipts", "off");
    scene.settings = scene.settings.clone().with("monitor.interval", "10m");
    let small = scans_for_gap(&scene, 1..=100).await?;
    let large = scans_for_gap(&scene, 101..=1100).await?;
    if large > small + TOLERATED_SCANS {
        return Err(format!("{small} scans for 5 pages, but {large} for 50"));
    }
    Ok(())
}

/// Counts the scans of a relay that delivers `events`, which are written while the table is unpublished.
async fn scans_for_gap(scene: &Scene, events: RangeInclusive<u32>) -> Result<u32, String> {
    scene.run(UNPUBLISH).await;
    insert_shuffled(scene, &events).await;
    scene.run(PUBLISH).await;
    let before = final_statistic(scene, "seq_scan + idx_scan").await;

    let mut relay = scene.start().await;
    wait_for_event(&relay, *events.end()).await;
    let mut delivered = numbers(&relay);
    delivered.retain(|n| events.contains(n));
    equal(&delivered, &Vec::from_iter(events))?;
    relay.terminate().await;

    Ok(final_statistic(scene, "seq_scan + idx_scan").await - before)
}

async fn rows_that_change_during_a_round_are_not_skipped(mut scene: Scene) -> Verdict {
    poll_without_index(&mut scene).await;
    insert_shuffled(&scene, &(1..=100)).await;
    let relay = Relay::start(&scene.throttled());

    wait_for_event(&relay, 6).await;
    scene.run("CLUSTER outbox USING outbox_pkey").await;
    wait_for_event(&relay, 30).await;
    scene
        .run(
            "UPDATE outbox SET type = 'changed' WHERE seq = 82;
             DELETE FROM outbox WHERE seq = 87;
             UPDATE outbox SET seq = 500 WHERE seq = 88",
        )
        .await;

    // This event belongs to the next round.
    insert_shuffled(&scene, &(1000..=1000)).await;
    wait_for_event(&relay, 1000).await;
    let delivered = numbers(&relay);
    let skipped: Vec<u32> = (1..=100).filter(|n| *n != 87 && !delivered.contains(n)).collect();
    if skipped.is_empty() { Ok(()) } else { Err(format!("skipped {skipped:?}")) }
}

async fn wait_for_event(relay: &Relay, n: u32) {
    wait_until(&format!("event {n}"), async || numbers(relay).contains(&n).then_some(())).await;
}
