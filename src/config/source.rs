//! `source`: the choice of a backend, and the settings that all backends have.

#[cfg(feature = "cassandra")]
use super::CassandraConfig;
use super::field::{Field, Fields};
use super::{ConfigError, PostgresConfig, Sharding, TableConfig, postgres};

#[derive(Clone, Debug)]
pub enum SourceConfig {
    Postgres(Box<PostgresConfig>),
    #[cfg(feature = "cassandra")]
    Cassandra(Box<CassandraConfig>),
}

#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// The most bytes of unsettled events.
    pub window_bytes: usize,
    /// The most unsettled events.
    pub window_events: usize,
    /// A larger event is a poison event.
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

    /// The consumer group, if the source has groups rather than a slot.
    pub fn group(&self) -> Option<&str> {
        match self {
            Self::Postgres(_) => None,
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => Some(&it.group),
        }
    }

    /// The column roles and ordering of this table, or of this message prefix if there is no schema.
    pub fn kind(&self, schema: &str, table: &str) -> Option<&TableConfig> {
        match self {
            Self::Postgres(it) => it.kind(schema, table),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => Some(&it.events),
        }
    }

    /// The same for all tables and prefixes.
    pub fn kinds(&self) -> Vec<&TableConfig> {
        match self {
            Self::Postgres(it) => it.kinds().collect(),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => vec![&it.events],
        }
    }

    /// Whether Kafka sinks may delay events to batch them.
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
    pub(super) fn read(source: &Fields<'_>) -> Result<Self, ConfigError> {
        let (window_bytes, window_events) = source.read_or("window", "{}", window)?;
        // PostgreSQL itself holds no value above 1GiB.
        let max_event_size =
            source.read_or("max_event_size", "16MiB", |f| f.size(1 << 10, 1 << 30))?;
        Ok(Self { window_bytes, window_events, max_event_size })
    }
}

pub(super) fn source(field: &Field<'_>) -> Result<SourceConfig, ConfigError> {
    let source = field.fields(&["postgres", "cassandra"])?;
    match (source.get("cassandra"), source.get("postgres")) {
        #[cfg(feature = "cassandra")]
        (Some(field), None) => {
            Ok(SourceConfig::Cassandra(super::cassandra::cassandra(field)?.into()))
        }
        #[cfg(not(feature = "cassandra"))]
        (Some(field), None) => {
            Err(field.invalid("needs a build with the Cargo feature `cassandra`"))
        }
        (Some(field), Some(_)) => Err(field.invalid("cannot be combined with `source.postgres`")),
        (None, _) => postgres::postgres(source.need("postgres")?).map(Into::into),
    }
}

/// Bytes and events.
fn window(field: &Field<'_>) -> Result<(usize, usize), ConfigError> {
    let fields = field.fields(&["bytes", "events"])?;
    let bytes = fields.read_or("bytes", "16MiB", |f| f.size(1 << 20, 1 << 40))?;
    Ok((bytes, fields.read_or("events", "15000", Field::count)?))
}
