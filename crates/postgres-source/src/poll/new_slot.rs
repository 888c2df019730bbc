//! Creates the slot of a relay in WAL mode that has none, as after a switch from polling or an
//! automatic recovery.
//!
//! The poller reads no table until the slot exists, because only a slot preserves the events whose
//! rows the application deletes. The creation waits for every open transaction, so it runs in the
//! background, while the poller renews its lease.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres_client::{SqlSession, connect};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::record_slot;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::lsn::Lsn;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::PollingSetup;
use super::poller::Poller;

/// The relay reports that it is blocked once the creation has taken this long.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(5);
/// How long one attempt waits for open transactions.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of the slot's creation.
#[derive(Debug, Default)]
pub(super) struct NewSlot {
    task: JoinSet<Result<Lsn, Failure>>,
    /// When the creation started, or `None` if it has not.
    started_at: Option<Instant>,
    /// The position at which the slot begins, once it exists.
    position: Option<Lsn>,
}

impl NewSlot {
    /// Returns the failure to report while the creation takes long.
    pub(super) fn delay(&self) -> Option<Failure> {
        let is_slow = self.started_at.is_some_and(|since| since.elapsed() >= BLOCKED_THRESHOLD);
        (is_slow && self.position.is_none()).then(|| {
            Failure::transient("the new slot is not ready yet")
                .fix("wait for the open transactions that the relay's log names, or end them")
        })
    }
}

impl Poller {
    /// Whether the relay is configured to read the WAL, but its state has no slot.
    pub(super) fn lacks_slot(&self) -> bool {
        self.polling.source.mode == SourceMode::Wal
            && self.feed.ledger.state.checkpoint.source == Source::Tables
    }

    /// Starts the creation of the slot, and makes it the relay's source once it exists.
    pub(super) async fn advance_slot_creation(
        &mut self,
        session: &SqlSession,
    ) -> Result<(), Failure> {
        if self.new_slot.started_at.is_none() {
            self.new_slot.started_at = Some(Instant::now());
            let polling = self.polling.clone();
            let wake_poller = Arc::clone(&self.wakeup.signal);
            self.new_slot
                .task
                .spawn(async move { create(&polling).await.inspect(|_| wake_poller.notify_one()) });
        }

        if let Some(created) = self.new_slot.task.try_join_next() {
            let created = created
                .map_err(|error| Failure::fixable("slot creation was aborted").cause(error))?;
            self.new_slot.position = Some(created?);
        }
        let Some(position) = self.new_slot.position else { return Ok(()) };

        record_slot(session, &self.feed.ledger.owner.claim.slot, position).await?;
        self.feed.ledger.record(move |state| state.attach_slot(position));
        // A backfill must number its events from the slot's position, which takes a new session.
        self.must_reopen = true;
        self.next_pause = Duration::ZERO;
        Ok(())
    }
}

/// Creates the slot and returns its position. It retries after transient failures and timeouts.
async fn create(polling: &PollingSetup) -> Result<Lsn, Failure> {
    let name = polling.source.slot.as_deref().unwrap_or_default();
    info!(slot = name, "slot creation started");
    loop {
        let began = Instant::now();
        match try_create(polling, name).await {
            Err(failure)
                if failure.class() == FailureClass::Transient
                    || began.elapsed() >= ATTEMPT_TIMEOUT =>
            {
                warn!(%failure, "cannot create the slot yet");
                sleep(RETRY_INTERVAL).await;
            }
            created => {
                return created.inspect(|position| info!(%position, "slot creation finished"));
            }
        }
    }
}

/// Makes one attempt to create the slot. An existing, unused slot is accepted wherever it starts,
/// because every table is backfilled afterwards.
async fn try_create(
    PollingSetup { settings, application_name, .. }: &PollingSetup,
    name: &str,
) -> Result<Lsn, Failure> {
    let application_name = format!("{application_name} slot");
    // The creation blocks its own SQL session, so this additional one looks up the transactions
    // that it waits for.
    let watcher = connect(settings, &application_name).await?;
    match slot::describe(&watcher, name).await? {
        None => Ok(slot::create(
            connect(settings, &application_name).await?,
            &watcher,
            name,
            ATTEMPT_TIMEOUT,
            /* record_sql */ None,
        )
        .await?
        .position),
        Some(found) => {
            let is_in_use = found.holder.is_some();
            let position =
                if is_in_use { None } else { found.confirmed_flush_lsn.map(slot::untagged) };
            position.ok_or_else(|| {
                Failure::transient(format!("slot `{name}` is in use or still being created"))
            })
        }
    }
}
