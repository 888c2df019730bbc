//! Provides the fixture of the benchmarks `parking/…`: an outbox, and a destination that rejects
//! events on demand.
//!
//! An event is *rejectable* if the broker rejects it while that fault is active. Each payload has
//! the event's `key` and its number `n`, by which a consumer checks that nothing is lost or
//! reordered.

use serde_json::{Value, json};

use crate::child::ChildProcess;
use crate::load::{
    Bench, PAYLOAD_SQL, TOPIC_PARTITIONS, create_publication_and_slot, create_table_sql,
    create_topic,
};
use crate::run::drop_slot;
use crate::steady::run_inserts_at_rate;
use crate::support::{
    EXCHANGE, PrivateKafka, QueueKind, Rabbit, Relay, Settings, Topics, wait_while_progressing,
};

/// The aggregate type of the events that are always accepted, and the name of their topic or queue.
pub(crate) const HEALTHY_DESTINATION: &str = "well";
/// The aggregate type whose topic or queue can be made to reject everything.
pub(crate) const FAULTY_DESTINATION: &str = "ill";

/// An SQL expression for a text that exceeds [`TOPIC_SIZE_LIMIT`]. Its digits are random, so that
/// it cannot be compressed much.
const OVERSIZED_TEXT_SQL: &str =
    "(SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 800))";
const TOPIC_SIZE_LIMIT: [(&str, &str); 1] = [("max.message.bytes", "20000")];

/// A destination, and the way in which it can be made to reject events.
pub(crate) enum RejectingDestination<'a> {
    /// The relay loses the ACL that lets it write to one of two topics.
    DeniedTopic(&'a PrivateKafka, Topics),
    /// All events go to the topic [`HEALTHY_DESTINATION`], which gets a size limit that the
    /// rejectable ones exceed.
    SizeLimitedTopic(Topics),
    /// One of two queues in this RabbitMQ virtual host becomes full, with the overflow policy
    /// `reject-publish`.
    FullQueue(Rabbit),
}

// Each constructor creates destinations that initially accept all events.
impl<'a> RejectingDestination<'a> {
    pub(crate) async fn denied_topic(bench: &'a Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "forbidden");
        for destination in [HEALTHY_DESTINATION, FAULTY_DESTINATION] {
            create_topic(&topics, destination).await;
        }
        change_write_acl(&bench.kafka, "--add", &topics.name(HEALTHY_DESTINATION));
        change_write_acl(&bench.kafka, "--add", &topics.name(FAULTY_DESTINATION));
        Self::DeniedTopic(&bench.kafka, topics)
    }

    pub(crate) async fn size_limited_topic(bench: &Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "limit");
        create_topic(&topics, HEALTHY_DESTINATION).await;
        Self::SizeLimitedTopic(topics)
    }

    pub(crate) fn full_queue(rabbit: Rabbit) -> Self {
        rabbit.create_exchange(EXCHANGE, "direct", /* arguments */ json!({}));
        for queue in [HEALTHY_DESTINATION, FAULTY_DESTINATION] {
            rabbit.create_queue(queue, QueueKind::Quorum, /* arguments */ json!({}));
            let routing_key = queue;
            rabbit.bind(EXCHANGE, queue, routing_key);
        }
        Self::FullQueue(rabbit)
    }

    fn settings(&self, bench: &Bench) -> Settings {
        match self {
            Self::DeniedTopic(kafka, topics) => {
                // The relay logs in with SASL as `User:relay`, so that the ACLs apply to it.
                let settings = Settings::new(&bench.database, topics)
                    .with("sinks.events.kafka.brokers", vec![kafka.sasl_brokers()]);
                let login = PrivateKafka::sasl_properties();
                login.iter().fold(settings, |settings, (name, value)| {
                    settings.with_kafka_property(name, value)
                })
            }
            Self::SizeLimitedTopic(topics) => Settings::new(&bench.database, topics),
            Self::FullQueue(rabbit) => Settings::rabbit(&bench.database, rabbit),
        }
    }

    async fn set_rejecting(&self, is_rejecting: bool) {
        match self {
            Self::DeniedTopic(kafka, topics) => {
                change_write_acl(
                    kafka,
                    if is_rejecting { "--remove" } else { "--add" },
                    &topics.name(FAULTY_DESTINATION),
                );
            }
            Self::SizeLimitedTopic(topics) => {
                topics
                    .configure(
                        HEALTHY_DESTINATION,
                        if is_rejecting { &TOPIC_SIZE_LIMIT } else { &[] },
                    )
                    .await;
            }
            Self::FullQueue(rabbit) if is_rejecting => {
                let full = json!({"max-length": 0, "overflow": "reject-publish"});
                rabbit.set_policy("full", FAULTY_DESTINATION, full);
            }
            Self::FullQueue(rabbit) => rabbit.delete_policy("full"),
        }
    }
}

/// Grants or revokes the relay's permission to write to `topic`. `change` is `--add` or `--remove`,
/// as in `kafka-acls`.
fn change_write_acl(kafka: &PrivateKafka, change: &str, topic: &str) {
    let mut arguments = vec![change, "--allow-principal", "User:relay", "--operation", "Write"];
    arguments.extend(["--topic", topic]);
    if change == "--remove" {
        // Without this option, `kafka-acls` asks for confirmation.
        arguments.push("--force");
    }
    tokio::task::block_in_place(|| kafka.acl(&arguments));
}

/// An outbox table, its destination, and the settings of an initialized relay between them.
pub(crate) struct ParkingFixture<'a> {
    pub(crate) bench: &'a Bench,
    pub(crate) settings: Settings,
    destination: RejectingDestination<'a>,
    /// The name of the table, its publication and its slot.
    table: String,
}

/// A constant stream of events.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) events_per_second: u64,
    /// One in this many events is rejectable.
    pub(crate) rejectable_one_in: u64,
    /// The number of ordering keys that each writing connection uses.
    pub(crate) keys: u64,
}

impl<'a> ParkingFixture<'a> {
    pub(crate) async fn new(
        bench: &'a Bench,
        table: &str,
        destination: RejectingDestination<'a>,
    ) -> Self {
        let sql = bench.database.sql();
        sql.run(&format!("{}; CREATE SEQUENCE {table}_n", create_table_sql(table))).await;
        let slot = table;
        create_publication_and_slot(sql, table, slot).await;
        let settings = destination
            .settings(bench)
            .with("source.postgres.url", bench.database.admin_url())
            .with("source.postgres.slot", table)
            .with("source.postgres.publication", table)
            .with("source.postgres.tables", json!([{"table": format!("public.{table}")}]));
        Relay::init(&settings, &bench.database.admin_url());
        Self { bench, settings, destination, table: table.to_owned() }
    }

    pub(crate) async fn start_rejecting(&self) {
        self.destination.set_rejecting(true).await;
    }

    /// Ends the fault. The relay must notice by itself that a destination has recovered. Oversized
    /// events were rejected as poison, so for those this also requests a retry.
    pub(crate) async fn stop_rejecting(&self) {
        self.destination.set_rejecting(false).await;
        if matches!(self.destination, RejectingDestination::SizeLimitedTopic(_)) {
            self.retry_all_parked();
        }
    }

    /// Runs the command that ends the fault, although none is active. Commands such as `kafka-acls`
    /// load the machine. For a fair comparison, a measurement without the fault calls this in
    /// place of [`Self::start_rejecting`].
    pub(crate) async fn reconfigure_without_fault(&self) {
        self.destination.set_rejecting(false).await;
    }

    /// Runs `pgoutbox parked retry --all`, so that the relay does not wait for its backoff.
    pub(crate) fn retry_all_parked(&self) {
        let retry = || Relay::subcommand(&self.settings, "parked", &["retry", "--all"]);
        let output = tokio::task::block_in_place(retry);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Writes `load` for `seconds`, with one event per transaction.
    pub(crate) async fn write(&self, load: Load, seconds: u64) {
        let Load { events_per_second: rate, rejectable_one_in, keys } = load;
        let events_per_transaction = 1;
        let insert = |writer| {
            // `run_inserts_at_rate` writes from five connections, and `writer` is the index of one.
            // Its keys all leave the remainder `writer` when divided by 5. No two
            // connections share a key, so a key's events commit in the order of their numbers.
            let key = format!("(random() * {keys})::int * 5 + {writer}");
            self.insert_sql(rejectable_one_in, &key, events_per_transaction)
        };
        run_inserts_at_rate(self.bench, rate, events_per_transaction, seconds, insert).await;
    }

    /// Returns the SQL that inserts `rows` events that are all rejectable. `key` is an SQL
    /// expression for a number.
    pub(crate) fn insert_rejectable_sql(&self, key: &str, rows: u64) -> String {
        let rejectable_one_in = 1;
        self.insert_sql(rejectable_one_in, key, rows)
    }

    /// Returns the SQL that inserts `rows` events, of which one in `rejectable_one_in` is
    /// rejectable.
    pub(crate) fn insert_sql(&self, rejectable_one_in: u64, key: &str, rows: u64) -> String {
        let table = &self.table;
        let is_rejectable = format!("n % {rejectable_one_in} = 0");
        let write_time =
            "jsonb_build_object('at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)";
        let (aggregate_type, extra_fields) = match self.destination {
            // An oversized event gets no write time, so that the consumer leaves it out of the
            // latency statistics.
            RejectingDestination::SizeLimitedTopic(_) => (
                format!("'{HEALTHY_DESTINATION}'"),
                format!(
                    "CASE WHEN {is_rejectable} THEN jsonb_build_object('large', {OVERSIZED_TEXT_SQL}) ELSE {write_time} END"
                ),
            ),
            _ => (
                format!(
                    "CASE WHEN {is_rejectable} THEN '{FAULTY_DESTINATION}' ELSE '{HEALTHY_DESTINATION}' END"
                ),
                write_time.to_owned(),
            ),
        };
        format!(
            "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), {aggregate_type}, key::text, 'Happened',
               {PAYLOAD_SQL} || jsonb_build_object('key', key) || {extra_fields}
             FROM (SELECT nextval('{table}_n') AS n, {key} AS key FROM generate_series(1, {rows})) AS event"
        )
    }

    /// Waits until every event so far is delivered or parked, and confirmed.
    pub(crate) async fn wait_until_confirmed(&self) {
        let sql = self.bench.database.sql();
        let end = sql.lsn("SELECT pg_current_wal_insert_lsn()").await;
        // The relay may confirm a tagged position, one byte short of `end`, and the wait would then
        // never finish. WAL records are aligned to 8 bytes, so the query recognizes such a
        // position by its remainder of 7, and adds the missing byte.
        let confirmed = format!(
            "SELECT confirmed_flush_lsn + ((confirmed_flush_lsn - '0/0') % 8 = 7)::int
             FROM pg_replication_slots WHERE slot_name = '{}'",
            self.table
        );
        wait_while_progressing(&format!("{end} to be confirmed"), async || {
            let confirmed = sql.lsn(&confirmed).await;
            if confirmed >= end { Ok(()) } else { Err(confirmed) }
        })
        .await;
    }

    /// Starts a child process that reads the topic or queue `destination` from its beginning.
    pub(crate) fn start_consumer(&self, destination: &str) -> ChildProcess {
        match &self.destination {
            RejectingDestination::DeniedTopic(_, topics)
            | RejectingDestination::SizeLimitedTopic(topics) => {
                let topic = topics.name(destination);
                let partitions = TOPIC_PARTITIONS.to_string();
                ChildProcess::start(
                    "consume",
                    &[topics.brokers(), &topic, &partitions, "beginning"],
                )
            }
            RejectingDestination::FullQueue(rabbit) => {
                ChildProcess::start("receive", &[&rabbit.admin_url(), destination])
            }
        }
    }

    /// Waits until `consumer` has read every event of `destination`, and returns its statistics.
    ///
    /// # Panics
    ///
    /// Panics if an event is missing or out of order.
    pub(crate) async fn verify_delivery(
        &self,
        destination: &str,
        mut consumer: ChildProcess,
    ) -> Value {
        let count =
            format!("SELECT count(*) FROM {} WHERE aggregate_type = '{destination}'", self.table);
        let count = self.bench.database.sql().value(&count).await.unwrap();
        // The consumer now keeps reading until it has this many distinct events.
        consumer.send_line(&count);
        let statistics = consumer.finish().await;
        assert_eq!(statistics["events"].to_string(), count, "{destination}: events are missing");
        assert_eq!(
            statistics["disordered"], 0,
            "{destination}: events came before earlier ones of their keys"
        );
        statistics
    }

    /// Returns the number of this relay's rows in `pgoutbox.parked`.
    pub(crate) async fn parked_count(&self) -> f64 {
        let count = format!("SELECT count(*) FROM pgoutbox.parked WHERE slot = '{}'", self.table);
        self.bench.database.sql().value(&count).await.unwrap().parse().unwrap()
    }

    /// Drops the slot, so that it retains no WAL during later benchmarks.
    pub(crate) async fn clean_up(self) {
        drop_slot(self.bench, &self.table).await;
    }
}
