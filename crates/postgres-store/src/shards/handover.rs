//! Moves an outbox from one set of shards to another, as the central step of `reshard`.
//!
//! One transaction gives the pending shards the progress that all old shards have reached, and
//! deletes the old state. The new shards repeat what the faster old ones sent beyond that, so each
//! key is still complete and in order.
//!
//! A [`RelayView`] has a shard's state twice: `stored` as it is in the database, and `state` with
//! the configuration applied. It also has the shard's slot, and the `catalog` of its tables.

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::{ReplacedSet, Source, State};
use pgoutbox_postgres_table::Progress;
use pgoutbox_primitives::advice::{CHECK, INIT, PARKED_LIST, RECOVER, RESEND};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;

use super::transition::{
    ERROR_CONTEXT, concurrent_change_failure, is_prepared, lock_relays, terminate_slot_holder,
};
use crate::relay_row::relays;
use crate::relay_row::view::RelayView;
use crate::relay_row::write::StateTransaction;
use crate::{lease, resend_job};

/// The configuration and the stored state of each old and each new shard.
pub struct Handover<'a> {
    old: Vec<(&'a PostgresConfig, RelayView)>,
    new: Vec<(&'a PostgresConfig, RelayView)>,
}

impl<'a> Handover<'a> {
    /// Reads the state of both sets. Pass an empty `new` to check the old set before the new shards
    /// exist.
    #[boxed]
    pub async fn read(
        session: &SqlSession,
        old: &'a [PostgresConfig],
        new: &'a [PostgresConfig],
    ) -> Result<Self, Failure> {
        let mut views = Vec::new();
        for source in old.iter().chain(new) {
            views.push((source, RelayView::require(session, source).await?));
        }
        let new = views.split_off(old.len());
        Ok(Self { old: views, new })
    }

    /// Fails on any problem that prevents the handover and that waiting would not resolve.
    pub fn check_preconditions(&self) -> Result<(), Failure> {
        for (source, RelayView { stored, state, catalog, .. }) in &self.old {
            let slot = &stored.row.slot;
            if !stored.is_trusted {
                let message = format!("the state of `{slot}` comes from a copy of the database");
                return Err(Failure::fixable(message).fix(format!("`{RECOVER}`")));
            }
            // The old shards are the active ones, so a pending one means that another command has
            // changed the set.
            if state.is_pending_shard() {
                return Err(concurrent_change_failure());
            }

            // Check the prefixes of the logical messages that the relay last streamed. They are in
            // `stored`, whereas `state` has those of this command's configuration.
            let prefix = stored.current_state().and_then(|it| it.registry.prefixes.first());
            if let Some(prefix) = prefix
                && source.mode == SourceMode::Wal
            {
                let message = format!(
                    "`{slot}` also relays logical messages with prefix `{prefix}`, which shards cannot"
                );
                return Err(Failure::fixable(message).fix("start a separate relay for them; once it runs, restart this one without `messages`"));
            }

            let should_poll = source.mode == SourceMode::Table;
            let reads_tables = state.checkpoint.source == Source::Tables;
            // A relay that has switched to polling still owns its former slot until it has dropped
            // it.
            let has_slot_to_drop = should_poll && state.checkpoint.owns_slot;
            if should_poll != reads_tables || has_slot_to_drop {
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
                        "add it, or stop tracking its unprocessed rows: `{INIT} --prune`"
                    )));
                }
            }
        }

        // An entry with a shard key has the shard's own predicate as its filter. Any other filter
        // is the user's.
        let entries = self
            .old
            .iter()
            .chain(&self.new)
            .flat_map(|(_, view)| view.state.registry.tables.values());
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

    /// Returns why the handover has to wait for an old shard, or `None` if it can happen now.
    #[boxed]
    pub async fn obstacle(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        // The new shards will continue at the position of the slowest old shard. That position must
        // not precede the start of any new slot, or the events in between would be lost. It
        // must also be beyond the last event that an operator has skipped, hence `plus(1)`, or
        // a new shard would send that event after all.
        let starts = self.new.iter().map(|(_, view)| view.state.checkpoint.position);
        let mut required_position = starts.max().unwrap_or_default();
        for (_, view) in &self.old {
            let last_skipped = relays::last_skipped(session, &view.stored.row.slot).await?;
            required_position = required_position.max(last_skipped.plus(1));
        }

        for (_, view) in &self.old {
            let RelayView { stored, state, catalog, .. } = view;
            let slot = &stored.row.slot;
            let streams = state.checkpoint.source == Source::Slot;
            let parked = relays::undelivered_events(session, slot).await?;
            let pinned_table = state
                .registry
                .tables
                .values()
                .find_map(|entry| Some((&entry.name, entry.pin.as_ref()?)));
            let is_running = view.slot.as_ref().is_some_and(|it| it.holder.is_some());

            let was_run_by_earlier_release = stored.current_state().is_none();
            // Right after a backfill, the slot can stream an old backfilled row again. The shard
            // may then have to repeat the backfill, so that the key's newest event
            // arrives last. The handover waits until that can no longer happen.
            let may_repeat_backfill = state
                .table_oids()
                .into_iter()
                .any(|oid| state.backfill_that_may_repeat(oid).is_some());

            // `renames` lists the tables that were renamed since the state recorded them. Starting
            // the relay brings the state up to date.
            let obstacle = if was_run_by_earlier_release || !state.renames(catalog).is_empty() {
                "must be started once with this version and configuration".to_owned()
            } else if streams && !view.has_usable_slot() {
                format!("has lost its slot: `{RECOVER}`")
            } else if parked > 0 {
                format!("has {}: `{PARKED_LIST}`", counted(parked, "parked or dead-lettered event"))
            } else if resend_job::read(session, slot).await?.is_some_and(|job| job.is_open()) {
                format!("has an unfinished resend: `{RESEND}`")
            } else if let Some((table, pin)) = pinned_table {
                format!("has a gap in table `{table}` ({}): `{CHECK}`", pin.reason)
            } else if may_repeat_backfill {
                format!(
                    "has not streamed past its last backfill{}",
                    if is_running { "" } else { "; start its relay" }
                )
            } else if streams && state.checkpoint.position < required_position {
                let advice = if is_running { "" } else { "; start its relay" };
                format!("has not delivered up to {required_position}{advice}")
            } else {
                continue;
            };
            return Ok(Some(format!("`{slot}` {obstacle}")));
        }
        Ok(None)
    }

    /// Hands over in one transaction and returns `None`, or changes nothing and returns the
    /// [obstacle](Self::obstacle). After a failure, drop the SQL session to roll back.
    #[boxed]
    pub async fn commit(
        session: &SqlSession,
        old: &'a [PostgresConfig],
        new: &'a [PostgresConfig],
    ) -> Result<Option<String>, Failure> {
        let all: Vec<_> = old.iter().chain(new).collect();
        let mut locked_rows = lock_relays(session, &all).await?;
        let handover = Self::read(session, old, new).await?;
        handover.check_preconditions()?;
        // A pending shard can take over only if nothing has happened to its tables or its slot
        // since it was prepared.
        if handover.new.iter().any(|(source, view)| !is_prepared(source, view)) {
            return Err(concurrent_change_failure());
        }
        if let Some(obstacle) = handover.obstacle(session).await? {
            session.rollback(ERROR_CONTEXT).await?;
            return Ok(Some(obstacle));
        }

        let (old_rows, new_rows) = locked_rows.split_at_mut(old.len());
        for (transaction, (_, view)) in new_rows.iter_mut().zip(&handover.new) {
            handover.activate_shard(session, transaction, view).await?;
        }
        for (transaction, (_, view)) in old_rows.iter().zip(&handover.old) {
            if view.state.checkpoint.source == Source::Slot {
                terminate_slot_holder(session, &view.stored.row.slot).await?;
            }
            transaction.delete().await?;
        }
        session.commit(ERROR_CONTEXT).await?;
        Ok(None)
    }

    /// Activates the new shard `view`: advances its slot, and gives it the old shards' progress,
    /// skipped events and leases.
    async fn activate_shard(
        &self,
        session: &SqlSession,
        transaction: &mut StateTransaction<'_>,
        view: &RelayView,
    ) -> Result<(), Failure> {
        let RelayView { stored, catalog, .. } = view;
        let state = &mut self.inherit_state(view.state.clone());
        if state.checkpoint.source == Source::Slot {
            let sql = "SELECT FROM pg_replication_slot_advance($1::text::name, least($2::text::pg_lsn, pg_current_wal_flush_lsn()))";
            // A rollback does not undo the advance. The position is therefore tagged, so that the
            // new shard can tell that no other client has moved its slot, even if this transaction
            // does not commit.
            let position = slot::tagged(state.checkpoint.position);
            let confirmed = view.slot.as_ref().and_then(|it| it.confirmed_flush_lsn);
            if confirmed.is_none_or(|confirmed| confirmed < position) {
                session
                    .query(ERROR_CONTEXT, sql, &[&stored.row.slot, &position.to_string()])
                    .await?;
            }
        }
        let claim = transaction.take_ownership(state, catalog).await?;

        // Each shard takes the skipped events of its own rows. The last takes all that remain,
        // including those whose rows are gone.
        let is_last =
            state.registry.shard.as_ref().is_some_and(|shard| shard.index + 1 == shard.of);
        for (_, old) in &self.old {
            let from = &old.stored.row.slot;
            // Find the tables of which the old shard has stored events. Those are all skipped
            // events, because `obstacle` has found no parked event or dead letter.
            let with_events =
                claim.for_reading_relay(from).tables_with_stored_events(session).await?;
            if is_last {
                let all_remaining_events = None;
                claim.adopt_skipped(session, from, all_remaining_events).await?;
                continue;
            }
            let tables = catalog.tables.values().filter(|table| with_events.contains(&table.name));
            // The events of a table that this role cannot read in full are left to the last shard.
            for table in tables.filter(|table| table.may_select()) {
                let own_rows = state.row_filter_sql(table);
                claim.adopt_skipped(session, from, Some((table, own_rows.as_str()))).await?;
            }
        }

        // A relay's *start snapshot*, stored as `published_from`, sees the rows that existed before
        // the relay did. A row predates the new shard only if it predates all old shards,
        // so their snapshots are intersected. If any old shard has none, the result is `None`.
        let start_snapshots = self.old.iter().map(|(_, old)| old.stored.row.published_from.clone());
        let start_snapshot =
            start_snapshots.reduce(|common, next| Some(common?.intersection(&next?))).flatten();
        transaction.set_start_snapshot(start_snapshot.as_ref()).await?;

        // A polling shard may keep sending until its lease expires. The new shard inherits the old
        // shards' leases, so that it waits for them to end before it sends.
        let old_slots = Vec::from_iter(self.old.iter().map(|(_, old)| &*old.stored.row.slot));
        lease::inherit(session, &stored.row.slot, &old_slots).await?;
        transaction.save(state).await
    }

    /// Turns the `state` of a pending shard into an active one, in which a row is processed only if
    /// all old shards have passed it.
    fn inherit_state(&self, mut state: State) -> State {
        let old_states = || self.old.iter().map(|(_, view)| &view.state);
        let least_progress = |progress_of: &dyn Fn(&State) -> Progress| {
            old_states().map(progress_of).reduce(|least, next| least.min(&next)).unwrap_or_default()
        };
        let has_slots = state.checkpoint.source == Source::Slot;
        if has_slots {
            state.checkpoint.position =
                old_states().map(|old| old.checkpoint.position).min().unwrap_or_default();
        }

        let mut shared = least_progress(&|old| old.checkpoint.progress.clone());
        for oid in state.table_oids() {
            let progress = least_progress(&|old| old.progress(oid));
            // In a table that is polled by its status column (`mark`), that column says which rows
            // are processed, so the table's progress does not limit the shared one. The
            // new shard uses the column if any old shard did. The other old shards may
            // have sent rows without marking them, and those rows are merely sent again.
            let status_column = old_states().find_map(|old| old.entry(oid)?.mark.clone());
            if status_column.is_none() {
                shared = shared.min(&progress);
            }

            let old_entries = || old_states().filter_map(|old| old.entry(oid));
            let mut leftovers = Vec::new();
            for record in old_entries().flat_map(|old| old.leftovers.clone()) {
                record.add_to(&mut leftovers);
            }
            state.edit_entry(oid, |entry| {
                entry.progress = progress;
                entry.mark = status_column;
                // This transaction ID must precede the commits of all unread rows, so take the
                // lowest. It is unknown if any old shard lacks it.
                entry.caught_up_xid = old_entries().map(|old| old.caught_up_xid).min().flatten();
                entry.leftovers = leftovers;
                // These rows were delivered, but could not be marked yet, and must not be sent
                // again.
                entry.unmarked = old_entries().flat_map(|old| old.unmarked.clone()).collect();
                // This counts the runs of `recover`, and is part of the IDs by which receivers
                // deduplicate events.
                entry.recoveries = old_entries().filter_map(|old| old.recoveries).max();
            });
        }

        // The `baseline` of a progress describes old processed rows by the column values of one
        // table, so it cannot be shared.
        state.checkpoint.progress = Progress { baseline: None, ..shared };
        // Take over the audit's record of which rows need no receipt.
        state.inherit_receipt_horizons(&old_states().collect::<Vec<_>>());
        // `at` is the time before which every committed row is processed.
        state.checkpoint.at = old_states().filter_map(|old| old.checkpoint.at.clone()).min();

        // A possible loss stays reported until an operator acknowledges it.
        for loss in old_states().flat_map(|old| old.possible_losses(Timestamp::now())) {
            state.record_possible_loss(loss);
        }

        let registry = state.registry_mut();
        let old_count = u32::try_from(self.old.len()).unwrap_or(u32::MAX);
        if let Some(shard) = &mut registry.shard {
            shard.is_pending = false;
            shard.replaces = Some(ReplacedSet { of: old_count, has_slots });
        }
        state
    }
}
