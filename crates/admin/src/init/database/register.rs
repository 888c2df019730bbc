//! Implements the steps of `init` that create a relay's stored state and its slot, and that
//! register tables added later.
//!
//! Throughout, `name` is the slot's name, which also identifies the stored state.

use std::sync::Arc;

use pgoutbox_config::{Origin, SourceMode};
use pgoutbox_postgres::preflight::{self, Context, Decision};
use pgoutbox_postgres_client::{self as client, HasSqlState as _, SqlSession, SqlState, functions};
use pgoutbox_postgres_replication::slot::{self, CreatedSlot};
use pgoutbox_postgres_state::{Deployment, Membership, Repair, Source, State};
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_store::receipts::current_receipt_horizon;
use pgoutbox_postgres_store::relay_row::{created_slot, relays};
use pgoutbox_postgres_store::{
    RelayView, SkipNotice, StateTransaction, StoredState, UnprocessedRows, format,
};
use pgoutbox_postgres_table::{Catalog, Progress};
use pgoutbox_primitives::advice::{INIT, RECOVER};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use super::existing::ExistingRows;
use super::{APPLICATION_NAME, Init};
use crate::connection;
use crate::due_slot::DueSlot;

/// Where a new relay starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartingPoint {
    /// The relay first reads its tables, by polling or in a backfill.
    Tables,
    /// The relay streams from a slot that `init` has created at this position.
    NewSlot(Lsn),
    /// The relay streams from a slot that existed already, from its confirmed `position`. The
    /// slot's backlog is unknown, so no row counts as processed until that has been streamed.
    ExistingSlot {
        position: Lsn,
        /// Whether `init` created the slot. Otherwise it is another client's, which the
        /// relay *adopts*.
        is_own: bool,
    },
}

impl Init<'_> {
    /// Adds newly configured tables to the state of an existing relay, and applies `--prune`.
    ///
    /// This runs before the tables are added to the publication. Their new rows therefore count as
    /// unprocessed, even if a relay that still has the old configuration skips them.
    pub(super) async fn register_added_tables(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        // Format 0, which a later step migrates, does not record tables.
        if format::needs_migration(session).await? {
            return Ok(());
        }
        // A trial that only prints must not use another relay's state, but a real relay takes over
        // the state of such a trial.
        self.resolve_trial_ownership().await?;
        // State that was restored from a dump is not trusted, and is left for `recover`.
        let Some(RelayView { stored, catalog, .. }) =
            self.context.view().await?.filter(|it| it.stored.is_trusted)
        else {
            return Ok(());
        };

        // `effective_state` has the current format, whichever release wrote the state.
        let known_state = stored.effective_state(&catalog, Some(source));
        let added = catalog.tables.values().filter(|table| known_state.is_added(table));
        let added: Vec<_> = added.map(Arc::clone).collect();
        // Tell the operator if `--existing` has no effect. `run --init` stays silent, because it
        // would repeat the message at every start. The Helm chart's hook does repeat it at every
        // upgrade, so it is only a note, not a warning.
        if added.is_empty()
            && self.options.is_manual
            && (self.options.backfill == Some(true) || self.options.existing_where.is_some())
        {
            self.report("note", &format!("`--existing` has no effect, because the relay already reads these tables; `{RECOVER} --all` sends all their rows"))?;
        }

        // Even without added tables, the state must record newly configured names and patterns.
        // That is not possible if a release with an older format ran last, in which case
        // `current_state` is `None`.
        let mut with_configured_names = known_state.clone();
        with_configured_names.remember_configured_tables(source);
        let has_names_to_store =
            with_configured_names != known_state && stored.current_state().is_some();
        if added.is_empty() && !self.options.prune && !has_names_to_store {
            return Ok(());
        }

        let existing = self.decide_existing_rows_of(added, self.options.backfill).await?;
        let removed = self.describe_pruned_tables(&known_state, &catalog).await;
        if !removed.is_empty() {
            let warning = format!(
                "`--prune` will remove {}; a running relay then reconnects, and a standby may take over",
                removed.join("; and ")
            );
            // The countdown that lets the operator cancel runs only for the first shard.
            let skips_countdown = self.options.has_consent || source.sharding.own_shard.index > 0;
            self.observer.warn_before_change(&warning, skips_countdown)?;
        }

        // Lock the state and read it again, because a running relay may have changed it.
        let mut transaction = StateTransaction::begin(session, name).await?;
        let RelayView { stored, catalog, .. } = RelayView::require(session, source).await?;
        let mut state = stored.effective_state(&catalog, Some(source));
        if self.options.prune {
            self.prune(&mut state, &catalog)?;
            // A running session picks up added tables automatically, but would keep using the
            // removed ones, so it must be fenced.
            if stored.is_trusted && stored.current_state().is_some() {
                transaction.take_ownership(&mut state, &catalog).await?;
            }
        }
        state.remember_configured_tables(source);
        let relay_exists = true;
        existing.add_to_state(&mut state, relay_exists);
        // From now on, the audit expects receipts for the new rows of the added tables.
        state.set_missing_receipt_horizons(current_receipt_horizon(session).await?, &catalog);
        transaction.commit(&state).await?;

        for description in &removed {
            self.report("removed", description)?;
        }
        let has_new_slot = false;
        self.report_skipped(&existing, has_new_slot).await
    }

    /// Describes the tables that `--prune` removes, with their unprocessed rows. Call it outside
    /// the state transaction, which a failed count would abort.
    async fn describe_pruned_tables(&self, state: &State, catalog: &Catalog) -> Vec<String> {
        let Context { config, session, .. } = self.context;
        let mut lines = Vec::new();
        let is_removed = |oid: &u32| self.options.prune && !catalog.tables.contains_key(oid);
        for (oid, entry) in state.registry.tables.iter().filter(|(oid, _)| is_removed(oid)) {
            let table = catalog.unconfigured.get(oid);
            // After a rename, the stored name can be that of another table, which stays.
            let name = table.map_or(&entry.name, |it| &it.name);
            // `count_in` takes a list, which here has this one table, or none if it was dropped.
            let tables = Vec::from_iter(table.cloned());
            let unprocessed =
                UnprocessedRows::count_in(session, &config.source, state, tables).await;
            let mut line = format!("table {name} from the relay state");
            if !unprocessed.is_empty() {
                line += &format!(
                    ", with {} not known to be delivered; if consumers lack any, configure it again and send all its rows with `{INIT} --existing send`",
                    unprocessed.describe_count()
                );
            }
            lines.push(line);
        }
        lines
    }

    /// Removes from `state` the tables and row filters that are no longer configured.
    fn prune(&mut self, state: &mut State, catalog: &Catalog) -> Result<(), Failure> {
        let registry = state.registry_mut();
        // The caller adds the configured names and patterns again.
        registry.names.clear();
        registry.patterns.clear();
        for (oid, entry) in &mut registry.tables {
            let is_unfiltered = catalog.tables.get(oid).is_some_and(|it| it.filter.is_none());
            // A shard's filter selects its share of the rows, and is never pruned.
            let has_shard_key = entry.key.is_some();
            if is_unfiltered && !has_shard_key && entry.filter.is_some() {
                entry.filter = None;
                entry.filter_columns = None;
                self.report("removed", &format!("the stored row filter of table {}", entry.name))?;
            }
        }

        let removed =
            state.table_oids().into_iter().filter(|oid| !catalog.tables.contains_key(oid));
        for oid in removed {
            // `retire_table` remembers the OID and name, so that the table's receipts are not taken
            // for those of another table.
            state.retire_table(oid);
            state.remove_table(oid);
        }
        Ok(())
    }

    /// Creates the slot and the state of a new relay, or adopts a slot that has no state. Fails if
    /// the relay could not start with the slot and state that exist.
    pub(super) async fn ensure_slot(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        if StoredState::read(session, name).await?.is_none() {
            // An interrupted or concurrent `init` may still be creating the slot.
            slot::wait_until_created(session, name, self.options.timeout).await?;
            self.take_over_from_previous_slot(name).await?;
        }
        let existing_slot = slot::describe(session, name).await?;
        let view = self.context.view().await?;
        if view.is_none() {
            // A `reshard` may have removed the state since `init` began. Nobody would read a new
            // slot for the replaced relay.
            store::shards::verify_count(session, &config.source).await?;
        }
        let confirmed_position = existing_slot
            .as_ref()
            .and_then(|slot| slot.confirmed_flush_lsn)
            .map_or_default(slot::untagged);

        // The result says how the relay would start now, and has the failure that would prevent the
        // start, if any.
        match preflight::decide_start(&self.context, name, existing_slot.as_ref(), view.as_ref())
            .await?
        {
            // Neither a slot nor stored state exists.
            (Decision::NotInitialized(_), _) => self.create_wal_relay(name).await,
            (_, Some(failure)) => Err(failure),
            (Decision::RunFromTables, _) => self.create_due_slot(name).await,
            (Decision::Adopt, _) => {
                let existing = match self.options.backfill {
                    Some(true) => self.decide_existing_rows().await?,
                    _ => ExistingRows::for_adopted_slot(self.context.catalog().await?),
                };
                let is_own =
                    created_slot::is_recorded(session, name, existing_slot.as_ref()).await?;
                let start = StartingPoint::ExistingSlot { position: confirmed_position, is_own };
                self.create_state(name, &existing, start).await?;
                if is_own {
                    self.report("created", &format!("relay state for slot {name}"))
                } else {
                    self.report("adopted", &format!("slot {name}"))
                }
            }
            _ => self.report("exists", &format!("slot {name}")),
        }
    }

    /// Creates a relay in WAL mode. Unless the existing rows are to be skipped, its state is stored
    /// before its slot is created, so that an interruption in between loses no row.
    async fn create_wal_relay(&mut self, name: &str) -> Result<(), Failure> {
        let existing = self.decide_existing_rows().await?;
        if existing.is_skip_chosen {
            // Record that `init` has created the slot, in case it is interrupted before it stores
            // the state.
            let record_sql = created_slot::record_sql(name);
            let position = self.create_slot(name, Some(record_sql.as_str())).await?;
            self.create_state(name, &existing, StartingPoint::NewSlot(position)).await?;
            return self.report("created", &format!("relay state for slot {name}"));
        }
        self.create_state(name, &existing, StartingPoint::Tables).await?;
        self.report("created", &format!("relay state for slot {name}"))?;
        self.create_first_slot(name, &existing).await
    }

    /// Creates the slot of a relay whose stored state has none, as after polling or an interrupted
    /// `init`. A backfill then sends the unprocessed rows that precede the slot.
    pub(super) async fn create_due_slot(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = self.context;
        let due_slot = DueSlot {
            name,
            source: &config.source,
            session,
            admin: self.admin,
            relay: settings,
            application_name: APPLICATION_NAME,
            timeout: self.options.timeout,
        };
        match due_slot.ensure().await? {
            Some(created) => self.report_created_slot(name, &created),
            None => self.report("exists", &format!("slot {name}")),
        }
    }

    /// Creates the slot of a new relay whose stored state starts at its tables.
    pub(super) async fn create_first_slot(
        &mut self,
        name: &str,
        existing: &ExistingRows,
    ) -> Result<(), Failure> {
        if existing.should_backfill {
            return self.create_due_slot(name).await;
        }

        // No `record_sql` is needed, because the stored state shows that the slot is this relay's.
        let position = match self.create_slot(name, /* record_sql */ None).await {
            // Another instance has found the stored state, and was faster.
            Err(failure) if failure.is(SqlState::DUPLICATE_OBJECT) => {
                return self.create_due_slot(name).await;
            }
            result => result?,
        };
        let has_rows_before_slot = self.has_rows_before_slot(existing).await?;
        let session = self.context.session;
        let mut transaction = StateTransaction::begin(session, name).await?;
        let Some(RelayView { stored, mut state, catalog, .. }) = self.context.view().await? else {
            return Err(Failure::fixable(format!("relay `{name}` was dropped during its setup")));
        };
        // Another instance has found the new slot, and may be streaming from it already.
        if state.checkpoint.source == Source::Slot {
            return transaction.commit_without_saving().await;
        }

        // Creating the state has raised the epoch to 1, and each session raises it further.
        let has_relay_started = stored.row.epoch > 1;
        if has_rows_before_slot || has_relay_started {
            // Rows from before the slot may still have to be sent. `attach_slot` pins every table,
            // so that a backfill reads them.
            state.attach_slot(position);
            if self.context.config.source.origin == Origin::None {
                // A backfill would also send the rows of other origins, and nobody has asked for
                // one. The relay reports the rows as a gap instead.
                for oid in state.table_oids() {
                    state.edit_pin(oid, |pin| pin.repair = Repair::Backfill);
                }
            }
        } else {
            // Starting directly at the slot skips the existing rows, so the audit must expect
            // receipts only for later ones.
            state.checkpoint.source = Source::Slot;
            state.checkpoint.position = position;
            self.reset_receipt_horizon(&mut state, &catalog).await?;
        }
        // Now that the relay has a slot, this records the tables' deletions, with which those of a
        // later gap are compared.
        state.reconcile(&self.context.config.source, &catalog);
        store::record_slot(session, name, position).await?;
        transaction.take_ownership(&mut state, &catalog).await?;
        transaction.commit(&state).await
    }

    /// Creates the slot as the administrator, or as the relay's role if only that may manage slots.
    /// Returns its position.
    pub(super) async fn create_slot(
        &mut self,
        name: &str,
        record_sql: Option<&str>,
    ) -> Result<Lsn, Failure> {
        let admin = client::connect(self.admin, APPLICATION_NAME).await?;
        let relay =
            connection::open_for_slots(&admin, self.context.settings, APPLICATION_NAME).await?;
        self.create_slot_on(relay.unwrap_or(admin), name, record_sql).await
    }

    /// Creates the slot in the SQL session `creator`, and returns its position. `record_sql` runs
    /// in the same transaction, and records that `init` has created the slot.
    pub(super) async fn create_slot_on(
        &mut self,
        creator: SqlSession,
        name: &str,
        record_sql: Option<&str>,
    ) -> Result<Lsn, Failure> {
        let created =
            slot::create(creator, self.context.session, name, self.options.timeout, record_sql)
                .await?;
        self.report_created_slot(name, &created)?;
        Ok(created.position)
    }

    fn report_created_slot(&mut self, name: &str, created: &CreatedSlot) -> Result<(), Failure> {
        let failover = if created.failover { ", failover" } else { "" };
        self.report("created", &format!("slot {name} at {}{failover}", created.position))
    }

    /// Stores a new relay with its choice of existing rows, in one transaction, and reports the
    /// rows that it skips.
    pub(super) async fn create_state(
        &mut self,
        name: &str,
        existing: &ExistingRows,
        start: StartingPoint,
    ) -> Result<(), Failure> {
        let mut transaction = StateTransaction::begin(self.context.session, name).await?;
        self.write_state(&mut transaction, name, existing, start).await?;
        // `write_state` has already saved the state, so only the COMMIT remains.
        transaction.commit_without_saving().await?;

        // It is unknown which rows an existing slot still holds, so that case has its own notice.
        if matches!(start, StartingPoint::ExistingSlot { .. }) && !existing.should_backfill {
            let Context { config, session, .. } = self.context;
            let catalog = self.context.catalog().await?;
            let notice = SkipNotice::of_adopted_slot(session, &config.source, &catalog).await;
            return match notice {
                Some(notice) => self.observer.report_skipped_rows(&notice),
                None => Ok(()),
            };
        }
        let has_new_slot = matches!(start, StartingPoint::NewSlot(_));
        self.report_skipped(existing, has_new_slot).await
    }

    /// Writes the initial state of a new relay within the caller's transaction. Does nothing if the
    /// relay exists already.
    pub(super) async fn write_state(
        &self,
        transaction: &mut StateTransaction<'_>,
        name: &str,
        existing: &ExistingRows,
        start: StartingPoint,
    ) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let mut state = State::default();
        let awaits_reshard = false;
        let membership = Membership::from_config(source, awaits_reshard);
        state.registry_mut().shard = membership.filter(|shard| shard.of > 1);
        let is_own_slot = !matches!(start, StartingPoint::ExistingSlot { is_own: false, .. });
        let deployment = Deployment::of(config);
        state.registry_mut().deployment =
            Some(if is_own_slot { deployment } else { deployment.on_adopted_slot() });

        // `existing.cutoff` is the progress that covers exactly the existing rows. Starting with it
        // makes them count as processed, which skips them. A backfill starts with empty progress
        // instead.
        let initial_progress =
            if existing.should_backfill { Progress::default() } else { existing.cutoff.clone() };
        match start {
            StartingPoint::Tables => state.checkpoint.source = Source::Tables,
            StartingPoint::NewSlot(position) | StartingPoint::ExistingSlot { position, .. } => {
                state.checkpoint.position = position;
            }
        }
        state.checkpoint.progress = initial_progress.clone();
        state.checkpoint.at = existing.cutoff_time.clone();
        let relay_exists = false;
        existing.add_to_state(&mut state, relay_exists);
        let catalog = Catalog::read(session, source, state.table_oids()).await?;
        state.reconcile(source, &catalog);

        let was_created =
            store::create_relay(session, source, name, state.checkpoint.position, is_own_slot)
                .await?;
        // A concurrent `init` may have created the relay first.
        if !was_created {
            return Ok(());
        }

        match source.mode {
            SourceMode::Wal => {
                store::set_timeline(session, name, functions::timeline(session).await?).await?;
            }
            SourceMode::Table => {
                let all_relays = StoredState::all(session).await?;
                let set_name = source.sharding.set_name.as_deref().unwrap_or(name);
                for table in catalog.tables.values() {
                    let Ok(Some(status_column)) = table.polling_status_column() else { continue };
                    // Two relays must not poll the same rows by the same status column.
                    let conflict = relays::status_column_conflict(
                        &all_relays,
                        set_name,
                        table,
                        table.filter.as_ref(),
                        &status_column,
                    );
                    if let Some(failure) = conflict {
                        return Err(failure);
                    }
                    // Setting `mark` makes the relay poll by the status column from the start.
                    // That must wait if existing rows are to be skipped, because the relay first
                    // has to mark them as sent.
                    if existing.is_decided_by_status_column(table.oid) {
                        state.edit_entry(table.oid, |entry| {
                            entry.mark = Some(status_column);
                            // The status column shows which rows are unsent, so the table needs no
                            // backfill.
                            entry.pin = None;
                        });
                    }
                }
            }
        }

        // The start snapshot records which rows predate the relay, and were never meant to be sent.
        let snapshot = &initial_progress.snapshot;
        let start_snapshot = if snapshot.is_empty() { None } else { Some(snapshot) };
        transaction.set_start_snapshot(start_snapshot).await?;
        let state_owner = transaction.take_ownership(&mut state, &catalog).await?;
        if is_own_slot {
            // A deleted relay of the same name may have left parked events, with positions from
            // another server. They get new places, in the same order.
            state_owner.renumber(session).await?;
            self.reset_receipt_horizon(&mut state, &catalog).await?;
        }
        transaction.save(&state).await
    }
}
