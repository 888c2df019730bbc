//! Stores a session's receipts, for the store's worker.
//!
//! A failed write is retried for [`RETRY_PERIOD`], during which the relay does not confirm its
//! events. After that, the relay must confirm anyway, because only that frees WAL. The writer then
//! discards receipts, and tries one write every [`RETRY_INTERVAL`] until one succeeds. Such a
//! period is a *loss*, and its rows become exempt from the audit.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::{RenewedSession, SqlSession};
use pgoutbox_postgres_state::{LossCause, ReceiptLoss};
use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Disposition, ReceiptBatch, Receipts};
use tokio::time::{Instant, sleep};

use super::CopiedRows;
use super::discarded::{DiscardedReceipts, candidate_table_oids};
use super::idle::IdlePeriods;
use super::write::{current_receipt_horizon, insert};
use crate::parked::{EpochClaim, StoredIdentity, stored_identities};
use crate::relay_row::write::amend_state;

/// How long a write is retried before receipts are discarded.
const RETRY_PERIOD: Duration = Duration::from_secs(60);
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
/// The time between two attempts to write while receipts are being discarded.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A *removal* is a store job that deletes a batch of delivered events from `pgoutbox.parked`.
/// After the writer has discarded receipts, it exempts the events of this many removals from the
/// audit.
///
/// A delivered event's receipt is written before its removal. Another removal, without this event,
/// may already be queued at that time. So an event whose receipt was discarded is deleted by either
/// the first or the second removal that follows.
const AFFECTED_REMOVALS: u8 = 2;

/// When writes began to fail, on the wall clock and the monotonic clock, or `None` if the last one
/// succeeded. It outlives sessions, so that each new one does not hold the confirmed position back
/// for another [`RETRY_PERIOD`].
#[derive(Clone, Debug, Default)]
pub struct FailingSince(Arc<Mutex<Option<(Timestamp, Instant)>>>);

#[derive(Debug)]
pub struct ReceiptWriter {
    source: PostgresConfig,
    claim: EpochClaim,
    /// Collects the discarded receipts until the next write of the relay's state exempts their
    /// rows.
    discarded: DiscardedReceipts,
    failing_since: FailingSince,
    copied_rows: CopiedRows,
    /// This is `None` for a shard, because the table's other shards may not have been idle.
    idle_periods: Option<IdlePeriods>,
    /// When to attempt the next write. It is `Some` only while receipts are being discarded.
    retry_at: Option<Instant>,
    /// The latest loss, and how many of its [`AFFECTED_REMOVALS`] are still to come.
    recent_loss: Option<(ReceiptLoss, u8)>,
}

impl ReceiptWriter {
    pub fn new(
        source: PostgresConfig,
        claim: EpochClaim,
        discarded: DiscardedReceipts,
        failing_since: FailingSince,
        copied_rows: CopiedRows,
    ) -> Self {
        let is_only_writer = source.sharding.own_shard.count == 1;
        let idle_periods = is_only_writer.then(|| IdlePeriods::new(Timestamp::now()));
        Self {
            source,
            claim,
            discarded,
            failing_since,
            copied_rows,
            idle_periods,
            retry_at: None,
            recent_loss: None,
        }
    }

    /// Stores `batches` and returns `None`, or discards them and returns the current loss.
    #[boxed]
    pub async fn write(
        &mut self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) -> Option<ReceiptLoss> {
        if self.retry_at.is_none_or(|at| Instant::now() >= at) {
            // A copy is listed before its receipt lets the relay confirm it, so that a crash cannot
            // lose it.
            let relay = self.source.sharding.set_name.as_deref().unwrap_or_default();
            Box::pin(self.copied_rows.store(session, relay)).await;

            let covering = match &mut self.idle_periods {
                Some(idle_periods) => idle_periods.cover(batches, Timestamp::now()),
                None => Cow::Borrowed(batches),
            };
            let result = self.insert_with_retries(session, &covering).await;
            let was_discarding = self.retry_at.is_some();
            match &result {
                Ok(()) if was_discarding => info!("receipts are stored again"),
                Err(failure) if !was_discarding => {
                    warn!(%failure, fix = format!("`{CHECK}`"), "cannot store receipts; delivery continues, and these rows are exempt from the audit");
                }
                _ => {}
            }
            // `sabotage::max_wait` is unlimited, except in tests that shorten waits.
            let retry_at = Instant::now() + RETRY_INTERVAL.min(sabotage::max_wait());
            self.retry_at = result.is_err().then_some(retry_at);
        }

        // A successful write has cleared `failing_since`, in which case there is no loss.
        let (since, _) = (*self.failing_since.0.lock())?;
        let loss = ReceiptLoss { cause: LossCause::WriteFailure, since, until: Timestamp::now() };
        self.discarded.add(loss, batches);
        self.recent_loss = Some((loss, AFFECTED_REMOVALS));
        Some(loss)
    }

    /// Stores receipts with the outcome `disposition` for the skipped events at `places`. A skipped
    /// event stays in `pgoutbox.parked`, which also satisfies the audit, but it still needs a
    /// receipt because an operator may delete it from that table.
    pub async fn write_skipped(
        &mut self,
        session: &mut RenewedSession,
        places: &[Place],
        disposition: &Disposition,
    ) -> Result<(), Failure> {
        let mut receipts = Receipts::default();
        let now = Timestamp::now();
        let skipped = self.identities(session.get().await?, places).await?;
        for StoredIdentity { table, key, created, .. } in skipped {
            receipts.add_key((&table.schema, &table.table), key, created, disposition, now);
        }
        match self.write(session, receipts.batches()).await {
            Some(loss) => self.exempt_parked(session.get().await?, loss, places).await,
            None => Ok(()),
        }
    }

    /// Exempts the parked events at `places` from the audit if their receipts may have been
    /// discarded. Call it before removing them: until then, the audit accepts their rows in
    /// `pgoutbox.parked` in place of receipts.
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

    /// Counts a removal of parked events, and forgets the recent loss after [`AFFECTED_REMOVALS`]
    /// of them.
    pub fn after_removal(&mut self) {
        self.recent_loss = match self.recent_loss {
            Some((loss, removals_left)) if removals_left > 1 => Some((loss, removals_left - 1)),
            _ => None,
        };
    }

    async fn insert_with_retries(
        &self,
        session: &mut RenewedSession,
        batches: &[ReceiptBatch],
    ) -> Result<(), Failure> {
        // Receipts are stored under the configured slot name, which all shards of a set share.
        let relay = self.source.sharding.set_name.as_deref().unwrap_or_default();
        let mut attempts = 0;
        loop {
            let attempt = async { insert(session.get().await?, relay, batches).await };
            let Err(failure) = attempt.await else {
                *self.failing_since.0.lock() = None;
                return Ok(());
            };

            // The connection itself may be the cause, so have it replaced.
            session.renew_soon();
            let (_, since) =
                *self.failing_since.0.lock().get_or_insert((Timestamp::now(), Instant::now()));
            if since.elapsed() >= RETRY_PERIOD.min(sabotage::max_wait()) {
                return Err(failure);
            }
            // Only the third failure is logged. The first is usually a lost connection, which the
            // SQL session reports itself.
            if attempts == 2 {
                warn!(%failure, fix = format!("`{CHECK}`"), "retrying a write of receipts; the position waits for up to 60 s");
            }
            sleep(BACKOFF.jittered_delay(attempts)).await;
            attempts += 1;
        }
    }

    /// Stores an exemption for the outbox rows of the parked events at `places`, which it
    /// identifies by their creation times.
    async fn exempt_parked(
        &self,
        session: &SqlSession,
        loss: ReceiptLoss,
        places: &[Place],
    ) -> Result<(), Failure> {
        let mut times_by_table: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for event in self.identities(session, places).await? {
            // A row without a creation time needs no receipt.
            if let Some(time) = event.created {
                times_by_table.entry(event.table).or_default().push(time);
            }
        }
        if times_by_table.is_empty() {
            return Ok(());
        }

        // This is the server's current transaction ID and time, which keeps the exemption from
        // covering later rows.
        let horizon = current_receipt_horizon(session).await?;
        // Apply the change to the relay's stored state now, rather than leaving it to the next
        // regular write.
        amend_state(session, &self.claim.slot, self.claim.epoch, |state| {
            for (name, times) in &times_by_table {
                // If the table was renamed, its name no longer identifies it, and every table is a
                // candidate.
                for oid in candidate_table_oids(state, name) {
                    state.exempt_parked(oid, loss, horizon, times);
                }
            }
        })
        .await
    }

    /// Reads the table, receipt key and creation time of the parked events at `places`.
    async fn identities(
        &self,
        session: &SqlSession,
        places: &[Place],
    ) -> Result<Vec<StoredIdentity>, Failure> {
        let slots = std::slice::from_ref(&self.claim.slot);
        let tables = &self.claim.catalog.tables;
        stored_identities(
            session,
            slots,
            Some(places),
            |name| self.source.table_config(&name.schema, &name.table),
            |name| tables.values().map(AsRef::as_ref).find(|table| table.name == *name),
        )
        .await
    }
}
