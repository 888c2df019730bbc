//! Tests the store's functions for the table `pgoutbox.parked` directly, without a running relay.
//!
//! A *queue* is the parked events of one ordering key. The *holder* is the relay that last raised
//! the fencing epoch, and only it may write. The column `fate` has an event's state: parked, dead,
//! skipped or halted. A *halted* row is only a copy of an event at which the relay has halted, and
//! which the slot will deliver again.
//!
//! The *epoch* is a counter in `pgoutbox.relay` that each takeover raises, and that each write
//! checks. A place is displayed as `<commit LSN>:<index>`, such as `0/7:3`.
//!
//! - `operator` tests the queries behind `pgoutbox parked`.
//! - `rerouting` tests that events move to other queues after a change of routes.
//! - `statistics` tests that the queries stay cheap whatever the planner's statistics say.
//! - `values` tests that an event is loaded with exactly the values that it was stored with.

mod operator;
mod rerouting;
mod statistics;
mod values;

use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_outbox::Place;
use pgoutbox_outbox::{Column, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::lease;
use pgoutbox_postgres_store::parked;
use pgoutbox_postgres_store::parked::{EPOCH_LOST, EpochClaim};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState, ParkedTotals, Refusal};

use crate::support::{Database, Relay, Server, Settings, Sql, Topics, kafka_brokers};

const SLOT: &str = "parked";

/// A page size that exceeds the length of every queue in this file's tests.
const AMPLE_PAGE_ROWS: usize = 9;

on_postgres!(
    only_the_latest_holder_can_write,
    only_the_latest_holder_can_take_the_lease,
    a_key_is_read_in_order_and_in_pages,
    each_event_without_a_key_has_its_own_queue,
    an_event_that_is_parked_twice_is_stored_once,
    check_reports_a_missing_privilege_or_table_and_init_restores_it
);

/// A database with the relay's tables and an outbox, and an SQL session that writes as the holder.
struct Fixture {
    database: Database,
    session: SqlSession,
    claim: EpochClaim,
    config: Config,
}

impl Fixture {
    async fn new(server: Server) -> Self {
        Self::in_database(Database::create(server, "parked").await).await
    }

    async fn in_database(database: Database) -> Self {
        database.create_outbox().await;
        let tables = concat!(
            include_str!("../../../migrations/0002_relay.sql"),
            include_str!("../../../migrations/0005_parked.sql")
        );
        database.sql().run(tables).await;
        let insert_relay_row =
            "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn)
                      VALUES ('parked', '1', 1, '0/1')";
        database.sql().run(insert_relay_row).await;
        let text = "source: {postgres: {url: x, max_event_size: 1KiB, messages: [{prefix: note}]}}";
        let file = None;
        let config = Config::parse(text, file, &|_env_name| None).unwrap();
        let session = connect_as_admin(&database).await;
        let claim = EpochClaim::take(&session, SLOT).await.unwrap();
        Self { database, session, claim, config }
    }

    fn sql(&self) -> &Sql {
        self.database.sql()
    }

    /// Parks the events, and returns the places of those that could not be stored. An empty result
    /// means success.
    async fn park(&self, events: &[ParkedEvent]) -> Vec<Place> {
        parked::park(&self.session, &self.claim, events).await.unwrap().missing
    }

    /// Loads one page from each of `first_places` onward within its queue, with up to `max_rows`
    /// events per page and `max_bytes` in total. Returns each page's events, and the place at
    /// which its queue continues, if it does.
    async fn load_pages(
        &self,
        first_places: &[Place],
        max_rows: usize,
        max_bytes: usize,
    ) -> Vec<(Vec<ParkedEvent>, Option<Place>)> {
        let source = self.config.source.postgres().unwrap();
        let catalog = Catalog::of([]);
        let pages =
            parked::load(&self.session, SLOT, source, &catalog, first_places, max_rows, max_bytes)
                .await
                .unwrap();
        pages.into_iter().map(|page| (page.events, page.next)).collect()
    }

    /// Builds an outbox event with the ID `e-<place>`. Its ordering key is (`order`, `key`), or
    /// absent if `key` is `None`.
    fn event(&self, place: Place, key: Option<&str>) -> ParkedEvent {
        let names = ["id", "aggregate_type", "aggregate_id", "type", "payload"];
        let payload = format!("{{\"at\": \"{place}\"}}");
        let id = format!("e-{place}");
        let text = |text| Value::Text(str::as_bytes(text));
        let key_value = key.map_or(Value::Null, text);
        let values = [text(&id), text("order"), key_value, text("Placed"), text(&payload)];
        let event = self.row("public", "outbox", &names, values);
        let key = key.map(|key| vec![Some("order".into()), Some(key.to_owned().into())]);
        parked_event(place, event, &id, key)
    }

    /// Builds a row with text columns of these names. With an empty `schema`, `table` is the prefix
    /// of a logical message.
    fn row<const N: usize>(
        &self,
        schema: &str,
        table: &str,
        names: &[&str; N],
        values: [Value<'_>; N],
    ) -> OutboxEvent {
        const TEXT_OID: u32 = 25;
        let column = |name: &str| Column { name: name.to_owned(), type_oid: TEXT_OID };
        let columns = names.iter().copied().map(column).collect();
        let table = self.config.source.postgres().unwrap().table(schema, table).unwrap();
        OutboxEvent {
            shape: Arc::new(Shape::resolve_lenient(&table, columns)),
            tuple: Tuple::from_values(values),
        }
    }
}

async fn connect_as_admin(database: &Database) -> SqlSession {
    let password = None;
    let settings = postgres::Settings::parse(&database.admin_url(), password).unwrap();
    postgres::connect(&settings, "pgoutbox tests").await.unwrap()
}

/// Returns the place of the event at index `ordinal` in the transaction that commits at the LSN
/// `commit`.
fn place_at(commit: u64, ordinal: u32) -> Place {
    Place { commit_lsn: Lsn::new(commit), ordinal }
}

/// Wraps a row as a parked event with an arbitrary commit time. `key` has the nullable parts of its
/// ordering key, if any.
fn parked_event(
    place: Place,
    event: OutboxEvent,
    id: &str,
    key: Option<Vec<Option<bytes::Bytes>>>,
) -> ParkedEvent {
    ParkedEvent {
        place,
        transaction: Transaction {
            xid: u32::MAX,
            commit_lsn: place.commit_lsn,
            commit_time_micros: 1_796_029_500_000_251,
        },
        event,
        id: id.to_owned(),
        sink: Some("events".to_owned()),
        destination: "refund".to_owned(),
        key,
        refusal: None,
        state: ParkedState::Parked,
        is_value_missing: false,
    }
}

/// Builds a broker's rejection with arbitrary times and attempts. Any `code` will do.
fn rejection_with_code(code: &str) -> Refusal {
    let failure = Failure::fixable("topic `refund`: not authorized").code(code).fix("allow it");
    let [first_at, last_at] = [7, 1_796_029_500_000_252].map(Timestamp::from_micros);
    Refusal {
        failure,
        attempts: 3,
        own_rejections: 2,
        first_failed_at: first_at,
        last_failed_at: last_at,
        // The event is not waiting for a dead-letter destination.
        letter: None,
    }
}

fn places(events: &[ParkedEvent]) -> Vec<Place> {
    events.iter().map(|event| event.place).collect()
}

async fn only_the_latest_holder_can_write(server: Server) {
    let fixture = Fixture::new(server).await;
    let event = fixture.event(place_at(9, 0), Some("1"));
    let halted =
        ParkedEvent { state: ParkedState::Halted, ..fixture.event(place_at(9, 1), Some("2")) };
    assert_eq!(fixture.park(&[event.clone(), halted]).await, []);

    // A second relay takes over, which raises the epoch and deletes the halted copies.
    let other = connect_as_admin(&fixture.database).await;
    let next_holder = EpochClaim::take(&other, SLOT).await.unwrap();
    assert_eq!(next_holder.epoch, fixture.claim.epoch + 1);
    let copies = "SELECT count(*) FROM pgoutbox.parked WHERE fate = 'halted'";
    assert_eq!(fixture.sql().value(copies).await.unwrap(), "0");

    // The former holder can neither park nor remove events. The class `Definite` means that a retry
    // cannot help.
    let late = [fixture.event(place_at(9, 2), Some("1"))];
    let failure = parked::park(&fixture.session, &fixture.claim, &late).await.unwrap_err();
    assert_eq!((failure.error_code(), failure.class()), (Some(EPOCH_LOST), FailureClass::Definite));
    parked::remove(&fixture.session, &fixture.claim, &[event.place]).await.unwrap_err();
    let totals = parked::totals(&other, SLOT).await.unwrap();
    assert_eq!(totals.events, 1);

    // The new holder can, and gets the WAL position after its commit.
    let before = fixture.sql().lsn("SELECT pg_current_wal_insert_lsn()").await;
    let position = parked::remove(&other, &next_holder, &[event.place]).await.unwrap();
    assert!(position.as_u64() > before.as_u64());
    assert_eq!(parked::totals(&other, SLOT).await.unwrap(), ParkedTotals::default());
}

async fn a_key_is_read_in_order_and_in_pages(server: Server) {
    let fixture = Fixture::new(server).await;
    let mut events: Vec<_> = [(8, 1), (8, 0), (7, 3), (9, 0)]
        .map(|(commit, ordinal)| fixture.event(place_at(commit, ordinal), Some("1")))
        .into();
    events.push(fixture.event(place_at(8, 2), Some("2")));
    // This event has the lowest place, so it heads the queue of key 1, and the queue reports its
    // rejection.
    events[2].refusal = Some(rejection_with_code("29"));
    fixture.park(&events).await;

    // Each queue reports the place of its first event, and its length.
    let queues = parked::queues(&fixture.session, SLOT).await.unwrap();
    let shown: Vec<_> = queues.iter().map(|queue| (queue.first, queue.events)).collect();
    assert_eq!(shown, [(place_at(7, 3), 4), (place_at(8, 2), 1)]);
    let first = &queues[0];
    assert_eq!(first.key, events[0].key);
    assert_eq!((&*first.id, &*first.destination), ("e-0/7:3", "refund"));
    let got = first.refusal.clone().unwrap();
    let given = rejection_with_code("29");
    assert_eq!(format!("{got:?}"), format!("{given:?}"));
    assert_eq!(got.failure.to_string(), "topic `refund`: not authorized (29)");

    let first = queues[0].first;
    let other = queues[1].first;
    let max_rows = 3;
    let pages = fixture.load_pages(&[other, first], max_rows, usize::MAX).await;
    let read: Vec<_> = pages.iter().map(|(events, next)| (places(events), *next)).collect();
    assert_eq!(
        read,
        [
            (vec![place_at(8, 2)], None),
            (vec![place_at(7, 3), place_at(8, 0), place_at(8, 1)], Some(place_at(9, 0)))
        ]
    );

    // A page can start in the middle of a queue, and has at least one event even with a limit of
    // one byte.
    let max_bytes = 1;
    let (events, next) =
        fixture.load_pages(&[place_at(8, 0), other], AMPLE_PAGE_ROWS, max_bytes).await.remove(0);
    assert_eq!((places(&events), next), (vec![place_at(8, 0)], Some(place_at(8, 1))));

    // A place without an event gives an empty page.
    let pages = fixture.load_pages(&[place_at(1, 1), other], AMPLE_PAGE_ROWS, max_bytes).await;
    let mut found: Vec<_> = pages.iter().map(|(events, _)| events.len()).collect();
    found.sort_unstable();
    assert_eq!(found, [0, 1]);
}

async fn each_event_without_a_key_has_its_own_queue(server: Server) {
    let fixture = Fixture::new(server).await;
    let events = [7, 8].map(|commit| fixture.event(place_at(commit, 0), None));
    fixture.park(&events).await;
    let queues = parked::queues(&fixture.session, SLOT).await.unwrap();
    assert_eq!(queues.iter().map(|queue| queue.events).collect::<Vec<_>>(), [1, 1]);
    let (page, next) =
        fixture.load_pages(&[place_at(7, 0)], AMPLE_PAGE_ROWS, usize::MAX).await.remove(0);
    assert_eq!((places(&page), next), (vec![place_at(7, 0)], None));
}

/// A configuration change can give another event the same place, so the ID must also match for an
/// event to count as stored.
async fn an_event_that_is_parked_twice_is_stored_once(server: Server) {
    let fixture = Fixture::new(server).await;
    // Parking the event again only updates its rejection.
    let event = fixture.event(place_at(7, 0), Some("1"));
    let again = ParkedEvent { refusal: Some(rejection_with_code("7")), ..event.clone() };
    assert_eq!(fixture.park(std::slice::from_ref(&event)).await, []);
    assert_eq!(fixture.park(&[again]).await, []);
    let code = "SELECT string_agg(code, '') FROM pgoutbox.parked";
    assert_eq!(fixture.sql().value(code).await.unwrap(), "7");
    parked::record_rejection(
        &fixture.session,
        &fixture.claim,
        place_at(7, 0),
        &rejection_with_code("9"),
    )
    .await
    .unwrap();
    assert_eq!(fixture.sql().value(code).await.unwrap(), "9");

    // Another event can take the place only once the first is a dead letter. The dead letter stays
    // dead if it is parked again.
    let other_event = ParkedEvent { id: "other".to_owned(), ..event.clone() };
    assert_eq!(fixture.park(std::slice::from_ref(&other_event)).await, [place_at(7, 0)]);
    let dead = ParkedEvent { state: ParkedState::Dead, ..event.clone() };
    assert_eq!(fixture.park(&[dead]).await, []);
    assert_eq!(fixture.park(&[other_event, event]).await, []);

    // Both events are now stored at LSN 7. `settled_since` lists the events at or after a given
    // LSN. Removing their place deletes only the parked event, and keeps the dead letter.
    let fates = "SELECT string_agg(id || ' ' || fate, ', ' ORDER BY id) FROM pgoutbox.parked";
    assert_eq!(fixture.sql().value(fates).await.unwrap(), "e-0/7:0 dead, other parked");
    let kept = parked::settled_since(&fixture.session, SLOT, Lsn::new(7)).await.unwrap();
    let expected = ["e-0/7:0", "other"].map(|id| (place_at(7, 0), id.to_owned()));
    assert_eq!(kept, expected.into());
    assert!(parked::settled_since(&fixture.session, SLOT, Lsn::new(8)).await.unwrap().is_empty());
    parked::remove(&fixture.session, &fixture.claim, &[place_at(7, 0)]).await.unwrap();
    assert_eq!(fixture.sql().value(fates).await.unwrap(), "e-0/7:0 dead");
}

async fn check_reports_a_missing_privilege_or_table_and_init_restores_it(server: Server) {
    let database = Database::create(server, "parked").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "parked");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let check = || {
        let output = Relay::command(&settings, "check", &[]);
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
    };
    // The relay's role is named after the database.
    let name = database.name();
    database.sql().run(&format!("REVOKE DELETE ON pgoutbox.parked FROM {name}")).await;
    let output = check();
    assert!(
        output.contains("lacks read or write") && output.contains("`pgoutbox init"),
        "{output}"
    );
    database.sql().run("DROP TABLE pgoutbox.parked").await;
    let output = check();
    assert!(output.contains("`pgoutbox.parked`") && output.contains("`pgoutbox init"), "{output}");
    Relay::init(&settings, &database.admin_url());
    let output = check();
    assert!(!output.contains("pgoutbox.parked"), "{output}");
}

/// A session that reopens leaves its events in the sinks' clients if it believes that it has the
/// lease.
async fn only_the_latest_holder_can_take_the_lease(server: Server) {
    let Fixture { database: _database, session, claim: former_holder, .. } =
        Fixture::new(server).await;
    let next_holder = EpochClaim::take(&session, SLOT).await.unwrap();

    lease::take(&session, &former_holder).await.unwrap_err();
    assert!(!lease::is_own(&session, SLOT).await.unwrap());

    lease::take(&session, &next_holder).await.unwrap();
    assert!(lease::is_own(&session, SLOT).await.unwrap());
}
