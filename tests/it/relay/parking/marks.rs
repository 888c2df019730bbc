//! `mark` with the WAL as the source: a row that only waits does not count as sent.

use serde_json::json;

use super::{Scene, TAKES_SMALL};
use crate::support::{Relay, Server, wait_while_moving};

on_postgres!(a_parked_row_gets_its_mark_once_it_is_sent);

async fn a_parked_row_gets_its_mark_once_it_is_sent(server: Server) {
    let mut scene = Scene::with_short_waits(server, "marks").await;
    scene.database.sql().run("ALTER TABLE outbox ADD COLUMN processed_at timestamptz").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let tables = json!([{"table": "public.outbox", "mark": "processed_at"}]);
    scene.settings = scene.settings.clone().with("source.postgres.tables", tables);
    Relay::init(&scene.settings, &scene.database.admin_url());
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=2).await;
    scene.write("order", "b", 3..=5).await;
    wait_unmarked(&scene, "1,2").await;
    scene.database.wait_parked([1, 2]).await;

    scene.topics.configure("order", &[]).await;
    scene.reads("order", [3, 4, 5, 1, 2]);
    scene.database.wait_parked([]).await;
    scene.write("order", "b", 6..=6).await;
    wait_unmarked(&scene, "").await;
}

async fn wait_unmarked(scene: &Scene, numbers: &str) {
    let query = "SELECT coalesce(string_agg(payload->>'n', ',' ORDER BY payload->>'n'), '')
                 FROM outbox WHERE processed_at IS NULL";
    wait_while_moving(&format!("only `{numbers}` to have no mark"), async || {
        let unmarked = scene.database.sql().value(query).await.unwrap();
        if unmarked == numbers { Ok(()) } else { Err(unmarked) }
    })
    .await;
}
