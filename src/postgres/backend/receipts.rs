//! Carries receipts from one session to the next, and tells the stored state which rows need one.

use tracing::{info, warn};

use crate::config::{Origin, PostgresConfig};
use crate::postgres::client::{self, Settings, SqlSession, functions};
use crate::postgres::store::receipts::{self, MissingReceipts, ReceiptWriter, schema};
use crate::postgres::store::state::Source;
use crate::postgres::store::{Owner, View};
use crate::primitives::failure::Failure;
use crate::relay::receipt::ReceiptBatch;

#[derive(Debug, Default)]
pub(super) struct SessionReceipts {
    /// What a lost session had settled but not stored.
    pub(super) unrecorded: Vec<ReceiptBatch>,
    missing: MissingReceipts,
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
            warn!(%failure, "cannot store the receipts of the previous session; earlier rows need none");
            self.missing.set(true);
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
        self.is_enabled = schema::is_enabled(session, source, None).await?;
        // The slot omits replicated rows, and nothing in the table tells which they are.
        let is_audited = self.is_enabled && source.origin == Origin::Any;
        let before = state.registry.receipts;
        if self.missing.get() || !is_audited {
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
        self.missing.set(false);
        let (holder, period) = (owner.holder.clone(), owner.state().registry.receipts);
        self.is_enabled
            .then(|| ReceiptWriter::new(source.clone(), holder, period, self.missing.clone()))
    }
}
