//! Reads parked events from either backend, for `pgoutbox parked` and the HTTP endpoint. It changes
//! nothing.

mod listing;

use pgoutbox_config::{Config, PostgresConfig, SourceConfig};
use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_store::parked;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};
use pgoutbox_report::parked::{NO_SLOT_FIX, ParkedEventSummary, ParkedRow};

use super::connection;

/// The parked events of one relay, or of a set of shards.
pub enum ParkedTable {
    Postgres {
        session: Box<SqlSession>,
        /// The slot name of each selected shard, under which its parked events are stored.
        slots: Vec<String>,
    },
    #[cfg(feature = "cassandra")]
    Cassandra(Box<super::cassandra::ParkedEvents>),
}

impl ParkedTable {
    /// Validates the configuration, awaits `refresh`, and connects. With `refresh`, the caller can
    /// first ask the running relay to bring the table up to date.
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
            return Err(
                Failure::configuration("parking requires `source.postgres.slot`").fix(NO_SLOT_FIX)
            );
        }
        refresh.await;
        let session =
            connection::open_for_state(config, &Settings::from_config(config)?, "pgoutbox parked")
                .await?;
        Ok(Self::Postgres { session: session.into(), slots })
    }

    /// Returns a page of the events that match `filter` and are in one of `states`, ordered by
    /// place. The page begins after the place `after`, if any. It can exceed `limit`, as
    /// [`truncate_page`] explains.
    #[boxed]
    pub async fn find(
        &self,
        filter: &ParkedFilter,
        states: &[ParkedState],
        after: Option<Place>,
        limit: usize,
    ) -> Result<Vec<ParkedEventSummary>, Failure> {
        match self {
            Self::Postgres { session, slots } => {
                let mut found = Vec::new();
                for slot in slots {
                    found.extend(parked::find(session, slot, filter, states, after, limit).await?);
                }
                found.sort_by_key(ParkedEventSummary::place);
                truncate_page(&mut found, limit);
                Ok(found)
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => Ok(events.find(filter, states, after, limit)),
        }
    }

    /// Fails if one of the filter's event IDs matches events of several outbox tables within a
    /// shard.
    #[boxed]
    pub async fn check_unambiguous(
        &self,
        filter: &ParkedFilter,
        states: &[ParkedState],
    ) -> Result<(), Failure> {
        match self {
            Self::Postgres { session, slots } => {
                for slot in slots {
                    parked::check_unambiguous(session, slot, filter, states).await?;
                }
                Ok(())
            }
            // A Cassandra source has only one outbox table.
            #[cfg(feature = "cassandra")]
            Self::Cassandra(_) => Ok(()),
        }
    }

    /// Returns the complete parked rows with the event ID `id`. `table` restricts them to one
    /// outbox table.
    #[boxed]
    pub async fn show(&self, id: &str, table: Option<String>) -> Result<Vec<ParkedRow>, Failure> {
        let filter = ParkedFilter { ids: vec![id.to_owned()], table, ..ParkedFilter::default() };
        match self {
            Self::Postgres { session, slots } => {
                let mut rows = Vec::new();
                for slot in slots {
                    rows.extend(parked::show(session, slot, id).await?);
                }
                // The query selects by ID alone.
                rows.retain(|ParkedRow { summary, .. }| {
                    filter.includes_table(&summary.schema, &summary.table)
                });
                Ok(rows)
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => events.show(&filter).await,
        }
    }
}

/// Truncates `events`, which are sorted by place, to `limit`, but keeps any further events at the
/// place of the last one kept. Events of different shards can have the same place. The next page
/// starts after that place, so it would miss them.
pub fn truncate_page(events: &mut Vec<ParkedEventSummary>, limit: usize) {
    let last_place =
        limit.checked_sub(1).and_then(|index| events.get(index)).map(ParkedEventSummary::place);
    if events.len() > limit {
        events.retain(|event| last_place.is_some_and(|last| event.place() <= last));
    }
}
