//! Which shard relays a row.

use std::collections::HashSet;

use serde_json::json;

use super::{MODES, Scene, orders};
use crate::checker::Workload;
use crate::support::{Relay, Server, wait_until, wait_while_moving};

on_postgres!(every_row_goes_to_exactly_one_shard, init_repairs_a_wrong_row_filter_without_loss);

/// Types of the shard column, each with an expression of `n`.
const KEYS: [(&str, &str); 3] =
    [("text", "'k' || n"), ("uuid", "md5(n::text)::uuid"), ("bigint", "(n - 30) * 10000000019")];

async fn every_row_goes_to_exactly_one_shard(server: Server) {
    for (mode, (kind, key)) in MODES.into_iter().flat_map(|mode| KEYS.map(|key| (mode, key))) {
        eprintln!("{mode}, {kind}");
        let mut scene = Scene::new(server, mode).await;
        scene.settings = scene.settings.with("sinks.events", json!({"stdout": {}}));
        let sql = scene.database.sql();
        sql.run(&format!("ALTER TABLE outbox ALTER aggregate_id TYPE {kind} USING NULL")).await;
        let relays = scene.init(3).streaming().await;
        // Each key has two rows, in separate transactions. The last key is NULL.
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', CASE WHEN n < 60 THEN {key} END, 'happened', '{{}}'
             FROM generate_series(1, 60) n"
        );
        sql.run(&insert).await;
        sql.run(&insert).await;
        let printed = wait_while_moving("every row", async || {
            let printed: Vec<_> = relays.iter().map(printed_ids).collect();
            let distinct = printed.iter().flatten().collect::<HashSet<_>>().len();
            if distinct == 120 { Ok(printed) } else { Err(distinct) }
        })
        .await;

        assert_eq!(printed.concat().len(), 120, "a row was relayed twice");
        assert!(printed.iter().all(|ids| !ids.is_empty()), "a shard has no rows");
        let pairs = "SELECT aggregate_id, min(id::text), max(id::text) FROM outbox GROUP BY 1";
        for row in sql.rows(pairs).await {
            let shard = |id| printed.iter().position(|ids| ids.contains(id));
            let [first, second] = [&row[1], &row[2]].map(|id| shard(id.as_ref().unwrap()));
            assert_eq!(first, second, "the key {:?} has two shards", row[0]);
            assert!(row[0].is_some() || first == Some(0), "NULL is in shard {first:?}");
        }
    }
}

async fn init_repairs_a_wrong_row_filter_without_loss(server: Server) {
    let scene = Scene::new(server, "wal").await;
    scene.topics.create("order", 3, 1, &[]).await;
    let set = scene.init(2);
    let relays = set.streaming().await;
    let batch = || Workload { transactions: 5, pace: None, ..orders() };
    let mut history = batch().run(&scene.database).await;

    let publication = scene.slot(1, 2);
    let alter = format!("ALTER PUBLICATION {publication} SET TABLE outbox WHERE (type = 'none')");
    scene.database.sql().run(&alter).await;
    history.merge(batch().run(&scene.database).await);
    wait_until("a publication gap", async || {
        (relays[1].metric("pgoutbox_publication_gap", &[]).await == Some(1.0)).then_some(())
    })
    .await;

    scene.admin(&set.settings, "init", &[]).unwrap();
    history.merge(batch().run(&scene.database).await);
    scene.assert_delivered(&history);
}

fn printed_ids(relay: &Relay) -> Vec<String> {
    relay.printed().iter().map(|event| event["id"].as_str().unwrap().to_owned()).collect()
}
