//! Tests that a parked event gets the same Kafka key and ordering key as one that is delivered
//! directly, also if a Kafka Connect converter encodes the key or if the key comes from a member of
//! a JSON column. One test checks the encoded key of an event whose table was dropped.

use serde_json::json;

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Relay, Server, Settings, skip_parked};

on_postgres!(
    a_parked_event_keeps_the_schema_of_its_key,
    an_event_of_a_dropped_table_keeps_the_schema_of_its_key,
    a_member_of_a_json_column_orders_parked_events,
    an_event_whose_key_cannot_be_read_is_not_overtaken_even_after_a_restart,
);

/// The key's Connect schema depends on the column's NOT NULL and default, which `pgoutbox.parked`
/// does not store.
async fn a_parked_event_keeps_the_schema_of_its_key(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "schema").await;
    let alter_key_column =
        "ALTER TABLE outbox ALTER aggregate_id SET NOT NULL, ALTER aggregate_id SET DEFAULT 'x'";
    fixture.database.sql().run(alter_key_column).await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let settings = fixture.settings.clone().with("routes.0.converters.key", "json_with_schema");

    let mut relay = Relay::streaming(&settings).await;
    fixture.write_events("order", "a", 1..=1).await;
    fixture.write_large_event("order", "a", 2).await;
    fixture.write_events("order", "a", 3..=3).await;
    fixture.database.wait_parked(2..=3).await;
    relay.terminate().await;

    // A new relay knows the events only from `pgoutbox.parked`. The topic now accepts them.
    fixture.topics.configure("order", &[]).await;
    let _relay = Relay::streaming(&settings).await;
    retry_now(&settings);
    fixture.assert_delivered("order", 1..=3);
    let key = br#"{"schema":{"type":"string","optional":false,"default":"x"},"payload":"a"}"#;
    for record in fixture.reader.read_to_end() {
        assert_eq!(record.key.as_deref(), Some(&key[..]), "{record:?}");
    }
}

/// The table is dropped before the relay reads its event from the WAL, so the catalog no longer
/// describes its columns.
async fn an_event_of_a_dropped_table_keeps_the_schema_of_its_key(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "dropped").await;
    let sql = fixture.database.sql();
    let name = fixture.database.name();
    sql.run(&format!(
        "ALTER TABLE outbox ALTER aggregate_id SET NOT NULL; CREATE TABLE outbox_b (LIKE outbox INCLUDING ALL);
         GRANT SELECT ON outbox_b TO {name}; ALTER PUBLICATION {name} ADD TABLE outbox_b"
    ))
    .await;
    let settings =
        fixture.settings.clone().with("source.postgres.tables", json!(["public.outbox*"]));
    let settings = settings.with("routes.0.converters.key", "json_with_schema");
    Relay::init(&settings, &fixture.database.admin_url());

    sql.run(r#"INSERT INTO outbox_b (aggregate_type, aggregate_id, type, payload) VALUES ('order', 'a', 'happened', '{"n": 1}')"#).await;
    sql.run("DROP TABLE outbox_b").await;
    let _relay = Relay::start(&settings);
    fixture.assert_delivered("order", [1]);
    let key = br#"{"schema":{"type":"string","optional":false},"payload":"a"}"#;
    assert_eq!(fixture.reader.read_to_end()[0].key.as_deref(), Some(&key[..]));
}

async fn a_member_of_a_json_column_orders_parked_events(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "member").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let table = json!({"table": "public.outbox", "order_by": ["payload.meta.key"]});
    let settings = fixture.settings.clone().with("source.postgres.tables", json!([table]));
    let settings = settings.with("routes.0.key", "${payload.meta.key}");
    let _relay = Relay::streaming(&settings).await;

    // The aggregate IDs all differ, but events 1 and 2 share `meta.key`. Event 1 is too large, so
    // event 2 must wait.
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
        SELECT 'order', n, 'happened', jsonb_build_object('n', n, 'meta', jsonb_build_object('key', key), 'p', repeat('p', size))
        FROM (VALUES (1, 'a', 3000), (2, 'a', 0), (3, 'b', 0)) AS given (n, key, size)";
    fixture.database.sql().run(insert).await;
    fixture.database.wait_parked(1..=2).await;
    fixture.assert_delivered("order", [3]);

    fixture.topics.configure("order", &[]).await;
    retry_now(&settings);
    fixture.assert_delivered("order", [3, 1, 2]);
    let keys: Vec<_> =
        fixture.reader.read_to_end().iter().map(|it| it.key.clone().unwrap()).collect();
    assert_eq!(keys, [b"b", b"a", b"a"]);
}

async fn an_event_whose_key_cannot_be_read_is_not_overtaken_even_after_a_restart(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "unreadable").await;
    // The text column `type` holds the JSON with the key, because a `jsonb` is always valid.
    let table = json!({"table": "public.outbox", "order_by": ["type.key"]});
    let settings = fixture.settings.clone().with("source.postgres.tables", json!([table]));
    let insert = |number: u32, json: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('order', 'a', '{json}', jsonb_build_object('n', {number}))"
        )
    };

    let mut relay = Relay::streaming(&settings).await;
    fixture.database.sql().run(&insert(1, r#"{"key": "a", "x": NaN}"#)).await;
    fixture.database.sql().run(&insert(2, r#"{"key": "a"}"#)).await;
    fixture.database.wait_parked(1..=2).await;
    assert!(relay.terminate().await.success());

    let _relay = Relay::streaming(&settings).await;
    fixture.database.sql().run(&insert(3, r#"{"key": "a"}"#)).await;
    fixture.database.wait_parked(1..=3).await;

    let first = "SELECT id::text FROM outbox WHERE payload->>'n' = '1'";
    let id = fixture.database.sql().value(first).await.unwrap();
    skip_parked(&settings, &[id.as_str()]);
    fixture.assert_delivered("order", [2, 3]);
}

/// Retries all parked events without waiting for their backoff. The error "no matching events" is
/// accepted, because the relay's automatic retry may already have delivered them.
fn retry_now(settings: &Settings) {
    let output = Relay::subcommand(settings, "parked", &["retry", "--all"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() || errors.contains("no matching events"), "{errors}");
}
