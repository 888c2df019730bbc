//! A server of its own, whose WAL a test or benchmark controls, and a sink that can fail.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{
    Database, KafkaOptions, PrivateKafka, PrivatePostgres, PrivateRabbit, QueueKind, Rabbit,
    RabbitReader, RabbitVersion, Reader, Relay, Server, Settings, Topics, kafka_brokers,
    wait_until, wait_while_moving,
};
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{SIGNING_SECRET, WebhookServer};

pub(crate) enum OutageSink {
    Kafka(Topics, PrivateKafka),
    /// The shared broker, which is cheaper than a private one.
    ProxiedKafka(Topics, Proxy),
    Rabbit(Box<(Rabbit, PrivateRabbit)>),
    /// It fails with 503.
    Webhook(WebhookServer),
}

pub(crate) struct OutageScene {
    pub(crate) database: Database,
    pub(crate) settings: Settings,
    pub(crate) sink: OutageSink,
    pub(crate) server: PrivatePostgres,
}

impl OutageSink {
    pub(crate) async fn kafka() -> Self {
        let kafka = PrivateKafka::start(&KafkaOptions::default()).await;
        Self::Kafka(topics(&kafka.brokers()).await, kafka)
    }

    pub(crate) async fn proxied_kafka() -> Self {
        let port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
        Self::ProxiedKafka(topics(&kafka_brokers()).await, Proxy::start_for_broker(port).await)
    }

    pub(crate) async fn rabbit() -> Self {
        let server = PrivateRabbit::start(RabbitVersion::Newest, &[]).await;
        let rabbit = Rabbit::create_on(server.node(), "outage");
        rabbit.create_layout(QueueKind::Quorum);
        Self::Rabbit((rabbit, server).into())
    }

    pub(crate) async fn webhook() -> Self {
        Self::Webhook(WebhookServer::start("").await)
    }

    pub(crate) async fn stop(&mut self) {
        match self {
            Self::Kafka(_, kafka) => kafka.stop(0).await,
            Self::ProxiedKafka(_, proxy) => proxy.close().await,
            Self::Rabbit(it) => it.1.stop().await,
            Self::Webhook(server) => server.respond_with(|_| 503),
        }
    }

    pub(crate) async fn start(&mut self) {
        match self {
            Self::Kafka(_, kafka) => kafka.start_again(0).await,
            Self::ProxiedKafka(_, proxy) => proxy.listen().await,
            Self::Rabbit(it) => it.1.start_again().await,
            Self::Webhook(server) => server.respond_with(|_| 204),
        }
    }

    fn settings(&self, database: &Database) -> Settings {
        match self {
            Self::Kafka(topics, _) => Settings::new(database, topics),
            Self::ProxiedKafka(topics, proxy) => Settings::new(database, topics)
                .with("sinks.events.kafka.brokers", format!("127.0.0.1:{}", proxy.port())),
            Self::Rabbit(it) => Settings::rabbit(database, &it.0),
            Self::Webhook(server) => {
                let url = format!("http://127.0.0.1:{}", server.nginx.port);
                Settings::stdout(database)
                    .with(
                        "sinks.out",
                        json!({"http": {"url": url, "signing_secrets": SIGNING_SECRET}}),
                    )
                    .with("routes", json!([{}]))
            }
        }
    }
}

async fn topics(brokers: &str) -> Topics {
    let topics = Topics::new(brokers, "outage");
    topics.create("order", 6, 1, &[]).await;
    topics
}

impl OutageScene {
    /// `source` has further keys of `source.postgres`.
    pub(crate) async fn new(server: Server, sink: OutageSink, source: Value) -> Self {
        let server = PrivatePostgres::start(server, &[]).await;
        let database = Database::create_on(&server.cluster(), "outage").await;
        let mut settings = sink.settings(&database);
        for (key, value) in source.as_object().unwrap() {
            settings = settings.with(&format!("source.postgres.{key}"), value.clone());
        }
        let output =
            Relay::command(&settings, "init", &["--url", &database.admin_url(), "--create-table"]);
        assert!(output.status.success(), "{output:?}");
        database.sql().run("CREATE SEQUENCE number").await;
        Self { database, settings, sink, server }
    }

    /// Commits events of about 400 bytes, spread over `keys`, and then `other` bytes of unrelated WAL.
    pub(crate) async fn write(&self, events: u64, keys: u64, other: u64) {
        let sql = format!(
            "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', n % {keys}, 'happened', jsonb_build_object('key', n % {keys}, 'n', n, 'text', repeat(md5(n::text), 10))
             FROM (SELECT nextval('number') AS n FROM generate_series(1, {events})) AS events; COMMIT;
             SELECT pg_logical_emit_message(true, 'other', repeat('x', {other})) WHERE {other} > 0"
        );
        self.database.sql().run(&sql).await;
    }

    /// The value of an SQL expression.
    pub(crate) async fn number(&self, sql: &str) -> u64 {
        self.database
            .sql()
            .value(&format!("SELECT coalesce(({sql}), 0)::bigint"))
            .await
            .unwrap()
            .parse()
            .unwrap()
    }

    pub(crate) async fn parked(&self) -> u64 {
        self.number("SELECT count(*) FROM pgoutbox.parked").await
    }

    /// Makes PostgreSQL invalidate the slot, and lifts the limit again.
    pub(crate) async fn invalidate_slot(&self) {
        let sql = self.database.sql();
        let holder = self.database.connect().await;
        holder.run("BEGIN; SELECT pg_logical_emit_message(true, 'other', '')").await;
        sql.set("max_slot_wal_keep_size", "1MB").await;
        wait_until("the slot to be invalidated", async || {
            sql.run("SELECT pg_logical_emit_message(true, 'other', ''), pg_switch_wal(); CHECKPOINT").await;
            let valid = "SELECT count(*) FROM pg_replication_slots WHERE wal_status <> 'lost' AND confirmed_flush_lsn IS NOT NULL";
            (self.number(valid).await == 0).then_some(())
        })
        .await;
        sql.set("max_slot_wal_keep_size", "-1").await;
        holder.run("ROLLBACK").await;
    }

    /// Waits for every event, checks each key's order, and returns the number of duplicates.
    pub(crate) async fn verify(&self) -> usize {
        let written = self.number("SELECT last_value FROM number").await as usize;
        self.verify_count(written).await
    }

    /// The same for a known number of events, without asking the database.
    pub(crate) async fn verify_count(&self, written: usize) -> usize {
        let mut arrivals = Arrivals::default();
        match &self.sink {
            OutageSink::Kafka(topics, _) | OutageSink::ProxiedKafka(topics, _) => {
                block_in_place(|| {
                    Reader::new(topics).read_until("all events", |all| {
                        arrivals.add(all, |it| it.text().as_bytes()) == written
                    });
                });
            }
            OutageSink::Rabbit(it) => {
                let mut reader = RabbitReader::new(&it.0, &["order"]).await;
                reader
                    .read_until("all events", |all| arrivals.add(all, |it| &it.body) == written)
                    .await;
            }
            OutageSink::Webhook(server) => {
                wait_while_moving("all events", async || {
                    let count = arrivals.add(&server.read(0), |it| &it.body);
                    if count == written { Ok(()) } else { Err(count) }
                })
                .await;
            }
        }
        arrivals.read - written
    }
}

#[derive(Default)]
struct Arrivals {
    read: usize,
    seen: HashSet<u64>,
    newest: HashMap<u64, u64>,
}

impl Arrivals {
    /// Takes all messages so far, and returns the number of distinct events.
    fn add<T>(&mut self, all: &[T], body: fn(&T) -> &[u8]) -> usize {
        for message in &all[std::mem::replace(&mut self.read, all.len())..] {
            let payload: Value = serde_json::from_slice(body(message)).unwrap();
            let [key, number] = ["key", "n"].map(|it| payload[it].as_u64().unwrap());
            if self.seen.insert(number) {
                assert!(
                    self.newest.insert(key, number) < Some(number),
                    "event {number} was overtaken"
                );
            }
        }
        self.seen.len()
    }
}
