//! The steps of `reshard` around the handover: preparing or cancelling the pending set, and removing the replaced one.

use crate::config::{PostgresConfig, Shard, SourceMode};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::slot;
use crate::postgres::store::state::{ReplacedSet, Source, State};
use crate::postgres::store::{Edit, Stored, View, record_slot};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

pub(super) const DOING: &str = "changing the set of shards";

/// Starts a pending shard over from its new slot at `position`, or from its tables. `catalog` is older than the slot.
pub async fn restart_pending(
    session: &SqlSession,
    source: &PostgresConfig,
    catalog: &Catalog,
    position: Option<Lsn>,
) -> Result<(), Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let mut edit = Edit::begin(session, name).await?;
    if !View::require(session, source).await?.state.is_pending() {
        return Err(changed());
    }
    let mut state = State::of_pending_shard(source, catalog);
    if let Some(position) = position {
        state.checkpoint.source = Source::Slot;
        state.checkpoint.position = position;
        record_slot(session, name, position).await?;
    }
    edit.take(&mut state, catalog).await?;
    edit.commit(&state).await
}

/// Whether a pending shard can take over: nothing has happened to its tables or its slot since it was prepared.
pub fn is_prepared(source: &PostgresConfig, view: &View) -> bool {
    let state = &view.state;
    let has_source = match state.checkpoint.source {
        Source::Slot => source.mode == SourceMode::Wal && view.has_usable_slot(),
        Source::Tables => source.mode == SourceMode::Table,
    };
    let has_same_tables = state.oids().iter().eq(view.catalog.tables.keys());
    state.is_pending()
        && view.stored.is_trusted
        && has_source
        && has_same_tables
        && state.registry.tables.values().all(|it| it.pin.is_none())
}

/// Removes pending shards. Their slots go first, so that an interruption leaves none without state.
pub async fn cancel(session: &SqlSession, pending: &[PostgresConfig]) -> Result<(), Failure> {
    let edits = lock(session, &Vec::from_iter(pending)).await?;
    for (edit, source) in edits.iter().zip(pending) {
        let name = source.slot.as_deref().unwrap_or_default();
        let stored = Stored::read(session, name).await?;
        if stored.is_some_and(|it| it.membership().is_none_or(|it| !it.is_pending)) {
            return Err(changed());
        }
        drop_slot(session, name).await?;
        edit.delete().await?;
    }
    session.commit(DOING).await
}

/// Drops the slots of the previous set, and returns their names.
pub async fn drop_replaced_slots(
    session: &SqlSession,
    set: &str,
    replaced: ReplacedSet,
) -> Result<Vec<String>, Failure> {
    let mut dropped = Vec::new();
    for name in Shard::all(replaced.of).map(|it| it.name_in(set)).filter(|_| replaced.has_slots) {
        if Stored::read(session, &name).await?.is_none() && drop_slot(session, &name).await? {
            dropped.push(name);
        }
    }
    Ok(dropped)
}

/// Records that nothing of the previous set remains. A running relay merges this change.
pub async fn forget_replaced(session: &SqlSession, source: &PostgresConfig) -> Result<(), Failure> {
    let name = source.slot.as_deref().unwrap_or_default();
    let edit = Edit::begin(session, name).await?;
    let stored = Stored::read(session, name).await?.filter(|it| it.is_trusted);
    let Some(mut state) = stored.as_ref().and_then(Stored::current).cloned() else {
        return edit.end().await;
    };
    if let Some(shard) = &mut state.registry_mut().shard {
        shard.replaces = None;
    }
    edit.commit(&state).await
}

/// Drops the slot of a pending shard, unless a concurrent `reshard` has handed over to it.
pub async fn drop_pending_slot(session: &SqlSession, view: &View) -> Result<(), Failure> {
    let name = &view.stored.row.slot;
    let edit = Edit::begin(session, name).await?;
    let stored = Stored::read(session, name).await?;
    if stored.as_ref().and_then(Stored::membership).is_none_or(|it| !it.is_pending) {
        return Err(changed());
    }
    drop_slot(session, name).await?;
    edit.end().await
}

/// Drops a slot of this database, also while it is read or created. Returns whether it existed.
async fn drop_slot(session: &SqlSession, name: &str) -> Result<bool, Failure> {
    if !slot::describe(session, name).await?.is_some_and(|it| it.is_local()) {
        return Ok(false);
    }
    end_reader(session, name).await?;
    // A slot that was still being created has ended with its creator.
    let exists =
        format!("EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {})", literal(name));
    slot::drop_slot(session, name, &exists).await.map(|()| true)
}

pub(super) async fn end_reader(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    let sql = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots
               WHERE slot_name = $1::text::name AND active_pid IS NOT NULL";
    session.query(DOING, sql, &[&slot]).await.map(drop)
}

/// Begins a transaction that keeps these relays from writing.
pub(super) async fn lock<'a>(
    session: &'a SqlSession,
    sources: &[&'a PostgresConfig],
) -> Result<Vec<Edit<'a>>, Failure> {
    let mut edits: Vec<Edit<'a>> = Vec::new();
    for name in sources.iter().filter_map(|it| it.slot.as_deref()) {
        edits.push(match edits.first() {
            Some(first) => first.also(name).await?,
            None => Edit::begin(session, name).await?,
        });
    }
    Ok(edits)
}

pub(super) fn changed() -> Failure {
    Failure::transient("the shards or their tables changed during the reshard")
}
