//! Converters and JSON members give a parked event the key and the order of a live one.

use serde_json::json;

use super::{Scene, TAKES_SMALL};
use crate::support::{Relay, Server, Settings};

on_postgres!(
    a_parked_event_keeps_the_schema_of_its_key,
    a_dropped_tenant_keeps_the_schema_of_its_key,
    a_member_of_a_json_column_orders_parked_events,
);

/// The schema depends on NOT NULL and on the default, which `pgoutbox.parked` does not store.
async fn a_parked_event_keeps_the_schema_of_its_key(server: Server) {
    let mut scene = Scene::with_short_waits(server, "schema").await;
    let declare =
        "ALTER TABLE outbox ALTER aggregate_id SET NOT NULL, ALTER aggregate_id SET DEFAULT 'x'";
    scene.database.sql().run(declare).await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let settings = scene.settings.clone().with("routes.0.converters.key", "json_with_schema");
    let mut relay = Relay::streaming(&settings).await;
    scene.write("order", "a", 1..=1).await;
    scene.write_big("order", "a", 2).await;
    scene.write("order", "a", 3..=3).await;
    scene.database.wait_parked(2..=3).await;
    relay.terminate().await;
    scene.topics.configure("order", &[]).await;
    let _relay = Relay::streaming(&settings).await;
    retry_now(&settings);
    scene.reads("order", 1..=3);
    let key = br#"{"schema":{"type":"string","optional":false,"default":"x"},"payload":"a"}"#;
    for record in scene.reader.read_to_end() {
        assert_eq!(record.key.as_deref(), Some(&key[..]), "{record:?}");
    }
}

async fn a_dropped_tenant_keeps_the_schema_of_its_key(server: Server) {
    let mut scene = Scene::with_short_waits(server, "dropped").await;
    let sql = scene.database.sql();
    let name = scene.database.name();
    sql.run(&format!(
        "ALTER TABLE outbox ALTER aggregate_id SET NOT NULL; CREATE TABLE outbox_b (LIKE outbox INCLUDING ALL);
         GRANT SELECT ON outbox_b TO {name}; ALTER PUBLICATION {name} ADD TABLE outbox_b"
    ))
    .await;
    let settings = scene.settings.clone().with("source.postgres.tables", json!(["public.outbox*"]));
    let settings = settings.with("routes.0.converters.key", "json_with_schema");
    Relay::init(&settings, &scene.database.admin_url());
    sql.run(r#"INSERT INTO outbox_b (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', 'happened', '{"n": 1}')"#).await;
    sql.run("DROP TABLE outbox_b").await;
    let _relay = Relay::start(&settings);
    scene.reads("order", [1]);
    let key = br#"{"schema":{"type":"string","optional":false},"payload":"a"}"#;
    assert_eq!(scene.reader.read_to_end()[0].key.as_deref(), Some(&key[..]));
}

async fn a_member_of_a_json_column_orders_parked_events(server: Server) {
    let mut scene = Scene::with_short_waits(server, "member").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let table = json!({"table": "public.outbox", "order_by": ["payload.meta.key"]});
    let settings = scene.settings.clone().with("source.postgres.tables", json!([table]));
    let settings = settings.with("routes.0.key", "${payload.meta.key}");
    let _relay = Relay::streaming(&settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
        SELECT 'order', n, 'happened', jsonb_build_object('n', n, 'meta', jsonb_build_object('key', key), 'p', repeat('p', size))
        FROM (VALUES (1, 'a', 3000), (2, 'a', 0), (3, 'b', 0)) AS given (n, key, size)";
    scene.database.sql().run(insert).await;
    scene.database.wait_parked(1..=2).await;
    scene.reads("order", [3]);
    scene.topics.configure("order", &[]).await;
    retry_now(&settings);
    scene.reads("order", [3, 1, 2]);
    let keys: Vec<_> =
        scene.reader.read_to_end().iter().map(|it| it.key.clone().unwrap()).collect();
    assert_eq!(keys, [b"b", b"a", b"a"]);
}

/// Skips the backoff. The relay's own retry may come first, and then no event is left to retry.
fn retry_now(settings: &Settings) {
    let output = Relay::subcommand(settings, "parked", &["retry", "--all"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || errors.contains("no matching events"), "{errors}");
}
