//! Parses the `source` section of the configuration, which selects the backend.
//!
//! [`SourceConfig`] also exposes the settings that all backends have, for code that works with any
//! of them.

#[cfg(feature = "cassandra")]
use super::CassandraConfig;
use super::field::{Field, Fields, KIB, MIB};
use super::{ConfigError, PostgresConfig, Sharding, TableConfig, postgres};

const GIB: usize = 1024 * MIB;
const TIB: usize = 1024 * GIB;

/// The selected backend and its settings.
#[derive(Clone, Debug)]
pub enum SourceConfig {
    Postgres(Box<PostgresConfig>),
    #[cfg(feature = "cassandra")]
    Cassandra(Box<CassandraConfig>),
}

/// The limits on the window and on a single event.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// The maximum total size of the unsettled events.
    pub window_bytes: usize,
    /// The maximum number of unsettled events.
    pub window_events: usize,
    /// The maximum size of one event, in bytes. A larger event is a poison event.
    pub max_event_size: usize,
}

impl SourceConfig {
    pub fn postgres(&self) -> Option<&PostgresConfig> {
        match self {
            Self::Postgres(it) => Some(it.as_ref()),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(_) => None,
        }
    }

    /// Whether the configuration has the table, schedule table or logical message prefix `name`.
    /// The name is unquoted, and may omit its schema.
    pub fn has_table(&self, name: &str) -> bool {
        let is_named =
            |schema: &str, table: &str| name == table || name == format!("{schema}.{table}");
        match self {
            Self::Postgres(source) => {
                let mut schedules = source.table_configs().filter_map(|it| it.schedule.as_ref());
                source.tables.iter().any(|it| is_named(&it.schema, &it.table))
                    || source.patterns.iter().any(|pattern| pattern.covers(name))
                    || source.messages.iter().any(|messages| messages.prefix() == name)
                    || schedules.any(|schedule| is_named("pgoutbox", &schedule.table))
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(source) => is_named(&source.keyspace, &source.table),
        }
    }

    pub fn limits(&self) -> SizeLimits {
        match self {
            Self::Postgres(it) => it.limits,
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => it.limits,
        }
    }

    pub fn sharding(&self) -> &Sharding {
        match self {
            Self::Postgres(it) => &it.sharding,
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => &it.sharding,
        }
    }

    /// Whether a relay with this source stores its state in the database. Only a PostgreSQL source
    /// without `slot` does not.
    pub fn has_stored_state(&self) -> bool {
        self.postgres().is_none_or(|it| it.slot.is_some())
    }

    /// Whether a relay with this source competes with a relay with `other` for the same slot or
    /// lease.
    pub fn shares_lease_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Postgres(this), Self::Postgres(other)) => this.slot == other.slot,
            #[cfg(feature = "cassandra")]
            (Self::Cassandra(this), Self::Cassandra(other)) => {
                this.keyspace == other.keyspace
                    && this.group == other.group
                    && this.sharding.own_shard == other.sharding.own_shard
            }
            #[cfg(feature = "cassandra")]
            _ => false,
        }
    }

    /// Returns the consumer group under which a Cassandra relay stores its position. PostgreSQL has
    /// none.
    pub fn group(&self) -> Option<&str> {
        match self {
            Self::Postgres(_) => None,
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => Some(&it.group),
        }
    }

    /// Returns the column roles and ordering of a table, or `None` if the table is not configured.
    ///
    /// For logical messages, `schema` is empty and `table` is the message prefix. Cassandra has one
    /// set of settings for all events, so it ignores both arguments.
    pub fn table_config(&self, schema: &str, table: &str) -> Option<&TableConfig> {
        match self {
            Self::Postgres(it) => it.table_config(schema, table),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => Some(&it.event_table),
        }
    }

    /// Returns the column roles and ordering of all configured tables and logical message prefixes.
    pub fn table_configs(&self) -> Vec<&TableConfig> {
        match self {
            Self::Postgres(it) => it.table_configs().collect(),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => vec![&it.event_table],
        }
    }

    /// Whether Kafka sinks may delay events to batch them. With Cassandra, they always may.
    pub fn batches_adaptively(&self) -> bool {
        self.postgres().is_none_or(|it| it.batches_adaptively)
    }
}

impl From<PostgresConfig> for SourceConfig {
    fn from(source: PostgresConfig) -> Self {
        Self::Postgres(source.into())
    }
}

impl SizeLimits {
    /// Reads the limits from a backend's section.
    pub(super) fn read(source: &Fields<'_>) -> Result<Self, ConfigError> {
        let (window_bytes, window_events) = source.read_or("window", "{}", parse_window)?;
        // PostgreSQL itself cannot store a value above 1 GiB.
        let max_event_size =
            source.read_or("max_event_size", "16MiB", |field| field.bytes_between(KIB, GIB))?;
        Ok(Self { window_bytes, window_events, max_event_size })
    }
}

/// Parses `source`, which must configure exactly one backend.
pub(super) fn parse_source(field: &Field<'_>) -> Result<SourceConfig, ConfigError> {
    let source = field.map_with_keys(&["postgres", "cassandra"])?;
    match (source.get("cassandra"), source.get("postgres")) {
        #[cfg(feature = "cassandra")]
        (Some(field), None) => {
            Ok(SourceConfig::Cassandra(super::cassandra::parse_cassandra(field)?.into()))
        }
        #[cfg(not(feature = "cassandra"))]
        (Some(field), None) => {
            Err(field.invalid("needs a build with the Cargo feature `cassandra`"))
        }
        (Some(field), Some(_)) => Err(field.invalid("cannot be combined with `source.postgres`")),
        (None, _) => postgres::parse_postgres(source.need("postgres")?).map(Into::into),
    }
}

/// Parses `window`, and returns its limit in bytes and its limit in events.
fn parse_window(field: &Field<'_>) -> Result<(usize, usize), ConfigError> {
    let fields = field.map_with_keys(&["bytes", "events"])?;
    let bytes = fields.read_or("bytes", "16MiB", |field| field.bytes_between(MIB, TIB))?;
    let events = fields.read_or("events", "15000", Field::positive_integer)?;
    Ok((bytes, events))
}
