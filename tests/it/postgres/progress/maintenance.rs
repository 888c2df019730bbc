//! Routine maintenance needs no operator and causes no redelivery, but a restore is still detected.

use std::process::Command;

use serde_json::json;

use super::scene::{Scene, Verdict, advance_xid, delivers, equal, event, numbers};
use crate::support::{Refusal, Relay, Server, run_to_end, typed, wait_until};

on_each_postgres!(a_repack_changes_nothing, a_locked_tenant_delays_no_other_shard_or_start);
on_postgres!(a_restore_into_the_same_tables_is_detected);
scenarios!(
    a_scratch_copy_is_ignored,
    a_vanished_child_halts_with_a_fix_that_works,
    skipped_rows_stay_skipped_when_they_change,
    skipped_rows_of_another_server_stay_skipped_after_a_rewrite,
    an_update_of_restored_rows_is_told_from_an_insert,
    a_restarted_sequence_hides_no_row_without_an_xid,
);

const ALL_TABLES: &str = "DROP PUBLICATION $name; CREATE PUBLICATION $name FOR ALL TABLES";
const REWRITE: &str = "ALTER TABLE outbox ALTER type TYPE varchar(20) USING type || ''";

async fn a_repack_changes_nothing(server: Server) {
    let scene = Scene::new(server).await;
    // pg_repack's copy has no replica identity, so it could not replay a published update of the state.
    scene.run(&format!("{ALL_TABLES} WITH (publish = 'insert')")).await;
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    repack(&scene, server).await;
    scene.insert(2).await;
    scene.wait_published().await;
    assert_eq!(relay.status().await.unwrap()["reconnects"], 0, "{}", relay.log());
    relay.terminate().await;
    assert_eq!(numbers(&relay), [1, 2]);

    // The slot now holds the rows of a copy that no longer exists.
    repack(&scene, server).await;
    scene.insert(3).await;
    delivers(&scene.start().await, &[3]).await.unwrap();
}

async fn repack(scene: &Scene, server: Server) {
    for table in ["public.outbox", "pgoutbox.relay"] {
        if server.major() >= 19 {
            scene.run(&format!("REPACK (CONCURRENTLY) {table}")).await;
            continue;
        }
        scene.run("CREATE EXTENSION IF NOT EXISTS pg_repack").await;
        let mut command = Command::new(server.programs().join("pg_repack"));
        // It takes no URL.
        let port = scene.postgres.cluster().port().to_string();
        command
            .args(["-h", "127.0.0.1", "-p", &port, "-U", "postgres"])
            .env("PGPASSWORD", "postgres");
        run_to_end(command.args(["-t", table, "-d", scene.database.name()]));
    }
}

async fn a_restore_into_the_same_tables_is_detected(server: Server) {
    let scene = Scene::new(server).await;
    let postgres_client = |program| Command::new(server.programs().join(program));
    scene.admin(&["init"]);
    let url = scene.database.admin_url();
    let dump = tempfile::NamedTempFile::new().unwrap();
    run_to_end(
        postgres_client("pg_dump").args(["-an", "pgoutbox", "-d", &url, "-f"]).arg(dump.path()),
    );
    // An earlier rewrite does not excuse it.
    scene.run("ALTER TABLE pgoutbox.relay ALTER timeline TYPE bigint USING timeline + 0").await;
    // In one transaction, as an online repack copies its rows.
    let truncate = ["-Xq1vON_ERROR_STOP=1", "-d", &url, "-c", "TRUNCATE pgoutbox.relay", "-f"];
    run_to_end(postgres_client("psql").args(truncate).arg(dump.path()));
    Refusal::of(&scene.settings, &[]).await.says(1, &["a copy of the database"]);
}

async fn a_scratch_copy_is_ignored(scene: Scene) -> Verdict {
    scene.run(ALL_TABLES).await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    scene.run("CREATE TABLE scratch AS TABLE outbox; DROP TABLE scratch").await;
    scene.insert(2).await;
    let relay = scene.start().await;
    delivers(&relay, &[1, 2]).await?;
    equal(&numbers(&relay), &[1, 2])
}

async fn a_vanished_child_halts_with_a_fix_that_works(mut scene: Scene) -> Verdict {
    scene.run(ALL_TABLES).await;
    scene.admin(&["init"]);
    scene
        .run(&format!(
            "CREATE TABLE child () INHERITS (outbox); {}; DROP TABLE child",
            event("child", 1)
        ))
        .await;
    scene.insert(2).await;
    let mut relay = Relay::start(&scene.settings);
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    relay.terminate().await;
    equal(&status["fix"].as_str().unwrap().starts_with("to publish its 1 row in the slot"), &true)?;
    scene.run(typed(status["fix"].as_str().unwrap()).last().unwrap()).await;
    scene.set("tables", json!(["public.outbox", "public.child"]));
    scene.admin(&["init"]);
    delivers(&scene.start().await, &[1, 2]).await
}

/// Starts polling after the rows 1 and 2, whose `xid` is `xid`.
async fn skip_rows(scene: &mut Scene, xid: &str) {
    scene.insert(1).await;
    scene.insert(2).await;
    scene.run(&format!("UPDATE outbox SET xid = {xid}")).await;
    scene.set("mode", "table");
    scene.admin(&["init", "--existing", "skip"]);
}

/// Only a backfill finds this event, and it would send the skipped rows first.
async fn insert_without_xid(scene: &Scene, n: u32) {
    scene
        .run(&format!("{}; UPDATE outbox SET xid = NULL WHERE payload = '{n}'", event("outbox", n)))
        .await;
}

async fn skipped_rows_stay_skipped_when_they_change(mut scene: Scene) -> Verdict {
    skip_rows(&mut scene, "NULL").await;
    scene.run(REWRITE).await;
    scene.run("UPDATE outbox SET type = 'changed' WHERE payload = '2'").await;
    insert_without_xid(&scene, 3).await;
    let mut relay = scene.start().await;
    delivers(&relay, &[3]).await?;

    // The same holds for a backfilled row.
    scene
        .wait_for_state(
            "jsonb_path_exists(registry, '$.tables.*.progress.baseline ? (@.last == 3)')",
        )
        .await;
    relay.terminate().await;
    scene.run(REWRITE).await;
    insert_without_xid(&scene, 4).await;
    let relay = scene.start().await;
    delivers(&relay, &[4]).await?;
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn skipped_rows_of_another_server_stay_skipped_after_a_rewrite(mut scene: Scene) -> Verdict {
    skip_rows(&mut scene, "'2000'").await;
    scene.run(REWRITE).await;
    scene.run(&advance_xid(2001)).await;
    scene.insert(3).await;
    delivers(&scene.start().await, &[3]).await
}

/// Event 3 is within every bound of the baseline, but this server has assigned its `xid`.
async fn an_update_of_restored_rows_is_told_from_an_insert(mut scene: Scene) -> Verdict {
    scene.run("ALTER TABLE outbox ALTER created_at SET DEFAULT '2020-01-01'").await;
    skip_rows(&mut scene, "(1900 + 100 * seq)::text::xid8").await;
    scene.run("UPDATE outbox SET type = 'changed'; ALTER SEQUENCE outbox_seq_seq RESTART").await;
    scene.run(&advance_xid(2001)).await;
    scene.insert(3).await;
    scene.run(&advance_xid(2101)).await;
    scene.run("ALTER SEQUENCE outbox_seq_seq RESTART 10").await;
    scene.insert(4).await;
    delivers(&scene.start().await, &[3, 4]).await
}

async fn a_restarted_sequence_hides_no_row_without_an_xid(mut scene: Scene) -> Verdict {
    skip_rows(&mut scene, "NULL").await;
    scene.run("TRUNCATE outbox RESTART IDENTITY").await;
    insert_without_xid(&scene, 3).await;
    scene.run(REWRITE).await;
    delivers(&scene.start().await, &[3]).await
}

async fn a_locked_tenant_delays_no_other_shard_or_start(server: Server) {
    let mut scene = Scene::new(server).await;
    for tenant in ["tenant_1", "tenant_2"] {
        let table = format!("CREATE TABLE {tenant}.outbox (LIKE outbox INCLUDING DEFAULTS)");
        scene.run(&format!("CREATE SCHEMA {tenant}; {table} PARTITION BY LIST (type)")).await;
        scene
            .run(&format!("CREATE TABLE {tenant}.rest PARTITION OF {tenant}.outbox DEFAULT"))
            .await;
    }
    scene.set("tables", json!(["tenant_*.outbox"]));
    scene.settings = scene.settings.clone().with_shards(2);
    scene.admin(&["init"]);
    let _migration = scene.begin("ALTER TABLE tenant_1.outbox ADD note text").await;
    let relays = [0, 1].map(|index| Relay::start_shard(&scene.settings, index));
    for n in 1..=2 {
        scene.run(&event("tenant_2.outbox", n)).await;
        let is_sent = || relays.iter().any(|relay| numbers(relay).contains(&n));
        wait_until("the other tenant's event", async || is_sent().then_some(())).await;
        scene.run(&format!("ALTER TABLE tenant_2.outbox ADD note_{n} text")).await;
    }
}
