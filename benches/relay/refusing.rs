//! Destinations that can be made to refuse events, and the load that meets them.

use serde_json::{Value, json};

use crate::child::Client;
use crate::load::{Bench, PAYLOAD, create_slot, create_table};
use crate::run::drop_slot;
use crate::steady::{PARTITIONS, write_by};
use crate::support::{
    EXCHANGE, PrivateKafka, QueueKind, Rabbit, Relay, Settings, Topics, wait_while_moving,
};

/// Aggregate types, topics and queues: one is always well, the other can be made ill.
pub(crate) const WELL: &str = "well";
pub(crate) const ILL: &str = "ill";

/// Of what [`Refuser::Size`] may refuse: random digits, which no broker or server can make much smaller.
const LARGE: &str = "(SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 800))";
const LIMIT: [(&str, &str); 1] = [("max.message.bytes", "20000")];

/// Who refuses events, and which.
pub(crate) enum Refuser<'a> {
    /// A topic that the relay may not write to, for want of an ACL.
    Topic(&'a PrivateKafka, Topics),
    /// A topic that takes no large events. All of them go there.
    Size(Topics),
    /// A full queue, with `reject-publish`.
    Queue(Rabbit),
}

impl<'a> Refuser<'a> {
    pub(crate) async fn topic(bench: &'a Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "forbidden");
        for word in [WELL, ILL] {
            topics.create(word, PARTITIONS, 1, &[]).await;
        }
        allow(&bench.kafka, "--add", &topics.name(WELL));
        allow(&bench.kafka, "--add", &topics.name(ILL));
        Self::Topic(&bench.kafka, topics)
    }

    pub(crate) async fn size(bench: &Bench) -> Self {
        let topics = Topics::new(&bench.kafka.brokers(), "limit");
        topics.create(WELL, PARTITIONS, 1, &[]).await;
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
                login.iter().fold(settings, |it, (name, value)| it.with_kafka_property(name, value))
            }
            Self::Size(topics) => Settings::new(&bench.database, topics),
            Self::Queue(rabbit) => Settings::rabbit(&bench.database, rabbit),
        }
    }

    /// `true` from now on, `false` no longer.
    async fn refuse(&self, refuses: bool) {
        match self {
            Self::Topic(kafka, topics) => {
                allow(kafka, if refuses { "--remove" } else { "--add" }, &topics.name(ILL));
            }
            Self::Size(topics) => {
                topics.configure(WELL, if refuses { &LIMIT } else { &[] }).await;
            }
            Self::Queue(rabbit) if refuses => {
                let full = json!({"max-length": 0, "overflow": "reject-publish"});
                rabbit.set_policy("full", ILL, full);
            }
            Self::Queue(rabbit) => rabbit.delete_policy("full"),
        }
    }
}

/// Changes whether the relay may write to a topic.
fn allow(kafka: &PrivateKafka, change: &str, topic: &str) {
    let mut arguments = vec![change, "--allow-principal", "User:relay", "--operation", "Write"];
    arguments.extend(["--topic", topic]);
    if change == "--remove" {
        arguments.push("--force");
    }
    tokio::task::block_in_place(|| kafka.acl(&arguments));
}

/// A table with a slot, a relay's settings, and what writes to it.
pub(crate) struct Scene<'a> {
    pub(crate) bench: &'a Bench,
    pub(crate) settings: Settings,
    refuser: Refuser<'a>,
    table: String,
}

/// So many events a second, of so many keys. One in `one_in` can be refused.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) rate: u64,
    pub(crate) one_in: u64,
    pub(crate) keys: u64,
}

impl<'a> Scene<'a> {
    pub(crate) async fn new(bench: &'a Bench, table: &str, refuser: Refuser<'a>) -> Self {
        let sql = bench.database.sql();
        sql.run(&format!("{}; CREATE SEQUENCE {table}_n", create_table(table))).await;
        create_slot(sql, table, table).await;
        let settings = refuser
            .settings(bench)
            .with("source.postgres.url", bench.database.admin_url())
            .with("source.postgres.slot", table)
            .with("source.postgres.publication", table)
            .with("source.postgres.tables", json!([{"table": format!("public.{table}")}]));
        Relay::init(&settings, &bench.database.admin_url());
        Self { bench, settings, refuser, table: table.to_owned() }
    }

    pub(crate) async fn refuse(&self) {
        self.refuser.refuse(true).await;
    }

    /// Ends what [`Scene::refuse`] began. Nobody tells the relay, but where the events themselves were to blame.
    pub(crate) async fn mend(&self) {
        self.refuser.refuse(false).await;
        if matches!(self.refuser, Refuser::Size(_)) {
            self.retry();
        }
    }

    /// The same commands as for [`Scene::refuse`], which cost the machine something, without an effect.
    pub(crate) async fn refuse_nothing(&self) {
        self.refuser.refuse(false).await;
    }

    /// As an operator does who does not want to wait.
    pub(crate) fn retry(&self) {
        let retry = || Relay::subcommand(&self.settings, "parked", &["retry", "--all"]);
        let output = tokio::task::block_in_place(retry);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Writes one event a transaction for so many seconds.
    pub(crate) async fn write(&self, load: Load, seconds: u64) {
        let Load { rate, one_in, keys } = load;
        // A key has one writer, so that its numbers rise.
        let insert =
            |writer| self.insert(one_in, &format!("(random() * {keys})::int * 5 + {writer}"), 1);
        write_by(self.bench, rate, 1, seconds, insert).await;
    }

    /// The statement that writes `rows` events. `key` is an expression for a number.
    pub(crate) fn insert(&self, one_in: u64, key: &str, rows: u64) -> String {
        let table = &self.table;
        let is_ill = format!("n % {one_in} = 0");
        let at =
            "jsonb_build_object('at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)";
        let (kind, rest) = match self.refuser {
            // One that can be refused is not timed.
            Refuser::Size(_) => (
                format!("'{WELL}'"),
                format!(
                    "CASE WHEN {is_ill} THEN jsonb_build_object('large', {LARGE}) ELSE {at} END"
                ),
            ),
            _ => (format!("CASE WHEN {is_ill} THEN '{ILL}' ELSE '{WELL}' END"), at.to_owned()),
        };
        format!(
            "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), {kind}, key::text, 'Happened',
               {PAYLOAD} || jsonb_build_object('key', key) || {rest}
             FROM (SELECT nextval('{table}_n') AS n, {key} AS key FROM generate_series(1, {rows})) AS event"
        )
    }

    /// Waits until every event so far is delivered or parked, and confirmed.
    pub(crate) async fn settled(&self) {
        let sql = self.bench.database.sql();
        let end = sql.lsn("SELECT pg_current_wal_insert_lsn()").await;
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

    /// Reads all that comes to a destination, and has come.
    pub(crate) fn consumer(&self, word: &str) -> Client {
        match &self.refuser {
            Refuser::Topic(_, topics) | Refuser::Size(topics) => {
                let topic = topics.name(word);
                let partitions = PARTITIONS.to_string();
                Client::start("consume", &[topics.brokers(), &topic, &partitions, "beginning"])
            }
            Refuser::Queue(rabbit) => Client::start("receive", &[&rabbit.admin_url(), word]),
        }
    }

    /// Lets a consumer have all that was written for it, and gives what it has seen.
    ///
    /// # Panics
    ///
    /// Where something is missing or out of order.
    pub(crate) async fn judge(&self, word: &str, mut consumer: Client) -> Value {
        let count = format!("SELECT count(*) FROM {} WHERE aggregate_type = '{word}'", self.table);
        let count = self.bench.database.sql().value(&count).await.unwrap();
        consumer.say(&count);
        let seen = consumer.finish().await;
        assert_eq!(seen["events"].to_string(), count, "{word}: events are missing");
        assert_eq!(seen["disordered"], 0, "{word}: events came before earlier ones of their keys");
        seen
    }

    /// Events in the relay's table.
    pub(crate) async fn parked(&self) -> f64 {
        let count = format!("SELECT count(*) FROM pgoutbox.parked WHERE slot = '{}'", self.table);
        self.bench.database.sql().value(&count).await.unwrap().parse().unwrap()
    }

    /// Gives the slot up, so that it keeps no WAL for the scenes after this one.
    pub(crate) async fn end(self) {
        drop_slot(self.bench, &self.table).await;
    }
}
