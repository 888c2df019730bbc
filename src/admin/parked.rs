//! `pgoutbox parked`: reads parked events. Only the running relay changes them.

use super::connection;
use crate::config::{Config, PostgresConfig, SourceConfig};
use crate::outbox::Place;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::store::parked::{self};
use crate::primitives::failure::Failure;
use crate::relay::parked::{Fate, ParkedFilter};
use crate::report::parked::{ParkedLine, ParkedRow};

/// The parked events of one relay, or of a set of shards.
pub enum ParkedTable {
    Postgres {
        session: Box<SqlSession>,
        /// One per shard.
        slots: Vec<String>,
    },
    #[cfg(feature = "cassandra")]
    Cassandra(Box<super::cassandra::ParkedEvents>),
}

impl ParkedTable {
    /// Validates the configuration, awaits `refresh`, which lets the relay bring the table up to date, and connects.
    pub async fn open(config: &Config, refresh: impl Future<Output = ()>) -> Result<Self, Failure> {
        match &config.source {
            SourceConfig::Postgres(source) => {
                Self::open_postgres(&config.for_postgres(source), refresh).await
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                refresh.await;
                Ok(Self::Cassandra(super::cassandra::ParkedEvents::read(source).await?.into()))
            }
        }
    }

    async fn open_postgres(
        config: &Config<PostgresConfig>,
        refresh: impl Future<Output = ()>,
    ) -> Result<Self, Failure> {
        let slots: Vec<_> =
            config.selected_shards().into_iter().filter_map(|it| it.source.slot).collect();
        if slots.is_empty() {
            return Err(Failure::configuration("parking requires `source.postgres.slot`"));
        }
        refresh.await;
        let session =
            connection::to_state(config, &Settings::of(config)?, "pgoutbox parked").await?;
        Ok(Self::Postgres { session: session.into(), slots })
    }

    /// Returns about `limit` events; see [`end_page`].
    pub async fn find(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
        after: Option<Place>,
        limit: usize,
    ) -> Result<Vec<ParkedLine>, Failure> {
        match self {
            Self::Postgres { session, slots } => {
                let mut found = Vec::new();
                for slot in slots {
                    found.extend(parked::find(session, slot, filter, fates, after, limit).await?);
                }
                found.sort_by_key(ParkedLine::place);
                end_page(&mut found, limit);
                Ok(found)
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => Ok(events.find(filter, fates, after, limit)),
        }
    }

    pub async fn check_unambiguous(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
    ) -> Result<(), Failure> {
        match self {
            Self::Postgres { session, slots } => {
                for slot in slots {
                    parked::check_unambiguous(session, slot, filter, fates).await?;
                }
                Ok(())
            }
            // There is only one table.
            #[cfg(feature = "cassandra")]
            Self::Cassandra(_) => Ok(()),
        }
    }

    pub async fn show(&self, id: &str, table: Option<String>) -> Result<Vec<ParkedRow>, Failure> {
        let filter = ParkedFilter { ids: vec![id.to_owned()], table, ..ParkedFilter::default() };
        match self {
            Self::Postgres { session, slots } => {
                let mut rows = Vec::new();
                for slot in slots {
                    rows.extend(parked::show(session, slot, id).await?);
                }
                rows.retain(|row| filter.includes_table(&row.line.schema, &row.line.table));
                Ok(rows)
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => events.show(&filter).await,
        }
    }
}

/// Shortens sorted events to `limit`, plus any that share the last one's place: shards number their events independently,
/// and the next page starts after that place.
pub fn end_page(events: &mut Vec<ParkedLine>, limit: usize) {
    let last = limit.checked_sub(1).and_then(|index| events.get(index)).map(ParkedLine::place);
    if events.len() > limit {
        events.retain(|event| Some(event.place()) <= last);
    }
}
