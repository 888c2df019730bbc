//! `pgoutbox clean` deletes a row only after its shard has published it.

use serde_json::{Value, json};

use super::{MODES, Scene, Set, command};
use crate::support::{Reader, Server, wait_until, wait_while_moving};

on_postgres!(
    clean_waits_for_a_stopped_shard,
    a_quiet_shard_does_not_block_clean,
    clean_deletes_nothing_until_init_restores_a_missing_state,
);

async fn clean_waits_for_a_stopped_shard(server: Server) {
    let scene = cleanable(server, "wal").await;
    let set = scene.init(2);
    let _first = set.start(0);
    insert_expired(&scene, 0).await;
    insert_expired(&scene, 1).await;
    wait_published(&scene, 0).await;

    let report: Value = serde_json::from_str(&clean(&set).unwrap()).unwrap();
    assert!(report["tables"][0]["held_back"].to_string().contains(&scene.slot(1, 2)), "{report}");
    let kept = format!("SELECT 1 FROM outbox WHERE aggregate_id = '{}'", scene.key(1, 2).await);
    assert!(scene.database.sql().value(&kept).await.is_some());

    let _second = set.start(1);
    clean_until_empty(&scene, &set).await;
    Reader::new(&scene.topics).read_count(2);
}

async fn a_quiet_shard_does_not_block_clean(server: Server) {
    for mode in MODES {
        let scene = cleanable(server, mode).await;
        let set = scene.init(2);
        let _relays = set.streaming().await;
        insert_expired(&scene, 1).await;
        clean_until_empty(&scene, &set).await;
    }
}

async fn clean_deletes_nothing_until_init_restores_a_missing_state(server: Server) {
    let scene = cleanable(server, "table").await;
    let set = scene.init(2);
    let _first = set.start(0);
    insert_expired(&scene, 0).await;
    insert_expired(&scene, 1).await;
    wait_published(&scene, 0).await;
    let delete = format!("DELETE FROM pgoutbox.relay WHERE slot LIKE '{}%'", scene.slot(1, 2));
    scene.database.sql().run(&delete).await;

    let (Ok(said) | Err(said)) = clean(&set);
    assert!(said.contains("shard") || said.contains(&scene.slot(1, 2)), "{said}");
    assert_eq!(count(&scene).await, "2");

    scene.admin(&set.settings, "init", &[]).unwrap();
    let _second = set.start(1);
    let mut reader = Reader::new(&scene.topics);
    reader.read_until("the row of the restored shard", |records| {
        records.iter().any(|record| record.text() == "{\"n\": 1}")
    });
    clean_until_empty(&scene, &set).await;
}

async fn cleanable(server: Server, mode: &str) -> Scene {
    let scene = Scene::new(server, mode).await;
    let role = scene.database.name();
    scene.database.sql().run(&format!("GRANT DELETE ON outbox TO {role}")).await;
    scene
}

/// The relays have no retention, so only this command deletes rows.
fn clean(set: &Set) -> Result<String, String> {
    let retention = json!({"keep": "1m"});
    let settings = set.settings.clone().with("source.postgres.tables.0.retention", retention);
    command(&settings, "clean", &["--json"])
}

async fn clean_until_empty(scene: &Scene, set: &Set) {
    wait_while_moving("`clean` to delete every row", async || {
        clean(set).unwrap();
        let rows = count(scene).await;
        if rows == "0" { Ok(()) } else { Err(rows) }
    })
    .await;
}

/// Commits a two-day-old event for one of two shards. Its number is the index.
async fn insert_expired(scene: &Scene, index: u16) {
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         VALUES ('order', '{}', 'old', '{{\"n\": {index}}}', now() - interval '2 days')",
        scene.key(index, 2).await
    );
    scene.database.sql().run(&insert).await;
}

/// Waits until the stored progress of one of two shards is past its row.
async fn wait_published(scene: &Scene, index: u16) {
    let query = format!(
        "SELECT 1 FROM outbox, pgoutbox.relay
         WHERE slot = '{}/state' AND payload->>'n' = '{index}'
           AND pg_visible_in_snapshot(xid, (polled::jsonb #>> '{{progress,snapshot}}')::pg_snapshot)",
        scene.slot(index, 2)
    );
    wait_until("the shard's progress", async || scene.database.sql().value(&query).await).await;
}

async fn count(scene: &Scene) -> String {
    scene.database.sql().value("SELECT count(*) FROM outbox").await.unwrap()
}
