//! Runs the background task in which a relay audits its tables and deletes expired receipts.
//!
//! The task closes its connection between two audit runs. If a run fails, the next one tries
//! again.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{Connector, Settings, SqlSession};
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_postgres_store::receipts::current_receipt_horizon;
use pgoutbox_postgres_store::receipts::schema::ReceiptAccess;
use pgoutbox_postgres_store::{StoredState, amend_state};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use pgoutbox_primitives::sabotage;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Audit;
use super::automatic_resend::AutomaticResend;
use super::run::{AuditRuns, RUN_INTERVAL};

const FIRST_RUN_DELAY: Duration = Duration::from_secs(60);

/// The handle of the audit task. Dropping it aborts the task.
#[derive(Debug)]
pub struct Auditor {
    _task: JoinSet<()>,
}

impl Auditor {
    /// Spawns the task, which skips its runs unless this process ran the relay's latest session.
    pub fn start(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        latest_session: LatestSession,
    ) -> Self {
        let source = config.source.clone();
        let session = Connector::new(config, settings).session("audit");
        let mut runs = AuditRuns::new(Audit::new(session, &source), AutomaticResend::new(config));
        let mut task = JoinSet::new();
        task.spawn(async move {
            // Skip a relay with a temporary slot, because it has no stored state to audit. A
            // polling relay is audited, because it uses the setting `slot` to name its stored
            // state.
            let Some(slot) = &source.slot else { return };
            let mut delay = FIRST_RUN_DELAY;
            loop {
                sleep(delay.min(sabotage::max_wait())).await;
                // An instance that has never had a session needs no connection to know that.
                if latest_session.epoch().is_none() {
                    continue;
                }
                if let Err(failure) = run_once(&mut runs, &source, slot, &latest_session).await {
                    debug!(%failure, "audit postponed");
                }
                runs.audit.session.close();
                delay = RUN_INTERVAL;
            }
        });
        Self { _task: task }
    }
}

/// Audits once, if the receipt tables exist and are writable. It does so even if receipts are
/// turned off, because the existing ones must still expire.
async fn run_once(
    runs: &mut AuditRuns,
    source: &PostgresConfig,
    slot: &str,
    latest_session: &LatestSession,
) -> Result<(), Failure> {
    let session = runs.audit.session.get().await?;
    if !latest_session.is_current(session).await? {
        return Ok(());
    }
    // With `None` as the role, this checks the session's own privileges.
    if ReceiptAccess::read(session, None).await? != ReceiptAccess::Ready {
        return Ok(());
    }
    set_missing_horizons(session, source, slot).await?;

    // The first shard audits on behalf of the whole set.
    if source.sharding.own_shard.index != 0 {
        return Ok(());
    }
    Box::pin(runs.run(latest_session)).await
}

/// Sets the receipt horizon to the current time for each table that lacks one, if the relay stores
/// receipts. A table loses its receipt horizon when its row filter or its columns change.
async fn set_missing_horizons(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
) -> Result<(), Failure> {
    let Some(stored) = StoredState::read(session, slot).await? else { return Ok(()) };
    // `current_state` is `None` if the state was last written in an older format.
    let Some(state_as_read) = stored.current_state().filter(|it| it.registry.receipts.is_some())
    else {
        return Ok(());
    };
    let extra_table_oids = Vec::new();
    let catalog = Catalog::read(session, source, extra_table_oids).await?;
    if !catalog.tables.values().any(|table| state_as_read.lacks_receipt_horizon(table)) {
        return Ok(());
    }

    let now = current_receipt_horizon(session).await?;
    // The write does not interrupt the running session, and fails if another session has taken over
    // since the state was read.
    amend_state(session, slot, stored.row.epoch, |state| {
        // If the registry of tables differs from the one read above, a table may have changed after
        // `now`, and `now` would be too early a horizon. Nothing is set then, and the next run
        // tries again with a later time.
        if state.registry == state_as_read.registry {
            state.set_missing_receipt_horizons(now, &catalog);
        }
    })
    .await
}
