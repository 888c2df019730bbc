//! Opens a session that reads the tables: to poll them, or to backfill some while the slot waits.

use std::sync::Arc;

use tracing::{error, info};

use super::Postgres;
use super::source::PostgresSource;
use super::take::Takeover;
use crate::config::{PostgresConfig, SourceMode};
use crate::outbox::Position;
use crate::postgres::client::{self, Settings, SqlSession};
use crate::postgres::replication::Connection;
use crate::postgres::replication::slot::{self, SlotInfo};
use crate::postgres::source::poll::{Polling, TableSource};
use crate::postgres::source::progress::backfill_start;
use crate::postgres::store::Owner;
use crate::postgres::store::state::Action;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::relay::backend::{OpenContext, Opened, Stream};
use crate::routing::Router;

impl Postgres {
    pub(super) async fn start_polling(
        &mut self,
        context: OpenContext<'_, PostgresConfig>,
        action: Action,
    ) -> Result<Opened<PostgresSource>, Failure> {
        let config = context.config;
        let mode = context.config.source.mode;
        let application_name = format!("pgoutbox:{}", config.name);
        let session = client::connect(&self.settings, &application_name).await?;
        if mode == SourceMode::Wal && action == Action::Poll {
            // Before the tables are polled on the way to a slot that this role may not make.
            may_replicate(self.settings.clone()).await?;
        }
        let Takeover { mut owner, catalog, mut uncompared, start: facts } =
            self.take(context, &session, action, None).await?;
        if action == Action::Poll {
            dispose_of_slot(&session, &mut owner, mode).await?;
        }
        let (start, repeated_from) = positions(&session, &owner, action).await?;
        let (storage, store, resender) =
            self.open_store(config, &session, &owner, repeated_from, facts).await?;
        let overlap = (mode == SourceMode::Wal || action == Action::Backfill)
            .then(|| Arc::clone(&self.overlap.digests));
        let polling = Polling {
            settings: self.settings.clone(),
            application_name,
            source: config.source.clone(),
            overlap,
            uncompared: uncompared.failures.clone(),
            kept_copies: std::mem::take(&mut uncompared.kept_copies),
        };
        let (table, batches) = TableSource::start(
            polling,
            session,
            owner,
            catalog,
            start,
            context.window.clone(),
            Router::new(config),
        );
        let source = PostgresSource::Table(table, uncompared);
        Ok(Opened::Stream(Box::new(Stream { source, batches, start, store, storage, resender })))
    }
}

/// Where the session starts, and the position from which the slot will repeat parked events. Its events come after the
/// parked ones that the source has passed, and before the slot's next commit.
async fn positions(
    session: &SqlSession,
    owner: &Owner,
    action: Action,
) -> Result<(Position, Lsn), Failure> {
    let position = owner.state().checkpoint.position;
    let never = Lsn::new(u64::MAX);
    if action == Action::Poll {
        let parked = owner.holder.last_place(session, never).await?.unwrap_or_default();
        return Ok((position.max(parked.commit_lsn).plus(1).into(), never));
    }
    let before = Lsn::new(position.as_u64().saturating_sub(1));
    let last_parked = owner.holder.last_place(session, before).await?;
    Ok((backfill_start(position, last_parked), position))
}

async fn may_replicate(settings: Settings) -> Result<(), Failure> {
    let connect = move || Connection::connect(&settings, "pgoutbox check", None).map(drop);
    let stopped = |error| Failure::transient("connecting for replication").cause(error);
    tokio::task::spawn_blocking(connect).await.map_err(stopped)?
}

/// Drops the relay's own slot if it was drained, is unusable or was discarded. In WAL mode, claims the name for a new one.
async fn dispose_of_slot(
    session: &SqlSession,
    owner: &mut Owner,
    mode: SourceMode,
) -> Result<(), Failure> {
    let name = &owner.holder.slot;
    let checkpoint = &owner.state().checkpoint;
    let is_obsolete = |slot: &SlotInfo| match mode {
        SourceMode::Wal => checkpoint.discards_slot || slot.is_lost(),
        SourceMode::Table => checkpoint.owns_slot,
    };
    if slot::describe(session, name)
        .await?
        .is_some_and(|slot| slot.is_local() && is_obsolete(&slot))
    {
        // Fenced: a process that was frozen here must not drop its successor's slot.
        match slot::drop_slot(session, name, &owner.holder.locks_epoch()).await {
            Ok(()) => {
                info!(slot = name, "dropped the replication slot; reading events from the tables");
            }
            Err(failure) if mode == SourceMode::Wal || failure.class() == Class::Transient => {
                return Err(failure);
            }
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
        })
        .await
}
