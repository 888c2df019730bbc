//! `pgoutbox parked`: reads parked events. Only the running relay changes them.

use super::connection;
use crate::config::Config;
use crate::outbox::Place;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::store::parked::{self, ParkedLine, ParkedRow};
use crate::primitives::failure::Failure;
use crate::relay::parked::{Fate, ParkedFilter};

/// One relay's rows in `pgoutbox.parked`.
pub struct ParkedTable {
    session: SqlSession,
    slot: String,
}

impl ParkedTable {
    /// Validates the configuration, awaits `refresh`, which lets the relay bring the table up to date, and connects.
    pub async fn open(config: &Config, refresh: impl Future<Output = ()>) -> Result<Self, Failure> {
        let slot = config
            .source
            .slot
            .clone()
            .ok_or_else(|| Failure::configuration("parking requires `source.postgres.slot`"))?;
        refresh.await;
        let session =
            connection::to_state(config, &Settings::of(config)?, "pgoutbox parked").await?;
        Ok(Self { session, slot })
    }

    pub async fn find(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
        after: Option<Place>,
        limit: usize,
    ) -> Result<Vec<ParkedLine>, Failure> {
        parked::find(&self.session, &self.slot, filter, fates, after, limit).await
    }

    pub async fn check_unambiguous(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
    ) -> Result<(), Failure> {
        parked::check_unambiguous(&self.session, &self.slot, filter, fates).await
    }

    pub async fn show(&self, id: &str, table: Option<String>) -> Result<Vec<ParkedRow>, Failure> {
        let filter = ParkedFilter { table, ..ParkedFilter::default() };
        let mut rows = parked::show(&self.session, &self.slot, id).await?;
        rows.retain(|row| filter.includes_table(&row.line.schema, &row.line.table));
        Ok(rows)
    }
}
