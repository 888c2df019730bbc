//! `pgoutbox recover`: requests the backfills that the relay does not start by itself.
//!
//! It changes only the stored state, in one transaction. A running or halted relay continues from there.

use std::sync::Arc;

use super::connection::{self, administrator};
use crate::config::{Config, PostgresConfig, Secret, SourceMode};
use crate::postgres::client::{Settings, SqlSession, functions};
use crate::postgres::preflight::wrong_kind;
use crate::postgres::replication::quote::TableName;
use crate::postgres::replication::slot;
use crate::postgres::setup::live;
use crate::postgres::store::receipts::current_horizon;
use crate::postgres::store::shards;
use crate::postgres::store::state::{Repair, Selection, Source, State};
use crate::postgres::store::{
    Edit, SkipNotice, SkippedRows, StateFormat, Unsent, View, tables_with_event,
};
use crate::postgres::table::{Progress, Table};
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;

const REQUESTED: &str = "`recover` requested a backfill";

pub struct RecoverOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// Backfills the rows that are not visible in this `pg_snapshot`.
    pub from: Option<String>,
    /// Backfills the published rows too.
    pub all: bool,
    /// An SQL condition that limits `all`.
    pub condition: Option<String>,
    /// Limits `from` and `all` to these tables, unless it is empty.
    pub tables: Vec<String>,
    /// Treats all existing rows as sent, and discards the slot.
    pub skip: bool,
    /// Trusts state that appears to come from a dump.
    pub accept: bool,
    /// IDs of events to exclude.
    pub without: Vec<String>,
}

pub struct RecoverPlan<'a> {
    session: SqlSession,
    config: &'a Config<PostgresConfig>,
    request: Request,
    pub slot: &'a str,
    /// The rows to backfill.
    pub unsent: Unsent,
    /// The tables among them whose order is unknown.
    pub unordered: Vec<TableName>,
    /// The unpublished rows that become published.
    pub skipped: Option<SkipNotice>,
    pub fate: SlotFate,
    /// It sends rows that may have been delivered long ago.
    pub repeats: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SlotFate {
    /// The relay polls.
    None,
    Kept,
    Created,
}

/// When the relay starts the recovery.
pub enum RecoveryStart {
    /// The running relay was forced to reconnect.
    Now,
    NextConnection,
}

struct Request {
    options: RecoverOptions,
    /// Replaces the progress of every selected table.
    from: Option<Progress>,
    /// The rows that `options.condition` applies to.
    now: Progress,
    /// The table and ID of each event to exclude.
    excluded: Vec<(u32, String)>,
}

pub async fn plan(
    config: &Config<PostgresConfig>,
    options: RecoverOptions,
) -> Result<RecoverPlan<'_>, Failure> {
    let source = &config.source;
    let settings = Settings::of(config)?;
    let Some(name) = &source.slot else {
        return Err(Failure::definite(
            "nothing to recover: without `slot`, the relay uses a temporary slot",
        ));
    };
    let admin = administrator(&settings, options.url.as_ref())?;
    let session = connection::to_primary(config, &admin, "pgoutbox recover").await?;
    StateFormat::require_current(&session, name).await?;
    shards::verify(&session, source).await?;
    let mut view = View::require(&session, source).await?;
    if view.state.is_pending() {
        let message = "these shards wait for `reshard`, and have nothing to recover";
        return Err(Failure::fixable(message).fix("use the configuration of the current shards"));
    }
    if source.mode == SourceMode::Wal
        && let Some(slot) = slot::describe(&session, name).await?
    {
        wrong_kind(name, &slot, &settings.dbname).map_or(Ok(()), Err)?;
    }
    own_reader(&view)?;
    options.validate(&session, &view).await?;
    let now = Progress::now(&session).await?;
    let before = view.state.clone();
    let from = start(&session, &options, &now).await?;
    let mut request = Request { from, now, options, excluded: Vec::new() };
    let repeats = view.catalog.tables.values().any(|it| request.repeats(&view, it));
    let mut unfiltered = view.clone();
    request.apply_to(config, &mut unfiltered);
    for id in &request.options.without {
        let tables = tables_with_event(&session, &unfiltered, id).await?;
        request.excluded.extend(tables.into_iter().map(|oid| (oid, id.clone())));
    }
    request.apply_to(config, &mut view);
    let View { state, catalog, .. } = &view;
    let pinned: Vec<_> = catalog
        .tables
        .values()
        .filter(|it| state.pin_of(it.oid).is_some())
        .map(Arc::clone)
        .collect();
    let unordered =
        pinned.iter().filter(|it| it.order.is_none()).map(|it| it.name.clone()).collect();
    let unsent = Unsent::count_in(&session, source, state, pinned).await;
    let RecoverOptions { skip, accept, from, .. } = &request.options;
    let advanced = catalog.tables.values().filter(|_| *skip || *accept || from.is_some());
    let skipped: Vec<_> = advanced.map(|it| SkippedRows::between(it, &before, state)).collect();
    let skipped = SkipNotice::count(&session, source, catalog, &skipped, "").await;
    let fate = match (state.checkpoint.source, source.mode) {
        (Source::Slot, _) => SlotFate::Kept,
        (Source::Tables, SourceMode::Wal) => SlotFate::Created,
        (Source::Tables, SourceMode::Table) => SlotFate::None,
    };
    Ok(RecoverPlan {
        session,
        config,
        request,
        slot: name,
        unsent,
        unordered,
        skipped,
        fate,
        repeats,
    })
}

/// Applies the request to the state as it is now, and fences the running session.
pub async fn apply(plan: RecoverPlan<'_>) -> Result<RecoveryStart, Failure> {
    let RecoverPlan { session, config, request, slot, .. } = plan;
    let mut edit = Edit::begin(&session, slot).await?;
    let mut view = View::require(&session, &config.source).await?;
    let reader = own_reader(&view)?;
    request.apply_to(config, &mut view);
    view.state.set_missing_horizons(current_horizon(&session).await?, &view.catalog);
    let checkpoint = &mut view.state.checkpoint;
    if config.source.mode == SourceMode::Wal || checkpoint.source == Source::Slot {
        checkpoint.replace_before = functions::wal_end(&session).await?;
        if checkpoint.discards_slot {
            checkpoint.position = checkpoint.replace_before;
        }
    }
    let holder = edit.take(&mut view.state, &view.catalog).await?;
    if !view.stored.is_trusted {
        holder.renumber(&session).await?;
        holder.follow_rows(&session, &view.catalog).await?;
    }
    if !view.stored.is_trusted || request.options.skip {
        edit.set_origin(request.from.as_ref().map(|from| &from.snapshot)).await?;
    }
    edit.commit(&view.state).await?;
    let Some(pid) = reader else { return Ok(RecoveryStart::NextConnection) };
    functions::terminate_backend(&session, "forcing the relay to reconnect", pid).await?;
    Ok(RecoveryStart::Now)
}

impl RecoverOptions {
    fn selects(&self, table: &Table) -> bool {
        self.tables.is_empty() || self.tables.contains(&table.name.to_string())
    }

    async fn validate(&self, session: &SqlSession, view: &View) -> Result<(), Failure> {
        let tables = || view.catalog.tables.values();
        if let Some(name) =
            self.tables.iter().find(|name| tables().all(|it| it.name.to_string() != **name))
        {
            return Err(Failure::configuration(format!("the relay reads no table `{name}`"))
                .fix("name a configured table as `schema.table`"));
        }
        for table in tables().filter(|it| self.all && self.selects(it)) {
            if view.state.mark(table).is_some() {
                let message = format!(
                    "table `{}` is polled by its status column, so a backfill omits its marked rows",
                    table.name
                );
                return Err(Failure::fixable(message).fix(format!("`{RESEND} --all`")));
            }
            if let Some(condition) = &self.condition {
                live::count_rows(session, table, condition).await?;
            }
        }
        Ok(())
    }
}

impl Request {
    fn apply_to(&self, config: &Config<PostgresConfig>, view: &mut View) {
        if self.options.accept {
            view.accept(&config.source);
        }
        view.doubt_imported_slot();
        let has_slot = view.state.checkpoint.source == Source::Slot;
        if has_slot && !view.has_usable_slot()
            || self.options.skip && (has_slot || config.source.mode == SourceMode::Wal)
        {
            view.state.abandon_slot(REQUESTED);
        }
        view.state.checkpoint.replaced_at = None;
        for table in view.catalog.tables.values() {
            if self.repeats(view, table) {
                view.state.edit(table.oid, |entry| *entry.recoveries.get_or_insert(0) += 1);
            }
            self.apply_to_table(&mut view.state, table);
        }
    }

    /// In a restored database, only a status column still tells which rows were delivered.
    fn repeats(&self, view: &View, table: &Table) -> bool {
        match self.from.is_some() && self.options.selects(table) {
            true => !self.options.skip,
            false => !view.stored.is_trusted && view.state.mark(table).is_none(),
        }
    }

    fn apply_to_table(&self, state: &mut State, table: &Table) {
        let oid = table.oid;
        let from = self.from.as_ref().filter(|_| self.options.selects(table));
        // The condition never excludes an unpublished row.
        let selection = self.options.condition.as_ref().map(|condition| Selection {
            condition: format!("({condition}\n) OR {}", state.unsent(table).without_parentheses()),
            scope: Some(self.now.clone()),
        });
        let without: Vec<_> =
            self.excluded.iter().filter(|it| it.0 == oid).map(|(_, id)| id).collect();
        if from.is_some() || !without.is_empty() && state.pin_of(oid).is_none() {
            state.pin(oid, Repair::Requested, REQUESTED);
        }
        // The rows that the operator excludes need no receipt.
        if from.is_some() || self.options.accept || !without.is_empty() {
            state.edit(oid, |entry| entry.horizon = None);
        }
        if let Some(from) = from {
            // A kept slot still delivers the rows before a later snapshot, and they must not be overtaken.
            let stored = state.progress(oid);
            let is_later = !stored.snapshot.covers(&from.snapshot) && !stored.snapshot.is_empty();
            let from =
                if is_later && state.checkpoint.source == Source::Slot { &stored } else { from };
            if self.options.skip || selection.is_some() {
                state.edit(oid, |entry| entry.closed_gap = None);
            }
            // A polling relay then marks what this covers.
            state.edit(oid, |entry| (entry.progress, entry.mark) = (from.clone(), None));
            state.edit_pin(oid, |pin| {
                pin.selections = Vec::from_iter(selection);
                pin.inherited = Vec::new();
                pin.error = None;
            });
        }
        let exclusions =
            || without.iter().map(|id| Selection { condition: table.other_than(id), scope: None });
        state.edit(oid, |entry| {
            entry.closed_gap.iter_mut().for_each(|it| it.pin.selections.extend(exclusions()));
        });
        // A backfill under way continues from its cursor.
        state.edit_pin(oid, |pin| {
            pin.repair = Repair::Requested;
            pin.selections.extend(exclusions());
        });
    }
}

async fn start(
    session: &SqlSession,
    options: &RecoverOptions,
    now: &Progress,
) -> Result<Option<Progress>, Failure> {
    if options.all {
        return Ok(Some(Progress::default()));
    }
    let Some(from) = &options.from else { return Ok(options.skip.then(|| now.clone())) };
    let from = Progress::of(
        functions::snapshot(session, Some(from)).await?.parse().map_err(Failure::definite)?,
    );
    if now.snapshot.covers(&from.snapshot) {
        return Ok(Some(from));
    }
    let message = format!(
        "snapshot `{}` is ahead of this server, which is at `{}`: future rows would be skipped",
        from.snapshot, now.snapshot
    );
    Err(Failure::definite(message).fix("use a snapshot of this server, or omit `--from`"))
}

/// The backend pid of the relay that streams from the slot; fails if another client holds it.
fn own_reader(view: &View) -> Result<Option<i32>, Failure> {
    let holder = view.slot.as_ref().and_then(|slot| slot.holder.as_ref());
    let Some(holder) = holder.filter(|_| view.stored.source() == Source::Slot) else {
        return Ok(None);
    };
    let application = holder.application_name.as_deref().unwrap_or_default();
    if application.starts_with("pgoutbox:") {
        return Ok(Some(holder.pid));
    }
    let message = format!("slot `{}` is in use by {holder}", view.stored.row.slot);
    Err(Failure::fixable(message).fix("stop that client first"))
}
