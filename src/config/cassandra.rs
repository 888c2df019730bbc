//! `source.cassandra`.

use std::time::Duration;

use super::buckets::{Buckets, buckets};
use super::field::{Field, Fields};
use super::password::password;
use super::postgres::LEAST_POLL;
use super::tls::tls;
use super::{
    ColumnConfig, ConfigError, PasswordSource, Shard, Sharding, SizeLimits, TableConfig, TlsFiles,
};

const KEYS: [&str; 26] = [
    "contact_points",
    "datacenter",
    "user",
    "password",
    "password_command",
    "tls",
    "verify_address",
    "keyspace",
    "table",
    "columns",
    "lock_table",
    "lock_columns",
    "group",
    "topics",
    "partitions",
    "shard",
    "buckets",
    "delay",
    "sweeps",
    "consistency",
    "page_size",
    "poll_interval",
    "lease",
    "retention",
    "window",
    "max_event_size",
];

const MAX_PARTITIONS: u32 = 4096;
const MAX_PAGE: u32 = 50_000;
/// Longer times would overflow the arithmetic on offsets.
const LONGEST: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

#[derive(Clone, Debug)]
pub struct CassandraConfig {
    /// `host` or `host:port`.
    pub contact_points: Vec<String>,
    /// Only its nodes coordinate requests.
    pub datacenter: Option<String>,
    pub login: Option<(String, PasswordSource)>,
    pub tls: Option<TlsFiles>,
    /// A node's certificate must name its IP address.
    pub verify_address: bool,
    pub keyspace: String,
    pub table: String,
    pub columns: OutboxColumns,
    /// The roles of an event's columns, which have their default names whatever the table calls them.
    pub events: TableConfig,
    pub lock_table: String,
    /// Group, topic, partition, offset and expiry.
    pub lock_columns: [String; 5],
    pub group: String,
    /// Sorted.
    pub topics: Vec<String>,
    pub partitions: u32,
    pub sharding: Sharding,
    pub buckets: Buckets,
    /// How far reading stays behind the clock.
    pub delay: Duration,
    /// The time from the read of a row's bucket to each sweep, ascending. Never empty.
    pub sweeps: Vec<Duration>,
    pub consistency: ReadConsistency,
    pub page_size: usize,
    pub poll_interval: Duration,
    pub limits: SizeLimits,
    pub lease: Duration,
    /// How long consumed rows are kept; `None` leaves them.
    pub keep: Option<Duration>,
    /// Whether a sweep adds a header to its events, so that a receiver does not discard them as duplicates.
    pub marks_repeats: bool,
}

#[derive(Clone, Debug)]
pub struct OutboxColumns {
    pub topic: String,
    pub partition: String,
    pub bucket: String,
    pub offset: String,
    pub key: String,
    pub value: String,
    pub version: Option<String>,
    pub headers: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadConsistency {
    EachQuorum,
    Quorum,
    LocalQuorum,
    All,
}

impl CassandraConfig {
    /// Changes whenever the configuration names other buckets. It is stored.
    pub fn layout(&self) -> String {
        format!("{} partitions, {}", self.partitions, self.buckets.signature())
    }

    pub fn has_partition(&self, partition: i64) -> bool {
        (0..self.partitions.into()).contains(&partition)
    }

    pub fn shard(&self) -> Shard {
        self.sharding.own
    }
}

pub(super) fn cassandra(field: &Field<'_>) -> Result<CassandraConfig, ConfigError> {
    if let Some(schedule) = field.open()?.get("schedule") {
        return Err(schedule.invalid(
            "requires PostgreSQL: Cassandra cannot move a row to the outbox in one transaction",
        ));
    }
    let fields = &field.fields(&KEYS)?;
    let keyspace = fields.require("keyspace", "unset", identifier)?;
    let table = fields.read_or("table", "outbox_events", identifier)?;
    let partitions = fields.require("partitions", "64", |it| bounded(it, MAX_PARTITIONS))?;
    let consistencies = [
        ("each_quorum", ReadConsistency::EachQuorum),
        ("quorum", ReadConsistency::Quorum),
        ("local_quorum", ReadConsistency::LocalQuorum),
        ("all", ReadConsistency::All),
    ];
    let is_group = |name: &str| !name.is_empty() && !name.contains('/');
    let second = Duration::from_secs(1);
    Ok(CassandraConfig {
        marks_repeats: false,
        contact_points: fields.require("contact_points", "unset", contact_points)?,
        datacenter: fields.read("datacenter", Field::filled_text)?,
        login: login(fields)?,
        tls: fields.read("tls", tls)?,
        verify_address: fields
            .read_or("verify_address", "true", |f| f.choice(&[("true", true), ("false", false)]))?,
        events: events(&keyspace, &table),
        keyspace,
        table,
        columns: fields.read_or("columns", "{}", columns)?,
        lock_table: fields.read_or("lock_table", "consumer_lock", identifier)?,
        lock_columns: fields.read_or("lock_columns", "{}", lock_columns)?,
        group: fields.need("group")?.valid_text("must not be empty or contain `/`", is_group)?,
        topics: names(fields.need("topics")?).map(|mut topics| {
            topics.sort_unstable();
            topics.dedup();
            topics
        })?,
        partitions,
        sharding: super::shard::of_cassandra(fields, partitions)?,
        buckets: fields.read_or("buckets", "{}", buckets)?,
        delay: fields.read_or("delay", "10s", |field| duration(field, Duration::ZERO))?,
        sweeps: fields.read_or("sweeps", "[1m, 10m, 1h]", sweeps)?,
        consistency: fields.read_or("consistency", "each_quorum", |f| f.choice(&consistencies))?,
        page_size: fields.read_or("page_size", "5000", |field| bounded(field, MAX_PAGE))? as usize,
        poll_interval: fields.read_or("poll_interval", "1s", |f| f.duration(LEAST_POLL))?,
        limits: SizeLimits::read(fields)?,
        lease: fields.read_or("lease", "15s", |field| duration(field, 2 * second))?,
        keep: fields.read("retention", |it| {
            duration(super::table::retention_fields(it, &["keep"])?.need("keep")?, 60 * second)
        })?,
    })
}

fn events(keyspace: &str, table: &str) -> TableConfig {
    let roles = [
        ("id", "offset"),
        ("aggregate_type", "topic"),
        ("aggregate_id", "key"),
        ("payload", "value"),
    ];
    TableConfig {
        schema: keyspace.to_owned(),
        table: table.to_owned(),
        columns: roles.map(|(role, name)| (role.into(), ColumnConfig::Name(name.into()))).into(),
        ..TableConfig::default()
    }
}

fn login(fields: &Fields<'_>) -> Result<Option<(String, PasswordSource)>, ConfigError> {
    match (fields.read("user", Field::filled_text)?, password(fields)?) {
        (Some(user), Some(password)) => Ok(Some((user, password))),
        (None, None) => Ok(None),
        _ => Err(fields.field.invalid("needs `user` and `password`, or neither")),
    }
}

fn columns(field: &Field<'_>) -> Result<OutboxColumns, ConfigError> {
    let keys =
        ["topic", "partition_id", "bucket", "offset", "key", "value", "payload_version", "headers"];
    let fields = field.fields(&keys)?;
    let name = |key: &'static str| fields.read_or(key, key, identifier);
    let optional = |key| match fields.get(key) {
        Some(field) if field.is_null() => Ok(None),
        _ => name(key).map(Some),
    };
    Ok(OutboxColumns {
        topic: name("topic")?,
        partition: name("partition_id")?,
        bucket: name("bucket")?,
        offset: name("offset")?,
        key: name("key")?,
        value: name("value")?,
        version: optional("payload_version")?,
        headers: optional("headers")?,
    })
}

fn lock_columns(field: &Field<'_>) -> Result<[String; 5], ConfigError> {
    let keys = ["group_id", "topic", "partition_id", "offset", "locked_till"];
    let fields = field.fields(&keys)?;
    let [group, topic, partition, offset, until] =
        keys.map(|key| fields.read_or(key, key, identifier));
    Ok([group?, topic?, partition?, offset?, until?])
}

/// As in CQL, a name is folded to lower case unless it is in double quotes.
fn identifier(field: &Field<'_>) -> Result<String, ConfigError> {
    field.parsed("must be letters, digits and `_`, or be in double quotes as in CQL", |text| {
        let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let name = match text.strip_prefix('"') {
            Some(rest) => rest.strip_suffix('"')?.replace("\"\"", "\""),
            None => is_plain.then(|| text.to_ascii_lowercase())?,
        };
        (!name.is_empty()).then_some(name)
    })
}

fn contact_points(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    let points = names(field)?;
    if points.iter().any(|point| point.contains(['@', '/'])) {
        return Err(field
            .invalid("must be `host` or `host:port`; a login belongs in `user` and `password`"));
    }
    Ok(points)
}

fn names(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    match field.one_or_more() {
        [] => Err(field.invalid("must not be empty")),
        items => items.iter().map(Field::filled_text).collect(),
    }
}

fn bounded(field: &Field<'_>, most: u32) -> Result<u32, ConfigError> {
    let must = format!("must be an integer from 1 to {most}");
    field.parsed(&must, |text| text.parse().ok().filter(|count| (1..=most).contains(count)))
}

fn duration(field: &Field<'_>, least: Duration) -> Result<Duration, ConfigError> {
    let duration = field.duration(least)?;
    (duration <= LONGEST).then_some(duration).ok_or_else(|| field.invalid("must be at most 3650d"))
}

fn sweeps(field: &Field<'_>) -> Result<Vec<Duration>, ConfigError> {
    let ages = field.one_or_more().iter().map(|age| duration(age, Duration::from_secs(1)));
    let mut ages = ages.collect::<Result<Vec<_>, _>>()?;
    ages.sort_unstable();
    if ages.is_empty() {
        return Err(
            field.invalid("must not be empty: without a sweep, late rows are never delivered")
        );
    }
    Ok(ages)
}
