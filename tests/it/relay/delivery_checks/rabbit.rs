//! Tests that failures of RabbitMQ connections, brokers and queues lose and reorder no events. Each
//! test runs a random workload, and the checker then compares its history of committed events with
//! the messages in the queues.
//!
//! The *layout* is the standard set of queues: one for each of the workload's three aggregate
//! types. The type is both the queue's name and its routing key. In the *mixed* layout, the queues
//! are a classic queue, a quorum queue and a stream.
//!
//! The submodule `sabotaged` proves that the checker detects deliberate bugs in the handling of
//! RabbitMQ's returns and nacks.

mod sabotaged;

use rand::RngExt;
use serde_json::json;

use crate::checker::{
    Event, Report, Workload, deliveries_from_messages, deliveries_from_records, expected_in_queue,
    expected_in_topic, expected_with_routing_key, judge, judge_queues, read_all_committed,
    read_expected_messages, read_queues,
};
use crate::support::{
    Database, EXCHANGE, PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader,
    Relay, Server, Settings, Topics, kafka_brokers, small_unless_soak, wait_until,
};

on_rabbitmq!(
    a_correct_relay_passes_the_checker_under_load,
    queues_that_reject_at_random_lose_and_reorder_nothing,
    one_relay_to_kafka_and_rabbitmq_loses_and_reorders_nothing,
    a_broker_that_hangs_and_restarts_loses_and_reorders_nothing,
    closed_connections_lose_and_reorder_nothing,
    killed_brokers_lose_and_reorder_nothing,
);

/// The workload has commits, rollbacks, savepoints, aggregates that several writers share, and
/// large transactions.
async fn a_correct_relay_passes_the_checker_under_load(version: RabbitVersion) {
    let fixture = Fixture::new(version, "checked").await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    // Each writer runs 100 transactions, one of which has 2,000 rows per aggregate.
    let workload = Workload { transactions: 100, big: 2000, ..Workload::default() };
    let history = workload.run(&fixture.database).await;
    let mut reader = fixture.reader().await;
    let report = judge_queues(&history, read_queues(&history, &mut reader).await);
    report.assert_clean();
    // Nothing has failed, so nothing was sent twice.
    assert_eq!(report.duplicates, 0);

    let end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(end).await;
    assert!(relay.terminate().await.success());
}

async fn killed_brokers_lose_and_reorder_nothing(version: RabbitVersion) {
    let mut broker = PrivateRabbit::from_pool(version).await;
    let fixture = Fixture::for_restarts(version, Rabbit::create_on(broker.node(), "killed")).await;
    fixture.rabbit.persist_quorum_queues();
    let relay = Relay::streaming(&fixture.settings).await;
    let report = fixture
        .run_with_faults(small_unless_soak(2, 20), async |fixture, reader| {
            wait_for_more_messages(reader, 1..100).await;
            broker.kill();
            broker.start_again().await;
            fixture.rabbit.wait_for_quorum_leaders();
        })
        .await;
    report.assert_clean();
    assert_eq!(source_reconnects(&relay).await, 0.0);
}

/// The relay detects a hanging broker by its missed heartbeats. A broker that stops gracefully
/// closes the connection explicitly.
async fn a_broker_that_hangs_and_restarts_loses_and_reorders_nothing(version: RabbitVersion) {
    let mut broker = PrivateRabbit::from_pool(version).await;
    let fixture = Fixture::for_restarts(version, Rabbit::create_on(broker.node(), "hung")).await;
    let settings = fixture.settings.clone().with("sinks.tasks.rabbitmq.heartbeat", "1s");
    let mut relay = Relay::streaming(&settings).await;
    let rounds = 1;
    let report = fixture
        .run_with_faults(rounds, async |_, reader| {
            wait_for_more_messages(reader, 1..100).await;
            broker.signal("STOP");
            relay.wait_state("blocked").await;
            broker.signal("CONT");
            relay.wait_state("streaming").await;

            wait_for_more_messages(reader, 1..100).await;
            broker.stop().await;
            relay.wait_state("blocked").await;
            broker.start_again().await;
        })
        .await;
    report.assert_clean();
    assert_eq!(source_reconnects(&relay).await, 0.0);
}

/// In each round, the classic and the quorum queue reject all messages for a while. A stream cannot
/// be made to do so.
async fn queues_that_reject_at_random_lose_and_reorder_nothing(version: RabbitVersion) {
    let fixture = Fixture::new(version, "refusing").await;
    let relay = Relay::streaming(&fixture.settings).await;
    let report = fixture
        .run_with_faults(small_unless_soak(5, 20), async |fixture, reader| {
            wait_for_more_messages(reader, 1..100).await;
            let reject_all = json!({"max-length": 0, "overflow": "reject-publish"});
            // `order` is the layout's classic queue, and `payment` its quorum queue.
            let queue_pattern = "order|payment";
            fixture.rabbit.set_policy(/* name */ "refuse", queue_pattern, reject_all);
            fixture.wait_for_more_rows(rand::rng().random_range(1..100)).await;
            fixture.rabbit.delete_policy("refuse");
        })
        .await;
    report.assert_clean();
    let failed = relay.metric("pgoutbox_events_failed_total", /* labels */ &[]).await;
    assert!(failed.is_some_and(|count| count > 0.0), "the queues have rejected no event");
}

/// Every event goes to a classic queue, a quorum queue and a stream at once, and counts as
/// delivered only when all have it.
async fn closed_connections_lose_and_reorder_nothing(version: RabbitVersion) {
    const KINDS: [(&str, QueueKind); 3] = [
        ("all-classic", QueueKind::Classic),
        ("all-quorum", QueueKind::Quorum),
        ("all-stream", QueueKind::Stream),
    ];
    let fixture = Fixture::new(version, "fanout").await;
    for (queue, kind) in KINDS {
        fixture.rabbit.create_queue(queue, kind, /* arguments */ json!({}));
        for routing_key in Rabbit::layout_queues() {
            fixture.rabbit.bind(EXCHANGE, queue, routing_key);
        }
    }

    let relay = Relay::streaming(&fixture.settings).await;
    let mut reader = RabbitReader::new(&fixture.rabbit, &KINDS.map(|(queue, _)| queue)).await;
    let load = Workload::endless().start(&fixture.database).await;
    for _ in 0..small_unless_soak(5, 20) {
        wait_for_more_messages(&mut reader, 50..100).await;
        tokio::task::block_in_place(|| fixture.rabbit.close_connections());
    }
    let history = load.stop().await;

    // Each event is expected in all three queues, with its aggregate type as the routing key.
    let queues = |event: &Event| {
        KINDS
            .map(|(queue, _)| expected_with_routing_key(event, queue, &event.aggregate_type))
            .to_vec()
    };
    let messages = read_expected_messages(&history, &mut reader, queues).await;
    judge(&history, &deliveries_from_messages(messages), queues).assert_clean();
    assert_eq!(source_reconnects(&relay).await, 0.0);
}

/// Orders go to Kafka, everything else to RabbitMQ.
async fn one_relay_to_kafka_and_rabbitmq_loses_and_reorders_nothing(version: RabbitVersion) {
    let fixture = Fixture::new(version, "mixed").await;
    let topics = Topics::new(&kafka_brokers(), "mixed");
    let to_kafka = json!({
        "match": {"aggregate_type": "order"},
        "sink": "events",
        "topic": topics.name("order"),
    });
    let to_rabbit = json!(
        {"sink": "tasks", "exchange": EXCHANGE, "routing_key": "${aggregate_type}"}
    );
    let settings = fixture
        .settings
        .clone()
        .with("sinks.events", json!({"kafka": {"brokers": [topics.brokers()]}}))
        .with("routes", json!([to_kafka, to_rabbit]));

    let _relay = Relay::streaming(&settings).await;
    let mut rabbit_reader = fixture.reader().await;
    let mut kafka_reader = Reader::new(&topics);
    let load = Workload::endless().start(&fixture.database).await;
    for _ in 0..3 {
        wait_for_more_messages(&mut rabbit_reader, 20..100).await;
        tokio::task::block_in_place(|| fixture.rabbit.close_connections());
    }
    let history = load.stop().await;

    let expected_destinations = |event: &Event| match event.aggregate_type.as_str() {
        "order" => vec![expected_in_topic(event, &topics)],
        _ => vec![expected_in_queue(event)],
    };
    // These two calls wait for the expected events, which the readers collect.
    read_all_committed(&history.of_type("order"), &mut kafka_reader);
    read_expected_messages(&history, &mut rabbit_reader, expected_destinations).await;
    let mut deliveries = deliveries_from_records(kafka_reader.records());
    deliveries.extend(deliveries_from_messages(rabbit_reader.messages()));
    judge(&history, &deliveries, expected_destinations).assert_clean();
}

/// Returns how often the relay has reconnected to PostgreSQL. A broker failure must never cause
/// that.
async fn source_reconnects(relay: &Relay) -> f64 {
    relay.counter("pgoutbox_reconnects_total", &["peer=\"source\""]).await
}

/// Waits for a random number of further messages, chosen from `range`.
async fn wait_for_more_messages(reader: &mut RabbitReader, range: std::ops::Range<usize>) {
    let more = rand::rng().random_range(range);
    reader.read_count(reader.messages().len() + more).await;
}

/// An initialized outbox, a virtual host with the layout's queues, and the settings of a relay
/// between them.
struct Fixture {
    settings: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl Fixture {
    /// Creates a fixture with the mixed layout on the servers that all tests share.
    async fn new(version: RabbitVersion, name_hint: &str) -> Self {
        Self::with_mixed_layout(version.postgres(), Rabbit::create(version, name_hint)).await
    }

    /// Creates a fixture for a test that restarts the broker. On RabbitMQ 3, a quorum queue
    /// replaces the stream, because a stream there drops confirmed messages when its leader
    /// restarts (docs/sink-reference.md).
    async fn for_restarts(version: RabbitVersion, rabbit: Rabbit) -> Self {
        // Even the newest test broker can be RabbitMQ 3, if the environment variable `AMQP_VERSION`
        // says so.
        let streams_survive_restarts = matches!(version, RabbitVersion::Newest)
            && std::env::var("AMQP_VERSION").unwrap() != "3";
        rabbit.create_layout_of([
            QueueKind::Classic,
            QueueKind::Quorum,
            if streams_survive_restarts { QueueKind::Stream } else { QueueKind::Quorum },
        ]);
        Self::with_existing_queues(version.postgres(), rabbit).await
    }

    async fn with_mixed_layout(server: Server, rabbit: Rabbit) -> Self {
        rabbit.create_mixed_layout();
        Self::with_existing_queues(server, rabbit).await
    }

    async fn with_existing_queues(server: Server, rabbit: Rabbit) -> Self {
        let database = Database::create(server, "rabbit").await;
        database.create_outbox().await;
        let settings = Settings::rabbit(&database, &rabbit);
        Relay::init(&settings, &database.admin_url());
        Self { settings, database, rabbit }
    }

    /// Waits until the workload has committed at least `more` further rows.
    async fn wait_for_more_rows(&self, more: i64) {
        let count = async || -> i64 {
            let rows = self.database.sql().value("SELECT count(*) FROM outbox").await;
            rows.unwrap().parse().unwrap()
        };
        let enough = count().await + more;
        wait_until("more rows", async || (count().await >= enough).then_some(())).await;
    }

    async fn reader(&self) -> RabbitReader {
        RabbitReader::new(&self.rabbit, Rabbit::layout_queues()).await
    }

    /// Calls `fault` `rounds` times under load, waits for all events, and returns the checker's
    /// report. The caller must have a relay running after the last round.
    async fn run_with_faults(
        &self,
        rounds: usize,
        mut fault: impl AsyncFnMut(&Self, &mut RabbitReader),
    ) -> Report {
        let load = Workload::endless().start(&self.database).await;
        let mut reader = self.reader().await;
        for _ in 0..rounds {
            fault(self, &mut reader).await;
        }
        let history = load.stop().await;
        judge_queues(&history, read_queues(&history, &mut reader).await)
    }
}
