//! Stores a session's receipts. If that fails, the relay must still confirm, because only that frees WAL. It then stops
//! expecting receipts, and sets a new horizon once they can be stored again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};

use super::write::{current_horizon, insert};
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::store::parked::ParkingHolder;
use crate::postgres::store::session::RenewedSession;
use crate::postgres::store::state::{ReceiptPeriod, State};
use crate::postgres::store::write::amend;
use crate::postgres::table::Catalog;
use crate::primitives::advice::CHECK;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::sabotage;
use crate::relay::receipt::ReceiptBatch;

/// How long a write is retried. Longer than a session takes to notice a lost server, which keeps the receipts.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_millis(250);
/// After a failed write, receipts are discarded for this long.
const SUSPENSION: Duration = Duration::from_secs(60);

/// Set while the stored state expects receipts that this process has discarded. It outlives sessions.
#[derive(Clone, Debug, Default)]
pub struct MissingReceipts(Arc<AtomicBool>);

#[derive(Debug)]
pub struct ReceiptWriter {
    source: PostgresConfig,
    holder: ParkingHolder,
    /// The period at the start of the session; `None` if no row needs a receipt.
    period: Option<ReceiptPeriod>,
    missing: MissingReceipts,
    /// When to try again after a failure.
    resume_at: Option<Instant>,
}

impl MissingReceipts {
    pub fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub fn set(&self, are_missing: bool) {
        self.0.store(are_missing, Ordering::Relaxed);
    }
}

impl ReceiptWriter {
    pub fn new(
        source: PostgresConfig,
        holder: ParkingHolder,
        period: Option<ReceiptPeriod>,
        missing: MissingReceipts,
    ) -> Self {
        Self { source, holder, period, missing, resume_at: None }
    }

    pub(in crate::postgres::store) async fn write(
        &mut self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) {
        if self.resume_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let was_suspended = self.resume_at.is_some();
        let written = match self.insert_with_retries(session, batches).await {
            Ok(()) if was_suspended => async { self.resume(session.get().await?).await }.await,
            written => written,
        };
        let Err(failure) = written else { return };
        session.close();
        if !was_suspended {
            warn!(%failure, fix = format!("`{CHECK}`"), "cannot store receipts; delivery continues, but the audit is suspended");
            self.missing.set(true);
        }
        self.resume_at = Some(Instant::now() + SUSPENSION.min(sabotage::max_wait()));
        if self.missing.get() {
            let suspended = async {
                amend(
                    session.get().await?,
                    &self.holder.slot,
                    self.holder.epoch,
                    State::expect_no_receipts,
                )
                .await
            };
            match timeout_at(Instant::now() + PATIENCE, suspended).await {
                Ok(Ok(())) => self.missing.set(false),
                Ok(Err(_)) | Err(_) => session.close(),
            }
        }
    }

    async fn insert_with_retries(
        &self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) -> Result<(), Failure> {
        let relay = self.source.sharding.set.as_deref().unwrap_or_default();
        let deadline = Instant::now() + PATIENCE.min(sabotage::max_wait());
        loop {
            match async { insert(session.get().await?, relay, batches).await }.await {
                Err(failure)
                    if failure.class() == Class::Transient
                        && Instant::now() < deadline
                        && self.resume_at.is_none() =>
                {
                    debug!(%failure, "cannot store receipts; retrying");
                    session.close();
                    sleep(RETRY).await;
                }
                result => return result,
            }
        }
    }

    async fn resume(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if let Some(period) = self.period {
            let catalog = Catalog::read(session, &self.source, Vec::new()).await?;
            let now = current_horizon(session).await?;
            amend(session, &self.holder.slot, self.holder.epoch, |state| {
                state.expect_no_receipts();
                state.expect_receipts(now, period.timeline, &catalog);
            })
            .await?;
        }
        info!("receipts are stored again; earlier rows need none");
        self.missing.set(false);
        self.resume_at = None;
        Ok(())
    }
}
