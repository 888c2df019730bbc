//! The slot repeats rows of a backfill.

use serde_json::json;

use super::{Scene, XID, without_and_with};
use crate::common::webhook_server::HANG;
use crate::support::{Relay, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_event_is_followed_by_the_backfilled_rest_of_its_key() {
    let run = async |scene: Scene| {
        scene.republish().await;
        scene.write(1..=3).await;
        scene.outbox.database.sql().run("DELETE FROM outbox WHERE seq = 2").await;
        let _relay = scene.start();
        scene.wait_for(2).await;
        scene.history().await
    };
    assert_eq!(
        without_and_with("suppress_per_event", "wal", XID, run).await,
        (vec![1, 3, 2, 3], vec![1, 3, 2])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_repeats_an_updated_row_with_the_rest_of_its_key() {
    let scene = Scene::new("wal", "SELECT").await;
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    scene.write(1..=3).await;
    scene.outbox.settle([]).await;
    relay.terminate().await;
    scene.outbox.database.sql().run("UPDATE outbox SET type = type WHERE seq = 2").await;
    scene.republish().await;
    let _relay = scene.start();
    let history = scene.history().await;
    assert!(history[3..].ends_with(&[2, 3]), "{history:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_is_repeated_after_a_streamed_row_from_before_its_gap() {
    let run = async |scene: Scene| {
        let sql = scene.outbox.database.sql();
        let name = scene.outbox.database.name();
        scene.write([1]).await;
        sql.run(&format!("DELETE FROM outbox; ALTER PUBLICATION {name} DROP TABLE outbox")).await;
        scene.write([2]).await;
        sql.run(&format!("ALTER PUBLICATION {name} ADD TABLE outbox")).await;
        let _relay = scene.start();
        scene.wait_for_row(r#"SELECT 1 FROM pgoutbox.relay WHERE resend @? '$.tables.* ? (@.closed_gap.stage == "passed" && !exists(@.pin))'"#).await;
        scene.history().await
    };
    assert_eq!(
        without_and_with("never_repeat_backfill", "wal", XID, run).await,
        (vec![2, 1, 2], vec![2, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_the_rows_of_a_backfill_that_will_be_repeated() {
    let mut scene = Scene::new("wal", XID).await;
    scene.set("sinks.out.http.timeout", json!("5m"));
    let sql = scene.outbox.database.sql();
    let name = scene.outbox.database.name();
    scene.write([1]).await;
    sql.run(&format!("DELETE FROM outbox; GRANT DELETE ON outbox TO {name}; ALTER PUBLICATION {name} DROP TABLE outbox")).await;
    scene.write([2]).await;
    sql.run(&format!("ALTER PUBLICATION {name} ADD TABLE outbox")).await;
    scene.respond(|n| if n == 1 { HANG } else { 204 });
    let _relay = scene.start();
    scene.wait_for_row(r#"SELECT 1 FROM pgoutbox.relay WHERE resend @@ '$.tables.*.closed_gap.stage == "must_repeat"'"#).await;
    scene.expect(0, "clean --keep 1ms", "has not published");
    assert_eq!(sql.value("SELECT count(*) FROM outbox").await.unwrap(), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_and_drop_count_a_backfill_that_must_be_repeated() {
    let mut scene = Scene::new("wal", XID).await;
    scene.set("monitor", json!({"interval": "10m"}));
    let sql = scene.outbox.database.sql();
    let name = scene.outbox.database.name();
    scene.write([1]).await;
    sql.run(&format!("DELETE FROM outbox; ALTER PUBLICATION {name} DROP TABLE outbox")).await;
    scene.write([2]).await;
    sql.run(&format!("ALTER PUBLICATION {name} ADD TABLE outbox")).await;
    let mut relay = scene.start();
    scene.wait_for(1).await;
    scene.expect(0, "wait", "");
    assert_eq!(*scene.accepted.lock(), [2, 1, 2]);
    relay.terminate().await;
    let drop = format!("drop --dry-run --url {}", scene.outbox.database.admin_url());
    // The second is the state after a crash between the slot's confirmation and the repeat.
    for (stage, code, text) in [("passed", 0, "slot"), ("must_repeat", 1, "undelivered rows")] {
        sql.run(&format!(
            r#"UPDATE pgoutbox.relay SET resend = replace(resend::text, '"passed"', '"{stage}"')::jsonb,
               epoch = pg_current_xact_id()::text::bigint WHERE slot LIKE '%/state'"#
        ))
        .await;
        scene.expect(code, &drop, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_is_repeated_if_the_slot_is_lost_while_it_repeats_a_key() {
    let run = async |mut scene: Scene| {
        scene.set("sinks.out.http.timeout", json!("5m"));
        let sql = scene.outbox.database.sql();
        let name = scene.outbox.database.name();
        scene.republish().await;
        scene.write(1..=3).await;
        sql.run("DELETE FROM outbox WHERE seq < 3").await;
        scene.respond(|n| if n == 2 { HANG } else { 204 });
        let mut relay = scene.start();
        scene.wait_for(1).await;
        relay.kill();
        let drop_slot = format!("SELECT pg_drop_replication_slot('{name}')");
        wait_until("a free slot", async || sql.try_run(&drop_slot).await.ok()).await;
        scene.respond(|_| 204);
        scene.expect(0, "recover", "");
        let _relay = scene.start();
        scene.history().await
    };
    assert_eq!(
        without_and_with("never_repeat_backfill", "wal", XID, run).await,
        (vec![3, 1, 3], vec![3, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parked_row_is_backfilled_again_after_an_earlier_row_of_its_key() {
    let scene = Scene::new("wal", XID).await;
    scene.respond(|n| if n == 2 { 422 } else { 204 });
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    scene.write(1..=3).await;
    scene.wait_for_row("SELECT 1 FROM pgoutbox.parked HAVING count(*) = 2").await;
    scene.wait_for_row("SELECT 1 FROM pg_replication_slots, pgoutbox.parked WHERE slot_name = slot HAVING bool_and(confirmed_flush_lsn > commit_lsn)").await;
    relay.terminate().await;

    // Event 3 now exists only in the parking table, so event 2 must stay parked ahead of it.
    scene.outbox.database.sql().run("DELETE FROM outbox WHERE seq = 3").await;
    scene.expect(0, "recover --all", "");
    let _relay = scene.start();
    scene.wait_for_row("SELECT 1 FROM pgoutbox.parked HAVING count(*) > 2").await;

    scene.respond(|_| 204);
    scene.expect(0, "parked retry --all", "");
    assert_eq!(scene.history().await, [1, 2, 3, 1, 2]);
}
