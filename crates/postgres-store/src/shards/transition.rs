//! Implements the steps of `reshard` before and after the handover.
//!
//! Pending shards have state and slots, and can still be canceled. The handover deletes the state
//! of the replaced set, whose slots are dropped afterwards. Each step checks the stored state
//! again, because another `reshard` may run at the same time.
//!
//! A [`StateTransaction`] locks one relay's state, and `commit_without_saving` commits its other
//! statements without writing a new state.

use pgoutbox_config::{PostgresConfig, Shard, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::{ReplacedSet, Source, State};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use crate::relay_row::stored::StoredState;
use crate::relay_row::view::RelayView;
use crate::relay_row::write::{StateTransaction, record_slot};

pub(super) const ERROR_CONTEXT: &str = "changing the set of shards";

/// Resets the state of a pending shard. `position` is the start of its new slot, or `None` if the
/// shard polls. `catalog` must have been read before the slot was created, so that any later change
/// to the tables is noticed.
#[boxed]
pub async fn restart_pending(
    session: &SqlSession,
    source: &PostgresConfig,
    catalog: &Catalog,
    position: Option<Lsn>,
) -> Result<(), Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let mut transaction = StateTransaction::begin(session, name).await?;
    if !RelayView::require(session, source).await?.state.is_pending_shard() {
        return Err(concurrent_change_failure());
    }

    let mut state = State::of_pending_shard(source, catalog);
    if let Some(position) = position {
        state.checkpoint.source = Source::Slot;
        state.checkpoint.position = position;
        record_slot(session, name, position).await?;
    }
    // Taking ownership keeps any running session from writing the state. It also records the
    // server's identity, so that the relay will notice if the state is later restored into a
    // copy of the database.
    transaction.take_ownership(&mut state, catalog).await?;
    transaction.commit(&state).await
}

/// Whether a pending shard can take over: nothing has happened to its tables or its slot since it
/// was prepared.
pub fn is_prepared(source: &PostgresConfig, view: &RelayView) -> bool {
    let state = &view.state;
    // The shard must have been prepared for the mode that is configured now: with a slot for WAL
    // mode, and without one for polling.
    let has_source = match state.checkpoint.source {
        Source::Slot => source.mode == SourceMode::Wal && view.has_usable_slot(),
        Source::Tables => source.mode == SourceMode::Table,
    };
    let has_same_tables = state.table_oids().iter().eq(view.catalog.tables.keys());
    let is_from_dump = !view.stored.is_trusted;
    state.is_pending_shard()
        && !is_from_dump
        && has_source
        && has_same_tables
        && state.registry.tables.values().all(|it| it.pin.is_none())
}

/// Removes pending shards. Each slot is dropped before its state, so that an interruption leaves no
/// slot without state.
#[boxed]
pub async fn cancel(session: &SqlSession, pending: &[PostgresConfig]) -> Result<(), Failure> {
    let locked_rows = lock_relays(session, &Vec::from_iter(pending)).await?;
    for (transaction, source) in locked_rows.iter().zip(pending) {
        let name = source.slot.as_deref().unwrap_or_default();
        let stored = StoredState::read(session, name).await?;
        if stored.is_some_and(|relay| relay.membership().is_none_or(|shard| !shard.is_pending)) {
            return Err(concurrent_change_failure());
        }
        drop_slot(session, name).await?;
        transaction.delete().await?;
    }
    session.commit(ERROR_CONTEXT).await
}

/// Drops the slots of the replaced set, except any whose name belongs to a relay that has stored
/// state. Returns the names of the dropped slots.
#[boxed]
pub async fn drop_replaced_slots(
    session: &SqlSession,
    set: &str,
    replaced: ReplacedSet,
) -> Result<Vec<String>, Failure> {
    let mut dropped = Vec::new();
    if !replaced.has_slots {
        return Ok(dropped);
    }
    let shard_count = replaced.of;
    for name in Shard::all(shard_count).map(|shard| shard.name_in(set)) {
        if StoredState::read(session, &name).await?.is_none() && drop_slot(session, &name).await? {
            dropped.push(name);
        }
    }
    Ok(dropped)
}

/// Records that nothing of the replaced set remains. A running relay continues, and picks the
/// change up at its next write.
#[boxed]
pub async fn forget_replaced(session: &SqlSession, source: &PostgresConfig) -> Result<(), Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let transaction = StateTransaction::begin(session, name).await?;
    // Nothing is written unless the state is trusted and current.
    let stored = StoredState::read(session, name).await?.filter(|it| it.is_trusted);
    let Some(mut state) = stored.as_ref().and_then(StoredState::current_state).cloned() else {
        return transaction.commit_without_saving().await;
    };
    if let Some(shard) = &mut state.registry_mut().shard {
        shard.replaces = None;
    }
    transaction.commit(&state).await
}

/// Drops the slot of a pending shard, unless a concurrent `reshard` has activated that shard.
#[boxed]
pub async fn drop_pending_slot(session: &SqlSession, view: &RelayView) -> Result<(), Failure> {
    let name = &view.stored.row.slot;
    let transaction = StateTransaction::begin(session, name).await?;
    let stored = StoredState::read(session, name).await?;
    if stored.as_ref().and_then(StoredState::membership).is_none_or(|it| !it.is_pending) {
        return Err(concurrent_change_failure());
    }
    drop_slot(session, name).await?;
    transaction.commit_without_saving().await
}

/// Drops a slot of this database, even if another client is reading or creating it. Returns whether
/// it existed.
async fn drop_slot(session: &SqlSession, name: &str) -> Result<bool, Failure> {
    if !slot::describe(session, name).await?.is_some_and(|it| it.is_local_pgoutput()) {
        return Ok(false);
    }
    terminate_slot_holder(session, name).await?;
    // A slot that was still being created disappears with its creator, so it is dropped only if it
    // still exists.
    let exists =
        format!("EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {})", literal(name));
    slot::drop_slot(session, name, &exists).await.map(|()| true)
}

/// Terminates the server process that holds `slot`, and waits up to 5 seconds for it to exit.
pub(super) async fn terminate_slot_holder(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    let sql = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots
               WHERE slot_name = $1::text::name AND active_pid IS NOT NULL";
    session.query(ERROR_CONTEXT, sql, &[&slot]).await.map(drop)
}

/// Begins one transaction that locks the rows of these relays, so that they cannot write. Returns
/// one handle per relay, and all of them share that transaction.
pub(super) async fn lock_relays<'a>(
    session: &'a SqlSession,
    sources: &[&'a PostgresConfig],
) -> Result<Vec<StateTransaction<'a>>, Failure> {
    let mut locked_rows: Vec<StateTransaction<'a>> = Vec::new();
    for name in sources.iter().filter_map(|it| it.slot.as_deref()) {
        locked_rows.push(match locked_rows.first() {
            Some(first) => first.lock_other_relay(name).await?,
            None => StateTransaction::begin(session, name).await?,
        });
    }
    Ok(locked_rows)
}

pub(super) fn concurrent_change_failure() -> Failure {
    Failure::transient("the shards or their tables changed during the reshard")
}
