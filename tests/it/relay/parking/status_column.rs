//! Tests that in WAL mode, the relay sets a row's status column when its event is delivered, not
//! when it is parked.

use serde_json::json;

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Relay, Server, wait_while_progressing};

on_postgres!(a_parked_row_is_marked_only_after_its_delivery);

async fn a_parked_row_is_marked_only_after_its_delivery(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "marks").await;
    fixture.database.sql().run("ALTER TABLE outbox ADD COLUMN processed_at timestamptz").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let tables = json!([{"table": "public.outbox", "mark": "processed_at"}]);
    fixture.settings = fixture.settings.clone().with("source.postgres.tables", tables);
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let _relay = Relay::streaming(&fixture.settings).await;

    // Event 1 is too large, and event 2 waits behind it.
    fixture.write_large_event("order", "a", 1).await;
    fixture.write_events("order", "a", 2..=2).await;
    fixture.write_events("order", "b", 3..=5).await;
    wait_unmarked(&fixture, "1,2").await;
    fixture.database.wait_parked([1, 2]).await;

    fixture.topics.configure("order", &[]).await;
    fixture.assert_delivered("order", [3, 4, 5, 1, 2]);
    fixture.database.wait_parked([]).await;
    // One more event wakes the task that marks rows. No row may then remain unmarked, including
    // those of the formerly parked events.
    fixture.write_events("order", "b", 6..=6).await;
    wait_unmarked(&fixture, "").await;
}

/// Waits until the unmarked rows are exactly those of the events in `numbers`, a comma-separated
/// list.
async fn wait_unmarked(fixture: &Fixture, numbers: &str) {
    let query = "SELECT coalesce(string_agg(payload->>'n', ',' ORDER BY payload->>'n'), '')
                 FROM outbox WHERE processed_at IS NULL";
    wait_while_progressing(&format!("only `{numbers}` to have no mark"), async || {
        let unmarked = fixture.database.sql().value(query).await.unwrap();
        if unmarked == numbers { Ok(()) } else { Err(unmarked) }
    })
    .await;
}
