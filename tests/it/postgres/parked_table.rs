//! `pgoutbox.parked`, written and read as the relay does it, but without one.

mod operator;
mod rerouting;
mod statistics;
mod values;

use std::sync::Arc;

use pgoutbox::internals::config::Config;
use pgoutbox::internals::failure::{Class, Failure};
use pgoutbox::internals::outbox::{Column, OutboxEvent, Shape, Transaction, Tuple, Value};
use pgoutbox::internals::parked::{
    self, Fate, OTHER_HOLDER, ParkedEvent, ParkedTotals, ParkingHolder, Place, Refusal,
};
use pgoutbox::internals::postgres::{self, SqlSession};
use pgoutbox::internals::timestamp::Timestamp;
use pgoutbox::lsn::Lsn;

use crate::support::{Database, Relay, Server, Settings, Sql, Topics, kafka_brokers};

const SLOT: &str = "parked";

on_postgres!(
    only_the_relay_that_took_the_slot_last_writes,
    a_key_is_read_in_order_and_in_pages,
    an_event_without_a_key_is_alone,
    an_event_that_comes_again_is_kept_once,
    a_missing_table_is_named_with_init
);

/// A database with the relay's tables and the cases' outbox.
struct Scene {
    database: Database,
    session: SqlSession,
    holder: ParkingHolder,
    config: Config,
}

impl Scene {
    async fn new(server: Server) -> Self {
        Self::on(Database::create(server, "parked").await).await
    }

    async fn on(database: Database) -> Self {
        database.create_outbox().await;
        let tables = concat!(
            include_str!("../../../migrations/0002_relay.sql"),
            include_str!("../../../migrations/0005_parked.sql")
        );
        database.sql().run(tables).await;
        let marker = "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn)
                      VALUES ('parked', '1', 1, '0/1')";
        database.sql().run(marker).await;
        let text = "source: {postgres: {url: x, max_event_size: 1KiB, messages: [{prefix: note}]}}";
        let config = Config::parse(text, None, &|_| None).unwrap();
        let session = session(&database).await;
        let holder = ParkingHolder::take(&session, SLOT).await.unwrap();
        Self { database, session, holder, config }
    }

    fn sql(&self) -> &Sql {
        self.database.sql()
    }

    async fn park(&self, events: &[ParkedEvent]) -> Vec<Place> {
        parked::park(&self.session, &self.holder, events).await.unwrap().missing
    }

    /// What the first pages of these units have, and where each goes on.
    async fn load(
        &self,
        firsts: &[Place],
        rows: usize,
        bytes: usize,
    ) -> Vec<(Vec<ParkedEvent>, Option<Place>)> {
        let source = self.config.source.postgres().unwrap();
        let pages = parked::load(&self.session, SLOT, source, firsts, rows, bytes).await.unwrap();
        pages.into_iter().map(|page| (page.events, page.next)).collect()
    }

    /// An event of the outbox table with the key (`order`, `key`), if there is one.
    fn event(&self, at: Place, key: Option<&str>) -> ParkedEvent {
        let names = ["id", "aggregate_type", "aggregate_id", "type", "payload"];
        let payload = format!("{{\"at\": \"{at}\"}}");
        let id = format!("e-{at}");
        let text = |text| Value::Text(str::as_bytes(text));
        let key_value = key.map_or(Value::Null, text);
        let values = [text(&id), text("order"), key_value, text("Placed"), text(&payload)];
        let event = self.row("public", "outbox", &names, values);
        let key = key.map(|key| vec![Some("order".into()), Some(key.to_owned().into())]);
        parked_event(at, event, &id, key)
    }

    fn row<const N: usize>(
        &self,
        schema: &str,
        table: &str,
        names: &[&str; N],
        values: [Value<'_>; N],
    ) -> OutboxEvent {
        let column = |name: &str| Column { name: name.to_owned(), type_oid: 25 };
        let columns = names.iter().copied().map(column).collect();
        let table = self.config.source.postgres().unwrap().table(schema, table).unwrap();
        OutboxEvent {
            shape: Arc::new(Shape::of(&table, columns)),
            tuple: Tuple::from_values(values),
        }
    }
}

async fn session(database: &Database) -> SqlSession {
    let settings = postgres::Settings::parse(&database.admin_url(), None).unwrap();
    postgres::connect(&settings, "pgoutbox tests").await.unwrap()
}

fn at(commit: u64, ordinal: u32) -> Place {
    Place { commit_lsn: Lsn::new(commit), ordinal }
}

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
        fate: Fate::Parked,
    }
}

fn refusal(code: &str) -> Refusal {
    let failure = Failure::fixable("topic `refund`: not authorized").code(code).fix("allow it");
    let [first_at, last_at] = [7, 1_796_029_500_000_252].map(Timestamp::from_micros);
    Refusal { failure, attempts: 3, first_at, last_at, letter: None }
}

fn places(events: &[ParkedEvent]) -> Vec<Place> {
    events.iter().map(|event| event.place).collect()
}

async fn only_the_relay_that_took_the_slot_last_writes(server: Server) {
    let scene = Scene::new(server).await;
    let event = scene.event(at(9, 0), Some("1"));
    let halted = ParkedEvent { fate: Fate::Halted, ..scene.event(at(9, 1), Some("2")) };
    assert_eq!(scene.park(&[event.clone(), halted]).await, []);

    let other = session(&scene.database).await;
    let next = ParkingHolder::take(&other, SLOT).await.unwrap();
    assert_eq!(next.epoch, scene.holder.epoch + 1);
    let copies = "SELECT count(*) FROM pgoutbox.parked WHERE fate = 'halted'";
    assert_eq!(scene.sql().value(copies).await.unwrap(), "0");

    let late = [scene.event(at(9, 2), Some("1"))];
    let failure = parked::park(&scene.session, &scene.holder, &late).await.unwrap_err();
    assert_eq!((failure.peer_code(), failure.class()), (Some(OTHER_HOLDER), Class::Definite));
    parked::remove(&scene.session, &scene.holder, &[event.place]).await.unwrap_err();
    let totals = parked::totals(&other, SLOT).await.unwrap();
    assert_eq!(totals.events, 1);

    let before = scene.sql().lsn("SELECT pg_current_wal_insert_lsn()").await;
    let position = parked::remove(&other, &next, &[event.place]).await.unwrap();
    assert!(position > before);
    assert_eq!(parked::totals(&other, SLOT).await.unwrap(), ParkedTotals::default());
}

async fn a_key_is_read_in_order_and_in_pages(server: Server) {
    let scene = Scene::new(server).await;
    let mut events: Vec<_> = [(8, 1), (8, 0), (7, 3), (9, 0)]
        .map(|(commit, ordinal)| scene.event(at(commit, ordinal), Some("1")))
        .into();
    events.push(scene.event(at(8, 2), Some("2")));
    events[2].refusal = Some(refusal("29"));
    scene.park(&events).await;

    let units = parked::units(&scene.session, SLOT).await.unwrap();
    let shown: Vec<_> = units.iter().map(|unit| (unit.first, unit.events)).collect();
    assert_eq!(shown, [(at(7, 3), 4), (at(8, 2), 1)]);
    let first = &units[0];
    assert_eq!(first.key, events[0].key);
    assert_eq!((&*first.id, &*first.destination), ("e-0/7:3", "refund"));
    let got = first.refusal.clone().unwrap();
    let given = refusal("29");
    assert_eq!(format!("{got:?}"), format!("{given:?}"));
    assert_eq!(got.failure.to_string(), "topic `refund`: not authorized (29)");

    let [first, other] = [units[0].first, units[1].first];
    let pages = scene.load(&[other, first], 3, usize::MAX).await;
    let read: Vec<_> = pages.iter().map(|(events, next)| (places(events), *next)).collect();
    assert_eq!(
        read,
        [(vec![at(8, 2)], None), (vec![at(7, 3), at(8, 0), at(8, 1)], Some(at(9, 0)))]
    );
    // From the middle of a unit on, and one event at least however little fits.
    let (events, next) = scene.load(&[at(8, 0), other], 9, 1).await.remove(0);
    assert_eq!((places(&events), next), (vec![at(8, 0)], Some(at(8, 1))));
    // One that is gone is empty.
    let pages = scene.load(&[at(1, 1), other], 9, 1).await;
    let mut found: Vec<_> = pages.iter().map(|(events, _)| events.len()).collect();
    found.sort_unstable();
    assert_eq!(found, [0, 1]);
}

async fn an_event_without_a_key_is_alone(server: Server) {
    let scene = Scene::new(server).await;
    let events = [7, 8].map(|commit| scene.event(at(commit, 0), None));
    scene.park(&events).await;
    let units = parked::units(&scene.session, SLOT).await.unwrap();
    assert_eq!(units.iter().map(|unit| unit.events).collect::<Vec<_>>(), [1, 1]);
    let (page, next) = scene.load(&[at(7, 0)], 9, usize::MAX).await.remove(0);
    assert_eq!((places(&page), next), (vec![at(7, 0)], None));
}

/// What the table has is never another event's, though places shift with the configuration.
async fn an_event_that_comes_again_is_kept_once(server: Server) {
    let scene = Scene::new(server).await;
    let event = scene.event(at(7, 0), Some("1"));
    let again = ParkedEvent { refusal: Some(refusal("7")), ..event.clone() };
    assert_eq!(scene.park(std::slice::from_ref(&event)).await, []);
    assert_eq!(scene.park(&[again]).await, []);
    let code = "SELECT string_agg(code, '') FROM pgoutbox.parked";
    assert_eq!(scene.sql().value(code).await.unwrap(), "7");
    parked::refuse(&scene.session, &scene.holder, at(7, 0), &refusal("9")).await.unwrap();
    assert_eq!(scene.sql().value(code).await.unwrap(), "9");

    let stranger = ParkedEvent { id: "other".to_owned(), ..event.clone() };
    assert_eq!(scene.park(std::slice::from_ref(&stranger)).await, [at(7, 0)]);
    let dead = ParkedEvent { fate: Fate::Dead, ..event.clone() };
    assert_eq!(scene.park(&[dead]).await, []);
    assert_eq!(scene.park(&[stranger, event]).await, []);

    let fates = "SELECT string_agg(id || ' ' || fate, ', ' ORDER BY id) FROM pgoutbox.parked";
    assert_eq!(scene.sql().value(fates).await.unwrap(), "e-0/7:0 dead, other parked");
    let kept = parked::kept_since(&scene.session, SLOT, Lsn::new(7)).await.unwrap();
    let expected = ["e-0/7:0", "other"].map(|id| (at(7, 0), id.to_owned()));
    assert_eq!(kept, expected.into());
    assert!(parked::kept_since(&scene.session, SLOT, Lsn::new(8)).await.unwrap().is_empty());
    parked::remove(&scene.session, &scene.holder, &[at(7, 0)]).await.unwrap();
    assert_eq!(scene.sql().value(fates).await.unwrap(), "e-0/7:0 dead");
}

async fn a_missing_table_is_named_with_init(server: Server) {
    let database = Database::create(server, "parked").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "parked");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let check = || {
        let output = Relay::command(&settings, "check", &[]);
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
    };
    let name = database.name();
    database.sql().run(&format!("REVOKE DELETE ON pgoutbox.parked FROM {name}")).await;
    let said = check();
    assert!(said.contains("DELETE ON pgoutbox.parked TO"), "{said}");
    database.sql().run("DROP TABLE pgoutbox.parked").await;
    let said = check();
    assert!(said.contains("`pgoutbox.parked`") && said.contains("`pgoutbox init"), "{said}");
    Relay::init(&settings, &database.admin_url());
    let said = check();
    assert!(!said.contains("pgoutbox.parked"), "{said}");
}
