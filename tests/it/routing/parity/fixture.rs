//! Provides the database and the Kafka broker on which the parity tests run Debezium or pgoutbox.
//! Each test case gets its own schema, publication and slot.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::case::Case;
use super::record::{NormalizedRecord, Outcome};
use crate::support::Lsn;
use crate::support::{
    Database, KafkaOptions, PrivateKafka, PrivatePostgres, Reader, Record, Server, Topics,
};

/// Each running case needs a slot, and the shared server has only 40 for all tests.
const MAX_CONCURRENT_CASES: usize = 14;

/// Creates the outbox table of Debezium's documentation, and a function `id(n)` that returns a UUID
/// ending in `n`.
const CREATE_OUTBOX: &str = "
    CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype varchar(255), aggregateid varchar(255),
                         type varchar(255), payload jsonb);
    CREATE FUNCTION id(n int) RETURNS uuid LANGUAGE sql
      RETURN ('00000000-0000-4000-8000-' || lpad(n::text, 12, '0'))::uuid";

pub(super) struct Fixture {
    pub(super) database: Database,
    kafka: PrivateKafka,
    /// The private server without logical replication, if the relays poll. With `None`, they
    /// stream from the shared server.
    polling_server: Option<PrivatePostgres>,
}

/// A case whose rows are committed and ready to be delivered.
#[derive(Clone, Debug)]
pub(super) struct PreparedCase {
    pub(super) name: String,
    /// The complete configuration of the case's Debezium connector.
    pub(super) connector: Value,
    /// The end of the WAL before the case's last statement ran.
    pub(super) last_statement_start: Lsn,
    /// The end of the WAL after the case's last statement committed.
    pub(super) last_statement_end: Lsn,
}

impl Fixture {
    pub(super) async fn start(server: Server) -> Self {
        let database = Database::create(server, "parity").await;
        Self { database, kafka: start_kafka().await, polling_server: None }
    }

    /// Starts a fixture on a server without logical replication, whose tables must be polled.
    pub(super) async fn start_for_polling(server: Server) -> Self {
        let postgres = PrivatePostgres::start(server, &[("wal_level", "replica")]).await;
        let database = Database::create_on(&postgres.cluster(), "parity").await;
        Self { database, kafka: start_kafka().await, polling_server: Some(postgres) }
    }

    /// Returns the value of `source.postgres.mode` for this fixture's relays.
    pub(super) fn source_mode(&self) -> &'static str {
        if self.polling_server.is_some() { "table" } else { "wal" }
    }

    pub(super) fn brokers(&self) -> String {
        self.kafka.brokers()
    }

    /// Writes the rows of each case, has `runner` deliver them, and returns each case's records and
    /// failure.
    ///
    /// `runner` is called with one group of cases at a time. For each of them, it returns an error,
    /// or `None` on success.
    pub(super) async fn run_cases(
        &self,
        cases: &[Case],
        runner: impl AsyncFn(&Self, &[PreparedCase]) -> Vec<Option<String>>,
    ) -> Vec<Outcome> {
        let run_start_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        let run_start_ms = i64::try_from(run_start_ms).unwrap();
        let mut failures = Vec::new();
        for group in cases.chunks(MAX_CONCURRENT_CASES) {
            let mut prepared = Vec::new();
            for case in group {
                prepared.push(self.prepare_case(case).await);
            }
            failures.extend(runner(self, &prepared).await);
            self.database.drop_slots().await;
        }

        // The empty prefix selects every topic of the broker.
        let mut reader = Reader::new(&Topics::named(&self.brokers(), ""));
        let records = reader.read_to_end();
        let outcome = |(case, failure): (&Case, _)| Outcome {
            records: records_of_case(&case.name, records, run_start_ms),
            failure,
        };
        cases.iter().zip(failures).map(outcome).collect()
    }

    /// Creates the case's schema and publication, and its slot or status column, and then writes
    /// its rows.
    async fn prepare_case(&self, case: &Case) -> PreparedCase {
        let name = &case.name;
        let slot = self.slot_name(&case.name);
        let sql = self.database.sql();
        sql.run(&format!("CREATE SCHEMA {name}; SET search_path = {name}; {CREATE_OUTBOX}")).await;
        sql.run(&format!("CREATE PUBLICATION {name} FOR TABLE outbox")).await;
        // `case.tables` has the case's own DDL, and `case.rows` the statements that write its
        // events.
        for statement in &case.tables {
            sql.run(statement).await;
        }
        sql.run(&format!("GRANT USAGE ON SCHEMA {name} TO PUBLIC")).await;
        sql.run(&format!("GRANT SELECT ON ALL TABLES IN SCHEMA {name} TO PUBLIC")).await;

        let prepare_source = match self.polling_server {
            Some(_) => "ALTER TABLE outbox ADD IF NOT EXISTS processed_at timestamptz".to_owned(),
            None => format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"),
        };
        sql.run(&prepare_source).await;

        let mut last_statement_start = Lsn::ZERO;
        for statement in &case.rows {
            last_statement_start = self.database.wal_end().await;
            sql.run(statement).await;
        }
        let last_statement_end = self.database.wal_end().await;
        let connector = case.connector_config(self.connection_settings(&slot));
        PreparedCase { name: name.clone(), connector, last_statement_start, last_statement_end }
    }

    /// Returns the name of a case's slot. It starts with the database name, because slot names are
    /// server-wide.
    fn slot_name(&self, case: &str) -> String {
        format!("{}_{case}", self.database.name())
    }

    /// Returns the connector settings that name the database, the login and the slot.
    fn connection_settings(&self, slot: &str) -> Value {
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

/// Starts a private broker. The connectors' topic names have no per-test prefix, so other tests
/// cannot share it.
async fn start_kafka() -> PrivateKafka {
    // The records' partitions are compared too, so each topic gets several.
    // Some connectors take an old timestamp from a column, so the broker must not apply its
    // retention before the records are read.
    let properties = [
        ("auto.create.topics.enable", "true"),
        ("num.partitions", "6"),
        ("log.initial.task.delay.ms", "86400000"),
    ];
    let properties = properties.map(|(name, value)| (name, value.to_owned())).to_vec();
    PrivateKafka::start(&KafkaOptions { properties, ..Default::default() }).await
}

/// Returns the normalized and sorted records of those topics whose names have `case` as a
/// dot-separated part. Heartbeats are omitted. Normalizing removes the values that differ between
/// runs: Debezium's run ID, and any timestamp at or after `run_start_ms`.
fn records_of_case(case: &str, records: &[Record], run_start_ms: i64) -> Vec<NormalizedRecord> {
    let matching = records.iter().filter(|record| record.topic.split('.').any(|part| part == case));
    let mut normalized: Vec<NormalizedRecord> =
        matching.filter_map(|record| NormalizedRecord::new(record, run_start_ms)).collect();
    NormalizedRecord::sort(&mut normalized);
    normalized
}
