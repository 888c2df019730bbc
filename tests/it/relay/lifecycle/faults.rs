//! Tests that a relay recovers from failures of Kafka and PostgreSQL without being restarted, and
//! loses no events.

use super::{Fixture, assert_state_and_readiness, payloads, wait_metric};
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Topics, deduplicated_texts,
    kafka_brokers, wait_until,
};

on_postgres!(
    a_broker_outage_needs_no_restart_or_reconnect,
    postgres_restarts_and_crashes_under_load_lose_nothing,
    the_relay_reconnects_after_its_walsender_is_terminated,
    a_lost_connection_is_noticed_while_nothing_is_read,
);
on_postgres!(a_producer_that_has_forgotten_its_brokers_is_replaced);

/// The index of a private Kafka cluster's only broker.
const ONLY_BROKER: usize = 0;

/// The only broker is killed and restarted. All events arrive in order, and the replication
/// connection stays open.
async fn a_broker_outage_needs_no_restart_or_reconnect(server: Server) {
    let mut kafka = PrivateKafka::from_pool().await;
    let topics = Topics::new(&kafka.brokers(), "away");
    let fixture = Fixture::from_parts(Database::create(server, "away").await, topics).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.write_events(1..=3).await;
    fixture.wait_all_confirmed().await;
    assert_state_and_readiness(&relay, "streaming", /* HTTP status */ 200).await;
    wait_metric(&relay, "pgoutbox_sink_connected", &["sink=\"events\""], 1.0).await;
    let walsender_pid = fixture.database.walsender().await.unwrap().pid;

    kafka.kill(ONLY_BROKER);
    fixture.write_events(4..=6).await;
    relay.wait_state("blocked").await;
    assert_state_and_readiness(&relay, "blocked", /* HTTP status */ 503).await;
    wait_metric(&relay, "pgoutbox_sink_connected", &["sink=\"events\""], 0.0).await;
    wait_metric(&relay, "pgoutbox_sink_blocked", &["sink=\"events\""], 1.0).await;
    // Events 4 to 6 are unsettled.
    wait_metric(&relay, "pgoutbox_window_events", &[], 3.0).await;

    kafka.start_again(ONLY_BROKER).await;
    fixture.write_events(7..=9).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("all events", |all| deduplicated_texts(all).len() == 9);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=9));
    fixture.wait_all_confirmed().await;
    relay.wait_state("streaming").await;
    assert_state_and_readiness(&relay, "streaming", /* HTTP status */ 200).await;
    wait_metric(&relay, "pgoutbox_sink_connected", &["sink=\"events\""], 1.0).await;
    wait_metric(&relay, "pgoutbox_sink_blocked", &["sink=\"events\""], 0.0).await;
    assert_eq!(fixture.database.walsender().await.unwrap().pid, walsender_pid);
    assert_eq!(relay.counter("pgoutbox_reconnects_total", /* labels */ &[]).await, 0.0);
}

/// The server stops in three different ways, each time while the relay is working through a
/// backlog.
async fn postgres_restarts_and_crashes_under_load_lose_nothing(server: Server) {
    let mut postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let database = Database::create_on(&postgres.cluster(), "restart").await;
    let mut fixture = Fixture::from_parts(database, Topics::new(&kafka_brokers(), "restart")).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let mut reader = Reader::new(&fixture.topics);
    // Each writer runs 40 transactions, one of which has 300 rows per aggregate.
    let mut workload = Workload { transactions: 40, big: 300, ..Workload::default() };
    let mut history = workload.run(&fixture.database).await;

    // `fast` and `immediate` are PostgreSQL's shutdown modes, and `crash` kills the server. Each
    // causes at least one reconnect.
    for mode in ["fast", "crash", "immediate"] {
        relay.wait_state("streaming").await;
        read_all_committed(&history, &mut reader);

        // Build a backlog while the relay is suspended. A new seed makes the workload generate
        // different events.
        relay.signal("STOP");
        workload.seed = workload.seed.wrapping_add(100);
        history.merge(workload.run(&fixture.database).await);
        relay.signal("CONT");

        // Stop the server as soon as the relay has started to deliver the backlog.
        reader.read_count(reader.records().len() + 1);
        tokio::task::block_in_place(|| match mode {
            "crash" => postgres.kill(),
            mode => assert!(postgres.stop(mode).has_stopped, "the server did not stop"),
        });
        postgres.start_again().await;
        fixture.database.reconnect().await;
    }

    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    fixture.wait_all_confirmed().await;
    relay.wait_state("streaming").await;
    let reconnects = relay.metric("pgoutbox_reconnects_total", &["peer=\"source\""]).await;
    assert!(reconnects.is_some_and(|count| count >= 3.0), "{reconnects:?}");
    wait_metric(&relay, "pgoutbox_active", &[], 1.0).await;
    wait_metric(&relay, "pgoutbox_source_connected", &[], 1.0).await;
}

/// An administrator terminates the replication connection three times under load.
async fn the_relay_reconnects_after_its_walsender_is_terminated(server: Server) {
    let fixture = Fixture::new(server, "ended").await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let workload = Workload::endless();
    let load = workload.start(&fixture.database).await;
    let mut reader = Reader::new(&fixture.topics);

    for _ in 0..3 {
        reader.read_count(reader.records().len() + 100);
        let walsender_pid = fixture.database.walsender().await.unwrap().pid;
        let terminate = format!("SELECT pg_terminate_backend({walsender_pid})");
        fixture.database.sql().run(&terminate).await;
        wait_until("another connection", async || {
            fixture.database.walsender().await.filter(|new| new.pid != walsender_pid)
        })
        .await;
    }

    let history = load.stop().await;
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &fixture.topics);
    report.assert_clean();
    fixture.wait_all_confirmed().await;
    relay.wait_state("streaming").await;
    let reconnects = relay.metric("pgoutbox_reconnects_total", &["peer=\"source\""]).await;
    assert_eq!(reconnects, Some(3.0));
    assert_eq!(relay.status().await.unwrap()["reconnects"], 3);
}

/// The broker hangs and the window is full, so the relay does not read from PostgreSQL. It must
/// still reconnect.
async fn a_lost_connection_is_noticed_while_nothing_is_read(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let topics = Topics::new(&kafka.brokers(), "full");
    let mut fixture = Fixture::from_parts(Database::create(server, "full").await, topics).await;
    fixture.settings = fixture.settings.with("source.postgres.window.events", 100);
    let relay = Relay::streaming(&fixture.settings).await;

    kafka.signal(ONLY_BROKER, "STOP");
    fixture.write_events(1..=300).await;
    // The window admits whole batches, so it may exceed its limit slightly.
    wait_until("a full window", async || {
        (relay.metric("pgoutbox_window_events", &[]).await? >= 100.0).then_some(())
    })
    .await;

    let walsender_pid = fixture.database.walsender().await.unwrap().pid;
    fixture.database.sql().run(&format!("SELECT pg_terminate_backend({walsender_pid})")).await;
    wait_until("another connection", async || {
        fixture.database.walsender().await.filter(|new| new.pid != walsender_pid)
    })
    .await;

    kafka.signal(ONLY_BROKER, "CONT");
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("all events", |all| deduplicated_texts(all).len() == 300);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=300));
}

/// A broker whose registration with the controller has expired can return metadata that lists no
/// brokers. librdkafka then forgets all brokers and never reconnects. The sabotage puts the first
/// producer into that state, so events arrive only if the relay replaces it.
async fn a_producer_that_has_forgotten_its_brokers_is_replaced(server: Server) {
    let fixture = Fixture::new(server, "forgotten").await;
    // A relay with a single sink normally starts only once that sink has connected. With a second
    // sink, the relay starts although the Kafka sink cannot connect.
    let settings = fixture.settings.clone().with("sinks.other", serde_json::json!({"stdout": {}}));
    let environment = [("PGOUTBOX_SABOTAGE", "forget_brokers")];
    let _relay = Relay::start_with(&settings, /* arguments */ &[], &environment);
    fixture.write_events(1..=3).await;
    fixture.wait_all_confirmed().await;
}
