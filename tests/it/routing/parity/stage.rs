//! The servers that both relays find: each case has a schema, a publication and a slot of its own.

use std::time::{SystemTime, UNIX_EPOCH};

use pgoutbox::lsn::Lsn;
use serde_json::{Value, json};

use super::case::Case;
use super::record::{Outcome, Sent};
use crate::support::{
    Database, KafkaOptions, PrivateKafka, PrivatePostgres, Reader, Record, Server, Topics,
};

/// So many cases run side by side: a server has 40 slots for all tests.
const AT_ONCE: usize = 14;

/// What most cases have, as Debezium's documentation has it; and ids that are easy to write and to read.
const TABLES: &str = "
    CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype varchar(255), aggregateid varchar(255),
                         type varchar(255), payload jsonb);
    CREATE FUNCTION id(n int) RETURNS uuid LANGUAGE sql
      RETURN ('00000000-0000-4000-8000-' || lpad(n::text, 12, '0'))::uuid";

pub(super) struct Stage {
    pub(super) database: Database,
    kafka: PrivateKafka,
    /// Of its own, if the tables are to be polled.
    polled: Option<PrivatePostgres>,
}

/// A case whose rows are written and wait in its slot.
#[derive(Clone, Debug)]
pub(super) struct Scene {
    pub(super) name: String,
    pub(super) connector: Value,
    /// Where the WAL of its last statement begins, and where it ends.
    pub(super) last: (Lsn, Lsn),
}

impl Stage {
    pub(super) async fn start(server: Server) -> Self {
        let database = Database::create(server, "parity").await;
        Self { database, kafka: kafka().await, polled: None }
    }

    /// On a server that has no logical replication.
    pub(super) async fn without_wal(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[("wal_level", "replica")]).await;
        let database = Database::create_on(&postgres.cluster(), "parity").await;
        Self { database, kafka: kafka().await, polled: Some(postgres) }
    }

    /// The `mode` of its relays.
    pub(super) fn mode(&self) -> &'static str {
        if self.polled.is_some() { "table" } else { "wal" }
    }

    pub(super) fn brokers(&self) -> String {
        self.kafka.brokers()
    }

    /// Writes the rows of each case, and lets `relays` send them; they say why they stopped, if they did.
    pub(super) async fn play(
        &self,
        cases: &[Case],
        relays: impl AsyncFn(&Self, &[Scene]) -> Vec<Option<String>>,
    ) -> Vec<Outcome> {
        let begin = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        let begin = i64::try_from(begin).unwrap();
        let mut stops = Vec::new();
        for group in cases.chunks(AT_ONCE) {
            let mut scenes = Vec::new();
            for case in group {
                scenes.push(self.set(case).await);
            }
            stops.extend(relays(self, &scenes).await);
            self.database.drop_slots().await;
        }
        let mut reader = Reader::new(&Topics::named(&self.brokers(), ""));
        let records = reader.read_to_end();
        let outcome = |(case, stopped): (&Case, _)| Outcome {
            records: records_of(&case.name, records, begin),
            stopped,
        };
        cases.iter().zip(stops).map(outcome).collect()
    }

    async fn set(&self, case: &Case) -> Scene {
        let name = &case.name;
        let slot = self.slot(&case.name);
        let sql = self.database.sql();
        sql.run(&format!("CREATE SCHEMA {name}; SET search_path = {name}; {TABLES}")).await;
        sql.run(&format!("CREATE PUBLICATION {name} FOR TABLE outbox")).await;
        for statement in &case.tables {
            sql.run(statement).await;
        }
        sql.run(&format!("GRANT USAGE ON SCHEMA {name} TO PUBLIC")).await;
        sql.run(&format!("GRANT SELECT ON ALL TABLES IN SCHEMA {name} TO PUBLIC")).await;
        let reads = match self.polled {
            Some(_) => "ALTER TABLE outbox ADD IF NOT EXISTS processed_at timestamptz".to_owned(),
            None => format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"),
        };
        sql.run(&reads).await;
        let mut last = (Lsn::ZERO, Lsn::ZERO);
        for statement in &case.rows {
            last.0 = self.database.wal_end().await;
            sql.run(statement).await;
        }
        last.1 = self.database.wal_end().await;
        Scene { name: name.clone(), connector: case.connector(self.place(&slot)), last }
    }

    /// Slots are the server's, so their names begin with that of the database.
    fn slot(&self, case: &str) -> String {
        format!("{}_{case}", self.database.name())
    }

    /// The connector's settings that say where the database is.
    fn place(&self, slot: &str) -> Value {
        let relay: tokio_postgres::Config = self.database.relay_url().parse().unwrap();
        json!({
            "database.hostname": "127.0.0.1",
            "database.port": relay.get_ports()[0].to_string(),
            "database.user": relay.get_user(),
            "database.password": String::from_utf8_lossy(relay.get_password().unwrap()),
            "database.dbname": relay.get_dbname(),
            "slot.name": slot,
        })
    }
}

/// The topics' names are the connectors' own, so the broker cannot be shared with other tests.
async fn kafka() -> PrivateKafka {
    let properties = [("auto.create.topics.enable", "true"), ("num.partitions", "6")];
    let properties = properties.map(|(name, value)| (name, value.to_owned())).to_vec();
    PrivateKafka::start(&KafkaOptions { properties, ..Default::default() }).await
}

/// Those in topics that have the case's name between two dots.
fn records_of(case: &str, records: &[Record], begin: i64) -> Vec<Sent> {
    let ours = records.iter().filter(|record| record.topic.split('.').any(|part| part == case));
    let mut sent: Vec<Sent> = ours.filter_map(|record| Sent::new(record, begin)).collect();
    Sent::sort(&mut sent);
    sent
}
