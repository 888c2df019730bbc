//! The checker while events are parked and sent again, and relays and servers die: nothing is missing, nothing out of
//! order, and the last record of each key is its newest event.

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

/// The position has not moved yet, so that the WAL brings the same events again.
async fn killed_after_it_has_parked(server: Server) {
    Scene::new(server, "after").await.dies_while_parking("die_after_parking").await;
}

async fn killed_while_it_sends_what_was_parked(server: Server) {
    Scene::new(server, "draining").await.dies_while_draining("die_while_draining").await;
}

/// All of a key's parked events are sent, and its new ones are about to follow.
async fn killed_before_a_key_is_handed_back(server: Server) {
    Scene::new(server, "return").await.dies_while_draining("die_before_return").await;
}

/// Its parked events are out of the table, and its new ones are on their way.
async fn killed_after_a_key_was_handed_back(server: Server) {
    Scene::new(server, "returned").await.dies_while_draining("die_after_return").await;
}

async fn killed_at_any_moment(server: Server) {
    let scene = Scene::new(server, "random").await;
    let load = scene.load().await;
    let mut reader = Reader::new(&scene.topics);
    for round in 0..sized(8, 50) {
        if round % 3 == 0 {
            scene.hurt().await;
        }
        let mut relay = Relay::streaming(&scene.settings).await;
        if round % 3 == 1 {
            scene.mend().await;
        }
        let seen = reader.read_to_end().len();
        let more = rand::rng().random_range(1..100);
        reader.read_count(seen + more);
        relay.kill();
    }
    scene.is_clean_after(load).await;
}

/// The first one is stopped in the midst of it, and goes on when the slot is another's.
async fn a_second_relay_takes_over_what_is_parked(server: Server) {
    let mut scene = Scene::new(server, "takeover").await;
    scene.settings = scene.settings.with("source.postgres.wal_sender_timeout", "4s");
    let load = scene.load().await;
    let mut relay = Relay::streaming(&scene.settings).await;
    for _ in 0..sized(2, 10) {
        scene.hurt().await;
        parks(&mut relay, &scene.database, 30).await;
        scene.mend().await;
        relay.signal("STOP");
        scene.settings = scene.settings.with_free_http_port();
        let mut second = Relay::start(&scene.settings);
        second.wait_state("streaming").await;
        relay.signal("CONT");
        relay.wait_state("standby").await;
        relay = second;
    }
    relay.wait_status("nothing to be parked", |it| it["parked"]["events"] == 0).await;
    // What the stopped one had with its client comes late, as copies. Each key has newer events by then.
    let mut reader = Reader::new(&scene.topics);
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 600);
    drop(relay);
    scene.is_clean_after(load).await;
}

async fn a_topic_is_given_a_partition_while_its_events_are_parked(server: Server) {
    let mut scene = Scene::new(server, "grown").await;
    scene.settings =
        scene.settings.with_kafka_property("topic.metadata.refresh.interval.ms", "200");
    let load = scene.load().await;
    let mut relay = Relay::streaming(&scene.settings).await;
    Reader::new(&scene.topics).read_count(100);
    scene.hurt().await;
    parks(&mut relay, &scene.database, 30).await;
    scene.topics.grow("payment", 4).await;
    scene.mend().await;
    drains(&mut relay).await;
    let history = load.stop().await;
    let mut reader = Reader::new(&scene.topics);
    let records = read_all(&history, &mut reader);
    // That an aggregate has left its partition is no fault here.
    let report = judge_topics(&history, records, &scene.topics);
    Report { reordered: Vec::new(), ..report }.assert_newest_last();
    assert_order_in_partitions(&history, records);
}

/// What the standby has of the table and of the slot may be of different moments. PostgreSQL has failover slots from
/// 17 on.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_with_what_is_parked() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_successor().await;
    let database = Database::create_on(&primary.cluster(), "failover").await;
    let mut scene = Scene::on(database, "failover").await;
    let load = scene.load().await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.hurt().await;
    parks(&mut relay, &scene.database, 50).await;
    let there = standby.cluster().connect("postgres").await;
    let ready = format!(
        "SELECT synced AND NOT temporary AND invalidation_reason IS NULL
         FROM pg_replication_slots WHERE slot_name = '{}'",
        scene.database.name()
    );
    wait_until("the standby to have the slot", async || {
        (there.value(&ready).await.as_deref() == Some("t")).then_some(())
    })
    .await;
    // The writers end first: what the standby does not have is not written.
    let history = load.stop().await;
    let end = scene.database.wal_end().await;
    wait_until("the standby to catch up", async || {
        (there.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;
    drop(relay);

    scene.mend().await;
    let url = scene.database.relay_url_at(standby.cluster().port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&scene.settings).await;
    let mut reader = Reader::new(&scene.topics);
    read_all(&history, &mut reader);
    drains(&mut relay).await;
    judge_topics(&history, reader.read_to_end(), &scene.topics).assert_newest_last();
}

/// Payments are parked now and then; orders flow, but for some that are too large.
struct Scene {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Scene {
    async fn new(server: Server, hint: &str) -> Self {
        Self::on(Database::create(server, hint).await, hint).await
    }

    async fn on(database: Database, hint: &str) -> Self {
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), hint);
        for word in ["order", "payment"] {
            topics.create(word, 3, 1, &[]).await;
        }
        // Half of it is soon full, and then events are parked at once.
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

    async fn hurt(&self) {
        self.topics.configure("payment", &REFUSES).await;
        self.topics.configure("order", &[("max.message.bytes", "650")]).await;
    }

    async fn mend(&self) {
        for word in ["order", "payment"] {
            self.topics.configure(word, &[]).await;
        }
    }

    async fn dies_while_parking(&self, point: &str) {
        let load = self.load().await;
        self.hurt().await;
        for _ in 0..sized(3, 10) {
            self.dies(point).await;
        }
        self.mend().await;
        self.is_clean_after(load).await;
    }

    async fn dies_while_draining(&self, point: &str) {
        let load = self.load().await;
        for _ in 0..sized(3, 10) {
            self.hurt().await;
            let mut relay = Relay::streaming(&self.settings).await;
            parks(&mut relay, &self.database, 30).await;
            relay.kill();
            self.mend().await;
            self.dies(point).await;
        }
        self.is_clean_after(load).await;
    }

    /// Runs a relay that ends itself at a point.
    async fn dies(&self, point: &str) {
        let environment = [("PGOUTBOX_SABOTAGE", point)];
        let status = Relay::start_with(&self.settings, &[], &environment).wait_exit().await;
        assert_eq!(status.code(), None, "it ended by itself: {status}");
    }

    /// Lets one more relay send everything, and judges all that came.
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
