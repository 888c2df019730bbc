//! The fixture for tests and benchmarks of sink outages.
//!
//! It combines a sink that can be stopped with a private PostgreSQL server, to whose WAL no other
//! test writes. It writes numbered events, and checks that all of them are delivered, and in order
//! within each key.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{
    Database, KafkaOptions, PrivateKafka, PrivatePostgres, PrivateRabbit, QueueKind, Rabbit,
    RabbitReader, RabbitVersion, Reader, Relay, Server, Settings, Topics, kafka_brokers,
    wait_until, wait_while_progressing,
};
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{SIGNING_SECRET, WebhookServer};

/// A broker or receiver that a test can make unavailable.
pub enum OutageSink {
    Kafka(Topics, PrivateKafka),
    /// The shared broker behind a proxy that can be closed, which is cheaper than a private broker.
    ProxiedKafka(Topics, Proxy),
    /// A virtual host, and the private node that it is on.
    Rabbit(Box<(Rabbit, PrivateRabbit)>),
    /// An HTTP receiver, which responds with 503 during the outage.
    Webhook(WebhookServer),
}

/// A database on which `init` has run, and the configuration of a relay from it to `sink`.
pub struct OutageFixture {
    pub database: Database,
    pub settings: Settings,
    pub sink: OutageSink,
    pub server: PrivatePostgres,
}

impl OutageSink {
    pub async fn kafka() -> Self {
        let kafka = PrivateKafka::start(&KafkaOptions::default()).await;
        Self::Kafka(create_order_topic(&kafka.brokers()).await, kafka)
    }

    pub async fn proxied_kafka() -> Self {
        let port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
        Self::ProxiedKafka(
            create_order_topic(&kafka_brokers()).await,
            Proxy::start_for_broker(port).await,
        )
    }

    pub async fn rabbit() -> Self {
        let extra_settings = &[];
        let server = PrivateRabbit::start(RabbitVersion::Newest, extra_settings).await;
        let rabbit = Rabbit::create_on(server.node(), "outage");
        // This creates the exchange to which the relay publishes, and one queue for each aggregate
        // type, such as `order`.
        rabbit.create_layout(QueueKind::Quorum);
        Self::Rabbit((rabbit, server).into())
    }

    pub async fn webhook() -> Self {
        // The receiver runs behind nginx, which needs no extra configuration here.
        let nginx_directives = "";
        Self::Webhook(WebhookServer::start(nginx_directives).await)
    }

    /// Begins the outage. The private Kafka cluster has a single broker, whose index is 0.
    pub async fn stop(&mut self) {
        match self {
            Self::Kafka(_, kafka) => kafka.stop(0).await,
            Self::ProxiedKafka(_, proxy) => proxy.close().await,
            Self::Rabbit(rabbit) => {
                let (_vhost, node) = &mut **rabbit;
                node.stop().await;
            }
            Self::Webhook(server) => server.respond_with(|_| 503),
        }
    }

    /// Ends the outage.
    pub async fn start(&mut self) {
        match self {
            Self::Kafka(_, kafka) => kafka.start_again(0).await,
            Self::ProxiedKafka(_, proxy) => proxy.listen().await,
            Self::Rabbit(rabbit) => {
                let (_vhost, node) = &mut **rabbit;
                node.start_again().await;
            }
            Self::Webhook(server) => server.respond_with(|_| 204),
        }
    }

    /// Returns the configuration of a relay from `database` to this sink.
    fn settings(&self, database: &Database) -> Settings {
        match self {
            Self::Kafka(topics, _) => Settings::new(database, topics),
            Self::ProxiedKafka(topics, proxy) => Settings::new(database, topics)
                .with("sinks.events.kafka.brokers", format!("127.0.0.1:{}", proxy.port())),
            Self::Rabbit(rabbit) => {
                let (vhost, _node) = &**rabbit;
                Settings::rabbit(database, vhost)
            }
            Self::Webhook(server) => {
                let url = format!("http://127.0.0.1:{}", server.nginx.port);
                // An HTTP sink replaces the stdout sink, whose name is `out`. The empty route sends
                // every event to it.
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

/// Creates the topic for the aggregate type `order`, under a unique name.
async fn create_order_topic(brokers: &str) -> Topics {
    let topics = Topics::new(brokers, "outage");
    let partitions = 6;
    let replication_factor = 1;
    let topic_settings = &[];
    topics.create("order", partitions, replication_factor, topic_settings).await;
    topics
}

impl OutageFixture {
    /// Starts PostgreSQL and runs `pgoutbox init`. `source` is an object of additional settings
    /// under `source.postgres`.
    pub async fn new(version: Server, sink: OutageSink, source: Value) -> Self {
        let server_settings = &[];
        let server = PrivatePostgres::start(version, server_settings).await;
        let database = Database::create_on(&server.cluster(), "outage").await;
        let mut settings = sink.settings(&database);
        for (key, value) in source.as_object().unwrap() {
            settings = settings.with(&format!("source.postgres.{key}"), value.clone());
        }

        let output =
            Relay::command(&settings, "init", &["--url", &database.admin_url(), "--create-table"]);
        assert!(output.status.success(), "{output:?}");
        // This sequence numbers the events of `write`, so its last value is their count.
        database.sql().run("CREATE SEQUENCE number").await;
        Self { database, settings, sink, server }
    }

    /// Commits `events` events of about 400 bytes, spread over `keys` ordering keys, and then
    /// writes `unrelated_bytes` of WAL without events. Each payload contains the event's `key` and
    /// its number `n`.
    pub async fn write(&self, events: u64, keys: u64, unrelated_bytes: u64) {
        let sql = format!(
            "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', n % {keys}, 'happened', jsonb_build_object('key', n % {keys}, 'n', n, 'text', repeat(md5(n::text), 10))
             FROM (SELECT nextval('number') AS n FROM generate_series(1, {events})) AS events; COMMIT;
             SELECT pg_logical_emit_message(true, 'other', repeat('x', {unrelated_bytes})) WHERE {unrelated_bytes} > 0"
        );
        self.database.sql().run(&sql).await;
    }

    /// Evaluates an SQL expression or scalar query as an integer. `NULL` counts as 0.
    pub async fn query_number(&self, sql: &str) -> u64 {
        self.database
            .sql()
            .value(&format!("SELECT coalesce(({sql}), 0)::bigint"))
            .await
            .unwrap()
            .parse()
            .unwrap()
    }

    pub async fn parked_count(&self) -> u64 {
        self.query_number("SELECT count(*) FROM pgoutbox.parked").await
    }

    /// Lowers `max_slot_wal_keep_size` until PostgreSQL has invalidated the slot, and then removes
    /// the limit.
    pub async fn invalidate_slot(&self) {
        let sql = self.database.sql();
        // An open transaction that has written WAL keeps the slot's `restart_lsn` from advancing.
        let open_transaction = self.database.connect().await;
        open_transaction.run("BEGIN; SELECT pg_logical_emit_message(true, 'other', '')").await;

        sql.alter_system("max_slot_wal_keep_size", "1MB").await;
        wait_until("the slot to be invalidated", async || {
            // Each attempt begins a new WAL segment. The checkpoint invalidates a slot that retains
            // too much.
            sql.run("SELECT pg_logical_emit_message(true, 'other', ''), pg_switch_wal(); CHECKPOINT").await;
            // Only logical slots have a `confirmed_flush_lsn`.
            let count_valid_slots = "SELECT count(*) FROM pg_replication_slots WHERE wal_status <> 'lost' AND confirmed_flush_lsn IS NOT NULL";
            (self.query_number(count_valid_slots).await == 0).then_some(())
        })
        .await;

        sql.alter_system("max_slot_wal_keep_size", "-1").await;
        open_transaction.run("ROLLBACK").await;
    }

    /// Waits for every event, checks each key's order, and returns the number of duplicates.
    pub async fn verify(&self) -> usize {
        let written = self.query_number("SELECT last_value FROM number").await as usize;
        self.verify_count(written).await
    }

    /// Like [`Self::verify`], but expects `written` events instead of querying the database for
    /// their number.
    pub async fn verify_count(&self, written: usize) -> usize {
        let mut arrivals = Arrivals::default();
        match &self.sink {
            OutageSink::Kafka(topics, _) | OutageSink::ProxiedKafka(topics, _) => {
                block_in_place(|| {
                    Reader::new(topics).read_until("all events", |records| {
                        let distinct =
                            arrivals.check_and_count(records, |record| record.text().as_bytes());
                        distinct == written
                    });
                });
            }
            OutageSink::Rabbit(rabbit) => {
                let (vhost, _node) = &**rabbit;
                let mut reader = RabbitReader::new(vhost, &["order"]).await;
                reader
                    .read_until("all events", |messages| {
                        let distinct = arrivals.check_and_count(messages, |message| &message.body);
                        distinct == written
                    })
                    .await;
            }
            OutageSink::Webhook(server) => {
                wait_while_progressing("all events", async || {
                    let skipped_requests = 0;
                    let all_requests = server.read(skipped_requests);
                    let count = arrivals.check_and_count(&all_requests, |request| &request.body);
                    if count == written { Ok(()) } else { Err(count) }
                })
                .await;
            }
        }
        arrivals.message_count - written
    }
}

/// Counts the events that have arrived at the sink, and checks their order.
#[derive(Default)]
struct Arrivals {
    /// The number of messages examined so far, including duplicates.
    message_count: usize,
    seen_event_numbers: HashSet<u64>,
    newest_number_by_key: HashMap<u64, u64>,
}

impl Arrivals {
    /// Examines the new messages at the end of `all`, and returns the number of distinct events so
    /// far. `body` extracts a message's payload. Panics if an event first arrives after a later
    /// event of its key.
    fn check_and_count<T>(&mut self, all: &[T], body: fn(&T) -> &[u8]) -> usize {
        let new_messages = &all[self.message_count..];
        self.message_count = all.len();

        for message in new_messages {
            let payload: Value = serde_json::from_slice(body(message)).unwrap();
            let [key, number] = ["key", "n"].map(|it| payload[it].as_u64().unwrap());
            let is_first_arrival = self.seen_event_numbers.insert(number);
            if is_first_arrival {
                let previous = self.newest_number_by_key.insert(key, number);
                assert!(
                    previous.is_none_or(|previous| previous < number),
                    "event {number} arrived after a later event of its key"
                );
            }
        }
        self.seen_event_numbers.len()
    }
}
