//! Sets the status column of processed rows while the relay reads the WAL, for users whose jobs or
//! alerts rely on it.
//!
//! The stored state says which rows are processed, so the task keeps no list of events, and catches
//! up after a crash. The row of a parked event is marked once that event is delivered. No
//! confirmation waits for any of this.
//!
//! The configuration gives a status column two values, `unsent` and `sent`. *Leftovers* are rows
//! that had some other status, such as `RETRY`, when the relay first saw the column. The relay does
//! not send them, but its progress counts them as processed. If the application *resets* such a row
//! to `unsent`, marking it would falsely say that it was sent. The rows of a table are therefore
//! marked only once the stored state records its leftovers.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{
    Connector, HasSqlState as _, LOCK_NOT_AVAILABLE, RenewedSession, Settings, SqlSession, SqlState,
};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::parked::{EpochClaim, parked_ids_sql};
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::{StoredState, amend_state};
use pgoutbox_postgres_table::{Catalog, Leftovers, StatusColumn, Table, mark_grant_sql};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::metrics::{Metrics, UpkeepJob};
use pgoutbox_primitives::sabotage;
use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::marks::mark_where;

const MAX_ROWS_PER_UPDATE: u64 = 1000;

/// How long the connection stays open while no more rows become processed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the task runs without a notification. It gets none when a parked event is delivered.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The background task that marks rows during a streaming session.
#[derive(Debug)]
pub struct RowMarker {
    connector: Connector,
    /// The relay's database role.
    user: String,
    source: PostgresConfig,
    /// The relay's slot name, and the epoch that every write checks.
    claim: EpochClaim,
    /// Receives the failures, which `status` shows.
    metrics: Arc<Metrics>,
}

impl Drop for RowMarker {
    fn drop(&mut self) {
        self.metrics.upkeep_failures.forget(UpkeepJob::Marking);
    }
}

impl RowMarker {
    /// Returns `None` if no configured table or table pattern has a status column.
    pub fn new(
        settings: &Settings,
        config: &Config<PostgresConfig>,
        claim: EpochClaim,
        metrics: &Arc<Metrics>,
    ) -> Option<Self> {
        let source = &config.source;
        source.table_configs().any(|table| table.mark.is_some()).then(|| Self {
            connector: Connector::new(config, settings),
            user: settings.user.clone(),
            source: source.clone(),
            claim,
            metrics: Arc::clone(metrics),
        })
    }

    /// Runs until it is dropped. `rows_processed` is notified when more rows may have become
    /// processed.
    pub async fn run(self, rows_processed: Arc<Notify>) {
        let mut connection = self.connector.session("marks");
        loop {
            if let Err(failure) = self.mark_until_idle(&mut connection, &rows_processed).await {
                debug!(%failure, "status column updates postponed");
                self.show_in_status(/* table */ None, &failure);
            }
            // A server in smart shutdown would wait for an idle connection.
            connection.close();
            // `sabotage::max_wait` lets tests shorten this wait, and has no effect otherwise.
            drop(
                timeout(RECHECK_INTERVAL.min(sabotage::max_wait()), rows_processed.notified())
                    .await,
            );
        }
    }

    /// Marks rows until none have become processed for [`IDLE_TIMEOUT`].
    async fn mark_until_idle(
        &self,
        connection: &mut RenewedSession,
        rows_processed: &Notify,
    ) -> Result<(), Failure> {
        let (session, mut catalog_generation) = connection.get_with_generation().await?;
        // Only the configured tables are needed, so the list of additional OIDs is empty.
        let mut catalog = Catalog::read(session, &self.source, Vec::new()).await?;
        loop {
            let (session, generation) = connection.get_with_generation().await?;
            // The generation changes with each new connection, which may have reached another
            // server.
            if generation != catalog_generation || catalog.is_stale(session, &self.source).await? {
                catalog = Catalog::read(session, &self.source, Vec::new()).await?;
                catalog_generation = generation;
            }

            let mut relays = StoredState::all(session).await?;
            if self.record_leftovers(session, &catalog, &relays).await? {
                relays = StoredState::all(session).await?;
            }
            // Skip a table until the state records its leftovers.
            for table in markable_tables(&catalog) {
                if let Some(state) = self.own_state(&relays).filter(|it| !it.lacks_leftovers(table))
                {
                    let marked = self.mark_table(session, table, state, &relays).await;
                    self.report_result(table, marked);
                }
            }
            let names: Vec<_> = markable_tables(&catalog).map(|it| it.name.to_string()).collect();
            self.metrics.upkeep_failures.retain_tables(UpkeepJob::Marking, &names);

            if timeout(IDLE_TIMEOUT, rows_processed.notified()).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Finds this relay's state among those of all relays in the database.
    fn own_state<'a>(&self, relays: &'a [StoredState]) -> Option<&'a State> {
        relays.iter().find(|it| it.row.slot == self.claim.slot).and_then(StoredState::current_state)
    }

    /// Records the [`Leftovers`] that the state lacks, and returns whether it wrote the state.
    /// `init` normally records them, but not if it only printed an SQL script, or if the status
    /// column was configured later.
    async fn record_leftovers(
        &self,
        session: &SqlSession,
        catalog: &Catalog,
        relays: &[StoredState],
    ) -> Result<bool, Failure> {
        let Some(state) = self.own_state(relays) else { return Ok(false) };
        let mut found = Vec::new();
        for table in markable_tables(catalog).filter(|table| state.lacks_leftovers(table)) {
            let earlier = state.entry(table.oid).map_or_default(|it| &*it.leftovers);
            match Leftovers::read(session, table, earlier).await {
                Ok(Some(leftovers)) => found.push((table, leftovers)),
                Ok(None) => {}
                Err(failure) => self.report_result(table, Err(failure)),
            }
        }
        if found.is_empty() {
            return Ok(false);
        }

        let record = |state: &mut State| {
            for (table, leftovers) in found {
                state.edit_entry(table.oid, |entry| {
                    // An earlier record is useless if the table has lost the column by which that
                    // record identifies its rows.
                    entry.leftovers.retain(|earlier| earlier.applies_to(table));
                    leftovers.add_to(&mut entry.leftovers);
                });
            }
        };
        amend_state(session, &self.claim.slot, self.claim.epoch, record).await.map(|()| true)
    }

    /// Reports the result of marking a table. Of consecutive failures, only the first is logged as
    /// a warning.
    fn report_result(&self, table: &Table, marked: Result<(), Failure>) {
        let name = &table.name;
        let Err(failure) = marked else {
            self.metrics.upkeep_failures.clear(UpkeepJob::Marking, Some(name.to_string()));
            return;
        };
        let is_first = self.show_in_status(Some(name.to_string()), &failure);
        if is_first {
            let fix = failure.known_fix().unwrap_or("the relay retries");
            warn!(table = %name, %failure, fix, "cannot update the status column of sent rows; delivery continues");
        } else {
            debug!(table = %name, %failure, "still cannot update the status column of sent rows");
        }
    }

    /// Records a failure, and returns whether it is the first since the last success. A lock is no
    /// fault, because a migration can hold one for long.
    fn show_in_status(&self, table: Option<String>, failure: &Failure) -> bool {
        if failure.error_code() == Some(LOCK_NOT_AVAILABLE) {
            return false;
        }
        self.metrics.upkeep_failures.record(UpkeepJob::Marking, table, failure)
    }

    async fn mark_table(
        &self,
        session: &SqlSession,
        table: &Table,
        state: &State,
        relays: &[StoredState],
    ) -> Result<(), Failure> {
        let slot = &self.claim.slot;
        let Some(mark) = StatusColumn::of(table)? else { return Ok(()) };
        // Two relays must not use the same status column for the same rows.
        if let Some(conflict) =
            relays::status_column_conflict(relays, slot, table, table.filter.as_ref(), &mark)
        {
            return Err(conflict);
        }

        // Select the processed rows that certainly belong to this relay. While a column of its row
        // filter has lost its name, no row qualifies, so that another relay's rows are never
        // marked.
        //
        // Leave out the rows of parked events, and the leftovers that the application has reset.
        // `concat` converts the event ID to text, and a NULL to an empty string.
        let is_due = format!(
            "{} AND {} AND NOT {} AND concat({}) NOT IN ({})",
            state.processed_sql(table),
            state.certain_events_sql(table),
            state.reset_rows_sql(table).as_deref().unwrap_or("false"),
            escape_identifier(&table.id_column),
            parked_ids_sql(table, slot)
        );

        loop {
            let began = Instant::now();
            match mark_where(session, &self.claim, table, &mark, &is_due, MAX_ROWS_PER_UPDATE).await
            {
                Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                    return Err(failure.fix(format!(
                        "`{}`",
                        mark_grant_sql(&table.name, &mark.column, &self.user)
                    )));
                }
                // After a full batch, more rows may follow. Sleep as long as it took, to leave half
                // of the time to other clients.
                Ok(MAX_ROWS_PER_UPDATE) => sleep(began.elapsed()).await,
                marked => return marked.map(drop),
            }
        }
    }
}

/// Returns the tables that have the setting `mark`. A table without its ID column is left out,
/// because its rows cannot be identified, and its column hold already reports that.
fn markable_tables(catalog: &Catalog) -> impl Iterator<Item = &Arc<Table>> {
    let tables = catalog.tables.values();
    tables.filter(|table| table.config.mark.is_some() && table.has_column(&table.id_column))
}
