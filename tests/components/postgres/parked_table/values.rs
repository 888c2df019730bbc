//! Tests that a parked event is loaded with exactly the values that it was stored with, in every
//! database encoding.
//!
//! A [`Value::Omitted`] must be copied from its outbox row, and loaded if it fits `max_event_size`,
//! which is 1 KiB here. `fixture.row("", "note", …)` builds a logical message with the prefix
//! `note`. `Fixture::park` returns the places of the events that it could not store. The LSN 7 and
//! the error code 29 are arbitrary.

use pgoutbox_outbox::{RoleSource, Value};

use super::*;

on_postgres!(
    values_round_trip_byte_for_byte,
    an_omitted_value_is_copied_from_its_outbox_row,
    a_commit_that_is_not_visible_yet_is_no_lost_row,
    a_value_row_moves_and_is_deleted_with_its_event,
    an_event_of_an_earlier_release_gets_its_value_row_when_it_is_loaded,
    values_from_outbox_rows_count_towards_the_size_of_a_load,
    an_oversized_logical_message_cannot_be_parked_because_it_has_no_row,
    a_table_that_is_no_longer_configured_has_no_roles
);

/// A page size that exceeds the number of events in any of these tests.
const MAX_PAGE_ROWS: usize = 9;

async fn values_round_trip_byte_for_byte(server: Server) {
    for encoding in ["UTF8", "LATIN1", "SQL_ASCII"] {
        let options = format!("ENCODING '{encoding}' LOCALE 'C'");
        let fixture =
            Fixture::in_database(Database::create_with(server, "bytes", &options).await).await;
        // The values include invalid UTF-8, NUL, a character that LATIN1 lacks, and the delimiters
        // of array literals.
        let values = [
            Value::Text(b"\xff\0"),
            Value::Text("\u{20ac} \\ {\"a\": \"\t,}\"}".as_bytes()),
            Value::Null,
            Value::Text(b""),
        ];
        let event = fixture.row("", "note", &["payload", "\u{20ac}", "n", "id"], values);
        // An ordering key has one value for each of its columns, where `None` is NULL.
        let key = vec![None, Some("\u{20ac}\\".into()), Some(b"\xff\0"[..].into())];
        let event_id = "\u{20ac}";
        let mut given = parked_event(place_at(7, 0), event, event_id, Some(key));
        given.refusal = Some(rejection_with_code("29"));
        fixture.park(std::slice::from_ref(&given)).await;

        // This summarizes the parked events of the fixture's relay: one entry per ordering key,
        // with the ID of the key's first event.
        let queues = parked::queues(&fixture.session, SLOT).await.unwrap();
        assert_eq!((&queues[0].key, &queues[0].id), (&given.key, &given.id), "{encoding}");
        let (events, _) =
            fixture.load_pages(&[place_at(7, 0)], MAX_PAGE_ROWS, usize::MAX).await.remove(0);
        assert_eq!(format!("{:?}", events[0]), format!("{given:?}"), "{encoding}");
    }
}

async fn an_omitted_value_is_copied_from_its_outbox_row(server: Server) {
    let fixture = Fixture::new(server).await;
    let id = "5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21";
    let columns = ["id", "type", "payload"];
    let event = |length| {
        let values = [Value::Text(id.as_bytes()), Value::Text(b"Big"), Value::Omitted(length)];
        let event = fixture.row("public", "outbox", &columns, values);
        parked_event(place_at(7, 0), event, id, None)
    };

    // The first event cannot be parked, because its payload is omitted and its outbox row is
    // missing. The second omits no value, so it is stored anyway. The test omits a payload of only
    // 102 bytes (100 characters and two quotes), so that it can be loaded below.
    assert_eq!(
        fixture.park(&[event(102), fixture.event(place_at(7, 1), None)]).await,
        [place_at(7, 0)]
    );

    let insert = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         VALUES ('{id}', 'order', '1', 'Big', to_jsonb(repeat('x', 100)))"
    );
    fixture.sql().run(&insert).await;
    assert_eq!(fixture.park(&[event(102)]).await, []);
    let payload = async || {
        let (events, _) =
            fixture.load_pages(&[place_at(7, 0)], MAX_PAGE_ROWS, usize::MAX).await.remove(0);
        let payload_column = 2;
        match events[0].event.tuple.value(payload_column).unwrap() {
            Value::Text(text) => String::from_utf8(text.to_vec()).unwrap(),
            other => format!("{other:?}"),
        }
    };
    assert_eq!(payload().await, format!("\"{}\"", "x".repeat(100)));

    fixture.sql().run("DELETE FROM outbox").await;
    assert_eq!(payload().await, format!("\"{}\"", "x".repeat(100)));
}

const EVENT_ID: &str = "5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21";
const COUNT_VALUE_ROWS: &str =
    "SELECT count(*) FROM pgoutbox.parked WHERE slot LIKE '%/values/state'";

/// Inserts an outbox row whose payload has `length` bytes, and returns its event, which omits that
/// payload.
async fn insert_with_omitted_payload(fixture: &Fixture, length: u32) -> ParkedEvent {
    let insert = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         VALUES ('{EVENT_ID}', 'order', '1', 'Big', to_jsonb(repeat('x', {length} - 2)))"
    );
    fixture.sql().run(&insert).await;
    let values = [Value::Text(EVENT_ID.as_bytes()), Value::Omitted(length)];
    let row = fixture.row("public", "outbox", &["id", "payload"], values);
    parked_event(place_at(7, 0), row, EVENT_ID, None)
}

async fn load_event(fixture: &Fixture, place: Place) -> ParkedEvent {
    let (mut events, _) = fixture.load_pages(&[place], MAX_PAGE_ROWS, usize::MAX).await.remove(0);
    events.remove(0)
}

/// A dead letter is stored even without its value, so it shows whether the store gives the value
/// up.
async fn a_commit_that_is_not_visible_yet_is_no_lost_row(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.sql().run("BEGIN").await;
    let mut event = insert_with_omitted_payload(&fixture, 100).await;
    event.state = ParkedState::Dead;
    let xid = fixture.sql().value("SELECT pg_current_xact_id()::xid").await;
    event.transaction.xid = xid.unwrap().parse().unwrap();
    let events = [event];
    assert_eq!(fixture.park(&events).await, [place_at(7, 0)]);

    fixture.sql().run("COMMIT").await;
    assert_eq!(fixture.park(&events).await, []);
    assert_eq!(fixture.sql().value(COUNT_VALUE_ROWS).await.unwrap(), "1");
}

async fn a_value_row_moves_and_is_deleted_with_its_event(server: Server) {
    let fixture = Fixture::new(server).await;
    let Fixture { session, claim, .. } = &fixture;
    let event = insert_with_omitted_payload(&fixture, 100).await;
    assert_eq!(fixture.park(&[event]).await, []);
    fixture.sql().run("DELETE FROM outbox").await;
    let has_payload = async |place| {
        parked::delete_orphaned_values(session, claim).await.unwrap();
        matches!(load_event(&fixture, place).await.event.tuple.value(1), Some(Value::Text(_)))
    };

    // A restore renumbers the events.
    claim.renumber(session).await.unwrap();
    assert!(has_payload(place_at(0, 1)).await);

    // A reshard passes a skipped event to another relay, where an operator retries it.
    let skip_in_old_shard = "UPDATE pgoutbox.parked
        SET slot = replace(slot, 'parked', 'old'), ordinal = 9, fate = replace(fate, 'parked', 'skipped')";
    fixture.sql().run(skip_in_old_shard).await;
    claim.adopt_skipped(session, "old", /* rows */ None).await.unwrap();
    fixture.sql().run("UPDATE pgoutbox.parked SET fate = 'parked' WHERE fate = 'skipped'").await;
    assert!(has_payload(place_at(0, 1)).await);

    // An operator or an earlier release deletes only the event.
    fixture.sql().run("DELETE FROM pgoutbox.parked WHERE fate = 'parked'").await;
    parked::delete_orphaned_values(session, claim).await.unwrap();
    assert_eq!(fixture.sql().value(COUNT_VALUE_ROWS).await.unwrap(), "0");
}

async fn an_event_of_an_earlier_release_gets_its_value_row_when_it_is_loaded(server: Server) {
    let fixture = Fixture::new(server).await;
    let event = insert_with_omitted_payload(&fixture, 5000).await;
    assert_eq!(fixture.park(&[event]).await, []);
    fixture.sql().run("DELETE FROM pgoutbox.parked WHERE fate <> 'parked'").await;

    // The value exceeds `max_event_size`, so it is copied but not read.
    let loaded = load_event(&fixture, place_at(7, 0)).await;
    assert_eq!(loaded.event.tuple.value(1), Some(Value::Omitted(5000)));
    assert!(!loaded.is_value_missing);
    assert_eq!(fixture.sql().value(COUNT_VALUE_ROWS).await.unwrap(), "1");
}

async fn values_from_outbox_rows_count_towards_the_size_of_a_load(server: Server) {
    let fixture = Fixture::new(server).await;
    let places = [0, 1, 2].map(|ordinal| place_at(7, ordinal));
    for place in places {
        let id = format!("5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e2{}", place.ordinal);
        let insert = format!(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
             VALUES ('{id}', 'order', '1', 'Big', to_jsonb(repeat('x', 900)))"
        );
        fixture.sql().run(&insert).await;
        let values = [Value::Text(id.as_bytes()), Value::Omitted(902)];
        let event = fixture.row("public", "outbox", &["id", "payload"], values);
        assert_eq!(fixture.park(&[parked_event(place, event, &id, None)]).await, []);
    }

    // The three stored rows fit the limit, but the second payload exceeds it.
    let max_bytes = 1000;
    let pages = fixture.load_pages(&places, MAX_PAGE_ROWS, max_bytes).await;
    assert_eq!(Vec::from_iter(pages.iter().map(|(events, _)| events.len())), [1, 1]);
}

async fn an_oversized_logical_message_cannot_be_parked_because_it_has_no_row(server: Server) {
    let fixture = Fixture::new(server).await;
    let values = [Value::Omitted(1 << 20), Value::Text(b"1")];
    // `(content)` is the column that stands for a message's content when that is too large to be
    // split into JSON members.
    let event = fixture.row("", "note", &["(content)", "id"], values);
    // The event has the ID 1, and an ordering key without any columns.
    let event = parked_event(place_at(7, 0), event, "1", Some(Vec::new()));
    assert_eq!(fixture.park(&[event]).await, [place_at(7, 0)]);
}

async fn a_table_that_is_no_longer_configured_has_no_roles(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.park(&[fixture.event(place_at(7, 0), Some("1"))]).await;
    fixture.sql().run("UPDATE pgoutbox.parked SET table_name = 'former'").await;
    let (events, _) =
        fixture.load_pages(&[place_at(7, 0)], MAX_PAGE_ROWS, usize::MAX).await.remove(0);
    let shape = &events[0].event.shape;
    // The event keeps the five columns that `Fixture::event` gave it.
    assert_eq!((&*shape.table, shape.columns.len()), ("former", 5));
    assert!(shape.roles.iter().all(|role| *role == RoleSource::Missing));
}
