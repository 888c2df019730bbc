//! Stores a session's receipts. If that keeps failing, the relay must still confirm, because only that frees WAL. The writer
//! then discards receipts, and their rows become exempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::discarded::{DiscardedReceipts, entries_named};
use super::write::{current_horizon, insert};
use crate::config::PostgresConfig;
use crate::outbox::Place;
use crate::postgres::client::{RenewedSession, SqlSession};
use crate::postgres::store::parked::{ParkingHolder, StoredIdentity, stored_identities};
use crate::postgres::store::state::{LossCause, ReceiptLoss};
use crate::postgres::store::write::amend;
use crate::primitives::advice::CHECK;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::{Disposition, ReceiptBatch, Receipts};

/// How long a write is retried before receipts are discarded.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
/// Between two attempts while receipts are discarded.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A parked event is removed by one of the next two removals after its receipt: the first may already be queued.
const AFFECTED_REMOVALS: u8 = 2;

/// Since when no write has succeeded. It outlives sessions, so that each new one does not hold the position back again.
#[derive(Clone, Debug, Default)]
pub struct FailingSince(Arc<Mutex<Option<(Timestamp, Instant)>>>);

#[derive(Debug)]
pub struct ReceiptWriter {
    source: PostgresConfig,
    holder: ParkingHolder,
    discarded: DiscardedReceipts,
    failing_since: FailingSince,
    /// While receipts are discarded: the time of the next attempt.
    probe_at: Option<Instant>,
    /// The latest loss, and how many more removals of parked events it can concern.
    recent_loss: Option<(ReceiptLoss, u8)>,
}

impl ReceiptWriter {
    pub fn new(
        source: PostgresConfig,
        holder: ParkingHolder,
        discarded: DiscardedReceipts,
        failing_since: FailingSince,
    ) -> Self {
        Self { source, holder, discarded, failing_since, probe_at: None, recent_loss: None }
    }

    /// Returns the loss if the receipts were discarded.
    pub async fn write(
        &mut self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) -> Option<ReceiptLoss> {
        if self.probe_at.is_none_or(|at| Instant::now() >= at) {
            let result = self.insert_with_retries(session, batches).await;
            match (&result, self.probe_at) {
                (Ok(()), Some(_)) => info!("receipts are stored again"),
                (Err(failure), None) => {
                    warn!(%failure, fix = format!("`{CHECK}`"), "cannot store receipts; delivery continues, and these rows are exempt from the audit");
                }
                _ => {}
            }
            let probe_at = Instant::now() + PROBE_INTERVAL.min(sabotage::max_wait());
            self.probe_at = result.is_err().then_some(probe_at);
        }
        let (since, _) = (*self.failing_since.0.lock())?;
        let loss = ReceiptLoss { cause: LossCause::WriteFailure, since, until: Timestamp::now() };
        self.discarded.add(loss, batches);
        self.recent_loss = Some((loss, AFFECTED_REMOVALS));
        Some(loss)
    }

    /// An operator may delete the stored rows of skipped events, so these get receipts too.
    pub async fn write_skipped(
        &mut self,
        session: &mut RenewedSession,
        places: &[Place],
        disposition: &Disposition,
    ) -> Result<(), Failure> {
        let mut receipts = Receipts::default();
        let now = Timestamp::now();
        for StoredIdentity { table, key, created, .. } in
            self.identities(session.get().await?, places).await?
        {
            receipts.add_key((&table.schema, &table.table), key, created, disposition, now);
        }
        match self.write(session, receipts.batches()).await {
            Some(loss) => self.exempt_parked(session.get().await?, loss, places).await,
            None => Ok(()),
        }
    }

    /// A parked row stands in for its event's receipt. If that may have been discarded, an exemption must replace the row.
    pub async fn before_removal(
        &self,
        session: &SqlSession,
        places: &[Place],
    ) -> Result<(), Failure> {
        match self.recent_loss {
            Some((loss, _)) => self.exempt_parked(session, loss, places).await,
            None => Ok(()),
        }
    }

    pub fn after_removal(&mut self) {
        self.recent_loss =
            self.recent_loss.filter(|(_, left)| *left > 1).map(|(loss, left)| (loss, left - 1));
    }

    async fn insert_with_retries(
        &self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) -> Result<(), Failure> {
        let relay = self.source.sharding.set.as_deref().unwrap_or_default();
        let mut attempts = 0;
        loop {
            let Err(failure) = async { insert(session.get().await?, relay, batches).await }.await
            else {
                *self.failing_since.0.lock() = None;
                return Ok(());
            };
            session.renew_soon();
            let (_, since) =
                *self.failing_since.0.lock().get_or_insert((Timestamp::now(), Instant::now()));
            if since.elapsed() >= RETRY_PERIOD.min(sabotage::max_wait()) {
                return Err(failure);
            }
            // The first failure is usually a lost connection, which the session reports.
            if attempts == 2 {
                warn!(%failure, fix = format!("`{CHECK}`"), "retrying a write of receipts; the position waits for up to 60 s");
            }
            sleep(BACKOFF.after(attempts)).await;
            attempts += 1;
        }
    }

    async fn exempt_parked(
        &self,
        session: &SqlSession,
        loss: ReceiptLoss,
        places: &[Place],
    ) -> Result<(), Failure> {
        let mut tables: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for event in self.identities(session, places).await? {
            // A row without a creation time needs no receipt.
            if let Some(time) = event.created {
                tables.entry(event.table).or_default().push(time);
            }
        }
        if tables.is_empty() {
            return Ok(());
        }
        let now = current_horizon(session).await?;
        amend(session, &self.holder.slot, self.holder.epoch, |state| {
            for (name, times) in &tables {
                for oid in entries_named(state, name) {
                    state.exempt_parked(oid, loss, now, times);
                }
            }
        })
        .await
    }

    async fn identities(
        &self,
        session: &SqlSession,
        places: &[Place],
    ) -> Result<Vec<StoredIdentity>, Failure> {
        let slots = std::slice::from_ref(&self.holder.slot);
        stored_identities(session, slots, Some(places), |it| {
            self.source.kind(&it.schema, &it.table)
        })
        .await
    }
}
