//! Carries receipts from one session to the next, and tells the stored state which rows need one.

use tracing::{info, warn};

use crate::config::{Origin, PostgresConfig};
use crate::postgres::client::{self, Settings, SqlSession, functions};
use crate::postgres::store::receipts::schema::{self, ReceiptAccess};
use crate::postgres::store::receipts::{self, DiscardedReceipts, FailingSince, ReceiptWriter};
use crate::postgres::store::state::{LossCause, ReceiptLoss, Source};
use crate::postgres::store::{Owner, View};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptBatch;

#[derive(Debug, Default)]
pub(super) struct SessionReceipts {
    /// What a lost session had settled but not stored.
    pub(super) unrecorded: Vec<ReceiptBatch>,
    pub(super) discarded: DiscardedReceipts,
    failing_since: FailingSince,
    /// For the session that is starting.
    is_enabled: bool,
}

impl SessionReceipts {
    /// Must precede the next session, which starts after these events.
    pub(super) async fn store_unrecorded(
        &mut self,
        settings: &Settings,
        source: &PostgresConfig,
    ) -> Result<(), Failure> {
        if self.unrecorded.is_empty() {
            return Ok(());
        }
        let session = client::connect(settings, "pgoutbox check").await?;
        let relay = source.sharding.set.as_deref().unwrap_or_default();
        if let Err(failure) = receipts::insert(&session, relay, &self.unrecorded).await {
            warn!(%failure, "cannot store the receipts of the previous session; their rows are exempt from the audit");
            self.discarded
                .add(ReceiptLoss::at(LossCause::WriteFailure, Timestamp::now()), &self.unrecorded);
        }
        self.unrecorded.clear();
        Ok(())
    }

    /// Prepares the state that a new session is about to write.
    pub(super) async fn prepare(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        view: &mut View,
    ) -> Result<(), Failure> {
        let View { state, catalog, .. } = view;
        self.is_enabled = schema::is_wanted(source)
            && match ReceiptAccess::read(session, None).await? {
                ReceiptAccess::Ready => true,
                ReceiptAccess::Missing => false,
                // A revoked privilege is a failure to store receipts, which leaves earlier rows protected.
                ReceiptAccess::Denied | ReceiptAccess::ReadOnly => {
                    state.registry.receipts.is_some()
                }
            };
        // The slot omits replicated rows, and nothing in the table tells which they are.
        let is_audited = self.is_enabled && source.origin == Origin::Any;
        let before = state.registry.receipts;
        if !is_audited {
            state.expect_no_receipts();
        }
        if is_audited {
            let timeline = match state.checkpoint.source {
                Source::Slot => Some(functions::timeline(session).await?),
                Source::Tables => None,
            };
            let now = receipts::current_horizon(session).await?;
            state.expect_receipts(now, timeline, catalog);
            if before.map(|it| it.horizon) != state.registry.receipts.map(|it| it.horizon) {
                info!(horizon = %now.time, "rows need a receipt from now on");
            }
        }
        Ok(())
    }

    /// The writer of the session that has stored the prepared state.
    pub(super) fn writer(&self, source: &PostgresConfig, owner: &Owner) -> Option<ReceiptWriter> {
        self.is_enabled.then(|| {
            ReceiptWriter::new(
                source.clone(),
                owner.holder.clone(),
                self.discarded.clone(),
                self.failing_since.clone(),
            )
        })
    }
}
