//! Marks published rows of tables that are read from the WAL, for those who have jobs or alerts on such a column.
//!
//! `pgoutbox.relay` says which rows are published, so nothing has to be noted for each event, and what a crash has left is
//! marked later. Parked events get their mark once they are sent. No confirmation waits for any of this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::marks::mark_where;
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{
    Connector, HasSqlState as _, RenewedSession, Settings, SqlSession, SqlState,
};
use crate::postgres::store::parked::{ParkingHolder, parked_ids};
use crate::postgres::store::state::State;
use crate::postgres::store::{Stored, amend, relays};
use crate::postgres::table::{Catalog, Leftovers, Mark, Table, mark_grant_sql};
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;

/// Rows that one statement marks.
const ROWS: u64 = 1000;

/// How long the connection stays while nothing more is published.
const IDLE: Duration = Duration::from_secs(5);

/// Parked events are sent without a word to this task.
const LOOK: Duration = Duration::from_secs(60);

/// A task of a session that reads a slot.
#[derive(Debug)]
pub struct RowMarker {
    connector: Connector,
    /// The relay's database role.
    user: String,
    source: PostgresConfig,
    holder: ParkingHolder,
    /// Tables that could not be marked the last time.
    failed: BTreeSet<String>,
}

impl RowMarker {
    /// `None` if no table has a mark.
    pub fn new(
        settings: &Settings,
        config: &Config<PostgresConfig>,
        holder: ParkingHolder,
    ) -> Option<Self> {
        let source = &config.source;
        source.kinds().any(|table| table.mark.is_some()).then(|| Self {
            connector: Connector::new(config, settings),
            user: settings.user.clone(),
            source: source.clone(),
            holder,
            failed: BTreeSet::new(),
        })
    }

    /// Works until it is dropped; `published` tells when there may be something to do.
    pub async fn run(mut self, published: Arc<Notify>) {
        let mut connection = self.connector.session("marks");
        loop {
            if let Err(failure) = self.work(&mut connection, &published).await {
                debug!(%failure, "status column updates postponed");
            }
            // A server in smart shutdown would wait for an idle connection.
            connection.close();
            drop(timeout(LOOK.min(sabotage::max_wait()), published.notified()).await);
        }
    }

    /// Marks rows for as long as more of them are published.
    async fn work(
        &mut self,
        connection: &mut RenewedSession,
        published: &Notify,
    ) -> Result<(), Failure> {
        let (session, mut catalog_generation) = connection.get_with_generation().await?;
        let mut catalog = Catalog::read(session, &self.source, Vec::new()).await?;
        loop {
            let (session, generation) = connection.get_with_generation().await?;
            // A new connection may have reached another server.
            if generation != catalog_generation || catalog.is_stale(session, &self.source).await? {
                catalog = Catalog::read(session, &self.source, Vec::new()).await?;
                catalog_generation = generation;
            }
            let mut relays = Stored::all(session).await?;
            if self.record_leftovers(session, &catalog, &relays).await? {
                relays = Stored::all(session).await?;
            }
            for table in catalog.tables.values().filter(|table| table.config.mark.is_some()) {
                if let Some(state) = self.own(&relays).filter(|it| !it.lacks_leftovers(table)) {
                    let marked = self.mark_table(session, table, state, &relays).await;
                    self.report(table, marked);
                }
            }
            if timeout(IDLE, published.notified()).await.is_err() {
                return Ok(());
            }
        }
    }

    fn own<'a>(&self, relays: &'a [Stored]) -> Option<&'a State> {
        relays.iter().find(|it| it.row.slot == self.holder.slot).and_then(Stored::current)
    }

    /// Records the [`Leftovers`] that `init` has not: its printed script cannot, and `mark` may be configured later.
    /// Returns whether it found any to store.
    async fn record_leftovers(
        &mut self,
        session: &SqlSession,
        catalog: &Catalog,
        relays: &[Stored],
    ) -> Result<bool, Failure> {
        let Some(state) = self.own(relays) else { return Ok(false) };
        let mut found = Vec::new();
        for table in catalog.tables.values().filter(|table| state.lacks_leftovers(table)) {
            let earlier = state.entry(table.oid).map(|it| &*it.leftovers).unwrap_or_default();
            match Leftovers::read(session, table, earlier).await {
                Ok(read) => found.extend(read.map(|leftovers| (table, leftovers))),
                Err(failure) => self.report(table, Err(failure)),
            }
        }
        if found.is_empty() {
            return Ok(false);
        }
        let record = |state: &mut State| {
            for (table, leftovers) in found {
                state.edit(table.oid, |entry| {
                    entry.leftovers.retain(|it| it.applies_to(table));
                    leftovers.add_to(&mut entry.leftovers);
                });
            }
        };
        amend(session, &self.holder.slot, self.holder.epoch, record).await.map(|()| true)
    }

    /// One line for each table that begins to fail.
    fn report(&mut self, table: &Table, marked: Result<(), Failure>) {
        let name = &table.name;
        match marked {
            Ok(()) => drop(self.failed.remove(&name.sql())),
            Err(failure) if self.failed.insert(name.sql()) => {
                let fix = failure.known_fix().unwrap_or("the relay retries");
                warn!(table = %name, %failure, fix, "cannot update the status column of sent rows; delivery continues");
            }
            Err(failure) => {
                debug!(table = %name, %failure, "still cannot update the status column of sent rows");
            }
        }
    }

    async fn mark_table(
        &self,
        session: &SqlSession,
        table: &Table,
        state: &State,
        relays: &[Stored],
    ) -> Result<(), Failure> {
        let slot = &self.holder.slot;
        let Some(mark) = Mark::of(table)? else { return Ok(()) };
        relays::mark_conflict(relays, slot, table, table.filter.as_ref(), &mark)
            .map_or(Ok(()), Err)?;
        let is_due = format!(
            "{} AND {} AND NOT {} AND concat({}) NOT IN ({})",
            state.published(table),
            state.events(table),
            state.reset_rows(table).as_deref().unwrap_or("false"),
            escape_identifier(&table.id),
            parked_ids(table, slot)
        );
        loop {
            let began = Instant::now();
            match mark_where(session, &self.holder, table, &mark, &is_due, ROWS).await {
                Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                    return Err(failure.fix(format!(
                        "`{}`",
                        mark_grant_sql(&table.name, &mark.column, &self.user)
                    )));
                }
                // Others get at least half of the server's time, however many rows there are at first.
                Ok(ROWS) => sleep(began.elapsed()).await,
                marked => return marked.map(drop),
            }
        }
    }
}
