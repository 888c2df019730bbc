//! Tests the alerts that fire when RabbitMQ rejects events, blocks its publishers or is
//! unreachable.
//!
//! The relay's RabbitMQ sink is named `tasks`, and an event's aggregate type is its routing key.

use serde_json::json;

use super::{AlertWatcher, annotation};
use crate::support::{
    Database, EXCHANGE, PrivateRabbit, QueueKind, Rabbit, RabbitVersion, Relay, Settings, is_soak,
};

on_rabbitmq!(backlog_lag_and_delivery_alerts_fire_while_a_queue_rejects_events);

/// A policy makes the queue reject every event. All alerts must name that cause, and resolve when
/// the policy is deleted.
async fn backlog_lag_and_delivery_alerts_fire_while_a_queue_rejects_events(version: RabbitVersion) {
    let watcher = AlertWatcher::new().await;
    let rules = [
        ("window_events", json!({"above": 10, "for": "1s"})),
        ("slot_lag_seconds", json!({"above": "2s"})),
        ("slot_confirmed_lag_bytes", json!({"above": "16MiB"})),
        ("seconds_since_delivery", json!({"above": "2s"})),
        ("seconds_since_confirm", json!({"above": "2s"})),
        ("failures_per_minute", json!({"above": 5, "severity": "warning"})),
        ("sinks_blocked", json!({})),
    ];
    let fixture = Fixture::new(&watcher, Rabbit::create(version, "alerts"), version, &rules).await;
    let reject_all = json!({"max-length": 0, "overflow": "reject-publish"});
    fixture.rabbit.set_policy("full", /* queue pattern */ "order", reject_all);
    let relay = Relay::streaming(&fixture.settings).await;
    for n in 0..20 {
        fixture.database.insert("order", "a", n).await;
    }
    // Write about 25 MB of WAL to cross the lag threshold of 16 MiB. With a lower threshold, the
    // WAL that other tests write on the shared server could fire the alert.
    let fill = "CREATE TABLE filler AS SELECT repeat('x', 1000) FROM generate_series(1, 25000)";
    fixture.database.sql().run(fill).await;

    let cause = format!("exchange `{EXCHANGE}`");
    // These are the alerts of `rules`, in order. `PgoutboxPublishErrors`, the alert of
    // `failures_per_minute`, is checked separately.
    let names = [
        "PgoutboxBacklog",
        "PgoutboxSlotLagSeconds",
        "PgoutboxSlotLagBytes",
        "PgoutboxNothingDelivered",
        "PgoutboxPositionStuck",
        "PgoutboxBrokerBlocked",
    ];
    for name in names {
        let alert =
            watcher.wait_for_alert(name, &["sink `tasks`", &cause, "routing key `order`"]).await;
        assert_eq!(alert["labels"]["slot"], fixture.database.name(), "{alert}");
        // `configure_alerts` adds this label to the configuration.
        assert_eq!(alert["labels"]["team"], "shop", "{alert}");
        assert!(annotation(&alert, "runbook_url").ends_with(".md"), "{alert}");
    }
    let stuck_seconds = relay.metric("pgoutbox_seconds_since_confirm", &[]).await;
    assert!(stuck_seconds.is_some_and(|seconds| seconds >= 2.0), "{stuck_seconds:?}");
    watcher.wait_for_alert("PgoutboxPublishErrors", &["in sink `tasks`: nack"]).await;
    let alert = watcher.wait_for_alert("PgoutboxBacklog", &["20 events"]).await;
    assert!(annotation(&alert, "description").contains("rule: window_events above 10 for 1s"));

    fixture.rabbit.delete_policy("full");
    for name in names {
        watcher.wait_until_resolved(name).await;
    }
    // This alert resolves a minute after the last failure, so only the long soak run waits for it.
    if is_soak() {
        watcher.wait_until_resolved("PgoutboxPublishErrors").await;
    }
}

/// The broker first blocks its publishers with a memory alarm, and is then killed.
#[tokio::test(flavor = "multi_thread")]
async fn alerts_name_a_blocked_or_unreachable_broker() {
    let version = RabbitVersion::Newest;
    let mut broker = PrivateRabbit::from_pool(version).await;
    let watcher = AlertWatcher::new().await;
    let rules = [("sinks_blocked", json!({})), ("sinks_disconnected", json!({}))];
    let rabbit = Rabbit::create_on(broker.node(), "alerts");
    let fixture = Fixture::new(&watcher, rabbit, version, &rules).await;
    let mut relay = Relay::streaming(&fixture.settings).await;

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    fixture.database.insert("order", "a", 1).await;
    watcher.wait_for_alert("PgoutboxBrokerBlocked", &["sink `tasks`", "low on memory"]).await;
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    watcher.wait_until_resolved("PgoutboxBrokerBlocked").await;

    broker.kill();
    let alert = watcher.wait_for_alert("PgoutboxBrokerUnreachable", &["sink `tasks`"]).await;
    assert_eq!(alert["labels"]["severity"], "critical");

    // The alert expires in Alertmanager once no relay repeats it.
    relay.kill();
    watcher.wait_until_resolved("PgoutboxBrokerUnreachable").await;

    // A relay that has never connected to the broker raises it too.
    let _relay = Relay::start(&fixture.settings);
    watcher
        .wait_for_alert("PgoutboxBrokerUnreachable", &["sink `tasks` cannot connect", "refused"])
        .await;
    broker.start_again().await;
    watcher.wait_until_resolved("PgoutboxBrokerUnreachable").await;
}

struct Fixture {
    settings: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl Fixture {
    /// Creates an outbox and the queue `order`, and runs `init` for a relay that sends the alerts
    /// of `rules` to `watcher`.
    async fn new(
        watcher: &AlertWatcher,
        rabbit: Rabbit,
        version: RabbitVersion,
        rules: &[(&str, serde_json::Value)],
    ) -> Self {
        let database = Database::create(version.postgres(), "alerts").await;
        database.create_outbox().await;
        rabbit.create_exchange(EXCHANGE, "direct", /* arguments */ json!({}));
        rabbit.create_queue("order", QueueKind::Classic, /* arguments */ json!({}));
        rabbit.bind(EXCHANGE, /* queue */ "order", /* routing key */ "order");
        // `halting` keeps the relay from parking rejected events, so they hold the confirmed
        // position back.
        let settings =
            watcher.configure_alerts(Settings::rabbit(&database, &rabbit).halting(), rules);
        Relay::init(&settings, &database.admin_url());
        // This role lets the relay's monitor see the WAL files and the other roles' transactions.
        database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
        Self { settings, database, rabbit }
    }
}
