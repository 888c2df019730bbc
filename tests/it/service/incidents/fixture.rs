//! Provides the fixture of the incident tests: a relay that delivers to Kafka and RabbitMQ through
//! proxies, with methods that cause and resolve each [`Incident`]. A proxy's `close` makes its
//! broker unreachable, until `listen` is called.

use serde_json::json;

use super::Incident;
use crate::support::{
    Database, EXCHANGE, PrivatePostgres, Proxy, QueueKind, Rabbit, RabbitVersion, Relay, Server,
    Settings, Topics, kafka_brokers,
};

/// The metrics of the alerts that the incidents raise. By default, these alerts take up to two
/// minutes to fire, so the fixture shortens their delays.
const ALERT_METRICS: [&str; 7] = [
    "sinks_disconnected",
    "manual_table_gaps",
    "inactive_shards",
    "slot_active",
    "relay_active",
    "parked_events",
    "halted",
];

pub(super) struct Fixture {
    pub(super) relay: Relay,
    pub(super) settings: Settings,
    /// The relay of shard 1, while it runs. Only a test of [`Incident::StoppedShard`] has one.
    other_shard: Option<Relay>,
    kafka_proxy: Proxy,
    rabbit_proxy: Proxy,
    database: Database,
    /// These are kept only so that they outlive the relay.
    _servers: (Topics, Rabbit, PrivatePostgres),
}

impl Fixture {
    /// Starts a relay that is set up so that `incidents` can be caused later.
    pub(super) async fn new(incidents: &[Incident]) -> Self {
        let server =
            PrivatePostgres::start(Server::Newest, &[("max_slot_wal_keep_size", "1024")]).await;
        let database = Database::create_on(&server.cluster(), "incident").await;
        database.create_outbox().await;
        database.sql().run("ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id()").await;
        // With an origin filter, the relay cannot backfill a gap, and waits for an operator.
        let origin = if incidents.contains(&Incident::Gap) { "none" } else { "any" };

        let topics = Topics::named(&kafka_brokers(), database.name());
        let broker = Rabbit::create(RabbitVersion::Newest, "incident");
        // The topic has one partition and one replica.
        topics.create("order", 1, 1, &[]).await;
        broker.create_exchange(EXCHANGE, "fanout", /* arguments */ json!({}));
        broker.create_queue("tasks", QueueKind::Classic, /* arguments */ json!({}));
        broker.bind(EXCHANGE, /* queue */ "tasks", /* routing key */ "");
        let kafka_port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
        let kafka_proxy = Proxy::start_for_broker(kafka_port).await;
        let rabbit_proxy = Proxy::start(broker.node().port).await;

        let mut rules = ALERT_METRICS
            .map(|metric| json!({metric: {"for": "1s", "clear_after": "0s"}}))
            .to_vec();
        // A slot is `unreserved` for a moment before it is lost, and the monitor may or may not see
        // that. So both rules on `slot_wal_status` apply only to a lost slot here.
        for severity in ["warning", "critical"] {
            let rule = json!({"severity": severity, "above": "unreserved", "for": "1s", "clear_after": "0s"});
            rules.push(json!({"slot_wal_status": rule}));
        }
        // The short waits retry parked events so often that this alert would fire after a minute.
        rules.push(json!({"failures_per_minute": {"enabled": false}}));
        // On a slow host, an incident can last long enough for the alerts about delays.
        for metric in ["slot_lag_seconds", "seconds_since_confirm", "seconds_since_delivery"] {
            rules.push(json!({metric: {"enabled": false}}));
        }
        let has_shards = incidents.contains(&Incident::StoppedShard);
        let settings = Settings::new(&database, &topics)
            .with("source.postgres.slot", "orders")
            .with("source.postgres.publication", "orders")
            .with("source.postgres.origin", origin)
            // With this small window, a backfill cannot read far ahead of its deliveries.
            .with("source.postgres.window.events", 50)
            // The WAL budget is how much WAL the slot may retain during an outage before the relay
            // parks the waiting events. `LostSlot` lowers `max_slot_wal_keep_size`, which would
            // shrink that budget, and so could also cause `Parked`.
            .with("source.postgres.wal_budget", "off")
            .with("sinks.events.kafka.brokers", format!("127.0.0.1:{}", kafka_proxy.port()))
            .with("sinks.tasks.rabbitmq.url", broker.relay_url_through(rabbit_proxy.port()))
            .with("routes", json!([
                {"match": {"aggregate_type": "order"}, "sink": "events", "topic": topics.name("order")},
                {"match": {"aggregate_type": "task"}, "sink": "tasks", "exchange": EXCHANGE},
            ]))
            .with("monitor.interval", "500ms")
            .with("alerts.rules", rules)
            .with_shards(if has_shards { 2 } else { 1 })
            .with_short_waits();

        // `init --existing send` makes the relay backfill the rows that exist by then. At one
        // event per second, 4,000 rows would take over an hour, which is longer than all the waits
        // of a test can last. So the backfill runs until `resolve` reloads the settings without
        // that limit. Its progress is counted in pages, which the tiny window keeps short.
        let mut initial_settings = settings.clone();
        if incidents.contains(&Incident::Backfill) {
            database.sql().run(&insert_sql("order", 4000)).await;
            initial_settings =
                initial_settings.with("max_rate", 1).with("source.postgres.window.events", 2);
        }
        Relay::run_command_line(
            &settings,
            &format!("pgoutbox init --existing send --url {}", database.admin_url()),
        );
        let other_shard = has_shards.then(|| Relay::start_shard(&settings, 1));
        let mut relay = if has_shards {
            Relay::start_shard(&initial_settings, 0)
        } else {
            Relay::start(&initial_settings)
        };
        relay.wait_state("streaming").await;
        Self {
            relay,
            settings,
            other_shard,
            kafka_proxy,
            rabbit_proxy,
            database,
            _servers: (topics, broker, server),
        }
    }

    pub(super) async fn cause(&mut self, incident: Incident) {
        let sql = self.database.sql();
        match incident {
            Incident::OneBrokerDown => self.rabbit_proxy.close().await,
            Incident::AllBrokersDown => {
                self.rabbit_proxy.close().await;
                self.kafka_proxy.close().await;
                // This gives the Kafka sink an event that it cannot deliver.
                sql.run(&insert_sql("order", 1)).await;
            }
            Incident::LostSlot => {
                // An open transaction keeps the slot from advancing.
                let other = self.database.connect().await;
                other.run("BEGIN; CREATE TABLE held ()").await;
                self.set_max_slot_wal_keep_size("1MB").await;
                // Write further WAL segments until a checkpoint invalidates the slot.
                while sql.value("SELECT wal_status FROM pg_replication_slots").await.unwrap()
                    != "lost"
                {
                    sql.run("SELECT pg_logical_emit_message(false, 'x', 'x'), pg_switch_wal(); CHECKPOINT").await;
                }
                other.run("ROLLBACK").await;
                self.set_max_slot_wal_keep_size("1GB").await;
            }
            Incident::Gap => {
                // The slot misses the rows that are inserted while the table is not published.
                let alter = |verb| format!("ALTER PUBLICATION orders {verb} TABLE outbox");
                sql.run(&[alter("DROP"), insert_sql("order", 3), alter("ADD")].join("; ")).await;
            }
            // The backfill has been running since `new`.
            Incident::Backfill => {}
            // No route matches invoices.
            Incident::Parked => sql.run(&insert_sql("invoice", 8)).await,
            Incident::StoppedShard => {
                assert!(self.other_shard.take().unwrap().terminate().await.success());
            }
        }
    }

    pub(super) async fn resolve(&mut self, incident: Incident) {
        match incident {
            Incident::OneBrokerDown => self.rabbit_proxy.listen().await,
            Incident::AllBrokersDown => {
                self.rabbit_proxy.listen().await;
                self.kafka_proxy.listen().await;
            }
            Incident::LostSlot | Incident::Gap => {
                drop(Relay::run_command_line(&self.settings, "pgoutbox recover"));
            }
            Incident::Backfill => self.relay.reload(&self.settings),
            Incident::Parked => {
                let skipped = Relay::subcommand(
                    &self.settings,
                    "parked",
                    &["skip", "--all", "--reason", "test"],
                );
                assert!(skipped.status.success(), "{skipped:?}");
            }
            Incident::StoppedShard => {
                let restarted = self.other_shard.insert(Relay::start_shard(&self.settings, 1));
                restarted.wait_state("streaming").await;
            }
        }
    }

    async fn set_max_slot_wal_keep_size(&self, size: &str) {
        self.database
            .sql()
            .run(&format!("ALTER SYSTEM SET max_slot_wal_keep_size = '{size}'"))
            .await;
        self.database.sql().run("SELECT pg_reload_conf()").await;
    }
}

/// Returns a statement that inserts `rows` events, each with its own key. Their payload is
/// "private", a word that the tests search for to check that the web UI shows no payload.
fn insert_sql(aggregate_type: &str, rows: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) SELECT '{aggregate_type}', n, 'Created', '\"private\"' FROM generate_series(1, {rows}) n"
    )
}
