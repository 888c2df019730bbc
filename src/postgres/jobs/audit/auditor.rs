//! The task in which a relay audits its tables and expires its receipts.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::Audit;
use super::round::{AuditRounds, INTERVAL};
use crate::config::{Config, PostgresConfig};
use crate::postgres::client::{Connector, Settings, SqlSession};
use crate::postgres::store::receipts::current_horizon;
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::{Stored, amend};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;

/// Before the first round.
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// Ends the task when it is dropped.
#[derive(Debug)]
pub struct Auditor {
    _task: JoinSet<()>,
}

impl Auditor {
    pub fn start(
        config: &Config<PostgresConfig>,
        settings: &Settings,
        stands_by: impl Fn() -> bool + Send + 'static,
    ) -> Self {
        let source = config.source.clone();
        let session = Connector::new(config, settings).session("audit");
        let mut rounds = AuditRounds::new(Audit::new(session, &source));
        let mut task = JoinSet::new();
        task.spawn(async move {
            let Some(slot) = &source.slot else { return };
            let mut pause = FIRST_PAUSE;
            loop {
                sleep(pause.min(sabotage::max_wait())).await;
                if stands_by() {
                    continue;
                }
                if let Err(failure) = round(&mut rounds, &source, slot).await {
                    debug!(%failure, "audit postponed");
                }
                rounds.audit.session.close();
                pause = INTERVAL;
            }
        });
        Self { _task: task }
    }
}

/// Receipts also expire after they were turned off.
async fn round(
    rounds: &mut AuditRounds,
    source: &PostgresConfig,
    slot: &str,
) -> Result<(), Failure> {
    let session = rounds.audit.session.get().await?;
    if ReceiptAccess::read(session, None).await? != ReceiptAccess::Ready {
        return Ok(());
    }
    set_missing_horizons(session, source, slot).await?;
    if source.sharding.own.index != 0 {
        return Ok(());
    }
    rounds.run().await
}

/// A table loses its horizon when its row filter or its columns change.
async fn set_missing_horizons(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
) -> Result<(), Failure> {
    let Some(stored) = Stored::read(session, slot).await? else { return Ok(()) };
    let Some(known) = stored.current().filter(|it| it.registry.receipts.is_some()) else {
        return Ok(());
    };
    let catalog = Catalog::read(session, source, Vec::new()).await?;
    if !catalog.tables.values().any(|table| known.lacks_horizon(table)) {
        return Ok(());
    }
    let now = current_horizon(session).await?;
    amend(session, slot, stored.row.epoch, |state| {
        // A later change may concern rows from after `now`.
        if state.registry == known.registry {
            state.set_missing_horizons(now, &catalog);
        }
    })
    .await
}
