//! Tests crashes and takeovers while events are being parked, or delivered from the
//! store and removed from it. The checker then compares Kafka's records with the committed events.
//! No event may be missing or out of order, and the last record of each key must be its newest
//! event.
//!
//! A *crash point* is a sabotage, such as `die_before_parking`, that makes the relay's process die
//! at that step. A key *returns*, as in `die_before_return`, when its parked events are delivered
//! and its new events are sent directly again.

use std::collections::HashSet;

use rand::RngExt;

use super::REJECT_ALL_EVENTS;
use super::destinations::{wait_parked_at_least, wait_until_nothing_is_parked};
use crate::checker::{Report, RunningWorkload, Workload, judge_topics, read_all_committed};
use crate::relay::delivery_checks::assert_order_in_partitions;
use crate::support::{
    Database, PrivatePostgres, Reader, Relay, Server, Settings, Topics, kafka_brokers,
    small_unless_soak, wait_until,
};

on_postgres!(
    a_crash_before_parking_loses_nothing,
    a_crash_after_parking_loses_nothing,
    a_crash_during_a_catch_up_loses_nothing,
    a_crash_before_a_key_resumes_direct_delivery_loses_nothing,
    a_crash_after_a_key_resumes_direct_delivery_loses_nothing,
    crashes_at_random_moments_lose_nothing,
    a_second_relay_takes_over_what_is_parked,
    a_topic_is_given_a_partition_while_its_events_are_parked,
);

async fn a_crash_before_parking_loses_nothing(server: Server) {
    Fixture::new(server, "before")
        .await
        .assert_survives_crashes_while_parking("die_before_parking")
        .await;
}

/// The parked events are not confirmed yet, so the next relay reads them from the WAL again.
async fn a_crash_after_parking_loses_nothing(server: Server) {
    Fixture::new(server, "after")
        .await
        .assert_survives_crashes_while_parking("die_after_parking")
        .await;
}

async fn a_crash_during_a_catch_up_loses_nothing(server: Server) {
    Fixture::new(server, "draining")
        .await
        .assert_survives_crashes_during_catch_up("die_after_parked_delivery")
        .await;
}

/// The relay dies when all of a key's parked events are delivered.
async fn a_crash_before_a_key_resumes_direct_delivery_loses_nothing(server: Server) {
    Fixture::new(server, "return")
        .await
        .assert_survives_crashes_during_catch_up("die_before_return")
        .await;
}

/// The relay dies when a key's parked events have been removed from the store, and the key's new
/// events are in flight.
async fn a_crash_after_a_key_resumes_direct_delivery_loses_nothing(server: Server) {
    Fixture::new(server, "returned")
        .await
        .assert_survives_crashes_during_catch_up("die_after_return")
        .await;
}

async fn crashes_at_random_moments_lose_nothing(server: Server) {
    let fixture = Fixture::new(server, "random").await;
    let load = fixture.start_workload().await;
    let mut reader = Reader::new(&fixture.topics);
    // The rounds cycle through three phases: the topics reject events, recover while the relay
    // runs, and stay healthy.
    for round in 0..small_unless_soak(8, 50) {
        if round % 3 == 0 {
            fixture.start_rejecting().await;
        }
        let mut relay = Relay::streaming(&fixture.settings).await;
        if round % 3 == 1 {
            fixture.stop_rejecting().await;
        }
        // Kill the relay after a random number of further records.
        let seen = reader.read_to_end().len();
        let more = rand::rng().random_range(1..100);
        reader.read_count(seen + more);
        relay.kill();
    }
    fixture.finish_and_check(load).await;
}

/// The active relay is suspended while it has parked events, and resumes after a second one has
/// taken over the slot.
async fn a_second_relay_takes_over_what_is_parked(server: Server) {
    let mut fixture = Fixture::new(server, "takeover").await;
    fixture.settings = fixture.settings.with("source.postgres.wal_sender_timeout", "4s");
    let load = fixture.start_workload().await;
    let mut relay = Relay::streaming(&fixture.settings).await;

    for _ in 0..small_unless_soak(2, 10) {
        fixture.start_rejecting().await;
        wait_parked_at_least(&mut relay, &fixture.database, 30).await;
        fixture.stop_rejecting().await;
        relay.signal("STOP");
        fixture.settings = fixture.settings.with_free_http_port();
        let mut second = Relay::start(&fixture.settings);
        second.wait_state("streaming").await;
        relay.signal("CONT");
        relay.wait_state("standby").await;
        relay = second;
    }

    relay.wait_status("nothing to be parked", |it| it["parked"]["events"] == 0).await;
    // Records that were queued in the suspended relay's producer arrive late, as duplicates. A key
    // only ends on its newest event once the workload has written to it again.
    wait_for_a_new_event_of_every_key(&fixture.topics);
    drop(relay);
    fixture.finish_and_check(load).await;
}

/// Waits until each key in `topics` has received an event that was not there before.
fn wait_for_a_new_event_of_every_key(topics: &Topics) {
    let mut reader = Reader::new(topics);
    reader.read_to_end();
    let earlier_records = reader.take();
    let earlier_ids: HashSet<_> =
        earlier_records.iter().map(|record| record.header("id")).collect();
    reader.read_until("a new event of every key", |records| {
        let new_events =
            records.iter().filter(|record| !earlier_ids.contains(&record.header("id")));
        let renewed_keys: HashSet<_> =
            new_events.map(|record| (&record.topic, &record.key)).collect();
        earlier_records.iter().all(|record| renewed_keys.contains(&(&record.topic, &record.key)))
    });
}

async fn a_topic_is_given_a_partition_while_its_events_are_parked(server: Server) {
    let mut fixture = Fixture::new(server, "grown").await;
    fixture.settings =
        fixture.settings.with_kafka_property("topic.metadata.refresh.interval.ms", "200");
    let load = fixture.start_workload().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    // Wait until some events have been delivered with the original three partitions.
    Reader::new(&fixture.topics).read_count(100);

    fixture.start_rejecting().await;
    wait_parked_at_least(&mut relay, &fixture.database, 30).await;
    fixture.topics.increase_partitions_to("payment", 4).await;
    fixture.stop_rejecting().await;
    wait_until_nothing_is_parked(&mut relay).await;

    let history = load.stop().await;
    let mut reader = Reader::new(&fixture.topics);
    let records = read_all_committed(&history, &mut reader);
    // Aggregates are expected to move to other partitions, so replace the checker's order check
    // with one per partition.
    let report = judge_topics(&history, records, &fixture.topics);
    Report { reordered: Vec::new(), ..report }.assert_newest_last();
    assert_order_in_partitions(&history, records);
}

/// After a failover, the slot's position may be older than the content of `pgoutbox.parked`,
/// because the standby synchronizes the slot only periodically. That must not lose or reorder
/// events. Failover slots require PostgreSQL 17 or later.
#[tokio::test(flavor = "multi_thread")]
async fn parked_events_survive_a_postgres_failover() {
    let mut primary = PrivatePostgres::start(Server::Newest, /* settings */ &[]).await;
    let standby = primary.start_failover_standby().await;
    let database = Database::create_on(&primary.cluster(), "failover").await;
    let mut fixture = Fixture::in_database(database, "failover").await;
    let load = fixture.start_workload().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.start_rejecting().await;
    wait_parked_at_least(&mut relay, &fixture.database, 50).await;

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

    // Stop the writers and let the standby catch up, so that the failover itself loses no committed
    // row.
    let history = load.stop().await;
    let end = fixture.database.wal_end().await;
    wait_until("the standby to catch up", async || {
        (standby_sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;
    drop(relay);

    fixture.stop_rejecting().await;
    let url = fixture.database.relay_url_at(standby.cluster().port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    read_all_committed(&history, &mut reader);
    wait_until_nothing_is_parked(&mut relay).await;
    judge_topics(&history, reader.read_to_end(), &fixture.topics).assert_newest_last();
}

/// An outbox with the topics `order` and `payment`.
struct Fixture {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Fixture {
    async fn new(server: Server, name_hint: &str) -> Self {
        Self::in_database(Database::create(server, name_hint).await, name_hint).await
    }

    async fn in_database(database: Database, name_hint: &str) -> Self {
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        for topic_suffix in ["order", "payment"] {
            topics.create(topic_suffix, /* partitions */ 3, /* replicas */ 1, &[]).await;
        }
        // Held events soon fill half of this small window, and are then parked immediately.
        let settings = Settings::new(&database, &topics)
            .with_short_waits()
            .with("source.postgres.window", serde_json::json!({"events": 100}));
        Relay::init(&settings, &database.admin_url());
        Self { settings, topics, database }
    }

    async fn start_workload(&self) -> RunningWorkload {
        let workload =
            Workload { types: &["order", "payment"], aggregates: 20, ..Workload::endless() };
        workload.start(&self.database).await
    }

    /// Makes the topics reject all payments, and the orders that exceed 650 bytes, which are about
    /// a tenth.
    async fn start_rejecting(&self) {
        self.topics.configure("payment", &REJECT_ALL_EVENTS).await;
        self.topics.configure("order", &[("max.message.bytes", "650")]).await;
    }

    async fn stop_rejecting(&self) {
        for topic_suffix in ["order", "payment"] {
            self.topics.configure(topic_suffix, &[]).await;
        }
    }

    /// Crashes several relays at `crash_point` while the topics reject events, and then checks the
    /// deliveries.
    async fn assert_survives_crashes_while_parking(&self, crash_point: &str) {
        let load = self.start_workload().await;
        self.start_rejecting().await;
        for _ in 0..small_unless_soak(3, 10) {
            self.run_until_crash(crash_point).await;
        }
        self.stop_rejecting().await;
        self.finish_and_check(load).await;
    }

    /// Repeatedly parks events and crashes the relay that delivers them at `crash_point`, and then
    /// checks the deliveries.
    async fn assert_survives_crashes_during_catch_up(&self, crash_point: &str) {
        let load = self.start_workload().await;
        for _ in 0..small_unless_soak(3, 10) {
            self.start_rejecting().await;
            let mut relay = Relay::streaming(&self.settings).await;
            wait_parked_at_least(&mut relay, &self.database, 30).await;
            relay.kill();
            self.stop_rejecting().await;
            self.run_until_crash(crash_point).await;
        }
        self.finish_and_check(load).await;
    }

    /// Runs a relay until it reaches `crash_point`. It must die from a signal, and so have no exit
    /// code.
    async fn run_until_crash(&self, crash_point: &str) {
        let environment = [("PGOUTBOX_SABOTAGE", crash_point)];
        let status =
            Relay::start_with(&self.settings, /* arguments */ &[], &environment).wait_exit().await;
        assert_eq!(status.code(), None, "the relay exited instead of crashing: {status}");
    }

    /// Stops `load`, lets a final relay deliver all remaining events, and checks the deliveries.
    async fn finish_and_check(&self, load: RunningWorkload) {
        self.stop_rejecting().await;
        let mut relay = Relay::streaming(&self.settings).await;
        // Let the writers run for a while beside the final relay. This read serves as the delay.
        Reader::new(&self.topics).read_to_end();
        let history = load.stop().await;

        let mut reader = Reader::new(&self.topics);
        read_all_committed(&history, &mut reader);
        wait_until_nothing_is_parked(&mut relay).await;
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        judge_topics(&history, reader.read_to_end(), &self.topics).assert_newest_last();
    }
}
