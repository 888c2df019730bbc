//! Backfills of tables that have no index on their order column, have stale statistics, or take long to read.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal, numbers};
use crate::support::{Relay, wait_until};

scenarios!(
    a_backfill_scans_its_table_a_few_times,
    stale_statistics_do_not_make_each_page_read_all_remaining_rows,
    rows_that_move_during_a_backfill_are_sent_in_order,
    a_long_read_keeps_the_lease,
);

/// Requests a backfill of the events 1 to `rows`, whose physical order is random.
async fn request_backfill(scene: &Scene, rows: u32, condition: &str) {
    scene
        .run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, seq)
             SELECT 'order', 'a', 'happened', to_jsonb(n), n FROM generate_series(1, {rows}) AS n ORDER BY md5(n::text)"
        ))
        .await;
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
    // A session reports its statistics when it ends.
    scene
        .wait_for("NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = current_database())")
        .await;
    let sql = format!("SELECT {column} FROM pg_stat_user_tables WHERE relname = 'outbox'");
    Ok(scene.sql.value(&sql).await.unwrap().parse().unwrap())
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
