//! Tests how routes choose an event's topic, key and headers, and what happens to an event that
//! matches no route.
//!
//! In a template, `${name}` is a column, `${@name}` is metadata about the row, and `$$` is a
//! literal `$`. A `regex` must match the whole value.

use serde_json::json;

use super::Fixture;
use crate::support::{Reader, Server, Settings, Topics};

in_fast_suite!(the_first_route_that_matches_gives_topic_key_and_headers);
on_postgres!(
    an_unmatched_event_halts_a_relay_that_does_not_park,
    on_unmatched_drop_drops_and_counts_an_unmatched_event,
    columns_can_supply_the_topic_key_and_headers
);

const CREATE_OUTBOX: &str = "
    CREATE TABLE outbox (id int PRIMARY KEY, aggregate_type text, aggregate_id text,
      event_type text, payload text, tenant text, region text)";

async fn the_first_route_that_matches_gives_topic_key_and_headers(server: Server) {
    let configure = |settings: Settings, topics: &Topics| {
        let topic = |suffix| topics.name(suffix);
        let routes = json!([
            {"match": {"aggregate_type": "payment", "region": ["eu", "ch"]}, "sink": "events",
             "topic": topic("payments-eu"), "key": "${tenant}",
             "headers": {"tenant": "${tenant}", "what": "${aggregate_type}/${event_type}",
                         "price": "$$1", "lsn": "${@lsn}", "table": "${@table}"}},
            {"match": {"event_type": {"regex": "order_.*"}}, "sink": "events",
             "topic": topic("${region}.orders")},
            {"sink": "events", "topic": topic("rest")},
        ]);
        settings.with("routes", routes)
    };
    let fixture = Fixture::start(server, CREATE_OUTBOX, configure).await;

    let insert = "INSERT INTO outbox VALUES
        (1, 'payment', 'k', 'paid', 'v', 'acme', 'eu'), (2, 'payment', 'k', 'paid', 'v', NULL, 'ch'),
        (3, 'payment', 'k', 'order_paid', 'v', 't', 'us'), (4, 'x', 'k', 'order_made', 'v', 't', 'eu'),
        (5, 'x', 'k', 'reorder_made', 'v', 't', 'eu'), (6, 'payment', 'k', 'paid', 'v', 't', NULL)";
    // The six records are returned in the order of their topics and event IDs.
    let records = fixture.insert_and_read(insert, 6).await;
    let topics_ids_and_keys: Vec<_> = records
        .iter()
        .map(|record| {
            let key = record.key.as_deref().map(|key| std::str::from_utf8(key).unwrap());
            (fixture.topic_suffix(record), record.header("id").unwrap(), key)
        })
        .collect();
    assert_eq!(
        topics_ids_and_keys,
        [
            ("eu.orders", "4", Some("k")),
            ("payments-eu", "1", Some("acme")),
            ("payments-eu", "2", None),
            ("rest", "5", Some("k")),
            ("rest", "6", Some("k")),
            ("us.orders", "3", Some("k")),
        ]
    );

    let [paid, without_tenant] = [&records[1], &records[2]];
    for (name, value) in [
        ("id", Some("1")),
        ("eventType", Some("paid")),
        ("tenant", Some("acme")),
        ("what", Some("payment/paid")),
        ("price", Some("$1")),
        ("table", Some("public.outbox")),
    ] {
        assert_eq!(paid.header(name), value, "{name}");
    }
    // The exact LSN is unknown, but its text has the form `0/16B3748`.
    assert!(paid.header("lsn").unwrap().contains('/'));
    let (_, tenant) = without_tenant.headers.iter().find(|(name, _)| name == "tenant").unwrap();
    assert_eq!(*tenant, None, "a NULL column is a null header");
    // A route that sets no headers gives a record only `id` and `eventType`.
    assert_eq!(records[3].headers.len(), 2, "{:?}", records[3]);
}

/// Configures a single route, which matches only orders.
fn orders_only(settings: Settings, topics: &Topics) -> Settings {
    let topic = topics.name("order");
    let route = json!({"match": {"aggregate_type": "order"}, "sink": "events", "topic": topic});
    settings.with("routes", json!([route]))
}

const INSERT_ORDERS_AND_PAYMENT: &str = "INSERT INTO outbox VALUES (1, 'order', 'k', 'e', 'v'),
                      (2, 'payment', 'k', 'e', 'v'), (3, 'order', 'k', 'e', 'v')";

async fn an_unmatched_event_halts_a_relay_that_does_not_park(server: Server) {
    let halting = |settings, topics: &Topics| orders_only(settings, topics).halting();
    let mut fixture = Fixture::start(server, CREATE_OUTBOX, halting).await;
    // The *witness* is a second slot, from which `commit_end_lsns` later reads the LSN at which
    // each transaction ends.
    fixture.database.create_witness_slot().await;
    fixture.database.sql().run(INSERT_ORDERS_AND_PAYMENT).await;
    fixture.relay.wait_state("halted").await;
    let (_, reason) = fixture.relay.get("/readyz").await.unwrap();
    // The reason names the payment's event ID, and says that no route matches it.
    assert!(reason.contains("`2`") && reason.contains("route"), "{reason}");

    // The transaction must stay unconfirmed through the next two standby status updates that the
    // relay sends to PostgreSQL.
    let commit_end = fixture.database.commit_end_lsns().await[0];
    fixture
        .database
        .check_during_status_updates(2, async |_| {
            assert!(fixture.database.confirmed().await.unwrap() < commit_end);
        })
        .await;
    let mut reader = Reader::new(&fixture.topics);
    assert!(reader.read_to_end().iter().all(|record| record.header("id") != Some("2")));
}

async fn on_unmatched_drop_drops_and_counts_an_unmatched_event(server: Server) {
    let configure =
        |settings, topics: &Topics| orders_only(settings, topics).with("on_unmatched", "drop");
    let fixture = Fixture::start(server, CREATE_OUTBOX, configure).await;
    let records = fixture.insert_and_read(INSERT_ORDERS_AND_PAYMENT, 2).await;
    let ids: Vec<_> = records.iter().map(|record| record.header("id").unwrap()).collect();
    assert_eq!(ids, ["1", "3"]);
    let end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(end).await;
    assert_eq!(fixture.relay.metric("pgoutbox_events_dropped_total", &[]).await, Some(1.0));
    assert_eq!(fixture.relay.state().await.as_deref(), Some("streaming"));
}

async fn columns_can_supply_the_topic_key_and_headers(server: Server) {
    let create = "CREATE TABLE kafka_outbox (id bigserial PRIMARY KEY, event_id text NOT NULL,
        topic text NOT NULL, key text, payload jsonb, headers jsonb)";
    let configure = |settings: Settings, topics: &Topics| {
        let mut table = super::table_config("kafka_outbox");
        table["columns"] = json!({"id": "event_id", "aggregate_id": "key"});
        let routes = json!([
            {"match": {"topic": "pings"}, "drop": true},
            {"sink": "events", "topic": topics.name("${topic|lower}"), "headers_from": "headers",
             "headers": {"eventType": null}},
        ]);
        settings.with("source.postgres.tables", json!([table])).with("routes", routes)
    };
    let fixture = Fixture::start(server, create, configure).await;

    let insert = r#"INSERT INTO kafka_outbox (event_id, topic, key, payload, headers) VALUES
        ('1', 'Orders', 'o-7', '{}', '{"trace": "abc", "version": 2}'), ('2', 'pings', 'p', '{}', NULL),
        ('3', 'orders', NULL, '{}', NULL)"#;
    let records = fixture.insert_and_read(insert, 2).await;
    let [first, last] = &*records else { panic!("{records:?}") };
    assert_eq!((fixture.topic_suffix(first), first.key.as_deref()), ("orders", Some(&b"o-7"[..])));
    let headers = [("id", Some("1")), ("trace", Some("abc")), ("version", Some("2"))];
    assert_eq!(headers.map(|(name, _)| (name, first.header(name))), headers);
    assert_eq!(first.headers.len(), headers.len());
    // Event 3 has a NULL key and NULL headers, and the route removes `eventType`, so only the
    // header `id` remains.
    assert_eq!(last.headers.len(), 1);
    assert_eq!(last.key.as_deref(), None);
    // The label `by="drop"` counts the events of routes with `drop: true`, which here is event 2.
    let dropped = fixture.relay.metric("pgoutbox_events_dropped_total", &["by=\"drop\""]).await;
    assert_eq!(dropped, Some(1.0));
}
