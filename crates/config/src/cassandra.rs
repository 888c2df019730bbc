//! Parses `source.cassandra`, the settings of the Cassandra backend.
//!
//! The *lock table* is where a group keeps its offsets.

use std::time::Duration;

use super::buckets::{Buckets, parse_buckets};
use super::field::{Field, Fields};
use super::password::parse_password;
use super::postgres::MIN_POLL_INTERVAL;
use super::tls::parse_tls;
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
const MAX_PAGE_ROWS: u32 = 50_000;
/// The limit on configured durations. Longer ones would overflow the arithmetic on offsets.
const MAX_DURATION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);

#[derive(Clone, Debug)]
pub struct CassandraConfig {
    /// The nodes to connect to first, each as `host` or `host:port`.
    pub contact_points: Vec<String>,
    /// If this is set, only the nodes of this data center coordinate the relay's requests.
    pub datacenter: Option<String>,
    /// The username and its password.
    pub login: Option<(String, PasswordSource)>,
    pub tls: Option<TlsFiles>,
    /// Whether a node's certificate must name its IP address.
    pub verify_address: bool,
    pub keyspace: String,
    pub table: String,
    pub columns: OutboxColumns,
    /// The mapping of roles to columns, in the form that the router also uses for PostgreSQL. It
    /// always has the default column names, such as `key` and `value`, because the backend
    /// gives an event's columns those names whatever they are called in Cassandra.
    pub event_table: TableConfig,
    pub lock_table: String,
    /// The names of the lock table's columns for the group, topic, partition, offset and lock
    /// expiry, in that order.
    pub lock_columns: [String; 5],
    /// The name of the relay's consumer group.
    pub group: String,
    /// The outbox topics to read, sorted and without duplicates.
    pub topics: Vec<String>,
    /// The number of partitions of each outbox topic.
    pub partitions: u32,
    pub sharding: Sharding,
    pub buckets: Buckets,
    /// How old a row must be before the relay reads it.
    pub delay: Duration,
    /// How long after first reading a range of offsets the relay sweeps it, with one delay for
    /// each sweep. The list is sorted, and never empty.
    pub sweeps: Vec<Duration>,
    pub consistency: ReadConsistency,
    /// The maximum number of rows in one page of a query.
    pub page_size: usize,
    pub poll_interval: Duration,
    /// The limits on the window and on the size of an event.
    pub limits: SizeLimits,
    /// How long the active instance may fail to renew its lease before a standby takes over.
    pub lease: Duration,
    /// How long retention keeps processed rows. With `None`, they are never deleted.
    pub keep: Option<Duration>,
    /// Whether a sweep adds a header with its time to its events. After a late row, a sweep sends
    /// the later events of that key again, so that the key ends on its newest event. The
    /// header keeps a receiver that deduplicates from discarding those repeats.
    pub adds_sweep_header: bool,
}

/// The names of the outbox table's columns. An optional column is `None` if the table lacks it.
#[derive(Clone, Debug)]
pub struct OutboxColumns {
    pub topic: String,
    pub partition: String,
    pub bucket: String,
    pub offset: String,
    pub key: String,
    pub value: String,
    /// The column with the version of the payload's format.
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
    /// Returns a text that identifies the partition count and the bucket naming scheme. The backend
    /// stores it to detect that a changed configuration reads other buckets.
    pub fn layout(&self) -> String {
        format!("{} partitions, {}", self.partitions, self.buckets.signature())
    }

    pub fn has_partition(&self, partition: i64) -> bool {
        (0..self.partitions.into()).contains(&partition)
    }

    /// Returns the shard that this process relays.
    pub fn shard(&self) -> Shard {
        self.sharding.own_shard
    }
}

pub(super) fn parse_cassandra(field: &Field<'_>) -> Result<CassandraConfig, ConfigError> {
    if let Some(schedule) = field.map_with_any_keys()?.get("schedule") {
        return Err(schedule.invalid(
            "requires PostgreSQL: Cassandra cannot move a row to the outbox in one transaction",
        ));
    }

    let fields = &field.map_with_keys(&KEYS)?;
    let keyspace = fields.require("keyspace", "unset", parse_identifier)?;
    let table = fields.read_or("table", "outbox_events", parse_identifier)?;
    let partitions =
        fields.require("partitions", "64", |field| parse_count_up_to(field, MAX_PARTITIONS))?;
    let consistencies = [
        ("each_quorum", ReadConsistency::EachQuorum),
        ("quorum", ReadConsistency::Quorum),
        ("local_quorum", ReadConsistency::LocalQuorum),
        ("all", ReadConsistency::All),
    ];
    let is_valid_group = |name: &str| !name.is_empty() && !name.contains('/');
    let min_lease = Duration::from_secs(2);
    let min_retention = Duration::from_secs(60);

    Ok(CassandraConfig {
        // `config::root` sets this once it has parsed the sinks.
        adds_sweep_header: false,
        contact_points: fields.require("contact_points", "unset", parse_contact_points)?,
        datacenter: fields.read("datacenter", Field::non_empty_text)?,
        login: parse_login(fields)?,
        tls: fields.read("tls", parse_tls)?,
        verify_address: fields.read_or("verify_address", "true", |field| {
            field.choice(&[("true", true), ("false", false)])
        })?,
        event_table: event_table_config(&keyspace, &table),
        keyspace,
        table,
        columns: fields.read_or("columns", "{}", parse_outbox_columns)?,
        lock_table: fields.read_or("lock_table", "consumer_lock", parse_identifier)?,
        lock_columns: fields.read_or("lock_columns", "{}", parse_lock_columns)?,
        group: fields
            .need("group")?
            .valid_text("must not be empty or contain `/`", is_valid_group)?,
        topics: parse_names(fields.need("topics")?).map(|mut topics| {
            topics.sort_unstable();
            topics.dedup();
            topics
        })?,
        partitions,
        sharding: super::shard::parse_for_cassandra(fields, partitions)?,
        buckets: fields.read_or("buckets", "{}", parse_buckets)?,
        delay: fields
            .read_or("delay", "10s", |field| parse_duration_at_least(field, Duration::ZERO))?,
        sweeps: fields.read_or("sweeps", "[1m, 10m, 1h]", parse_sweep_delays)?,
        consistency: fields
            .read_or("consistency", "each_quorum", |field| field.choice(&consistencies))?,
        page_size: fields
            .read_or("page_size", "5000", |field| parse_count_up_to(field, MAX_PAGE_ROWS))?
            as usize,
        poll_interval: fields
            .read_or("poll_interval", "1s", |field| field.duration_at_least(MIN_POLL_INTERVAL))?,
        limits: SizeLimits::read(fields)?,
        lease: fields.read_or("lease", "15s", |field| parse_duration_at_least(field, min_lease))?,
        keep: fields.read("retention", |field| {
            let allowed_keys = ["keep"];
            let retention = super::table::retention_fields(field, &allowed_keys)?;
            parse_duration_at_least(retention.need("keep")?, min_retention)
        })?,
    })
}

/// Builds [`CassandraConfig::event_table`].
fn event_table_config(keyspace: &str, table: &str) -> TableConfig {
    let column_by_role = [
        ("id", "offset"),
        ("aggregate_type", "topic"),
        ("aggregate_id", "key"),
        ("payload", "value"),
    ];
    TableConfig {
        schema: keyspace.to_owned(),
        table: table.to_owned(),
        columns: column_by_role
            .map(|(role, name)| (role.into(), ColumnConfig::Name(name.into())))
            .into(),
        ..TableConfig::default()
    }
}

fn parse_login(fields: &Fields<'_>) -> Result<Option<(String, PasswordSource)>, ConfigError> {
    match (fields.read("user", Field::non_empty_text)?, parse_password(fields)?) {
        (Some(user), Some(password)) => Ok(Some((user, password))),
        (None, None) => Ok(None),
        _ => Err(fields.field.invalid("needs `user` and `password`, or neither")),
    }
}

fn parse_outbox_columns(field: &Field<'_>) -> Result<OutboxColumns, ConfigError> {
    let keys =
        ["topic", "partition_id", "bucket", "offset", "key", "value", "payload_version", "headers"];
    let fields = field.map_with_keys(&keys)?;
    // A column's name defaults to its YAML key, and `null` says that the table lacks an optional
    // column.
    let name = |key: &'static str| fields.read_or(key, key, parse_identifier);
    let optional = |key| match fields.get(key) {
        Some(field) if field.is_null()? => Ok(None),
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

/// Parses [`CassandraConfig::lock_columns`]. Each column's name defaults to its YAML key.
fn parse_lock_columns(field: &Field<'_>) -> Result<[String; 5], ConfigError> {
    let keys = ["group_id", "topic", "partition_id", "offset", "locked_till"];
    let fields = field.map_with_keys(&keys)?;
    let [group, topic, partition, offset, until] =
        keys.map(|key| fields.read_or(key, key, parse_identifier));
    Ok([group?, topic?, partition?, offset?, until?])
}

/// Parses a CQL identifier, which is folded to lower case unless it is in double quotes.
fn parse_identifier(field: &Field<'_>) -> Result<String, ConfigError> {
    field.parse_text("must be letters, digits and `_`, or be in double quotes as in CQL", |text| {
        let is_valid_unquoted = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let name = match text.strip_prefix('"') {
            Some(rest) => rest.strip_suffix('"')?.replace("\"\"", "\""),
            None if is_valid_unquoted => text.to_ascii_lowercase(),
            None => return None,
        };
        (!name.is_empty()).then_some(name)
    })
}

fn parse_contact_points(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    let points = parse_names(field)?;
    if points.iter().any(|point| point.contains(['@', '/'])) {
        return Err(field
            .invalid("must be `host` or `host:port`; a login belongs in `user` and `password`"));
    }
    Ok(points)
}

/// Parses a single name or a non-empty list of names.
fn parse_names(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    match field.one_or_more() {
        [] => Err(field.invalid("must not be empty")),
        items => items.iter().map(Field::non_empty_text).collect(),
    }
}

fn parse_count_up_to(field: &Field<'_>, max: u32) -> Result<u32, ConfigError> {
    let requirement = format!("must be an integer from 1 to {max}");
    field.parse_text(&requirement, |text| {
        text.parse().ok().filter(|count| (1..=max).contains(count))
    })
}

/// Parses a duration from `min` to [`MAX_DURATION`].
fn parse_duration_at_least(field: &Field<'_>, min: Duration) -> Result<Duration, ConfigError> {
    field.duration_between(min, MAX_DURATION)
}

fn parse_sweep_delays(field: &Field<'_>) -> Result<Vec<Duration>, ConfigError> {
    let delays = field
        .one_or_more()
        .iter()
        .map(|item| parse_duration_at_least(item, Duration::from_secs(1)));
    let mut delays = delays.collect::<Result<Vec<_>, _>>()?;
    delays.sort_unstable();
    if delays.is_empty() {
        return Err(
            field.invalid("must not be empty: without a sweep, late rows are never delivered")
        );
    }
    Ok(delays)
}
