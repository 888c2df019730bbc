//! Moves an outbox from one set of shards to another.
//!
//! The new shards are *pending*: they have state and slots, but do not run. One transaction then gives them what every
//! old shard has published, and deletes the old state. The new shards repeat what the faster old ones sent beyond that,
//! so each key is still complete and in order.

use super::transition::{DOING, changed, end_reader, is_prepared, lock};
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::slot;
use crate::postgres::store::state::{ReplacedSet, Source, State};
use crate::postgres::store::{Edit, View, lease, relays, resend_job};
use crate::postgres::table::Progress;
use crate::primitives::advice::{CHECK, INIT, PARKED_LIST, RECOVER, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

/// Both sets as they are stored now.
pub struct Handover<'a> {
    old: Vec<(&'a PostgresConfig, View)>,
    new: Vec<(&'a PostgresConfig, View)>,
}

impl<'a> Handover<'a> {
    /// `new` is empty before those shards exist.
    pub async fn read(
        session: &SqlSession,
        old: &'a [PostgresConfig],
        new: &'a [PostgresConfig],
    ) -> Result<Self, Failure> {
        let mut views = Vec::new();
        for source in old.iter().chain(new) {
            views.push((source, View::require(session, source).await?));
        }
        let new = views.split_off(old.len());
        Ok(Self { old: views, new })
    }

    /// Fails on what waiting does not resolve.
    pub fn check(&self) -> Result<(), Failure> {
        for (source, View { stored, state, catalog, .. }) in &self.old {
            let slot = &stored.row.slot;
            if !stored.is_trusted {
                let message = format!("the state of `{slot}` comes from a copy of the database");
                return Err(Failure::fixable(message).fix(format!("`{RECOVER}`")));
            }
            if state.is_pending() {
                return Err(changed());
            }
            // `state` already has the prefixes of this configuration.
            let prefix = stored.current().and_then(|it| it.registry.prefixes.first());
            if let Some(prefix) = prefix.filter(|_| source.mode == SourceMode::Wal) {
                let message = format!(
                    "`{slot}` also relays logical messages with prefix `{prefix}`, which shards cannot"
                );
                return Err(Failure::fixable(message).fix("start a separate relay for them; once it runs, restart this one without `messages`"));
            }
            let is_polled = source.mode == SourceMode::Table;
            if is_polled != (state.checkpoint.source == Source::Tables)
                || is_polled && state.checkpoint.owns_slot
            {
                let message = format!(
                    "`{slot}` is backfilling, or does not run in the configured `mode` yet"
                );
                return Err(Failure::fixable(message)
                    .fix("run the relay until it streams in that mode, then retry"));
            }
            for (oid, entry) in &state.registry.tables {
                let name = &entry.name;
                if !catalog.tables.contains_key(oid) {
                    let message = format!(
                        "`{slot}` also reads table `{name}`, which this configuration lacks"
                    );
                    return Err(Failure::fixable(message).fix(format!(
                        "add it, or stop tracking its unpublished rows: `{INIT} --prune`"
                    )));
                }
            }
        }
        let entries =
            self.old.iter().chain(&self.new).flat_map(|(_, it)| it.state.registry.tables.values());
        for entry in entries.filter(|it| it.key.is_none()) {
            let Some(filter) = &entry.filter else { continue };
            let message = format!(
                "table `{}` has the row filter `{filter}`, which cannot be combined with shards",
                entry.name
            );
            return Err(Failure::fixable(message)
                .fix("remove the filter, or scale with one filtered relay per part"));
        }
        Ok(())
    }

    /// Why the handover cannot happen yet.
    pub async fn obstacle(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        // The new slots must have everything that some old shard has not settled, and no event that was skipped.
        let starts = self.new.iter().map(|(_, view)| view.state.checkpoint.position);
        let mut needed = starts.max().unwrap_or_default();
        for (_, view) in &self.old {
            needed =
                needed.max(relays::last_skipped(session, &view.stored.row.slot).await?.plus(1));
        }
        for (_, view) in &self.old {
            let View { stored, state, catalog, .. } = view;
            let slot = &stored.row.slot;
            let streams = state.checkpoint.source == Source::Slot;
            let parked = relays::undelivered_events(session, slot).await?;
            let gap =
                state.registry.tables.values().find_map(|it| Some((&it.name, it.pin.as_ref()?)));
            let is_running = view.slot.as_ref().is_some_and(|it| it.holder.is_some());
            let obstacle = if stored.current().is_none() || !state.renames(catalog).is_empty() {
                "must be started once with this version and configuration".to_owned()
            } else if streams && !view.has_usable_slot() {
                format!("has lost its slot: `{RECOVER}`")
            } else if parked > 0 {
                format!("has {}: `{PARKED_LIST}`", counted(parked, "parked or dead-lettered event"))
            } else if resend_job::read(session, slot).await?.is_some_and(|job| job.is_open()) {
                format!("has an unfinished resend: `{RESEND}`")
            } else if let Some((table, pin)) = gap {
                format!("has a gap in table `{table}` ({}): `{CHECK}`", pin.reason)
            } else if state.oids().into_iter().any(|oid| state.pending_repeat(oid).is_some()) {
                format!(
                    "has not streamed past its last backfill{}",
                    if is_running { "" } else { "; start its relay" }
                )
            } else if streams && state.checkpoint.position < needed {
                let advice = if is_running { "" } else { "; start its relay" };
                format!("has not delivered up to {needed}{advice}")
            } else {
                continue;
            };
            return Ok(Some(format!("`{slot}` {obstacle}")));
        }
        Ok(None)
    }

    /// Hands over in one transaction, or returns the obstacle. After a failure, drop the session.
    pub async fn commit(
        session: &SqlSession,
        old: &'a [PostgresConfig],
        new: &'a [PostgresConfig],
    ) -> Result<Option<String>, Failure> {
        let all: Vec<_> = old.iter().chain(new).collect();
        let mut edits = lock(session, &all).await?;
        let handover = Self::read(session, old, new).await?;
        handover.check()?;
        if handover.new.iter().any(|(source, view)| !is_prepared(source, view)) {
            return Err(changed());
        }
        if let Some(obstacle) = handover.obstacle(session).await? {
            return session.rollback(DOING).await.map(|()| Some(obstacle));
        }
        let (old_edits, new_edits) = edits.split_at_mut(old.len());
        for (edit, (_, view)) in new_edits.iter_mut().zip(&handover.new) {
            handover.hand_to(session, edit, view).await?;
        }
        for (edit, (_, view)) in old_edits.iter().zip(&handover.old) {
            if view.state.checkpoint.source == Source::Slot {
                end_reader(session, &view.stored.row.slot).await?;
            }
            edit.delete().await?;
        }
        session.commit(DOING).await.map(|()| None)
    }

    async fn hand_to(
        &self,
        session: &SqlSession,
        edit: &mut Edit<'_>,
        view: &View,
    ) -> Result<(), Failure> {
        let View { stored, catalog, .. } = view;
        let state = &mut self.inherit(view.state.clone());
        if state.checkpoint.source == Source::Slot {
            let sql = "SELECT FROM pg_replication_slot_advance($1::text::name, least($2::text::pg_lsn, pg_current_wal_flush_lsn()))";
            // One byte short, so that the slot is still recognized if this transaction does not commit.
            let position = slot::tagged(state.checkpoint.position);
            if view.slot.as_ref().and_then(|it| it.confirmed_flush_lsn) < Some(position) {
                session.query(DOING, sql, &[&stored.row.slot, &position.to_string()]).await?;
            }
        }
        let holder = edit.take(state, catalog).await?;
        // The last shard also takes the skipped events whose rows are gone.
        let is_last = state.registry.shard.as_ref().is_some_and(|it| it.index + 1 == it.of);
        for (_, old) in &self.old {
            let from = &old.stored.row.slot;
            let with_events = holder.of_relay(from).tables(session).await?;
            let tables = catalog.tables.values().filter(|it| with_events.contains(&it.name));
            for table in tables.filter(|it| !is_last && it.may_select()) {
                holder
                    .adopt_skipped(session, from, Some((table, state.events(table).as_str())))
                    .await?;
            }
            if is_last {
                holder.adopt_skipped(session, from, None).await?;
            }
        }
        let origins = self.old.iter().map(|(_, it)| it.stored.row.published_from.clone());
        let origin = origins.reduce(|all, next| Some(all?.intersection(&next?))).flatten();
        edit.set_origin(origin.as_ref()).await?;
        let previous = Vec::from_iter(self.old.iter().map(|(_, it)| &*it.stored.row.slot));
        lease::inherit(session, &stored.row.slot, &previous).await?;
        edit.save(state).await
    }

    /// The state of a pending shard with what all old shards have published.
    fn inherit(&self, mut state: State) -> State {
        let old = || self.old.iter().map(|(_, view)| &view.state);
        let common = |of: &dyn Fn(&State) -> Progress| {
            old().map(of).reduce(|all, next| all.min(&next)).unwrap_or_default()
        };
        let has_slots = state.checkpoint.source == Source::Slot;
        if has_slots {
            state.checkpoint.position =
                old().map(|it| it.checkpoint.position).min().unwrap_or_default();
        }
        let polls_by_mark = |oid| old().find_map(|it| it.entry(oid)?.mark.clone());
        let mut shared = common(&|it| it.checkpoint.progress.clone());
        for oid in state.oids() {
            let progress = common(&|it| it.progress(oid));
            let mark = polls_by_mark(oid);
            // An old shard without the mark yet would leave published rows unmarked, which only repeats them.
            shared = if mark.is_some() { shared } else { shared.min(&progress) };
            let mut leftovers = Vec::new();
            let known = old().filter_map(|it| it.entry(oid)).flat_map(|it| it.leftovers.clone());
            known.for_each(|it| it.add_to(&mut leftovers));
            state.edit(oid, |entry| {
                entry.progress = progress;
                entry.mark = mark;
                entry.leftovers = leftovers;
                let entries = || old().filter_map(|it| it.entry(oid));
                entry.unmarked = entries().flat_map(|it| it.unmarked.clone()).collect();
                entry.recoveries = entries().filter_map(|it| it.recoveries).max();
            });
        }
        state.checkpoint.progress = Progress { baseline: None, ..shared };
        state.inherit_horizons(&old().collect::<Vec<_>>());
        state.checkpoint.at = old().filter_map(|it| it.checkpoint.at.clone()).min();
        let registry = state.registry_mut();
        let of = u32::try_from(self.old.len()).unwrap_or(u32::MAX);
        if let Some(shard) = &mut registry.shard {
            shard.is_pending = false;
            shard.replaces = Some(ReplacedSet { of, has_slots });
        }
        state
    }
}
