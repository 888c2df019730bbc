//! Compares parked events with their tables at the start of a session, before the core loads its
//! parked queues.
//!
//! A *copy* is a parked event whose row is about to be read from its table. Copies are removed,
//! because an earlier row of the same key would otherwise queue behind them. After a slot was
//! lost, some copies are kept to preserve their commit order, and the backfill omits their rows
//! instead. The copies of a held table become *fallbacks*: they stay stored outside their queues
//! until their rows have been sent.
//!
//! If the comparison fails for a table, the session neither reads the table nor retries its parked
//! events. It does not know whether a key's rows or its parked events are older, so sending either
//! could break the key's order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_source::poll::is_table_specific;
use pgoutbox_postgres_state::{Source, State};
use pgoutbox_postgres_store::parked::{CopyFilter, CopyRemoval, EpochClaim};
use pgoutbox_postgres_store::{RelayView, StateOwner};
use pgoutbox_postgres_table::page::CHANGED;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const RECHECK_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(500), longest: Duration::from_secs(4) };

/// The tables that could not be compared with their parked events. A background task
/// repeats the comparisons until one succeeds or this value is dropped.
#[derive(Debug, Default)]
pub struct UncomparedTables {
    pub(super) failures: HashMap<TableName, Failure>,
    /// For each table OID, a filter that recognizes the rows whose copies stay parked, so that the
    /// backfill can omit them. The filters are built during the comparison, because the core
    /// may deliver and remove some copies before the backfill starts.
    pub(super) kept_copies: HashMap<u32, CopyFilter>,
    /// The probing task sets this once one of the tables can be compared.
    has_recovered: Arc<AtomicBool>,
    recheck: JoinSet<()>,
}

impl UncomparedTables {
    /// Removes the parked events whose rows will be read again, and returns the tables for which
    /// that failed.
    pub(super) async fn remove_parked_copies(
        session: &SqlSession,
        settings: &Settings,
        config: &Config<PostgresConfig>,
        owner: &StateOwner,
        catalog: &Catalog,
    ) -> Result<Self, Failure> {
        let mut uncompared = Self::default();
        let tables_with_parked_events = owner.claim.tables_with_queues(session).await?;
        if !tables_with_parked_events.is_empty() {
            // Another instance locks the relay's row in `pgoutbox.relay` while it tries to take
            // over. Wait for that lock here: a comparison has a short lock timeout, and its
            // failure would be mistaken for a problem with the outbox table.
            owner.claim.wait_for_unlocked_row(session).await?;
        }

        let is_dry_run = false;
        for table in
            catalog.tables.values().filter(|it| tables_with_parked_events.contains(&it.name))
        {
            match remove_copies_of_table(
                session,
                &config.source,
                &owner.claim,
                owner.state(),
                catalog,
                table,
                is_dry_run,
            )
            .await
            {
                // This sabotage lets the session read the table anyway, although its copies are
                // still parked.
                Err(_) if sabotage::active(Fault::IgnoreFailedComparison) => {}
                // Only this table is affected, so the session can start without it.
                Err(failure) if is_table_specific(&failure) => {
                    warn!(table = %table.name, %failure, "cannot compare parked events with their table; both wait until it is readable");
                    uncompared.failures.insert(table.name.clone(), failure);
                }
                Err(failure) => return Err(failure),
                Ok(Some(copies)) => {
                    uncompared.kept_copies.insert(table.oid, copies);
                }
                Ok(None) => {}
            }
        }

        if !uncompared.failures.is_empty() {
            uncompared.start_recheck(settings.clone(), config.clone(), owner.claim.clone());
        }
        Ok(uncompared)
    }

    /// Whether a new session could compare one of the tables.
    pub(super) fn has_recovered(&self) -> bool {
        self.has_recovered.load(Ordering::Relaxed)
    }

    /// Spawns the task that repeats the failed comparisons as dry runs, and sets `has_recovered`
    /// once one succeeds.
    fn start_recheck(
        &mut self,
        settings: Settings,
        config: Config<PostgresConfig>,
        claim: EpochClaim,
    ) {
        let names = Vec::from_iter(self.failures.keys().cloned());
        let has_recovered = Arc::clone(&self.has_recovered);
        self.recheck.spawn(async move {
            let mut last_recheck_duration = Duration::ZERO;
            for attempt in 0..u32::MAX {
                // A slow recheck lengthens the wait, which limits the load on the server.
                sleep(RECHECK_BACKOFF.jittered_delay(attempt) + last_recheck_duration).await;
                let began = Instant::now();
                if can_compare_any(&settings, &config, &claim, &names).await.unwrap_or(false) {
                    has_recovered.store(true, Ordering::Relaxed);
                    return;
                }
                last_recheck_duration = began.elapsed();
            }
        });
    }
}

/// Deletes the fallbacks whose rows an earlier session has sent. This must precede the rerouting,
/// which returns all others to their queues.
pub(super) async fn delete_sent_fallbacks(
    session: &SqlSession,
    owner: &StateOwner,
    catalog: &Catalog,
) -> Result<(), Failure> {
    let state = owner.state();
    let names = owner.claim.tables_with_fallbacks(session).await?;
    for table in catalog.tables.values().filter(|it| names.contains(&it.name)) {
        // A completed backfill has sent even the rows that an update has since made look new.
        // No backfill sends a row that an update has taken out of the row filter.
        let is_selected = state.selected_sql(table);
        let was_sent = match state.pin_of(table.oid) {
            None => is_selected.to_string(),
            Some(_) => format!("{is_selected} AND {} IS NOT TRUE", state.pending_sql(table)),
        };
        owner.claim.wait_for_unlocked_row(session).await?;
        match owner.claim.delete_sent_fallbacks(session, table, &was_sent).await {
            Err(failure) if is_table_specific(&failure) => {
                warn!(table = %table.name, %failure, "cannot find out which parked events the backfill has sent; they may be repeated");
            }
            result => result?,
        }
    }
    Ok(())
}

/// Returns whether any of the tables `names` can be compared now, or is gone and so needs no
/// comparison.
async fn can_compare_any(
    settings: &Settings,
    config: &Config<PostgresConfig>,
    claim: &EpochClaim,
    names: &[TableName],
) -> Result<bool, Failure> {
    let session = connect(settings, &format!("pgoutbox:{} parking", config.name)).await?;
    let RelayView { state, catalog, .. } = RelayView::require(&session, &config.source).await?;
    for name in names {
        let Some(table) = catalog.tables.values().find(|it| it.name == *name) else {
            return Ok(true);
        };
        let is_dry_run = true;
        if remove_copies_of_table(
            &session,
            &config.source,
            claim,
            &state,
            &catalog,
            table,
            is_dry_run,
        )
        .await
        .is_ok()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the copies of one table's rows. A dry run fails for the same reasons, but removes
/// nothing.
///
/// If copies are kept after a lost slot, this returns a filter that recognizes them.
async fn remove_copies_of_table(
    session: &SqlSession,
    source: &PostgresConfig,
    claim: &EpochClaim,
    state: &State,
    catalog: &Catalog,
    table: &Table,
    is_dry_run: bool,
) -> Result<Option<CopyFilter>, Failure> {
    // The events of a held table cannot be delivered in this session, so they overtake no row.
    if catalog.held.contains(&table.oid) {
        return Ok(None);
    }
    let plan = state.plan_for(source, catalog, table);
    // This SQL condition selects those unprocessed rows that are certain to be read from the table.
    // It depends on whether the relay reads from the slot or from the tables, and on whether
    // this table has the transaction ID and order columns for polling.
    let will_be_read = match (state.checkpoint.source, table.xid_and_order_sql()) {
        // While the slot is in use, a backfill reads only its *target*: the rows that its survey
        // has measured. The events of later rows must stay parked, because the slot may
        // have passed them already, and nothing would read them again.
        (Source::Slot, _) if plan.will_backfill() => {
            plan.backfill_extent().map_or("true".to_owned(), |extent| extent.rows_sql(table))
        }
        _ if plan.will_backfill() => "true".to_owned(),
        // Polling by a status column reads every unprocessed row.
        (Source::Tables, _) if state.polled_status_column(table).is_some() => "true".to_owned(),
        // Polling by transaction ID reads the rows whose transactions its snapshot sees.
        (Source::Tables, Some((xid, _order_column))) => {
            format!("pg_visible_in_snapshot({xid}, pg_current_snapshot())")
        }
        _ => return Ok(None),
    };
    // Fail if events cannot be built from the table's columns. `CHANGED` is the error code for an
    // altered table, and `is_table_specific` accepts only a failure that has a code.
    table.check_shape().map_err(|failure| failure.code(CHANGED))?;

    // A copy can be removed only if its key's later parked events will be read again too.
    // Otherwise they would overtake it. `repeated_from` is the position from which the slot streams
    // events again. Without a slot nothing is streamed again, which the highest LSN expresses.
    let repeated_from = match state.checkpoint.source {
        Source::Slot => state.checkpoint.position,
        Source::Tables => Lsn::new(u64::MAX),
    };

    // The poller may be about to switch to a status column that the stored state does not know yet.
    // It would then skip the rows that are already marked in that column, so their events must
    // stay parked.
    let status_column = table.polling_status_column().ok().flatten();
    let is_unmarked = match status_column {
        Some(column) if source.mode == SourceMode::Table => column.is_unmarked_sql(),
        _ => "true".to_owned(),
    };
    // `pending_sql` selects the unprocessed rows, except those that an interrupted read has already
    // settled.
    let condition = format!("{} AND {will_be_read} AND {is_unmarked}", state.pending_sql(table));

    // During the backfill after a lost slot, the copies before this LSN are kept.
    let kept_before = state.parked_kept_before(source, table.oid, &plan);
    let removal = if is_dry_run {
        CopyRemoval::DryRun
    } else if state.has_hold(source, table.oid) {
        // The slot has passed these events, and the application may delete their rows at any time.
        CopyRemoval::KeepAsFallback
    } else {
        CopyRemoval::Delete
    };
    claim.remove_copies(session, table, &condition, repeated_from, kept_before, removal).await?;
    match kept_before {
        Some(_) => claim
            .find_copies(session, source, table, state.pending_sql(table).as_str())
            .await
            .map(Some),
        None => Ok(None),
    }
}
