//! `pgoutbox parked`: reads parked events. Only the running relay changes them.

use super::connection;
use crate::config::Config;
use crate::outbox::Place;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::store::parked::{self, ParkedLine, ParkedRow};
use crate::primitives::failure::Failure;
use crate::relay::parked::{Fate, ParkedFilter};

/// One relay's parked events.
pub enum ParkedTable {
    Postgres {
        session: Box<SqlSession>,
        slot: String,
    },
    #[cfg(feature = "cassandra")]
    Cassandra(Box<super::cassandra::ParkedEvents>),
}

impl ParkedTable {
    /// Validates the configuration, awaits `refresh`, which lets the relay bring the table up to date, and connects.
    pub async fn open(config: &Config, refresh: impl Future<Output = ()>) -> Result<Self, Failure> {
        #[cfg(feature = "cassandra")]
        if let Some(cassandra) = &config.source.cassandra {
            refresh.await;
            return Ok(Self::Cassandra(
                super::cassandra::ParkedEvents::read(config, cassandra).await?.into(),
            ));
        }
        let slot = config
            .source
            .slot
            .clone()
            .ok_or_else(|| Failure::configuration("parking requires `source.postgres.slot`"))?;
        refresh.await;
        let session =
            connection::to_state(config, &Settings::of(config)?, "pgoutbox parked").await?;
        Ok(Self::Postgres { session: session.into(), slot })
    }

    pub async fn find(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
        after: Option<Place>,
        limit: usize,
    ) -> Result<Vec<ParkedLine>, Failure> {
        match self {
            Self::Postgres { session, slot } => {
                parked::find(session, slot, filter, fates, after, limit).await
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
            Self::Postgres { session, slot } => {
                parked::check_unambiguous(session, slot, filter, fates).await
            }
            // There is only one table.
            #[cfg(feature = "cassandra")]
            Self::Cassandra(_) => Ok(()),
        }
    }

    pub async fn show(&self, id: &str, table: Option<String>) -> Result<Vec<ParkedRow>, Failure> {
        let filter = ParkedFilter { ids: vec![id.to_owned()], table, ..ParkedFilter::default() };
        match self {
            Self::Postgres { session, slot } => {
                let mut rows = parked::show(session, slot, id).await?;
                rows.retain(|row| filter.includes_table(&row.line.schema, &row.line.table));
                Ok(rows)
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => events.show(&filter).await,
        }
    }
}
