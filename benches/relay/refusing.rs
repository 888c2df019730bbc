//! Provides the fixture of the benchmarks `parking/…`: an outbox, and a destination that rejects events on demand.
//!
//! An event is *rejectable* if the broker rejects it while that fault is active. Each payload has the event's `key` and its
//! number `n`, by which a consumer checks that nothing is lost or reordered.

use serde_json::{Value, json};

use crate::child::Client;
use crate::load::{Bench, PAYLOAD, TOPIC_PARTITIONS, create_slot, create_table, create_topic};
use crate::run::drop_slot;
use crate::steady::write_by;
use crate::support::{
    EXCHANGE, PrivateKafka, QueueKind, Rabbit, Relay, Settings, Topics, wait_while_moving,
};

/// The aggregate type of the events that are always accepted, and the name of their topic or queue.
pub(crate) const WELL: &str = "well";
/// The aggregate type whose topic or queue can be made to reject everything.
pub(crate) const ILL: &str = "ill";

/// An SQL expression for a text above the size limit. Its digits are random, so that it cannot be compressed much.
const LARGE: &str = "(SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 800))";
const LIMIT: [(&str, &str); 1] = [("max.message.bytes", "20000")];

/// A destination, and the way in which it can be made to reject events.
pub(crate) enum Refuser<'a> {
    /// The relay loses the ACL that lets it write to one of two topics.
    Topic(&'a PrivateKafka, Topics),
    /// All events go to the topic [`HEALTHY_DESTINATION`], which gets a size limit that the rejectable ones exceed.
    Size(Topics),
    /// One of two queues becomes full, with the overflow policy `reject-publish`.
    Queue(Rabbit),
}

// Each constructor creates destinations that initially accept all events.
impl<'a> Refuser<'a> {
    pub(crate) async fn topic(bench: &'a Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "forbidden");
        for destination in [WELL, ILL] {
            create_topic(&topics, destination).await;
        }
        allow(&bench.kafka, "--add", &topics.name(WELL));
        allow(&bench.kafka, "--add", &topics.name(ILL));
        Self::Topic(&bench.kafka, topics)
    }

    pub(crate) async fn size(bench: &Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "limit");
        create_topic(&topics, WELL).await;
        Self::Size(topics)
    }

    pub(crate) fn queue(rabbit: Rabbit) -> Self {
        rabbit.create_exchange(EXCHANGE, "direct", json!({}));
        for queue in [WELL, ILL] {
            rabbit.create_queue(queue, QueueKind::Quorum, json!({}));
            rabbit.bind(EXCHANGE, queue, queue);
        }
        Self::Queue(rabbit)
    }

    fn settings(&self, bench: &Bench) -> Settings {
        match self {
            Self::Topic(kafka, topics) => {
                let settings = Settings::new(&bench.database, topics)
                    .with("sinks.events.kafka.brokers", vec![kafka.sasl_brokers()]);
                let login = PrivateKafka::sasl_properties();
                login.iter().fold(settings, |settings, (name, value)| {
                    settings.with_kafka_property(name, value)
                })
            }
            Self::Size(topics) => Settings::new(&bench.database, topics),
            Self::Queue(rabbit) => Settings::rabbit(&bench.database, rabbit),
        }
    }

    /// Starts or ends the fault.
    async fn refuse(&self, is_rejecting: bool) {
        match self {
            Self::Topic(kafka, topics) => {
                allow(kafka, if is_rejecting { "--remove" } else { "--add" }, &topics.name(ILL));
            }
            Self::Size(topics) => {
                topics.configure(WELL, if is_rejecting { &LIMIT } else { &[] }).await;
            }
            Self::Queue(rabbit) if is_rejecting => {
                let full = json!({"max-length": 0, "overflow": "reject-publish"});
                rabbit.set_policy("full", ILL, full);
            }
            Self::Queue(rabbit) => rabbit.delete_policy("full"),
        }
    }
}

/// Grants or revokes the relay's permission to write to `topic`. `change` is `--add` or `--remove`, as in `kafka-acls`.
fn allow(kafka: &PrivateKafka, change: &str, topic: &str) {
    let mut arguments = vec![change, "--allow-principal", "User:relay", "--operation", "Write"];
    arguments.extend(["--topic", topic]);
    if change == "--remove" {
        arguments.push("--force");
    }
    tokio::task::block_in_place(|| kafka.acl(&arguments));
}

/// An outbox table, its destination, and the settings of an initialized relay between them.
pub(crate) struct Scene<'a> {
    pub(crate) bench: &'a Bench,
    pub(crate) settings: Settings,
    refuser: Refuser<'a>,
    /// The name of the table, its publication and its slot.
    table: String,
}

/// A constant stream of events.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) rate: u64,
    /// One in this many events is rejectable.
    pub(crate) one_in: u64,
    /// The number of ordering keys that each writing connection uses.
    pub(crate) keys: u64,
}

impl<'a> Scene<'a> {
    pub(crate) async fn new(bench: &'a Bench, table: &str, destination: Refuser<'a>) -> Self {
        let sql = bench.database.sql();
        sql.run(&format!("{}; CREATE SEQUENCE {table}_n", create_table(table))).await;
        create_slot(sql, table, table).await;
        let settings = destination
            .settings(bench)
            .with("source.postgres.url", bench.database.admin_url())
            .with("source.postgres.slot", table)
            .with("source.postgres.publication", table)
            .with("source.postgres.tables", json!([{"table": format!("public.{table}")}]));
        Relay::init(&settings, &bench.database.admin_url());
        Self { bench, settings, refuser: destination, table: table.to_owned() }
    }

    pub(crate) async fn refuse(&self) {
        self.refuser.refuse(true).await;
    }

    /// Ends the fault. The relay must notice by itself that a destination has recovered. Oversized events were rejected as
    /// poison, so for those this also requests a retry.
    pub(crate) async fn mend(&self) {
        self.refuser.refuse(false).await;
        if matches!(self.refuser, Refuser::Size(_)) {
            self.retry();
        }
    }

    /// Reconfigures the broker without an effect. Such commands load the machine, so a baseline runs this where the other
    /// run starts the fault.
    pub(crate) async fn refuse_nothing(&self) {
        self.refuser.refuse(false).await;
    }

    /// Runs `pgoutbox parked retry --all`, so that the relay does not wait for its backoff.
    pub(crate) fn retry(&self) {
        let retry = || Relay::subcommand(&self.settings, "parked", &["retry", "--all"]);
        let output = tokio::task::block_in_place(retry);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Writes `load` for `seconds`, with one event per transaction.
    pub(crate) async fn write(&self, load: Load, seconds: u64) {
        let Load { rate, one_in: rejectable_one_in, keys } = load;
        let events_per_transaction = 1;
        let insert = |writer| {
            // Each of the five writing connections has its own keys, so that a key's events commit in the order of their numbers.
            let key = format!("(random() * {keys})::int * 5 + {writer}");
            self.insert(rejectable_one_in, &key, events_per_transaction)
        };
        write_by(self.bench, rate, events_per_transaction, seconds, insert).await;
    }

    /// Returns the SQL that inserts `rows` events that are all rejectable. `key` is an SQL expression for a number.
    pub(crate) fn insert_rejectable_sql(&self, key: &str, rows: u64) -> String {
        let rejectable_one_in = 1;
        self.insert(rejectable_one_in, key, rows)
    }

    /// Returns the SQL that inserts `rows` events, of which one in `rejectable_one_in` is rejectable.
    pub(crate) fn insert(&self, rejectable_one_in: u64, key: &str, rows: u64) -> String {
        let table = &self.table;
        let is_rejectable = format!("n % {rejectable_one_in} = 0");
        let write_time =
            "jsonb_build_object('at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)";
        let (aggregate_type, extra_fields) = match self.refuser {
            // An oversized event gets no write time, so that the consumer leaves it out of the latency statistics.
            Refuser::Size(_) => (
                format!("'{WELL}'"),
                format!(
                    "CASE WHEN {is_rejectable} THEN jsonb_build_object('large', {LARGE}) ELSE {write_time} END"
                ),
            ),
            _ => (
                format!("CASE WHEN {is_rejectable} THEN '{ILL}' ELSE '{WELL}' END"),
                write_time.to_owned(),
            ),
        };
        format!(
            "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), {aggregate_type}, key::text, 'Happened',
               {PAYLOAD} || jsonb_build_object('key', key) || {extra_fields}
             FROM (SELECT nextval('{table}_n') AS n, {key} AS key FROM generate_series(1, {rows})) AS event"
        )
    }

    /// Waits until every event so far is delivered or parked, and confirmed.
    pub(crate) async fn settled(&self) {
        let sql = self.bench.database.sql();
        let end = sql.lsn("SELECT pg_current_wal_insert_lsn()").await;
        // The relay confirms a position one byte short if it has not stored it. WAL records are aligned to 8 bytes, so the query
        // recognizes such a position by its remainder of 7, and rounds it up.
        let confirmed = format!(
            "SELECT confirmed_flush_lsn + ((confirmed_flush_lsn - '0/0') % 8 = 7)::int
             FROM pg_replication_slots WHERE slot_name = '{}'",
            self.table
        );
        wait_while_moving(&format!("{end} to be confirmed"), async || {
            let confirmed = sql.lsn(&confirmed).await;
            if confirmed >= end { Ok(()) } else { Err(confirmed) }
        })
        .await;
    }

    /// Starts a child process that reads the topic or queue `destination` from its beginning.
    pub(crate) fn consumer(&self, destination: &str) -> Client {
        match &self.refuser {
            Refuser::Topic(_, topics) | Refuser::Size(topics) => {
                let topic = topics.name(destination);
                let partitions = TOPIC_PARTITIONS.to_string();
                Client::start("consume", &[topics.brokers(), &topic, &partitions, "beginning"])
            }
            Refuser::Queue(rabbit) => Client::start("receive", &[&rabbit.admin_url(), destination]),
        }
    }

    /// Waits until `consumer` has read every event of `destination`, and returns its statistics.
    ///
    /// # Panics
    ///
    /// Panics if an event is missing or out of order.
    pub(crate) async fn judge(&self, destination: &str, mut consumer: Client) -> Value {
        let count =
            format!("SELECT count(*) FROM {} WHERE aggregate_type = '{destination}'", self.table);
        let count = self.bench.database.sql().value(&count).await.unwrap();
        // The consumer now keeps reading until it has this many distinct events.
        consumer.say(&count);
        let statistics = consumer.finish().await;
        assert_eq!(statistics["events"].to_string(), count, "{destination}: events are missing");
        assert_eq!(
            statistics["disordered"], 0,
            "{destination}: events came before earlier ones of their keys"
        );
        statistics
    }

    /// Returns the number of this relay's rows in `pgoutbox.parked`.
    pub(crate) async fn parked(&self) -> f64 {
        let count = format!("SELECT count(*) FROM pgoutbox.parked WHERE slot = '{}'", self.table);
        self.bench.database.sql().value(&count).await.unwrap().parse().unwrap()
    }

    /// Drops the slot, so that it retains no WAL during later benchmarks.
    pub(crate) async fn end(self) {
        drop_slot(self.bench, &self.table).await;
    }
}
