//! Creates a relay's state and its slot, and registers tables that are added later.

use std::sync::Arc;

use super::existing::Existing;
use super::{APPLICATION_NAME, Init};
use crate::admin::connection;
use crate::config::SourceMode;
use crate::postgres::client::{self, SqlSession, functions};
use crate::postgres::preflight::{self, Context};
use crate::postgres::replication::slot;
use crate::postgres::store::receipts::current_horizon;
use crate::postgres::store::state::{Deployment, Membership, Source, State};
use crate::postgres::store::{
    self, Decision, Edit, SkipNotice, StateFormat, Stored, Unsent, View, relays,
};
use crate::postgres::table::{Catalog, Progress};
use crate::primitives::advice::{INIT, RECOVER};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Where a new relay starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Tables,
    NewSlot(Lsn),
    /// Its backlog is unknown, so nothing is published until it has been streamed.
    AdoptedSlot(Lsn),
}

impl Init<'_> {
    /// Registers the tables that are new to an existing relay. It precedes their publication, so they are owed from now on
    /// even if a relay with the old configuration skips their rows.
    pub(super) async fn register_added(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        if StateFormat::read(session, name).await? == StateFormat::V0 {
            return Ok(());
        }
        self.settle_ownership().await?;
        let Some(View { stored, catalog, .. }) =
            View::read(session, source).await?.filter(|it| it.stored.is_trusted)
        else {
            return Ok(());
        };
        let known = stored.state(&catalog, Some(source));
        // A new tenant of a known pattern is owed from its first row.
        let added = catalog
            .tables
            .values()
            .filter(|it| known.entry(it.oid).is_none() && !known.registry.matches(&it.name));
        let added: Vec<_> = added.map(Arc::clone).collect();
        // `run --init` has the same options at every start.
        if added.is_empty()
            && self.options.is_manual
            && (self.options.backfill == Some(true) || self.options.existing_where.is_some())
        {
            self.say("warning", &format!("`--existing` has no effect, because the relay already reads these tables; `{RECOVER} --all` sends all their rows"))?;
        }
        let mut remembered = known.clone();
        remembered.remember(source);
        if added.is_empty()
            && !self.options.prune
            && (remembered == known || stored.current().is_none())
        {
            return Ok(());
        }
        // Like plain `run`, `run --init` sends an added table from its first row.
        let backfill = self.options.backfill.or((!self.options.is_manual).then_some(true));
        let existing = self.existing(added, backfill).await?;
        let removed = self.removed_tables(&known, &catalog).await;
        if !removed.is_empty() {
            let warning = format!("`--prune` will remove {}", removed.join("; and "));
            // One wait covers all shards.
            let skips_countdown = self.options.skips_countdown || source.sharding.own.index > 0;
            self.observer.warn_before_change(&warning, skips_countdown)?;
        }
        let mut edit = Edit::begin(session, name).await?;
        let View { stored, catalog, .. } = View::require(session, source).await?;
        let mut state = stored.state(&catalog, Some(source));
        if self.options.prune {
            self.prune(&mut state, &catalog)?;
            // A running session merges added entries, but would keep using removed ones.
            if stored.is_trusted && stored.current().is_some() {
                edit.take(&mut state, &catalog).await?;
            }
        }
        state.remember(source);
        existing.register(&mut state, true);
        state.set_missing_horizons(current_horizon(session).await?, &catalog);
        edit.commit(&state).await?;
        removed.iter().try_for_each(|it| self.say("removed", it))?;
        self.report_skipped(&existing, false).await
    }

    /// Describes the tables that `--prune` removes. Counting may fail, so it precedes the transaction.
    async fn removed_tables(&self, state: &State, catalog: &Catalog) -> Vec<String> {
        let Context { config, session, .. } = self.context;
        let mut lines = Vec::new();
        let is_removed = |oid: &u32| self.options.prune && !catalog.tables.contains_key(oid);
        for (oid, entry) in state.registry.tables.iter().filter(|(oid, _)| is_removed(oid)) {
            let table = Vec::from_iter(catalog.others.get(oid).cloned());
            let unsent = Unsent::count_in(session, &config.source, state, table).await;
            let mut line = format!("table {} from the relay state", entry.name);
            if !unsent.is_none() {
                line += &format!(
                    ", which leaves {} unsent; to send all its rows, configure it again and run `{INIT} --existing send`",
                    unsent.rows()
                );
            }
            lines.push(line);
        }
        lines
    }

    fn prune(&mut self, state: &mut State, catalog: &Catalog) -> Result<(), Failure> {
        let registry = state.registry_mut();
        (registry.names, registry.patterns) = Default::default();
        for (oid, entry) in &mut registry.tables {
            let is_unfiltered = catalog.tables.get(oid).is_some_and(|it| it.filter.is_none());
            if is_unfiltered && entry.key.is_none() && entry.filter.take().is_some() {
                self.say("removed", &format!("the stored row filter of table {}", entry.name))?;
            }
        }
        let removed = state.oids().into_iter().filter(|oid| !catalog.tables.contains_key(oid));
        for oid in removed {
            state.retire(oid);
            state.forget(oid);
        }
        Ok(())
    }

    pub(super) async fn slot(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let found = slot::describe(session, name).await?;
        let view = View::read(session, &config.source).await?;
        let position = found
            .as_ref()
            .and_then(|slot| slot.confirmed_flush_lsn)
            .map(slot::untagged)
            .unwrap_or_default();
        match preflight::judge(&self.context, name, found.as_ref(), view.as_ref()).await? {
            (Decision::NeverMade(_), _) => self.new_relay(name).await,
            (_, Some(failure)) => Err(failure),
            (Decision::RunFromTables, _) => self.say(
                "deferred",
                &format!("slot {name}: `run` creates it once the backfill has caught up"),
            ),
            (Decision::Adopt, _) => {
                let existing = match self.options.backfill {
                    Some(true) => self.all_existing().await?,
                    _ => {
                        Existing::unknown(Catalog::read(session, &config.source, Vec::new()).await?)
                    }
                };
                self.create_state(name, &existing, Start::AdoptedSlot(position)).await?;
                self.say("adopted", &format!("slot {name}"))
            }
            _ => self.say("exists", &format!("slot {name}")),
        }
    }

    async fn new_relay(&mut self, name: &str) -> Result<(), Failure> {
        let existing = self.all_existing().await?;
        if !existing.sends {
            let position = self.create_slot(name).await?;
            self.create_state(name, &existing, Start::NewSlot(position)).await?;
            return self.say("created", &format!("relay state for slot {name}"));
        }
        self.create_state(name, &existing, Start::Tables).await?;
        self.first_slot(name, &existing).await
    }

    /// Creates the slot of a new relay whose state starts at its tables.
    pub(super) async fn first_slot(
        &mut self,
        name: &str,
        existing: &Existing,
    ) -> Result<(), Failure> {
        // A slot would retain WAL during the backfill. But only a slot retains logical messages, and rows of an outbox
        // that is empty because they are deleted at once.
        if self.context.config.source.messages.is_empty() && existing.has_rows && existing.sends {
            return self.say(
                "deferred",
                &format!("slot {name}: `run` creates it, if possible after the backfill"),
            );
        }
        let position = self.create_slot(name).await?;
        let session = self.context.session;
        let mut edit = Edit::begin(session, name).await?;
        let View { stored, mut state, catalog, .. } =
            View::require(session, &self.context.config.source).await?;
        // Unless a relay has begun to read, skipping the existing rows means starting at the slot.
        if existing.sends || stored.row.epoch > 1 {
            state.attach_slot(position);
        } else {
            state.checkpoint.source = Source::Slot;
            state.checkpoint.position = position;
            self.start_receipts(&mut state, &catalog).await?;
        }
        store::record_slot(session, name, position).await?;
        edit.take(&mut state, &catalog).await?;
        edit.commit(&state).await
    }

    async fn create_slot(&mut self, name: &str) -> Result<Lsn, Failure> {
        let admin = client::connect(self.admin, APPLICATION_NAME).await?;
        let relay = connection::for_slots(&admin, self.context.settings, APPLICATION_NAME).await?;
        self.create_slot_on(relay.unwrap_or(admin), name).await
    }

    pub(super) async fn create_slot_on(
        &mut self,
        creator: SqlSession,
        name: &str,
    ) -> Result<Lsn, Failure> {
        let created =
            slot::create(creator, self.context.session, name, self.options.timeout).await?;
        let failover = if created.failover { ", failover" } else { "" };
        self.say("created", &format!("slot {name} at {}{failover}", created.position))?;
        Ok(created.position)
    }

    /// Stores a new relay with its choice of existing rows, in one transaction, and reports the rows that it skips.
    pub(super) async fn create_state(
        &mut self,
        name: &str,
        existing: &Existing,
        start: Start,
    ) -> Result<(), Failure> {
        let mut edit = Edit::begin(self.context.session, name).await?;
        self.write_state(&mut edit, name, existing, start).await?;
        edit.end().await?;
        if matches!(start, Start::AdoptedSlot(_)) && !existing.sends {
            let Context { config, session, .. } = self.context;
            let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
            let notice = SkipNotice::of_adopted_slot(session, &config.source, &catalog).await;
            return notice.map_or(Ok(()), |it| self.observer.skipped(&it));
        }
        self.report_skipped(existing, matches!(start, Start::NewSlot(_))).await
    }

    /// Stores it within the caller's transaction.
    pub(super) async fn write_state(
        &self,
        edit: &mut Edit<'_>,
        name: &str,
        existing: &Existing,
        start: Start,
    ) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let mut state = State::default();
        state.registry_mut().shard = Membership::of(source, false).filter(|it| it.of > 1);
        state.registry_mut().deployment = Some(match start {
            Start::AdoptedSlot(_) => Deployment::of(config).on_adopted_slot(),
            Start::Tables | Start::NewSlot(_) => Deployment::of(config),
        });
        let origin = if existing.sends { Progress::default() } else { existing.now.clone() };
        match start {
            Start::Tables => state.checkpoint.source = Source::Tables,
            Start::NewSlot(position) | Start::AdoptedSlot(position) => {
                state.checkpoint.position = position;
            }
        }
        state.checkpoint.progress = origin.clone();
        state.checkpoint.at = existing.at.clone();
        existing.register(&mut state, false);
        let catalog = Catalog::read(session, source, state.oids()).await?;
        state.observe(source, &catalog);
        let has_columns = StateFormat::of_table(session).await? == StateFormat::Current;
        // A concurrent `init` may have been faster.
        if !store::create_relay(
            session,
            name,
            state.checkpoint.position,
            !matches!(start, Start::AdoptedSlot(_)),
        )
        .await?
        {
            return Ok(());
        }
        match source.mode {
            SourceMode::Wal => {
                store::set_timeline(session, name, functions::timeline(session).await?).await?;
            }
            SourceMode::Table => {
                let others = Stored::all(session).await?;
                let set = source.sharding.set.as_deref();
                for table in catalog.tables.values() {
                    let Ok(Some(mark)) = table.polling_mark() else { continue };
                    relays::mark_conflict(
                        &others,
                        set.unwrap_or(name),
                        table,
                        table.filter.as_ref(),
                        &mark,
                    )
                    .map_or(Ok(()), Err)?;
                    // Otherwise the relay adopts the column, once it has marked the skipped rows.
                    if existing.follows_mark(table.oid) {
                        state.edit(table.oid, |entry| (entry.mark, entry.pin) = (Some(mark), None));
                    }
                }
            }
        }
        if !has_columns {
            return Ok(());
        }
        edit.set_origin(Some(&origin.snapshot).filter(|it| !it.is_empty())).await?;
        // Events of a deleted predecessor may come from another server.
        let holder = edit.take(&mut state, &catalog).await?;
        if !matches!(start, Start::AdoptedSlot(_)) {
            holder.renumber(session).await?;
            self.start_receipts(&mut state, &catalog).await?;
        }
        edit.save(&state).await
    }
}
