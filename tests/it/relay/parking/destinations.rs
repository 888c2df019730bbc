//! Tests that a failing topic or queue does not block a healthy one. The failing destination's
//! events are parked, and arrive in order after it recovers, while new events keep being written.
//!
//! While the window is full and no destination accepts events, the relay's *lookahead* reads
//! further in the WAL, and logs `reading ahead`. When it finds an event for another destination, it
//! sends that event as a *probe*. If the probe succeeds, the relay parks the waiting events.

use serde_json::{Value, json};

use crate::checker::{
    History, Workload, judge_queues, judge_topics, read_all_committed, read_queues,
};
use crate::support::{
    Database, EXCHANGE, PrivateKafka, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader,
    Relay, Server, Settings, Topics,
};

on_postgres!(
    a_topic_denied_by_an_acl_blocks_no_other_topic,
    scattered_oversized_events_block_no_other_key,
);
on_rabbitmq!(
    a_full_queue_blocks_no_other_queue,
    a_missing_binding_blocks_no_other_queue,
    a_quorum_queue_without_a_majority_blocks_no_other_queue,
    an_outage_parks_nothing_until_a_queue_behind_the_full_window_accepts,
    a_rejected_probe_is_retried,
);

// These are aggregate types, and also the names of their topics, queues and routing keys.
const HEALTHY: &str = "order";
const FAILING: &str = "payment";

fn workload() -> Workload {
    Workload { types: &[HEALTHY, FAILING], aggregates: 30, ..Workload::endless() }
}

async fn a_topic_denied_by_an_acl_blocks_no_other_topic(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let database = Database::create(server, "forbidden").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "forbidden");
    for aggregate_type in [HEALTHY, FAILING] {
        topics.create(aggregate_type, /* partitions */ 2, /* replicas */ 1, &[]).await;
    }

    let change_write_acl = |change: &[&str], aggregate_type: &str| {
        let permission = ["--allow-principal", "User:relay", "--operation", "Write"];
        kafka.acl(&[change, &permission, &["--topic", &topics.name(aggregate_type)]].concat());
    };
    change_write_acl(&["--add"], HEALTHY);
    change_write_acl(&["--add"], FAILING);

    let mut settings = Settings::new(&database, &topics)
        .with("sinks.events.kafka.brokers", vec![kafka.sasl_brokers()]);
    for (name, value) in PrivateKafka::sasl_properties() {
        settings = settings.with_kafka_property(name, value);
    }
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    // By default, a workload slows down after a while. Keep its rate constant, because the
    // assertion below compares the number of rejections, which grows with time as the relay
    // retries, with the number of waiting events.
    let load = Workload { slows_down: false, ..workload() }.start(&database).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(100);

    change_write_acl(&["--remove", "--force"], FAILING);
    wait_parked_at_least(&mut relay, &database, 50).await;
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 200);
    let status = relay.status().await.unwrap();
    assert_eq!(status["state"], "streaming", "{status}");
    let obstacle = &status["parked"]["obstacles"][0];
    assert!(obstacle["destination"].as_str().unwrap().contains(&topics.name(FAILING)), "{status}");
    // Most events are parked without being sent to the broker first.
    let rejections = relay.counter("pgoutbox_events_failed_total", /* labels */ &[]).await;
    let waiting = obstacle["events"].as_f64().unwrap();
    assert!(rejections < waiting / 2.0, "{rejections} rejections for {waiting} events");

    change_write_acl(&["--add"], FAILING);
    wait_until_nothing_is_parked(&mut relay).await;
    let history = load.stop().await;
    judge_topics(&history, read_all_committed(&history, &mut reader), &topics).assert_newest_last();
    assert_eq!(source_reconnects(&relay).await, 0.0);
}

/// The topic rejects only its oversized events. The relay must park just their keys, and not treat
/// the whole topic as failing.
async fn scattered_oversized_events_block_no_other_key(server: Server) {
    let database = Database::create(server, "scattered").await;
    database.create_outbox().await;
    let topics = Topics::new(&crate::support::kafka_brokers(), "scattered");
    // About a tenth of the workload's events exceed this size limit.
    let partitions = 2;
    let replicas = 1;
    topics.create(HEALTHY, partitions, replicas, &[("max.message.bytes", "650")]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let load = Workload { types: &[HEALTHY], aggregates: 500, ..workload() }.start(&database).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(200);
    wait_parked_at_least(&mut relay, &database, 20).await;
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 200);
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));

    topics.configure(HEALTHY, &[]).await;
    wait_until_nothing_is_parked(&mut relay).await;
    let history = load.stop().await;
    judge_topics(&history, read_all_committed(&history, &mut reader), &topics).assert_newest_last();
}

async fn a_full_queue_blocks_no_other_queue(version: RabbitVersion) {
    let fill = |rabbit: &Rabbit| {
        rabbit.set_policy("full", FAILING, json!({"max-length": 0, "overflow": "reject-publish"}));
    };
    // Use a classic queue, because a quorum queue keeps rejecting an open channel's messages after
    // the policy is removed.
    RabbitFixture::new(version, "full", QueueKind::Classic)
        .await
        .assert_failure_is_isolated(fill, |rabbit| rabbit.delete_policy("full"))
        .await;
}

async fn a_missing_binding_blocks_no_other_queue(version: RabbitVersion) {
    let unbind = |rabbit: &Rabbit| rabbit.unbind(EXCHANGE, FAILING, FAILING);
    let bind = |rabbit: &Rabbit| rabbit.bind(EXCHANGE, FAILING, FAILING);
    RabbitFixture::new(version, "unbound", QueueKind::Quorum)
        .await
        .assert_failure_is_isolated(unbind, bind)
        .await;
}

async fn a_quorum_queue_without_a_majority_blocks_no_other_queue(version: RabbitVersion) {
    let fixture = RabbitFixture::new(version, "minority", QueueKind::Quorum).await;
    fixture
        .assert_failure_is_isolated(
            |rabbit| rabbit.lose_majority(FAILING),
            |rabbit| rabbit.regain_majority(FAILING),
        )
        .await;
}

/// The window is full of events for the failing queue. The relay parks them only once it finds a
/// later event that the healthy queue accepts.
async fn an_outage_parks_nothing_until_a_queue_behind_the_full_window_accepts(
    version: RabbitVersion,
) {
    let RabbitFixture { settings, database, rabbit } =
        RabbitFixture::new(version, "outage", QueueKind::Quorum).await;
    let settings = settings.with("source.postgres.window", json!({"events": 10}));
    let mut relay = Relay::streaming(&settings).await;

    // The failing queue's 30 events overflow the window. Parking them would not unblock anything
    // yet.
    rabbit.lose_majority(FAILING);
    for n in 0..30 {
        database.insert(FAILING, "a", n).await;
    }
    relay.wait_for_log(&["reading ahead"]).await;
    relay.wait_state("blocked").await;
    let (http_status, _body) = relay.get("/readyz").await.unwrap();
    assert_eq!(http_status, 503);
    assert!(database.parked_numbers("parked").await.is_empty());

    // The lookahead finds an event for the healthy queue, so the relay parks the others.
    database.insert(HEALTHY, "b", 30).await;
    wait_parked_at_least(&mut relay, &database, 30).await;
    relay.wait_state("streaming").await;
    RabbitReader::new(&rabbit, &[HEALTHY]).await.read_count(1).await;
    rabbit.regain_majority(FAILING);
    wait_until_nothing_is_parked(&mut relay).await;
}

/// Both queues are full, so the lookahead's probe of the second queue fails at first. It must probe
/// again later.
async fn a_rejected_probe_is_retried(version: RabbitVersion) {
    let RabbitFixture { settings, database, rabbit } =
        RabbitFixture::new(version, "probe", QueueKind::Classic).await;
    let settings = settings.with("source.postgres.window", json!({"events": 10}));
    for queue in [FAILING, HEALTHY] {
        rabbit.set_policy(
            /* policy name */ queue,
            queue,
            json!({"max-length": 0, "overflow": "reject-publish"}),
        );
    }
    let log_level = [("PGOUTBOX_LOG", "info,pgoutbox::relay::core::lookahead=debug")];
    let arguments = &[];
    let mut relay = Relay::start_with(&settings.with_short_waits(), arguments, &log_level);
    relay.wait_state("streaming").await;

    for n in 0..30 {
        database.insert(FAILING, "a", n).await;
    }
    relay.wait_for_log(&["reading ahead"]).await;
    database.insert(HEALTHY, "b", 30).await;
    // Keep the queue full until the relay has given up on this probe, so that only a new probe can
    // succeed.
    relay.wait_for_log(&["a probe was rejected", HEALTHY]).await;
    assert_eq!(relay.state().await.as_deref(), Some("blocked"));

    rabbit.delete_policy(HEALTHY);
    RabbitReader::new(&rabbit, &[HEALTHY]).await.read_count(1).await;
    relay.wait_state("streaming").await;
}

/// An initialized outbox, and a RabbitMQ queue for each aggregate type.
struct RabbitFixture {
    settings: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl RabbitFixture {
    async fn new(version: RabbitVersion, name_hint: &str, kind: QueueKind) -> Self {
        let database = Database::create(version.postgres(), name_hint).await;
        database.create_outbox().await;
        let rabbit = Rabbit::create(version, name_hint);
        // This creates one queue of this kind per aggregate type, and binds it to `EXCHANGE` with
        // the type as the routing key.
        rabbit.create_layout(kind);
        let settings =
            Settings::rabbit(&database, &rabbit).with("sinks.tasks.rabbitmq.confirm_timeout", "2s");
        Relay::init(&settings, &database.admin_url());
        Self { settings, database, rabbit }
    }

    /// Breaks the [`FAILING`] queue under load, and asserts that its events are parked while
    /// [`HEALTHY`] keeps receiving. After the repair, all events must arrive in order.
    async fn assert_failure_is_isolated(
        &self,
        break_queue: impl Fn(&Rabbit),
        repair_queue: impl Fn(&Rabbit),
    ) {
        let mut relay = Relay::streaming(&self.settings).await;
        let load = workload().start(&self.database).await;
        let mut orders = RabbitReader::new(&self.rabbit, &[HEALTHY]).await;
        orders.read_count(50).await;

        break_queue(&self.rabbit);
        wait_parked_at_least(&mut relay, &self.database, 50).await;
        let seen = orders.read_to_end().await.len();
        orders.read_count(seen + 100).await;
        let status = relay.status().await.unwrap();
        assert_eq!(status["state"], "streaming", "{status}");
        let destination = status["parked"]["obstacles"][0]["destination"].as_str().unwrap();
        assert!(destination.contains(FAILING), "{status}");

        repair_queue(&self.rabbit);
        wait_until_nothing_is_parked(&mut relay).await;
        let history = load.stop().await;
        let payments = RabbitReader::new(&self.rabbit, &[FAILING]).await;
        for (aggregate_type, mut reader) in [(HEALTHY, orders), (FAILING, payments)] {
            let history: History = history.of_type(aggregate_type);
            let messages = read_queues(&history, &mut reader).await;
            judge_queues(&history, messages).assert_newest_last();
        }
        assert_eq!(source_reconnects(&relay).await, 0.0);
    }
}

/// Waits until at least `events` events are parked, and the relay has confirmed all WAL written up
/// to then.
pub(super) async fn wait_parked_at_least(relay: &mut Relay, database: &Database, events: u64) {
    let is_parked =
        |status: &Value| status["parked"]["events"].as_u64().is_some_and(|count| count >= events);
    relay.wait_status(&format!("{events} parked events"), is_parked).await;
    let end = database.wal_end().await;
    database.wait_confirmed(end).await;
}

/// Waits until no event is parked or held in memory.
pub(super) async fn wait_until_nothing_is_parked(relay: &mut Relay) {
    let is_empty =
        |status: &Value| status["parked"]["events"] == 0 && status["parked"]["waiting"] == 0;
    relay.wait_status("an end of the parking", is_empty).await;
}

async fn source_reconnects(relay: &Relay) -> f64 {
    relay.counter("pgoutbox_reconnects_total", &["peer=\"source\""]).await
}
