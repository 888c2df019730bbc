//! Tests that changing `source.postgres.mode` between `wal` (streaming) and `table` (polling) loses
//! and reorders no event.
//!
//! A switch to streaming creates the slot, and then backfills the earlier rows. A switch to polling
//! drops the slot.

use rand::RngExt;

use super::{PolledOutbox, SWITCH_PHASES, kill_in_phase};
use crate::checker::{Report, Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, PrivatePostgres, Reader, Relay, Server, Settings, deduplicated_texts,
    small_unless_soak, wait_until,
};

on_postgres!(
    repeated_switches_under_load_lose_and_reorder_nothing,
    switches_by_reload_lose_and_reorder_nothing,
    kills_during_switches_lose_and_reorder_nothing,
    an_open_transaction_delays_the_switch,
    streamed_rows_are_not_redelivered_when_polling_by_status_column,
    check_reports_a_slot_left_by_an_unfinished_switch,
    a_slot_recreated_during_a_switch_loses_no_row,
    a_parked_event_outlives_every_switch,
);

/// A topic configuration under which the broker rejects every record as too old.
const REJECT_ALL_RECORDS: [(&str, &str); 1] = [("message.timestamp.before.max.ms", "0")];

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES";

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Wal,
    Polling,
}

/// An outbox that is initialized for polling, and whose relay role may also replicate.
struct Fixture {
    /// The database and topics, with the settings for polling.
    outbox: PolledOutbox,
    wal_settings: Settings,
}

impl Fixture {
    async fn new(server: Server, name_hint: &str) -> Self {
        Self::in_database(Database::create(server, name_hint).await, name_hint).await
    }

    async fn in_database(database: Database, name_hint: &str) -> Self {
        let outbox = PolledOutbox::create_in(database, name_hint).await;
        let role = outbox.database.name();
        outbox.database.sql().run(&format!("ALTER ROLE {role} REPLICATION")).await;
        let wal_settings = outbox.settings.clone().with("source.postgres.mode", "wal");
        Self { outbox, wal_settings }
    }

    fn settings_for(&self, mode: Mode) -> &Settings {
        match mode {
            Mode::Wal => &self.wal_settings,
            Mode::Polling => &self.outbox.settings,
        }
    }

    fn start(&self, mode: Mode) -> Relay {
        Relay::start(self.settings_for(mode))
    }

    /// Waits until the relay has switched to `mode`: it has caught up on its new slot, or has
    /// dropped its old one.
    async fn wait_for_switch(&self, relay: &mut Relay, mode: Mode) {
        let to_wal = mode == Mode::Wal;
        // A healthy relay reports this state in both modes.
        relay.wait_state("streaming").await;
        wait_until("the slot to come or go", async || {
            let is_slot_active = self.outbox.database.walsender().await.is_some();
            // `confirmed` returns the slot's `confirmed_flush_lsn`, or `None` if there is no slot.
            let slot_exists = self.outbox.database.confirmed().await.is_some();
            (is_slot_active == to_wal && slot_exists == to_wal).then_some(())
        })
        .await;
        if to_wal {
            // The switch ends once a backfill has sent the rows that precede the slot, and the
            // stream has reached the end of the WAL.
            let database = &self.outbox.database;
            // The backfill is done when no table is pinned. Despite its name, the column `resend`
            // of the row `<slot>/state` holds the JSON entries of the tables.
            let done = "SELECT slot FROM pgoutbox.relay WHERE slot ~ '^[^/]+/state$' AND NOT resend @? '$.tables.*.pin'";
            wait_until("the backfill", async || database.sql().value(done).await).await;
            database.wait_confirmed(database.wal_end().await).await;
        }
        relay.wait_state("streaming").await;
    }
}

/// The relay is restarted in the other mode after every 100 events, which must cause only a few
/// duplicates.
async fn repeated_switches_under_load_lose_and_reorder_nothing(server: Server) {
    let fixture = Fixture::new(server, "switch").await;
    let load = Workload::endless().start(&fixture.outbox.database).await;
    let mut reader = Reader::new(&fixture.outbox.topics);
    for turn in 0..small_unless_soak(5, 21) {
        let mode = if turn % 2 == 1 { Mode::Wal } else { Mode::Polling };
        let mut relay = fixture.start(mode);
        fixture.wait_for_switch(&mut relay, mode).await;
        let seen = reader.read_to_end().len();
        reader.read_count(seen + 100);
        assert!(relay.terminate().await.success());
    }

    let history = load.stop().await;
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    let records = read_all_committed(&history, &mut reader);
    let duplicates = records.len() - history.len();
    assert_clean_except_for_changed_duplicates(judge_topics(
        &history,
        records,
        &fixture.outbox.topics,
    ));
    assert!(duplicates < 50, "{duplicates} duplicates among {} events", history.len());
}

/// One process switches its mode on each SIGHUP, while the application keeps writing.
async fn switches_by_reload_lose_and_reorder_nothing(server: Server) {
    let fixture = Fixture::new(server, "switchhup").await;
    let load = Workload::endless().start(&fixture.outbox.database).await;
    let mut reader = Reader::new(&fixture.outbox.topics);
    let mut relay = fixture.start(Mode::Polling);
    for turn in 0..small_unless_soak(4, 20) {
        let mode = if turn % 2 == 0 { Mode::Wal } else { Mode::Polling };
        let seen = reader.read_to_end().len();
        reader.read_count(seen + 50);
        relay.reload(fixture.settings_for(mode));
        fixture.wait_for_switch(&mut relay, mode).await;
    }

    let history = load.stop().await;
    let records = read_all_committed(&history, &mut reader);
    assert_clean_except_for_changed_duplicates(judge_topics(
        &history,
        records,
        &fixture.outbox.topics,
    ));
    assert!(relay.terminate().await.success());
}

/// One topic rejects every record until the last kill, so that the switches also involve parked
/// events.
async fn kills_during_switches_lose_and_reorder_nothing(server: Server) {
    let fixture = Fixture::new(server, "switchkill").await;
    // The topic has three partitions and one replica.
    fixture.outbox.topics.create("payment", 3, 1, &REJECT_ALL_RECORDS).await;
    let load = Workload::endless().start(&fixture.outbox.database).await;
    let mut reader = Reader::new(&fixture.outbox.topics);
    for turn in 0..small_unless_soak(12, 60) {
        // Two runs in WAL mode alternate with two in polling mode. A run in WAL mode is killed in a
        // random one of the `SWITCH_PHASES`. A polling run creates no slot, so it only reaches
        // phase 0.
        let (phase, settings) = match turn % 4 {
            0 | 1 => (rand::rng().random_range(0..SWITCH_PHASES.len()), &fixture.wal_settings),
            _ => (0, &fixture.outbox.settings),
        };
        kill_in_phase(phase, settings, &mut reader).await;
    }

    fixture.outbox.topics.configure("payment", &[]).await;
    let mut relay = fixture.start(Mode::Wal);
    fixture.wait_for_switch(&mut relay, Mode::Wal).await;
    let history = load.stop().await;
    assert_clean_except_for_changed_duplicates(judge_topics(
        &history,
        read_all_committed(&history, &mut reader),
        &fixture.outbox.topics,
    ));
}

/// Asserts that the checker found no violation, but allows a duplicate to differ from its original.
/// A streamed record has the time of its commit, whereas a polled one has the time of its row.
fn assert_clean_except_for_changed_duplicates(report: Report) {
    Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
}

/// Creating a slot waits for every open transaction. The relay must report that, and deliver
/// every event once the slot exists.
async fn an_open_transaction_delays_the_switch(server: Server) {
    // On the shared server, the open transaction would delay the slots of other tests.
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "switchopen").await;
    let fixture = Fixture::in_database(database, "switchopen").await;
    let database = &fixture.outbox.database;
    let open = database.connect().await;
    open.run(&format!("BEGIN; {INSERT} ('order', 'z', 't', '{{\"n\": 0}}')")).await;

    let mut relay = fixture.start(Mode::Wal);
    relay.wait_for_log(&["slot creation started"]).await;
    let mut reader = Reader::new(&fixture.outbox.topics);
    for n in 1..=5 {
        database.insert("order", "a", n).await;
    }
    relay.wait_state("blocked").await;
    relay.wait_for_log(&["slot creation is waiting for transaction"]).await;

    // Cover an edge case: the newest transaction before the slot's snapshot has aborted, so the
    // slot never sends its commit.
    database.sql().run("BEGIN; SELECT pg_current_xact_id(); ROLLBACK").await;
    open.run("COMMIT").await;
    fixture.wait_for_switch(&mut relay, Mode::Wal).await;
    database.insert("order", "a", 6).await;
    // These are event 0, from the transaction that was open, and the events 1 to 6.
    reader.read_count(7);
    assert!(relay.terminate().await.success());
    let records = reader.read_to_end();
    assert_eq!(records.len(), 7, "nothing is sent twice: {:?}", deduplicated_texts(records));
}

/// The switch must mark the rows that were streamed, or the poller would send all of them again.
async fn streamed_rows_are_not_redelivered_when_polling_by_status_column(server: Server) {
    let fixture = Fixture::new(server, "switchmark").await;
    let database = &fixture.outbox.database;
    database
        .sql()
        .run("ALTER TABLE outbox DROP COLUMN xid, ADD COLUMN processed_at timestamptz")
        .await;
    Relay::init(&fixture.outbox.settings, &database.admin_url());
    let mut relay = fixture.start(Mode::Wal);
    fixture.wait_for_switch(&mut relay, Mode::Wal).await;

    let mut reader = Reader::new(&fixture.outbox.topics);
    for n in 0..50 {
        database.insert("order", "a", n).await;
    }
    reader.read_count(50);

    // The stored progress, a snapshot in the checkpoint, covers the rows shortly after their
    // delivery.
    let all_processed = "SELECT bool_and(pg_visible_in_snapshot(xmin::text::xid8, (polled::jsonb #>> '{progress,snapshot}')::pg_snapshot))
                     FROM outbox, (SELECT polled FROM pgoutbox.relay WHERE slot = current_database() || '/state') AS state";
    wait_until("every row to count as processed", async || {
        (database.sql().value(all_processed).await.as_deref() == Some("t")).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());

    let mut relay = fixture.start(Mode::Polling);
    fixture.wait_for_switch(&mut relay, Mode::Polling).await;
    database.insert("order", "a", 50).await;
    reader.read_count(51);
    assert_eq!(reader.read_to_end().len(), 51, "nothing is sent twice");
}

/// `check` names the slot and the command that drops it, both for the relay that owns the slot and
/// for another relay.
async fn check_reports_a_slot_left_by_an_unfinished_switch(server: Server) {
    let fixture = Fixture::new(server, "switchleft").await;
    let name = fixture.outbox.database.name();
    let polling_settings = &fixture.outbox.settings;
    let other = polling_settings.clone().with("source.postgres.slot", format!("{name}_other"));
    Relay::init(&other, &fixture.outbox.database.admin_url());
    let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    fixture.outbox.database.sql().value(&create).await;

    for (settings, owner) in
        [(polling_settings, "this relay (now in polling mode)"), (&other, "another relay")]
    {
        let output = Relay::command(settings, "check", &[]);
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        for part in [&*format!("belongs to {owner}"), " --slot "] {
            assert!(output.contains(part), "{part}: {output}");
        }
    }
}

/// The test kills a switching relay, drops its slot, writes event 2 and creates a new slot. This
/// simulates a relay that was killed right after it recreated its slot. The next relay must replace
/// the new slot, or neither polling nor the slot would deliver event 2.
async fn a_slot_recreated_during_a_switch_loses_no_row(server: Server) {
    let fixture = Fixture::new(server, "switchagain").await;
    let database = &fixture.outbox.database;
    let topics = &fixture.outbox.topics;
    let name = database.name();
    database.insert("order", "a", 1).await;
    let mut relay = fixture.start(Mode::Wal);
    relay.wait_for_log(&["slot creation finished"]).await;
    relay.kill();

    database.drop_slots().await;
    database.insert("order", "a", 2).await;
    let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    database.sql().value(&create).await;

    let mut relay = fixture.start(Mode::Wal);
    fixture.wait_for_switch(&mut relay, Mode::Wal).await;
    Reader::new(topics).read_until("both events", |all| deduplicated_texts(all).len() == 2);
}

/// The event commits while the slot is being created, and is backfilled and parked. Neither the
/// slot nor a later poll reads it again, so every switch must keep the parked event.
async fn a_parked_event_outlives_every_switch(server: Server) {
    let fixture = Fixture::new(server, "switchparked").await;
    let database = &fixture.outbox.database;
    let topics = &fixture.outbox.topics;
    let partitions = 1;
    let replication_factor = 1;
    topics.create("order", partitions, replication_factor, &REJECT_ALL_RECORDS).await;
    let open = database.connect().await;
    open.run(&format!("BEGIN; {INSERT} ('order', 'a', 't', '{{\"n\": 1}}')")).await;
    let mut relay = fixture.start(Mode::Wal);
    relay.wait_for_log(&["slot creation started"]).await;
    open.run("COMMIT").await;
    fixture.wait_for_switch(&mut relay, Mode::Wal).await;
    relay.kill();

    // The first pass switches to polling, and the second is a plain restart in that mode.
    for _ in 0..2 {
        database.wait_parked([1]).await;
        let mut relay = fixture.start(Mode::Polling);
        fixture.wait_for_switch(&mut relay, Mode::Polling).await;
        relay.kill();
    }

    // Restore the topic's default settings, so that it accepts the event.
    topics.configure("order", &[]).await;
    let _relay = fixture.start(Mode::Wal);
    Reader::new(topics).read_count(1);
}
