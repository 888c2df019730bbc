//! A table that is altered while it is polled.

use super::PolledOutbox;
use crate::support::{Reader, Relay, Server};

on_postgres!(columns_that_are_altered_are_read_as_they_are_now);

async fn columns_that_are_altered_are_read_as_they_are_now(server: Server) {
    let PolledOutbox { database, topics, settings } = PolledOutbox::create(server, "altered").await;
    let mut relay = Relay::streaming(&settings).await;
    let mut reader = Reader::new(&topics);
    database.insert("order", "a", 1).await;
    reader.read_count(1);
    let sql = database.sql();
    for (number, (alter, event_type, payload, value)) in [
        ("ADD COLUMN tenant text", "type", "{}", &b"{}"[..]),
        ("RENAME COLUMN type TO event_type", "event_type", "[1]", b"[1]"),
        // As text, that would be `\x00ff`.
        ("ALTER COLUMN payload TYPE bytea USING NULL", "event_type", r"\x00ff", b"\x00\xff"),
        ("DROP COLUMN payload, ADD COLUMN payload text", "event_type", r"\x00ff", br"\x00ff"),
    ]
    .into_iter()
    .enumerate()
    {
        sql.run(&format!(
            "ALTER TABLE outbox {alter};
             INSERT INTO outbox (aggregate_type, aggregate_id, {event_type}, payload)
             VALUES ('order', 'a', 'altered', '{payload}')"
        ))
        .await;
        let record = &reader.read_count(number + 2)[number + 1];
        assert_eq!(record.value.as_deref(), Some(value), "{alter}");
        assert_eq!(record.header("eventType"), Some("altered"), "{alter}");
    }
    assert!(relay.terminate().await.success());
    assert!(!relay.log().contains("halted"), "{}", relay.log());
}
