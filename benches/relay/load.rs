//! Starts the PostgreSQL server and the Kafka broker that most benchmarks share, and provides the
//! SQL that creates and fills their outbox tables.

use crate::common::namespace::Namespace;
use crate::support::{
    Cluster, Database, KafkaOptions, PrivateKafka, PrivatePostgres, Server, Sql, Topics,
};

/// The partition count of the topics that [`create_topic`] creates.
pub(crate) const TOPIC_PARTITIONS: i32 = 6;

/// The rows per transaction of each backlog in [`Bench::workloads`].
pub(crate) const TRANSACTION_SIZES: [u32; 3] = [1, 10, 1000];

/// The shared servers, and the parameters that the environment sets for all benchmarks.
pub(crate) struct Bench {
    pub(crate) postgres: PrivatePostgres,
    pub(crate) kafka: PrivateKafka,
    pub(crate) database: Database,
    pub(crate) postgres_version: String,
    /// The number of rows in a backlog, from `BENCH_ROWS`.
    pub(crate) rows: u64,
    /// How often each measurement is repeated, from `BENCH_RUNS`.
    pub(crate) runs: usize,
    /// The names and values of additional librdkafka properties, from `BENCH_PROPERTIES`.
    pub(crate) kafka_properties: Vec<(String, String)>,
    /// The backlogs that were written at the start, if any.
    pub(crate) workloads: Vec<Workload>,
}

/// A backlog: the committed rows of one table, and the part of the WAL that has them.
pub(crate) struct Workload {
    pub(crate) rows_per_transaction: u32,
    pub(crate) table: String,
    pub(crate) publication: String,
    /// A slot whose position is before the first row.
    pub(crate) slot: String,
    /// The LSN after the last row.
    pub(crate) end_lsn: String,
}

impl Bench {
    /// Starts the servers. With `writes_backlogs`, it also writes [`Self::workloads`], which is
    /// slow.
    pub(crate) async fn start(writes_backlogs: bool) -> Self {
        Self::start_in_namespace(None, writes_backlogs).await
    }

    /// Starts the servers like [`Self::start`], with PostgreSQL in the network `namespace` if there
    /// is one.
    pub(crate) async fn start_in_namespace(
        namespace: Option<Namespace>,
        writes_backlogs: bool,
    ) -> Self {
        let server = selected_server();
        let settings = [
            ("shared_buffers", "1GB"),
            ("max_wal_size", "20GB"),
            ("synchronous_commit", "off"),
            ("autovacuum", "off"),
        ];
        let postgres = PrivatePostgres::start_in_namespace(namespace, server, &settings).await;
        // The parking benchmarks need ACLs to deny writes to a topic. `production_jvm` selects JVM
        // options for throughput.
        let options = KafkaOptions {
            acls: true,
            production_jvm: true,
            // By default, a Kafka transaction pauses for 20 ms if the previous one has not ended
            // yet. That would handicap Debezium's exactly-once mode.
            properties: vec![("add.partitions.to.txn.retry.backoff.ms", "1".to_owned())],
            ..KafkaOptions::default()
        };
        let kafka = PrivateKafka::start(&options).await;
        let database = Database::create_on(&postgres.cluster(), "bench").await;
        let version = database.sql().value("SELECT version()").await.unwrap();
        // The rest of the text names the platform and the compiler.
        let version = version.split(" on ").next().unwrap_or_default().to_owned();

        let rows = env_number("BENCH_ROWS", 1_000_000);
        let runs = usize::try_from(env_number("BENCH_RUNS", 3)).unwrap();
        let properties = std::env::var("BENCH_PROPERTIES").unwrap_or_default();
        let properties = properties.split(',').filter_map(|pair| pair.split_once('='));
        let properties =
            properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

        let workloads = Vec::new();
        let mut bench = Self {
            postgres,
            kafka,
            database,
            postgres_version: version,
            rows,
            runs,
            kafka_properties: properties,
            workloads,
        };
        if writes_backlogs {
            for size in TRANSACTION_SIZES {
                let extra_columns = "";
                let workload =
                    bench.write_backlog(&format!("outbox_{size}"), size, extra_columns).await;
                bench.workloads.push(workload);
            }
        }
        bench
    }

    /// Creates `table` with a publication and a slot, and then writes [`Self::rows`] rows to it.
    /// `extra_columns` is empty, or is the SQL for further columns with a leading comma.
    pub(crate) async fn write_backlog(
        &self,
        table: &str,
        rows_per_transaction: u32,
        extra_columns: &str,
    ) -> Workload {
        let sql = self.database.sql();
        let slot = format!("{table}_base");
        sql.run(&create_table_sql_with(table, extra_columns)).await;
        create_publication_and_slot(sql, table, &slot).await;
        sql.run(&insert_rows_sql(table, self.rows, rows_per_transaction, PAYLOAD_SQL)).await;
        let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
        Workload {
            rows_per_transaction,
            table: table.to_owned(),
            publication: table.to_owned(),
            slot,
            end_lsn: end,
        }
    }
}

/// Returns the PostgreSQL version that `BENCH_SERVER` selects.
pub(crate) fn selected_server() -> Server {
    match std::env::var("BENCH_SERVER").as_deref() {
        Ok("oldest") => Server::Oldest,
        _ => Server::Newest,
    }
}

/// Creates the topic for `aggregate_type` on a single broker.
pub(crate) async fn create_topic(topics: &Topics, aggregate_type: &str) {
    let replication_factor = 1;
    let topic_settings = &[];
    topics.create(aggregate_type, TOPIC_PARTITIONS, replication_factor, topic_settings).await;
}

/// Returns the SQL that creates an outbox table with the columns of Debezium's outbox, under
/// pgoutbox's default names.
pub(crate) fn create_table_sql(table: &str) -> String {
    create_table_sql_with(table, "")
}

/// Returns the SQL that creates an outbox table with `extra_columns`, which is empty or begins with
/// a comma.
pub(crate) fn create_table_sql_with(table: &str, extra_columns: &str) -> String {
    format!(
        "CREATE TABLE {table} (id uuid PRIMARY KEY, aggregate_type text NOT NULL,
           aggregate_id text NOT NULL, event_type text NOT NULL, payload jsonb,
           created_at timestamptz NOT NULL DEFAULT now(){extra_columns})"
    )
}

/// The columns that `init --create-table` adds, by which the relay orders rows and finds the new
/// ones.
pub(crate) const SEQ_AND_XID_COLUMNS: &str = ", seq bigint GENERATED BY DEFAULT AS IDENTITY,
           xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
/// The column by which a conventional poller finds the new rows.
pub(crate) const STATUS_COLUMN: &str = ", processed_at timestamptz";

/// Creates a publication that is named after `table`, and then `slot`. These are separate
/// statements, because a transaction that has written cannot create a slot.
pub(crate) async fn create_publication_and_slot(sql: &Sql, table: &str, slot: &str) {
    sql.run(&format!("CREATE PUBLICATION {table} FOR TABLE {table} WITH (publish = 'insert')"))
        .await;
    sql.run(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")).await;
}

/// Returns the SQL that commits `rows` events, rounded down to whole transactions, and spreads them
/// over 10,000 keys. `payload` is an SQL expression that can use the row's number `n`, which counts
/// from 1.
pub(crate) fn insert_rows_sql(
    table: &str,
    rows: u64,
    rows_per_transaction: u32,
    payload: &str,
) -> String {
    let transactions = rows / u64::from(rows_per_transaction);
    format!(
        "DO $$ BEGIN
           FOR i IN 0..{} LOOP
             INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), 'bench', (n % 10000)::text, 'Happened', {payload}
             FROM generate_series(i * {rows_per_transaction} + 1, (i + 1) * {rows_per_transaction}) AS n;
             COMMIT;
           END LOOP;
         END $$",
        transactions - 1
    )
}

/// An SQL expression for a payload of about 400 bytes, which it derives from the row's number `n`.
pub(crate) const PAYLOAD_SQL: &str =
    "jsonb_build_object('n', n, 'text', repeat(md5(n::text), 11), 'price', n * 1.25)";

/// Returns the environment variable `name`, or `default` if it is unset or not a number.
pub(crate) fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}
