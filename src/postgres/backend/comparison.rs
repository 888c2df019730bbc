//! Removes the parked copies of rows that are about to be read from their tables, before the core loads its queues.
//!
//! If that fails for a table, the session neither reads it nor retries its parked events: either could overtake the other.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::config::{Config, PostgresConfig, SourceMode};
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::poll::is_of_table;
use crate::postgres::store::parked::{CopyFilter, ParkingHolder};
use crate::postgres::store::state::{Source, State};
use crate::postgres::store::{Owner, View};
use crate::postgres::table::page::CHANGED;
use crate::postgres::table::{Catalog, Table};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

const RETRY: Pauses = Pauses { first: Duration::from_millis(500), longest: Duration::from_secs(4) };

/// The tables that could not be compared with their parked events. A task probes them until this is dropped.
#[derive(Debug, Default)]
pub struct UncomparedTables {
    pub(super) failures: HashMap<TableName, Failure>,
    /// By OID, the copies that stay. They are read now, because the core may deliver some before the backfill starts.
    pub(super) kept_copies: HashMap<u32, CopyFilter>,
    has_recovered: Arc<AtomicBool>,
    probe: JoinSet<()>,
}

impl UncomparedTables {
    pub(super) async fn release_copies(
        session: &SqlSession,
        settings: &Settings,
        config: &Config<PostgresConfig>,
        owner: &Owner,
        catalog: &Catalog,
    ) -> Result<Self, Failure> {
        let (mut this, parked) = (Self::default(), owner.holder.tables_with_queues(session).await?);
        for table in catalog.tables.values().filter(|it| parked.contains(&it.name)) {
            match compare(session, &config.source, &owner.holder, owner.state(), table, false).await
            {
                Err(_) if sabotage::active(Fault::IgnoreFailedComparison) => {}
                Err(failure) if is_of_table(&failure) => {
                    warn!(table = %table.name, %failure, "cannot compare parked events with their table; both wait until it is readable");
                    this.failures.insert(table.name.clone(), failure);
                }
                compared => this.kept_copies.extend(compared?.map(|it| (table.oid, it))),
            }
        }
        if !this.failures.is_empty() {
            this.start_probe(settings.clone(), config.clone(), owner.holder.clone());
        }
        Ok(this)
    }

    /// Whether a new session could compare one of the tables.
    pub(super) fn has_recovered(&self) -> bool {
        self.has_recovered.load(Ordering::Relaxed)
    }

    fn start_probe(
        &mut self,
        settings: Settings,
        config: Config<PostgresConfig>,
        holder: ParkingHolder,
    ) {
        let names = Vec::from_iter(self.failures.keys().cloned());
        let has_recovered = Arc::clone(&self.has_recovered);
        self.probe.spawn(async move {
            let mut took = Duration::ZERO;
            for attempt in 0..u32::MAX {
                sleep(RETRY.after(attempt) + took).await;
                let began = Instant::now();
                if can_compare_any(&settings, &config, &holder, &names).await.unwrap_or(false) {
                    return has_recovered.store(true, Ordering::Relaxed);
                }
                took = began.elapsed();
            }
        });
    }
}

async fn can_compare_any(
    settings: &Settings,
    config: &Config<PostgresConfig>,
    holder: &ParkingHolder,
    names: &[TableName],
) -> Result<bool, Failure> {
    let session = connect(settings, &format!("pgoutbox:{} parking", config.name)).await?;
    let View { state, catalog, .. } = View::require(&session, &config.source).await?;
    for name in names {
        let Some(table) = catalog.tables.values().find(|it| it.name == *name) else {
            return Ok(true);
        };
        if compare(&session, &config.source, holder, &state, table, true).await.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the copies that stay, if the tables replace a slot.
async fn compare(
    session: &SqlSession,
    source: &PostgresConfig,
    holder: &ParkingHolder,
    state: &State,
    table: &Table,
    is_dry: bool,
) -> Result<Option<CopyFilter>, Failure> {
    let will_be_read = match (state.checkpoint.source, table.transaction_columns()) {
        // The slot may have passed parked rows that came after the backfill was measured.
        (Source::Slot, _) if state.backfills(source, table) => {
            state.target(source, table).map_or("true".to_owned(), |target| target.rows(table))
        }
        _ if state.backfills(source, table) => "true".to_owned(),
        (Source::Tables, _) if state.mark(table).is_some() => "true".to_owned(),
        (Source::Tables, Some((xid, _))) => {
            format!("pg_visible_in_snapshot({xid}, pg_current_snapshot())")
        }
        _ => return Ok(None),
    };
    table.check_shape().map_err(|failure| failure.code(CHANGED))?;
    let repeated_from = match state.checkpoint.source {
        Source::Slot => state.checkpoint.position,
        Source::Tables => Lsn::new(u64::MAX),
    };
    // A status column that is about to be adopted may say that the row was sent.
    let adopted = table.polling_mark().ok().flatten().filter(|_| source.mode == SourceMode::Table);
    let is_unsent = adopted.map_or("true".to_owned(), |mark| mark.is_unsent());
    let condition = format!("{} AND {will_be_read} AND {is_unsent}", state.pending(table));
    let kept_before = state.keeps_parked_before(source, table);
    holder.release_copies(session, table, &condition, repeated_from, kept_before, is_dry).await?;
    match kept_before {
        Some(_) => {
            holder.copies(session, source, table, state.pending(table).as_str()).await.map(Some)
        }
        None => Ok(None),
    }
}
