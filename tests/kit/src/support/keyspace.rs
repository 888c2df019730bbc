//! Creates a Cassandra keyspace for one test, and writes outbox rows to it as an application would.
//!
//! In CQL, `$k` stands for the keyspace.

use std::sync::Arc;
use std::time::Duration;

use scylla::client::caching_session::CachingSession;
use scylla::client::execution_profile::ExecutionProfile;
use scylla::client::session_builder::SessionBuilder;
use scylla::deserialize::row::DeserializeRow;
use scylla::errors::ExecutionError;
use scylla::policies::load_balancing::DefaultPolicy;
use scylla::statement::Consistency;
use scylla::statement::batch::{Batch, BatchType};
use scylla::value::CqlTimeuuid;
use serde_json::json;
use time::OffsetDateTime;
use uuid::Uuid;

use super::services::cassandra_node;
use super::{Settings, Topics, wait_until, wait_while_progressing};

/// The number of 100 ns ticks from the UUID epoch, 1582-10-15, to the Unix epoch.
const UUID_TICKS_AT_UNIX_EPOCH: u64 = 0x01B2_1DD2_1381_4000;
const UUID_VERSION_1: u64 = 0x1000;
const UUID_VARIANT: u64 = 1 << 63;

const STATEMENT_CACHE_SIZE: usize = 16;
const MAX_BATCH_ROWS: usize = 500;

/// A connection to a keyspace. The keyspace is never dropped, because test nodes are discarded as a
/// whole.
#[derive(Clone)]
pub struct Keyspace {
    pub session: Arc<CachingSession>,
    pub name: String,
    address: String,
}

/// A row of the default outbox table.
#[derive(Clone, Debug)]
pub struct OutboxRow {
    pub topic: &'static str,
    pub partition: i32,
    pub bucket: String,
    pub offset: CqlTimeuuid,
    pub key: Option<String>,
    pub value: Option<Vec<u8>>,
    /// The value of the column `payload_version`.
    pub version: i32,
    pub headers: Vec<(&'static str, &'static str)>,
}

impl OutboxRow {
    pub const PARTITIONS: u32 = 4;

    /// Creates a row with the current time, the value `n` and the key `k{key}`. The key determines
    /// the partition.
    pub fn new(n: u32, key: u32) -> Self {
        Self::at(n, key, OffsetDateTime::now_utc())
    }

    /// Creates a row like [`Self::new`] whose offset is `seconds` in the past.
    pub fn aged(n: u32, key: u32, seconds: u64) -> Self {
        Self::at(n, key, OffsetDateTime::now_utc() - Duration::from_secs(seconds))
    }

    /// Creates a row like [`Self::new`] whose offset and bucket have this `time`.
    pub fn at(n: u32, key: u32, time: OffsetDateTime) -> Self {
        // Build a version 1 UUID. Its lower half holds `n`, so that rows with the same time differ.
        let ticks =
            u64::try_from(time.unix_timestamp_nanos() / 100).unwrap() + UUID_TICKS_AT_UNIX_EPOCH;
        let time_low = ticks & 0xFFFF_FFFF;
        let time_mid = (ticks >> 32) & 0xFFFF;
        let time_high = ticks >> 48;
        let upper_half = (time_low << 32) | (time_mid << 16) | UUID_VERSION_1 | time_high;
        let lower_half = UUID_VARIANT | u64::from(n);

        Self {
            topic: "orders",
            partition: (key % Self::PARTITIONS).cast_signed(),
            bucket: format!("{}T{:02}:{:02}", time.date(), time.hour(), time.minute()),
            offset: CqlTimeuuid::from_u64_pair(upper_half, lower_half),
            key: Some(format!("k{key}")),
            value: Some(n.to_string().into()),
            version: 1,
            headers: Vec::new(),
        }
    }

    /// Returns the ID of the row's event, which is its offset.
    pub fn id(&self) -> String {
        self.offset.to_string()
    }
}

impl Keyspace {
    /// Creates a keyspace on the node that all tests share.
    pub async fn create() -> Self {
        Self::create_on(&cassandra_node(), "'dc1': 1", SessionBuilder::new()).await
    }

    /// Creates a keyspace through the node at `address`. `replicas` has the replication factor of
    /// each data center, such as `'dc1': 1`.
    pub async fn create_on(address: &str, replicas: &str, builder: SessionBuilder) -> Self {
        let name = format!("k{}", Uuid::new_v4().simple());
        let this = Self::connect(address, "dc1", name, builder).await;
        let replication = format!("{{'class': 'NetworkTopologyStrategy', {replicas}}}");
        this.run(&format!("CREATE KEYSPACE $k WITH replication = {replication}")).await;
        this
    }

    /// Connects for the keyspace `name`, and retries until the node is available. Queries use
    /// `LOCAL_QUORUM` in `datacenter`.
    pub async fn connect(
        address: &str,
        datacenter: &str,
        name: String,
        builder: SessionBuilder,
    ) -> Self {
        let profile = ExecutionProfile::builder()
            .load_balancing_policy(
                DefaultPolicy::builder().prefer_datacenter(datacenter.to_owned()).build(),
            )
            .consistency(Consistency::LocalQuorum);
        let builder = builder
            .known_node(address)
            .default_execution_profile_handle(profile.build().into_handle())
            .keyspaces_to_fetch([&name]);

        // The wait retries after each error, and panics only if the same error persists for too
        // long.
        let connect = async || builder.build().await.map_err(|error| error.to_string());
        let session = wait_while_progressing("a Cassandra session", connect).await;
        Self {
            session: Arc::new(CachingSession::from(session, STATEMENT_CACHE_SIZE)),
            name,
            address: address.to_owned(),
        }
    }

    /// Returns the configuration of a relay that reads the topic `orders` as the group `billing`,
    /// with short intervals, and delivers to the test's Kafka `topics`. `delay` is how old a
    /// row must be before the relay reads it, and `sweeps` lists how long afterwards the relay
    /// searches again for late rows.
    pub fn settings(&self, topics: &Topics) -> Settings {
        Settings::from(json!({
            "source": {"cassandra": {
                "contact_points": [self.address],
                "keyspace": self.name,
                "group": "billing",
                "topics": ["orders"],
                "partitions": OutboxRow::PARTITIONS,
                "delay": "500ms",
                "sweeps": ["1s", "1h"],
                "poll_interval": "200ms",
                "lease": "3s",
            }},
            "sinks": {"events": {"kafka": {"brokers": topics.brokers()}}},
            "routes": [{"sink": "events", "topic": topics.name("${topic}")}],
            "monitor": {"interval": "1s"},
        }))
        .with_free_http_port()
    }

    /// Runs statements that are separated by `;`. `$k` stands for the keyspace.
    pub async fn run(&self, script: &str) {
        self.try_run(script).await.unwrap();
    }

    /// Is like [`Self::run`], but returns the first failed statement with its error.
    pub async fn try_run(&self, script: &str) -> Result<(), String> {
        let script = script.replace("$k", &self.name);
        for statement in script.split(';').filter(|it| !it.trim().is_empty()) {
            let result = self.session.get_session().query_unpaged(statement, ()).await;
            result.map_err(|error| format!("{statement}: {error}"))?;
        }
        Ok(())
    }

    pub async fn rows<R: for<'a> DeserializeRow<'a, 'a>>(&self, query: &str) -> Vec<R> {
        let result =
            self.session.get_session().query_unpaged(query.replace("$k", &self.name), ()).await;
        let result = result.unwrap().into_rows_result().unwrap();
        result.rows().unwrap().map(Result::unwrap).collect()
    }

    pub async fn insert(&self, row: OutboxRow) -> OutboxRow {
        self.try_insert(&row).await.unwrap();
        row
    }

    /// Returns the number of tombstones above which the node fails a read.
    pub async fn max_tombstones_per_read(&self) -> u32 {
        let query =
            "SELECT value FROM system_views.settings WHERE name = 'tombstone_failure_threshold'";
        let rows = self.rows::<(String,)>(query).await;
        let (threshold,) = &rows[0];
        threshold.parse().unwrap()
    }

    /// Inserts `rows` with a TTL of one second, and waits until they have expired. This imitates a
    /// consumer that gives its delivered rows a TTL. Each row leaves four tombstones, one for
    /// each column outside the primary key.
    pub async fn insert_expired(&self, rows: &[OutboxRow]) {
        let insert = format!(
            "INSERT INTO {}.outbox_events (topic, partition_id, bucket, offset, key, value, payload_version, headers)
             VALUES (?, ?, ?, ?, 0x00, 0x00, 1, {{'a': 'b'}}) USING TTL 1",
            self.name
        );
        let session = self.session.get_session();
        let insert = session.prepare(insert).await.unwrap();

        // Each batch stays within one Cassandra partition.
        let partitions = rows.chunk_by(|a, b| (a.partition, &a.bucket) == (b.partition, &b.bucket));
        for rows in partitions.flat_map(|partition| partition.chunks(MAX_BATCH_ROWS)) {
            let batch = Batch::new_with_statements(
                BatchType::Unlogged,
                vec![insert.clone().into(); rows.len()],
            );
            let values: Vec<_> = rows
                .iter()
                .map(|row| (row.topic, row.partition, &row.bucket, row.offset))
                .collect();
            session.batch(&batch, values).await.unwrap();
        }

        let OutboxRow { topic, partition, bucket, offset, .. } = rows.last().unwrap();
        let count_last_row = format!(
            "SELECT count(*) FROM $k.outbox_events WHERE topic = '{topic}' AND partition_id = {partition} AND bucket = '{bucket}' AND offset = {offset}"
        );
        wait_until("the rows to expire", async || {
            (self.rows::<(i64,)>(&count_last_row).await == [(0,)]).then_some(())
        })
        .await;
    }

    /// Stores the offsets up to which `group` has read, as one CQL expression for each partition.
    /// The table `consumer_lock` holds each group's offsets.
    pub async fn commit_offsets(&self, group: &str, offsets: [&str; 4]) {
        for (partition, offset) in offsets.iter().enumerate() {
            self.run(&format!("UPDATE $k.consumer_lock SET offset = {offset} WHERE group_id = '{group}' AND topic = 'orders' AND partition_id = {partition}")).await;
        }
    }

    #[expect(clippy::result_large_err, reason = "the tests match on the driver's error")]
    pub async fn try_insert(&self, row: &OutboxRow) -> Result<(), ExecutionError> {
        let insert = format!(
            "INSERT INTO {}.outbox_events (topic, partition_id, bucket, offset, key, value, payload_version, headers)
             VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            self.name
        );
        let OutboxRow { topic, partition, bucket, offset, key, value, version, headers } = row;
        let headers: std::collections::BTreeMap<_, _> = headers.iter().copied().collect();
        let values = (
            topic,
            partition,
            bucket,
            offset,
            key.as_ref().map(String::as_bytes),
            value,
            version,
            headers,
        );
        self.session.execute_unpaged(insert, values).await.map(drop)
    }
}
