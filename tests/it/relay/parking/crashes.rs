//! Tests crashes and takeovers while events are being parked, or *drained*: delivered from the store and removed from it.
//! The checker then compares Kafka's records with the committed events. No event may be missing or out of order, and the
//! last record of each key must be its newest event.
//!
//! A *crash point* is a sabotage, such as `die_before_parking`, that makes the relay's process die at that step.

use rand::Rng;

use super::REFUSES;
use super::destinations::{drains, parks};
use crate::checker::{Load, Report, Workload, judge_topics, read_all};
use crate::relay::checked::assert_order_in_partitions;
use crate::support::{
    Database, PrivatePostgres, Reader, Relay, Server, Settings, Topics, kafka_brokers, sized,
    wait_until,
};

on_postgres!(
    killed_before_it_parks,
    killed_after_it_has_parked,
    killed_while_it_sends_what_was_parked,
    killed_before_a_key_is_handed_back,
    killed_after_a_key_was_handed_back,
    killed_at_any_moment,
    a_second_relay_takes_over_what_is_parked,
    a_topic_is_given_a_partition_while_its_events_are_parked,
);

async fn killed_before_it_parks(server: Server) {
    Scene::new(server, "before").await.dies_while_parking("die_before_parking").await;
}

/// The parked events are not confirmed yet, so the next relay reads them from the WAL again.
async fn killed_after_it_has_parked(server: Server) {
    Scene::new(server, "after").await.dies_while_parking("die_after_parking").await;
}

async fn killed_while_it_sends_what_was_parked(server: Server) {
    Scene::new(server, "draining").await.dies_while_draining("die_while_draining").await;
}

/// All of a key's parked events are delivered, and its new events are about to be sent directly.
async fn killed_before_a_key_is_handed_back(server: Server) {
    Scene::new(server, "return").await.dies_while_draining("die_before_return").await;
}

/// The key's parked events have been removed from the store, and its new events are in flight.
async fn killed_after_a_key_was_handed_back(server: Server) {
    Scene::new(server, "returned").await.dies_while_draining("die_after_return").await;
}

async fn killed_at_any_moment(server: Server) {
    let fixture = Scene::new(server, "random").await;
    let load = fixture.load().await;
    let mut reader = Reader::new(&fixture.topics);
    // The rounds cycle through three phases: the topics reject events, recover while the relay runs, and stay healthy.
    for round in 0..sized(8, 50) {
        if round % 3 == 0 {
            fixture.hurt().await;
        }
        let mut relay = Relay::streaming(&fixture.settings).await;
        if round % 3 == 1 {
            fixture.mend().await;
        }
        let seen = reader.read_to_end().len();
        let more = rand::rng().random_range(1..100);
        reader.read_count(seen + more);
        relay.kill();
    }
    fixture.is_clean_after(load).await;
}

/// The active relay is suspended while it has parked events, and resumes after a second one has taken over the slot.
async fn a_second_relay_takes_over_what_is_parked(server: Server) {
    let mut fixture = Scene::new(server, "takeover").await;
    fixture.settings = fixture.settings.with("source.postgres.wal_sender_timeout", "4s");
    let load = fixture.load().await;
    let mut relay = Relay::streaming(&fixture.settings).await;

    for _ in 0..sized(2, 10) {
        fixture.hurt().await;
        parks(&mut relay, &fixture.database, 30).await;
        fixture.mend().await;
        relay.signal("STOP");
        fixture.settings = fixture.settings.with_free_http_port();
        let mut second = Relay::start(&fixture.settings);
        second.wait_state("streaming").await;
        relay.signal("CONT");
        relay.wait_state("standby").await;
        relay = second;
    }

    relay.wait_status("nothing to be parked", |it| it["parked"]["events"] == 0).await;
    // Records that were queued in the suspended relay's producer arrive late, as duplicates. Wait for enough further
    // records that each key has a newer event after them.
    let mut reader = Reader::new(&fixture.topics);
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 600);
    drop(relay);
    fixture.is_clean_after(load).await;
}

async fn a_topic_is_given_a_partition_while_its_events_are_parked(server: Server) {
    let mut fixture = Scene::new(server, "grown").await;
    fixture.settings =
        fixture.settings.with_kafka_property("topic.metadata.refresh.interval.ms", "200");
    let load = fixture.load().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    Reader::new(&fixture.topics).read_count(100);

    fixture.hurt().await;
    parks(&mut relay, &fixture.database, 30).await;
    fixture.topics.grow("payment", 4).await;
    fixture.mend().await;
    drains(&mut relay).await;

    let history = load.stop().await;
    let mut reader = Reader::new(&fixture.topics);
    let records = read_all(&history, &mut reader);
    // Aggregates are expected to move to other partitions, so replace the checker's order check with one per partition.
    let report = judge_topics(&history, records, &fixture.topics);
    Report { reordered: Vec::new(), ..report }.assert_newest_last();
    assert_order_in_partitions(&history, records);
}

/// The standby's copies of `pgoutbox.parked` and of the slot may date from different moments. Failover slots require
/// PostgreSQL 17 or later.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_with_what_is_parked() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_successor().await;
    let database = Database::create_on(&primary.cluster(), "failover").await;
    let mut fixture = Scene::on(database, "failover").await;
    let load = fixture.load().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.hurt().await;
    parks(&mut relay, &fixture.database, 50).await;

    let standby_sql = standby.cluster().connect("postgres").await;
    let is_slot_synced_query = format!(
        "SELECT synced AND NOT temporary AND invalidation_reason IS NULL
         FROM pg_replication_slots WHERE slot_name = '{}'",
        fixture.database.name()
    );
    wait_until("the standby to have the slot", async || {
        (standby_sql.value(&is_slot_synced_query).await.as_deref() == Some("t")).then_some(())
    })
    .await;

    // Stop the writers and let the standby catch up, so that the failover itself loses no committed row.
    let history = load.stop().await;
    let end = fixture.database.wal_end().await;
    wait_until("the standby to catch up", async || {
        (standby_sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;
    drop(relay);

    fixture.mend().await;
    let url = fixture.database.relay_url_at(standby.cluster().port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    read_all(&history, &mut reader);
    drains(&mut relay).await;
    judge_topics(&history, reader.read_to_end(), &fixture.topics).assert_newest_last();
}

/// An outbox with the topics `order` and `payment`, which a test can make reject events.
struct Scene {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Scene {
    async fn new(server: Server, name_hint: &str) -> Self {
        Self::on(Database::create(server, name_hint).await, name_hint).await
    }

    async fn on(database: Database, name_hint: &str) -> Self {
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        for topic_suffix in ["order", "payment"] {
            // The topic has 3 partitions and a replication factor of 1.
            topics.create(topic_suffix, 3, 1, &[]).await;
        }
        // Held events soon fill half of this small window, and are then parked immediately.
        let settings = Settings::new(&database, &topics)
            .with_short_waits()
            .with("source.postgres.window", serde_json::json!({"events": 100}));
        Relay::init(&settings, &database.admin_url());
        Self { settings, topics, database }
    }

    async fn load(&self) -> Load {
        let workload =
            Workload { types: &["order", "payment"], aggregates: 20, ..Workload::endless() };
        workload.start(&self.database).await
    }

    /// Makes the topics reject all payments and the largest orders.
    async fn hurt(&self) {
        self.topics.configure("payment", &REFUSES).await;
        self.topics.configure("order", &[("max.message.bytes", "650")]).await;
    }

    async fn mend(&self) {
        for topic_suffix in ["order", "payment"] {
            // An empty list restores the topic's default settings, so that it accepts every event.
            self.topics.configure(topic_suffix, &[]).await;
        }
    }

    /// Crashes several relays at `crash_point` while the topics reject events, and then checks the deliveries.
    async fn dies_while_parking(&self, crash_point: &str) {
        let load = self.load().await;
        self.hurt().await;
        for _ in 0..sized(3, 10) {
            self.dies(crash_point).await;
        }
        self.mend().await;
        self.is_clean_after(load).await;
    }

    /// Repeatedly parks events and crashes the relay that drains them at `crash_point`, and then checks the deliveries.
    async fn dies_while_draining(&self, crash_point: &str) {
        let load = self.load().await;
        for _ in 0..sized(3, 10) {
            self.hurt().await;
            let mut relay = Relay::streaming(&self.settings).await;
            parks(&mut relay, &self.database, 30).await;
            relay.kill();
            self.mend().await;
            self.dies(crash_point).await;
        }
        self.is_clean_after(load).await;
    }

    /// Runs a relay until it reaches `crash_point`. It must die from a signal, and so have no exit code.
    async fn dies(&self, crash_point: &str) {
        let environment = [("PGOUTBOX_SABOTAGE", crash_point)];
        let status = Relay::start_with(&self.settings, &[], &environment).wait_exit().await;
        assert_eq!(status.code(), None, "it ended by itself: {status}");
    }

    /// Stops `load`, lets a final relay deliver all remaining events, and asserts that the checker finds no violation.
    async fn is_clean_after(&self, load: Load) {
        self.mend().await;
        let mut relay = Relay::streaming(&self.settings).await;
        Reader::new(&self.topics).read_to_end();
        let history = load.stop().await;

        let mut reader = Reader::new(&self.topics);
        read_all(&history, &mut reader);
        drains(&mut relay).await;
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        judge_topics(&history, reader.read_to_end(), &self.topics).assert_newest_last();
    }
}
