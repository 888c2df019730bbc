//! From the WAL to the tables and back, by one setting.

use rand::Rng;

use super::{PolledOutbox, WAY_TO_SLOT, kill_at};
use crate::checker::{Report, Workload, judge_topics, read_all};
use crate::support::{
    Database, PrivatePostgres, Reader, Relay, Server, Settings, first_texts, sized, wait_until,
};

on_postgres!(
    both_ways_under_load,
    both_ways_without_a_restart,
    killed_on_the_way,
    an_open_transaction_holds_up_only_the_switch,
    a_mark_is_set_for_what_the_wal_has_brought,
    a_slot_that_was_left_on_the_way_is_named,
    a_slot_that_was_made_again_on_the_way_is_replaced,
    a_parked_event_outlives_every_switch,
);

/// A topic's setting.
const REFUSES: [(&str, &str); 1] = [("message.timestamp.before.max.ms", "0")];

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES";

struct Scene {
    outbox: PolledOutbox,
    by_wal: Settings,
}

impl Scene {
    async fn new(server: Server, hint: &str) -> Self {
        Self::in_database(Database::create(server, hint).await, hint).await
    }

    async fn in_database(database: Database, hint: &str) -> Self {
        let outbox = PolledOutbox::create_in(database, hint).await;
        let role = outbox.database.name();
        outbox.database.sql().run(&format!("ALTER ROLE {role} REPLICATION")).await;
        let by_wal = outbox.settings.clone().with("source.postgres.mode", "wal");
        Self { outbox, by_wal }
    }

    fn start(&self, by_wal: bool) -> Relay {
        Relay::start(if by_wal { &self.by_wal } else { &self.outbox.settings })
    }

    /// Waits until the relay reads a slot, or there is none any more.
    async fn has_gone_over(&self, relay: &mut Relay, to_wal: bool) {
        relay.wait_state("streaming").await;
        wait_until("the slot to come or go", async || {
            let is_read = self.outbox.database.walsender().await.is_some();
            let is_there = self.outbox.database.confirmed().await.is_some();
            (is_read == to_wal && is_there == to_wal).then_some(())
        })
        .await;
        if to_wal {
            // The stream must also pass the rows that the backfill has sent.
            let database = &self.outbox.database;
            let done = "SELECT slot FROM pgoutbox.relay WHERE slot LIKE '%/state' AND NOT resend @? '$.tables.*.pin'";
            wait_until("the backfill", async || database.sql().value(done).await).await;
            database.wait_confirmed(database.wal_end().await).await;
        }
        relay.wait_state("streaming").await;
    }
}

/// No gap, and each key in its order, whichever way and however often.
async fn both_ways_under_load(server: Server) {
    let scene = Scene::new(server, "switch").await;
    let load = Workload::endless().start(&scene.outbox.database).await;
    let mut reader = Reader::new(&scene.outbox.topics);
    for turn in 0..sized(5, 21) {
        let to_wal = turn % 2 == 1;
        let mut relay = scene.start(to_wal);
        scene.has_gone_over(&mut relay, to_wal).await;
        let seen = reader.read_to_end().len();
        reader.read_count(seen + 100);
        assert!(relay.terminate().await.success());
    }
    let history = load.stop().await;
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    let records = read_all(&history, &mut reader);
    let copies = records.len() - history.len();
    is_clean(judge_topics(&history, records, &scene.outbox.topics));
    assert!(copies < 50, "{copies} copies of {} events", history.len());
}

/// The same by SIGHUP alone.
async fn both_ways_without_a_restart(server: Server) {
    let scene = Scene::new(server, "switchhup").await;
    let load = Workload::endless().start(&scene.outbox.database).await;
    let mut reader = Reader::new(&scene.outbox.topics);
    let mut relay = scene.start(false);
    for turn in 0..sized(4, 20) {
        let to_wal = turn % 2 == 0;
        let seen = reader.read_to_end().len();
        reader.read_count(seen + 50);
        relay.reload(if to_wal { &scene.by_wal } else { &scene.outbox.settings });
        scene.has_gone_over(&mut relay, to_wal).await;
    }
    let history = load.stop().await;
    let records = read_all(&history, &mut reader);
    is_clean(judge_topics(&history, records, &scene.outbox.topics));
    assert!(relay.terminate().await.success());
}

/// One topic refuses everything meanwhile, so that events are parked.
async fn killed_on_the_way(server: Server) {
    let scene = Scene::new(server, "switchkill").await;
    scene.outbox.topics.create("payment", 3, 1, &REFUSES).await;
    let load = Workload::endless().start(&scene.outbox.database).await;
    let mut reader = Reader::new(&scene.outbox.topics);
    for turn in 0..sized(12, 60) {
        let (moment, settings) = match turn % 4 {
            0 | 1 => (rand::rng().random_range(0..WAY_TO_SLOT.len()), &scene.by_wal),
            _ => (0, &scene.outbox.settings),
        };
        kill_at(moment, settings, &mut reader).await;
    }
    scene.outbox.topics.configure("payment", &[]).await;
    let mut relay = scene.start(true);
    scene.has_gone_over(&mut relay, true).await;
    let history = load.stop().await;
    is_clean(judge_topics(&history, read_all(&history, &mut reader), &scene.outbox.topics));
}

/// A copy from the other source has another time: that of the commit, or of the row.
fn is_clean(report: Report) {
    Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
}

/// A slot waits for every open transaction, and until it is there the tables are polled.
async fn an_open_transaction_holds_up_only_the_switch(server: Server) {
    // On the shared server, the open transaction would delay the slots of other tests.
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "switchopen").await;
    let scene = Scene::in_database(database, "switchopen").await;
    let database = &scene.outbox.database;
    let open = database.connect().await;
    open.run(&format!("BEGIN; {INSERT} ('order', 'z', 't', '{{\"n\": 0}}')")).await;
    let mut relay = scene.start(true);
    relay.wait_for_log(&["slot creation started"]).await;
    let mut reader = Reader::new(&scene.outbox.topics);
    for n in 1..=5 {
        database.insert("order", "a", n).await;
    }
    reader.read_count(5);
    relay.wait_for_log(&["slot creation is waiting for transaction"]).await;
    // The slot's snapshot then ends with a transaction that is none.
    database.sql().run("BEGIN; SELECT pg_current_xact_id(); ROLLBACK").await;
    open.run("COMMIT").await;
    scene.has_gone_over(&mut relay, true).await;
    database.insert("order", "a", 6).await;
    reader.read_count(7);
    assert!(relay.terminate().await.success());
    let records = reader.read_to_end();
    assert_eq!(records.len(), 7, "nothing is sent twice: {:?}", first_texts(records));
}

/// Otherwise all of it would be sent again.
async fn a_mark_is_set_for_what_the_wal_has_brought(server: Server) {
    let scene = Scene::new(server, "switchmark").await;
    let database = &scene.outbox.database;
    database
        .sql()
        .run("ALTER TABLE outbox DROP COLUMN xid, ADD COLUMN processed_at timestamptz")
        .await;
    Relay::init(&scene.outbox.settings, &database.admin_url());
    let mut relay = scene.start(true);
    scene.has_gone_over(&mut relay, true).await;
    let mut reader = Reader::new(&scene.outbox.topics);
    for n in 0..50 {
        database.insert("order", "a", n).await;
    }
    reader.read_count(50);
    // The marker says so a moment later.
    let published = "SELECT bool_and(pg_visible_in_snapshot(xmin::text::xid8, published_to))
                     FROM outbox, (SELECT published_to FROM pgoutbox.relay) AS relay";
    wait_until("all of it to be known as published", async || {
        (database.sql().value(published).await.as_deref() == Some("t")).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());
    let mut relay = scene.start(false);
    scene.has_gone_over(&mut relay, false).await;
    database.insert("order", "a", 50).await;
    reader.read_count(51);
    assert_eq!(reader.read_to_end().len(), 51, "nothing is sent twice");
}

/// By its own relay and by any other, with the command that drops it.
async fn a_slot_that_was_left_on_the_way_is_named(server: Server) {
    let scene = Scene::new(server, "switchleft").await;
    let name = scene.outbox.database.name();
    let polls = &scene.outbox.settings;
    let other = polls.clone().with("source.postgres.slot", format!("{name}_other"));
    Relay::init(&other, &scene.outbox.database.admin_url());
    let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    scene.outbox.database.sql().value(&create).await;
    for (settings, owner) in
        [(polls, "this relay (now in polling mode)"), (&other, "another relay")]
    {
        let said = Relay::command(settings, "check", &[]);
        let said = String::from_utf8_lossy(&said.stdout).into_owned();
        for part in [&*format!("belongs to {owner}"), " --slot "] {
            assert!(said.contains(part), "{part}: {said}");
        }
    }
}

/// As by a relay that was killed right after it had made one: rows from before that would be in neither.
async fn a_slot_that_was_made_again_on_the_way_is_replaced(server: Server) {
    let scene = Scene::new(server, "switchagain").await;
    let database = &scene.outbox.database;
    let topics = &scene.outbox.topics;
    let name = database.name();
    database.insert("order", "a", 1).await;
    let mut relay = scene.start(true);
    relay.wait_for_log(&["slot creation finished"]).await;
    relay.kill();
    database.drop_slots().await;
    database.insert("order", "a", 2).await;
    let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    database.sql().value(&create).await;
    let mut relay = scene.start(true);
    scene.has_gone_over(&mut relay, true).await;
    Reader::new(topics).read_until("both events", |all| first_texts(all).len() == 2);
}

/// It was read from a table, up to where the slot begins: neither the slot nor the tables bring it again.
async fn a_parked_event_outlives_every_switch(server: Server) {
    let scene = Scene::new(server, "switchparked").await;
    let database = &scene.outbox.database;
    let topics = &scene.outbox.topics;
    topics.create("order", 1, 1, &REFUSES).await;
    let open = database.connect().await;
    open.run(&format!("BEGIN; {INSERT} ('order', 'a', 't', '{{\"n\": 1}}')")).await;
    let mut relay = scene.start(true);
    relay.wait_for_log(&["slot creation started"]).await;
    open.run("COMMIT").await;
    scene.has_gone_over(&mut relay, true).await;
    relay.kill();
    for _ in 0..2 {
        database.wait_parked([1]).await;
        let mut relay = scene.start(false);
        scene.has_gone_over(&mut relay, false).await;
        relay.kill();
    }
    topics.configure("order", &[]).await;
    let _relay = scene.start(true);
    Reader::new(topics).read_count(1);
}
