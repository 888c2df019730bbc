//! Manages receipts across the backend's sessions. It stores those that a failed session left
//! behind, decides whether the next session writes receipts, and records in the stored state which
//! rows need one.
//!
//! In that state, `registry.receipts` is the period in which the relay has stored receipts, or
//! `None` while no row needs a receipt.

use pgoutbox_config::{Config, Origin, PostgresConfig, SinkConfig};
use pgoutbox_postgres_client::{self as client, Settings, SqlSession, functions};
use pgoutbox_postgres_state::{LossCause, ReceiptLoss, Source};
use pgoutbox_postgres_store::receipts::schema::{self, ReceiptAccess};
use pgoutbox_postgres_store::receipts::{
    self, CopiedRows, DiscardedReceipts, FailingSince, OffsetScan, ReceiptWriter,
};
use pgoutbox_postgres_store::{RelayView, StateOwner};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptBatch;

#[derive(Debug, Default)]
pub(super) struct SessionReceipts {
    /// The receipts that a failed session had not stored, although it had settled their events.
    pub(super) unrecorded: Vec<ReceiptBatch>,
    /// Tracks the receipts that could not be stored, so that their rows become exempt from the
    /// audit.
    pub(super) discarded: DiscardedReceipts,
    /// Passes the rows that may have moved between partitions from the reader to the writer.
    pub(super) copied_rows: CopiedRows,
    /// Since when writing receipts has been failing, if it is.
    failing_since: FailingSince,
    /// Whether the session that is starting writes receipts. `prepare` sets this.
    is_enabled: bool,
}

impl SessionReceipts {
    /// Stores the receipts that a failed session left behind, or exempts their rows if the insert
    /// fails. Call this before the next session, which may start after these events and would then
    /// never write their receipts.
    pub(super) async fn store_unrecorded(
        &mut self,
        settings: &Settings,
        source: &PostgresConfig,
    ) -> Result<(), Failure> {
        if self.unrecorded.is_empty() {
            return Ok(());
        }
        // The text is the connection's `application_name`, as for the backend's other queries
        // between sessions.
        let session = client::connect(settings, "pgoutbox check").await?;
        // All shards of a set store their receipts under the set's name, so that name identifies
        // the relay in the receipt tables.
        let relay = source.sharding.set_name.as_deref().unwrap_or_default();
        if let Err(failure) = receipts::insert(&session, relay, &self.unrecorded).await {
            warn!(%failure, "cannot store the receipts of the previous session; their rows are exempt from the audit");
            self.discarded
                .add(ReceiptLoss::at(LossCause::WriteFailure, Timestamp::now()), &self.unrecorded);
        }
        self.unrecorded.clear();
        Ok(())
    }

    /// Decides whether the new session writes receipts, and sets or clears the receipt horizon in
    /// `view` to match. The caller then stores that state.
    pub(super) async fn prepare(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        view: &mut RelayView,
    ) -> Result<(), Failure> {
        let RelayView { state, catalog, .. } = view;
        // Receipts are written if the configuration asks for them, and the receipt tables exist and
        // are writable. Passing no role checks the privileges of the connected one.
        let role = None;
        self.is_enabled = schema::is_wanted(source)
            && match ReceiptAccess::read(session, role).await? {
                ReceiptAccess::Ready => true,
                ReceiptAccess::Missing => false,
                // If receipts were in use before the privilege was revoked, they stay enabled, and
                // their writes fail. Disabling them would clear the receipt
                // horizon, and the audit would no longer check the rows that were processed so far.
                ReceiptAccess::Denied | ReceiptAccess::ReadOnly => {
                    state.registry.receipts.is_some()
                }
            };

        // With an origin filter, the slot omits rows that were replicated from elsewhere. The audit
        // cannot tell these from missed rows, so no row is then required to have a receipt.
        let is_audited = self.is_enabled && source.origin == Origin::Any;
        if !is_audited {
            state.expect_no_receipts();
            return Ok(());
        }

        let old_horizon = state.registry.receipts.map(|period| period.horizon);
        // A new timeline reveals a failover, after which the slot may have passed events whose
        // receipts were lost.
        let timeline = match state.checkpoint.source {
            Source::Slot => Some(functions::timeline(session).await?),
            Source::Tables => None,
        };
        let now = receipts::current_receipt_horizon(session).await?;
        // If no row has needed a receipt so far, the rows from `now` on need one. After a
        // failover, this call also exempts the rows whose receipts may be lost.
        state.expect_receipts(now, timeline, catalog);

        let new_horizon = state.registry.receipts.map(|period| period.horizon);
        if old_horizon != new_horizon {
            info!(horizon = %now.time, "recording delivery receipts for new rows");
        }
        Ok(())
    }

    /// Prepares the new session's scan for the latest Kafka records. Returns `None` without a Kafka
    /// sink, and if the session writes no receipts, because any stored ones are then outdated.
    pub(super) async fn offset_scan(
        &self,
        session: &SqlSession,
        config: &Config<PostgresConfig>,
    ) -> Result<Option<OffsetScan>, Failure> {
        let has_kafka = config.sinks.iter().any(|(_, sink)| matches!(sink, SinkConfig::Kafka(_)));
        if !self.is_enabled || !has_kafka {
            return Ok(None);
        }
        let relay = config.source.sharding.set_name.as_deref().unwrap_or_default();
        OffsetScan::new(session, relay).await.map(Some)
    }

    /// Creates the new session's receipt writer, or returns `None` if it writes none. Call this
    /// once the prepared state is stored.
    pub(super) fn writer(
        &self,
        source: &PostgresConfig,
        owner: &StateOwner,
    ) -> Option<ReceiptWriter> {
        self.is_enabled.then(|| {
            ReceiptWriter::new(
                source.clone(),
                owner.claim.clone(),
                self.discarded.clone(),
                self.failing_since.clone(),
                self.copied_rows.clone(),
            )
        })
    }
}
