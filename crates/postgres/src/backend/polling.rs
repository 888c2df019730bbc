//! Opens a session that reads rows directly from the outbox tables. The backend does this for two
//! actions:
//!
//! - `SessionAction::Poll` reads all tables. In WAL mode, it only creates the slot.
//! - `SessionAction::Backfill` reads the pinned tables, while the slot retains all later changes.

use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{self as client, Settings, SqlSession};
use pgoutbox_postgres_replication::Connection;
use pgoutbox_postgres_replication::slot::{self, SlotInfo};
use pgoutbox_postgres_source::poll::{PollingSetup, TableSource};
use pgoutbox_postgres_source::progress::backfill_start;
use pgoutbox_postgres_state::SessionAction;
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{error, info, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::backend::{OpenContext, Opened, Stream};
use pgoutbox_routing::Router;

use super::Postgres;
use super::source::PostgresSource;
use super::take::Takeover;

impl Postgres {
    /// Takes over the stored state, and starts the poller and the store's workers.
    pub(super) async fn start_polling(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        action: SessionAction,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let config = context.config;
        let mode = context.config.source.mode;
        let application_name = format!("pgoutbox:{}", config.name);
        let session = client::connect(&self.settings, &application_name).await?;
        if mode == SourceMode::Wal && action == SessionAction::Poll {
            // This session creates a slot, so fail now if the role cannot use
            // replication.
            check_replication_login(self.settings.clone()).await?;
        }

        let stream = None;
        // A row that this session reads may already be parked, so the takeover compares each table
        // with its parked events. `uncompared` carries both outcomes: `failures` for the tables
        // that could not be compared, and `kept_copies` to recognize the parked rows of the others.
        let Takeover { mut owner, catalog, mut uncompared, start: session_start } =
            self.take_over_state(context, &session, action, stream).await?;
        if action == SessionAction::Poll {
            dispose_of_slot(&session, &mut owner, mode).await?;
        }
        let (start, repeated_from) = start_positions(&session, &owner, action).await?;
        let (storage, store, resender) = self
            .open_store(
                config,
                &session,
                &owner,
                repeated_from,
                session_start,
                context.journal.clone(),
            )
            .await?;

        // If a slot is streamed afterwards, it may repeat these events. The poller records their
        // hashes to recognize them.
        let is_followed_by_stream = mode == SourceMode::Wal || action == SessionAction::Backfill;
        let overlap = is_followed_by_stream.then(|| Arc::clone(&self.overlap.digests));
        let polling = PollingSetup {
            settings: self.settings.clone(),
            application_name,
            source: config.source.clone(),
            overlap,
            // The poller omits these tables and rows, or it could send an event that is also sent
            // from `pgoutbox.parked`.
            uncompared: uncompared.failures.clone(),
            parked_digests: std::mem::take(&mut uncompared.kept_copies),
        };
        let (poller, batches) = TableSource::start(
            polling,
            session,
            owner,
            catalog,
            start,
            context.window.clone(),
            Router::new(config),
        );
        let source = PostgresSource::Table(poller, uncompared);
        Ok(Opened::Stream(Box::new(Stream { source, batches, start, store, storage, resender })))
    }
}

/// Chooses where the session's events sort among the parked ones.
///
/// Parked events are ordered by position, but a row that is read from a table has no LSN. The
/// session therefore invents positions, starting at the first returned value. They follow those of
/// the events that were parked earlier. In a backfill, they also precede every event that the slot
/// will stream, even one that is already parked.
///
/// The second value is the LSN from which the slot will stream parked events again. For
/// `SessionAction::Poll`, no slot repeats anything, so it is the highest possible LSN.
async fn start_positions(
    session: &SqlSession,
    owner: &StateOwner,
    action: SessionAction,
) -> Result<(Position, Lsn), Failure> {
    let position = owner.state().checkpoint.position;
    let max_lsn = Lsn::new(u64::MAX);
    if action == SessionAction::Poll {
        // `last_place` finds the last parked event that was committed at or before the given LSN.
        let last_parked = owner.claim.last_place(session, max_lsn).await?.unwrap_or_default();
        let start = position.max(last_parked.commit_lsn).plus(1);
        return Ok((start.into(), max_lsn));
    }

    // In a backfill, `position` is where the slot resumes. `backfill_start` numbers the events at
    // the LSN one byte before it, after any that an earlier backfill has parked there.
    let just_before_slot = Lsn::new(position.as_u64().saturating_sub(1));
    let last_parked = owner.claim.last_place(session, just_before_slot).await?;
    Ok((backfill_start(position, last_parked), position))
}

/// Fails unless the role can open a replication connection.
async fn check_replication_login(settings: Settings) -> Result<(), Failure> {
    let wal_sender_timeout = None;
    let connect =
        move || Connection::connect(&settings, "pgoutbox check", wal_sender_timeout).map(drop);
    let join_failure = |error| Failure::transient("connecting for replication").cause(error);
    tokio::task::spawn_blocking(connect).await.map_err(join_failure)?
}

/// Drops the relay's slot if it is obsolete, and updates the two flags that the stored state keeps
/// about it:
///
/// - `owns_slot` says that a slot with the relay's name belongs to the relay. In table mode, such a
///   slot is left over from WAL mode, and is dropped. In WAL mode, the flag is set here for the
///   slot that the session will create.
/// - `discards_slot` says that the slot must be dropped even if it is not lost. It is cleared here.
/// - `awaits_wal_mode` says that a usable slot stays even in table mode.
async fn dispose_of_slot(
    session: &SqlSession,
    owner: &mut StateOwner,
    mode: SourceMode,
) -> Result<(), Failure> {
    let name = &owner.claim.slot;
    let checkpoint = &owner.state().checkpoint;
    let is_obsolete = |slot: &SlotInfo| match mode {
        SourceMode::Wal => checkpoint.discards_slot || slot.is_lost(),
        SourceMode::Table => checkpoint.owns_slot,
    };
    // A slot of this name may also belong to another database or output plugin. It is then not
    // local, and is left alone.
    let found = slot::describe(session, name).await?.filter(SlotInfo::is_local_pgoutput);
    let is_usable = found.as_ref().is_some_and(|slot| !slot.is_lost());
    if mode == SourceMode::Table && checkpoint.awaits_wal_mode && is_usable {
        let fix = format!(
            "reload the relay with `mode: wal`, or run `SELECT pg_drop_replication_slot('{name}')` to keep polling"
        );
        warn!(slot = name, fix, "the server retains WAL for an unfinished switch to WAL mode");
        return Ok(());
    }

    if found.as_ref().is_some_and(is_obsolete) {
        // The drop is conditional on this session still owning the state, so that a process that
        // was suspended here cannot drop its successor's slot.
        match slot::drop_slot(session, name, &owner.claim.lock_epoch_sql()).await {
            Ok(()) => {
                info!(slot = name, "dropped the replication slot; reading events from the tables");
            }
            Err(failure)
                if mode == SourceMode::Wal || failure.class() == FailureClass::Transient =>
            {
                return Err(failure);
            }
            // Table mode needs no new slot, so it can run even if the old one cannot be dropped.
            Err(failure) => {
                let fix =
                    format!("`SELECT pg_drop_replication_slot('{name}')` as an administrator");
                error!(slot = name, %failure, fix, "the server retains WAL for an unused replication slot");
                return Ok(());
            }
        }
    }

    owner
        .update(session, |state| {
            state.checkpoint.owns_slot = mode == SourceMode::Wal;
            state.checkpoint.discards_slot = false;
            state.checkpoint.awaits_wal_mode = false;
        })
        .await
}
