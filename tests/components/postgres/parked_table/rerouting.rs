//! Tests that after a change of routes or table names, parked events move to the queue that a new
//! event of their key would join, and that retention still finds their outbox rows.
//!
//! The fixture parks events for the sink `events`, which its configuration does not have, so
//! rerouting changes their sink.

use pgoutbox_config::Config;
use pgoutbox_outbox::Value;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::parked;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState};

use super::{Fixture, SLOT, parked_event, place_at};
use crate::support::Server;

on_postgres!(
    rerouting_covers_every_page_and_writes_only_changed_rows,
    tables_can_swap_names,
    parking_a_halted_event_updates_its_sink,
    a_row_is_needed_after_its_id_column_is_renamed,
);

fn table(name: &str) -> TableName {
    TableName { schema: "public".to_owned(), table: name.to_owned() }
}

/// Returns the table and length of each queue, as in `outbox 2`.
async fn queues(fixture: &Fixture) -> Vec<String> {
    let queues = parked::queues(&fixture.session, SLOT).await.unwrap();
    queues.iter().map(|queue| format!("{} {}", queue.table, queue.events)).collect()
}

async fn rerouting_covers_every_page_and_writes_only_changed_rows(server: Server) {
    let fixture = Fixture::new(server).await;
    // Rerouting reads pages of 1,000 events, so these need three pages. Their key has a backslash,
    // which tests its escaping.
    let events: Vec<_> = (0..2100).map(|n| fixture.event(place_at(1, n), Some("a\\b"))).collect();
    fixture.park(&events).await;
    // Rerouting a second time must rewrite no row, so the `xmin`s must stay the same.
    let reroute = async || {
        parked::reroute(&fixture.session, &fixture.claim, &fixture.config.postgres().unwrap())
            .await
            .unwrap();
        fixture.sql().rows("SELECT DISTINCT xmin::text FROM pgoutbox.parked ORDER BY 1").await
    };
    assert_eq!(reroute().await, reroute().await);

    // The events now have the configured sink, so a new event for that sink joins their queue.
    let sink = fixture.config.sinks.iter().map(|(name, _)| name.clone()).next();
    assert_ne!(sink, events[0].sink);
    fixture.park(&[ParkedEvent { sink, ..fixture.event(place_at(2, 0), Some("a\\b")) }]).await;
    assert_eq!(queues(&fixture).await, ["outbox 2101"]);
}

async fn tables_can_swap_names(server: Server) {
    let fixture = Fixture::new(server).await;
    let swap = [(table("outbox"), table("other")), (table("other"), table("outbox"))];
    for commit in 1..=3 {
        parked::rename_tables(&fixture.session, &fixture.claim, &swap).await.unwrap();
        fixture.park(&[fixture.event(place_at(commit, 0), Some("a"))]).await;
    }
    // Each event was parked under `outbox`. The names were then swapped twice for the first event,
    // once for the second, and never for the third, so only the second event is now under
    // `other`.
    assert_eq!(queues(&fixture).await, ["outbox 2", "other 1"]);
}

/// When the relay halts at an event, it stores a copy, which has no sink here. Parking the event
/// must update that copy.
async fn parking_a_halted_event_updates_its_sink(server: Server) {
    let fixture = Fixture::new(server).await;
    let events = [0, 1].map(|n| fixture.event(place_at(1, n), Some("a")));
    fixture
        .park(&[ParkedEvent { state: ParkedState::Halted, sink: None, ..events[0].clone() }])
        .await;
    fixture.park(&events).await;
    assert_eq!(queues(&fixture).await, ["outbox 2"]);
}

/// Retention must keep the outbox row of an event that was parked without its oversized payload,
/// even after the row's table and ID column are renamed.
async fn a_row_is_needed_after_its_id_column_is_renamed(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture
        .sql()
        .run("CREATE TABLE renamed AS SELECT unnest(ARRAY['a  ', 'b  ']) AS event_id")
        .await;
    // The event has the old names, `outbox` and `id`. Its event ID `a` lacks the column's trailing
    // spaces, so retention must match the row by the column value that was stored with the event.
    // `Omitted` stands for a payload of that many bytes that was not stored.
    let row = fixture.row(
        "public",
        "outbox",
        &["id", "payload"],
        [Value::Text(b"a  "), Value::Omitted(5000)],
    );
    let event_id = "a";
    let ordering_key = None;
    fixture
        .park(&[ParkedEvent {
            state: ParkedState::Dead,
            ..parked_event(place_at(1, 0), row, event_id, ordering_key)
        }])
        .await;
    let yaml =
        "source: {postgres: {url: x, tables: [{table: public.renamed, columns: {id: event_id}}]}}";
    let config_path = None;
    let source =
        Config::parse(yaml, config_path, &|_variable| None).unwrap().postgres().unwrap().source;
    let renamed_table =
        Catalog::read_table(&fixture.session, &source, &source.tables[0]).await.unwrap().unwrap();
    // `referenced_ids_sql` is the subquery with which retention finds the IDs of the rows that it
    // must keep.
    let sql = format!(
        "SELECT * FROM renamed WHERE event_id IN ({})",
        parked::referenced_ids_sql(&renamed_table)
    );
    assert_eq!(fixture.sql().rows(&sql).await, [[Some("a  ".to_owned())]]);
}
