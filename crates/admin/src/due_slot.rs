//! Creates the slot of a relay that has stored state and is configured to read the WAL, but has no
//! usable slot. `init` and `recover` do this before they succeed, because only a slot preserves the
//! events whose rows the application deletes.
//!
//! A running relay may be creating the same slot. Each step is therefore chosen under the lock of
//! the stored state, and it does not matter who creates the slot.

use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres::preflight::slot_incompatibility;
use pgoutbox_postgres_client::{HasSqlState as _, Settings, SqlSession, SqlState, connect};
use pgoutbox_postgres_replication::slot::{self, CreatedSlot, Holder};
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::{RelayView, StateTransaction, lease, record_slot};
use pgoutbox_primitives::failure::Failure;
use tokio::time::{Instant, sleep};

use super::connection;

/// How often to check whether another backend has released the slot.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The slot that a relay lacks, and the means to create it.
pub(super) struct DueSlot<'a> {
    pub(super) name: &'a str,
    pub(super) source: &'a PostgresConfig,
    /// The administrator's SQL session.
    pub(super) session: &'a SqlSession,
    pub(super) admin: &'a Settings,
    /// The settings of the relay's role, which manages the slot if the administrator may not.
    pub(super) relay: &'a Settings,
    pub(super) application_name: &'a str,
    /// How long to wait for open transactions, or for another backend that holds the slot.
    pub(super) timeout: Duration,
}

enum NextStep {
    Create,
    /// Another backend is creating the slot, or still reads it.
    WaitFor(Holder),
    /// The slot exists, and the relay will read it.
    Done,
}

impl DueSlot<'_> {
    /// Ensures that the relay has a slot. Returns that slot if this call has created it.
    pub(super) async fn ensure(&self) -> Result<Option<CreatedSlot>, Failure> {
        let Self { name, session, timeout, .. } = *self;
        let began = Instant::now();
        let mut created = None;
        loop {
            match self.update_state().await? {
                NextStep::Done => return Ok(created),
                NextStep::Create => {
                    let creator = self.connect_for_slots().await?;
                    // The stored state shows that the slot is this relay's.
                    let record_sql = None;
                    match slot::create(creator, session, name, timeout, record_sql).await {
                        Ok(slot) => created = Some(slot),
                        // The relay or another command was faster.
                        Err(failure) if failure.is(SqlState::DUPLICATE_OBJECT) => {}
                        Err(failure) => return Err(failure),
                    }
                }
                NextStep::WaitFor(holder) if began.elapsed() >= timeout => {
                    let message =
                        format!("slot `{name}` is in use or still being created by {holder}");
                    return Err(Failure::transient(message)
                        .fix("end the open transactions that it waits for, or stop that client"));
                }
                NextStep::WaitFor(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Drops an obsolete slot, or makes a usable one the relay's source. Returns what remains to be
    /// done.
    async fn update_state(&self) -> Result<NextStep, Failure> {
        let Self { name, source, session, relay, .. } = *self;
        let transaction = StateTransaction::begin(session, name).await?;
        let mut view = RelayView::require(session, source).await?;
        if view.state.checkpoint.source == Source::Slot {
            return transaction.commit_without_saving().await.map(|()| NextStep::Done);
        }

        let found = slot::describe(session, name).await?;
        if let Some(found) = &found {
            if let Some(failure) = slot_incompatibility(name, found, &relay.dbname) {
                return Err(failure);
            }
            if let Some(holder) = &found.holder {
                transaction.commit_without_saving().await?;
                return Ok(NextStep::WaitFor(holder.clone()));
            }
        }

        let is_lost = found.as_ref().is_some_and(slot::SlotInfo::is_lost);
        if is_lost || view.state.checkpoint.discards_slot {
            if found.is_some() {
                slot::drop_slot(&self.connect_for_slots().await?, name, "true").await?;
            }
            view.state.checkpoint.owns_slot = true;
            view.state.checkpoint.discards_slot = false;
            // A session that has yet to drop the old slot must not drop the new one instead.
            fence_and_commit(transaction, view).await?;
            return Ok(NextStep::Create);
        }

        let Some(position) = found.and_then(|it| it.confirmed_flush_lsn).map(slot::untagged) else {
            return transaction.commit_without_saving().await.map(|()| NextStep::Create);
        };
        if lease::other_holder(session, name).await?.is_some() {
            // A process is reading the tables, and may still be configured to poll. If its source
            // became the slot now, it would drain and drop that slot. The relay switches to the
            // slot itself once it runs in WAL mode.
            match view.stored.current_state().cloned() {
                Some(mut state) => {
                    state.checkpoint.owns_slot = true;
                    state.checkpoint.awaits_wal_mode = true;
                    transaction.commit(&state).await?;
                }
                None => transaction.commit_without_saving().await?,
            }
            return Ok(NextStep::Done);
        }

        view.state.attach_slot(position);
        // This records the tables' deletions, with which those of a later gap are compared.
        view.state.reconcile(source, &view.catalog);
        record_slot(session, name, position).await?;
        fence_and_commit(transaction, view).await.map(|()| NextStep::Done)
    }

    /// Connects as the administrator, or as the relay's role if only that may manage slots.
    async fn connect_for_slots(&self) -> Result<SqlSession, Failure> {
        let admin = connect(self.admin, self.application_name).await?;
        let relay = connection::open_for_slots(&admin, self.relay, self.application_name).await?;
        Ok(relay.unwrap_or(admin))
    }
}

/// Stores the state of `view` under a new epoch, which ends any running session.
async fn fence_and_commit(
    mut transaction: StateTransaction<'_>,
    mut view: RelayView,
) -> Result<(), Failure> {
    transaction.take_ownership(&mut view.state, &view.catalog).await?;
    transaction.commit(&view.state).await
}
