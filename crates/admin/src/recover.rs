//! Implements `pgoutbox recover`, which requests the backfills that the relay does not start
//! automatically.
//!
//! It changes the stored state and, on request, the schedule tables, in one transaction. It then
//! replaces a slot that is lost or discarded. A running or halted relay continues from there.
//!
//! A state that was restored from a dump is untrusted, because its snapshots and positions may
//! belong to another server. The recovery keeps its progress only with `--accept`.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, Secret, SourceMode};
use pgoutbox_postgres::preflight::slot_incompatibility;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_client::{Settings, SqlSession, functions};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::{publication, slot};
use pgoutbox_postgres_state::{Repair, Selection, Source, State};
use pgoutbox_postgres_store::receipts::current_receipt_horizon;
use pgoutbox_postgres_store::{
    PendingEvents, RelayView, SkipNotice, SkippedRows, StateTransaction, TableGap, UnprocessedRows,
    format, shards, tables_with_event,
};
use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::advice::{CHECK, INIT, RECOVER, RESEND};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::connection::{self, admin_settings};
use super::due_slot::DueSlot;
use super::table_filter::unknown_table_failure;

/// The reason that is stored with each table that this command pins.
const PIN_REASON: &str = "`recover` requested a backfill";
const APPLICATION_NAME: &str = "pgoutbox recover";
/// How long the creation of the new slot waits for open transactions.
const SLOT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct RecoverOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// Backfills the rows that are not visible in this `pg_snapshot`.
    pub from: Option<String>,
    /// Backfills the processed rows too.
    pub all: bool,
    /// An SQL condition that limits `all`.
    pub condition: Option<String>,
    /// Limits `from` and `all` to these tables, unless it is empty.
    pub tables: Vec<String>,
    /// Treats all existing rows as processed, and discards the slot.
    pub skip: bool,
    /// Extends `skip` to the parked events, the scheduled events and an open resend.
    pub discard_pending: bool,
    /// Trusts state that appears to come from a dump, unless that would provably skip new events.
    pub accept: bool,
    /// The IDs of the events to exclude from the backfill.
    pub excluded_ids: Vec<String>,
}

pub struct RecoverPlan<'a> {
    session: SqlSession,
    /// The connection settings of the administrator.
    admin: Settings,
    /// The connection settings of the relay's role.
    settings: Settings,
    config: &'a Config<PostgresConfig>,
    request: RecoveryRequest,
    pub slot: &'a str,
    /// The rows to backfill.
    pub unprocessed: UnprocessedRows,
    /// The tables to backfill that have no column for the order of their rows.
    pub unordered: Vec<TableName>,
    /// Describes the unprocessed rows that will count as processed without being sent.
    pub skipped: Option<SkipNotice>,
    /// The parked events, scheduled events and open resend. It is `None` if there are none, or
    /// without `skip`.
    pub pending: Option<PendingEvents>,
    pub slot_outcome: SlotOutcome,
    /// The possible losses that the recovery acknowledges. No relay may have reported them yet.
    pub losses: Vec<TableGap>,
    /// Whether the recovery sends rows that may have been delivered long ago.
    pub may_redeliver: bool,
    /// Whether the relay cannot start until `init` has created its publication.
    pub lacks_publication: bool,
}

/// What happens to the replication slot in the recovery.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SlotOutcome {
    /// The relay polls, and needs no slot.
    None,
    Kept,
    /// A new slot is created.
    Created,
}

/// When the relay starts the recovery.
pub enum RecoveryStart {
    /// The running relay was forced to reconnect.
    Now,
    NextConnection,
}

/// The options, with the values that were looked up for them in the database.
struct RecoveryRequest {
    options: RecoverOptions,
    /// The progress that replaces that of every selected table, or `None` to keep the stored
    /// progress.
    new_progress: Option<Progress>,
    /// Covers the rows that existed when the plan was made. `options.condition` applies only to
    /// those.
    existing_rows: Progress,
    /// The table OID and the ID of each event to exclude.
    excluded: Vec<(u32, String)>,
}

/// Validates the options, and predicts their effect by applying them to a copy of the state. Stores
/// nothing.
#[boxed]
pub async fn plan<'a>(
    config: &'a Config<PostgresConfig>,
    options: RecoverOptions,
) -> Result<RecoverPlan<'a>, Failure> {
    let source = &config.source;
    let settings = Settings::from_config(config)?;
    let Some(name) = &source.slot else {
        return Err(Failure::definite(
            "nothing to recover: without `slot`, the relay uses a temporary slot",
        ));
    };

    let admin = admin_settings(&settings, options.url.as_ref())?;
    let session = connection::open_primary(config, &admin, APPLICATION_NAME).await?;
    format::require_current(&session, name).await?;
    // The configuration must divide the rows among shards in the same way as the stored state.
    shards::verify(&session, source).await?;
    let mut view = RelayView::require(&session, source).await?;
    if view.state.is_pending_shard() {
        let message = "these shards wait for `reshard`, and have nothing to recover";
        return Err(Failure::fixable(message).fix("use the configuration of the current shards"));
    }
    if source.mode == SourceMode::Wal
        && let Some(slot) = slot::describe(&session, name).await?
        && let Some(failure) = slot_incompatibility(name, &slot, &settings.dbname)
    {
        return Err(failure);
    }
    // This fails if a client other than the relay is using the slot.
    relay_walsender_pid(&view)?;
    options.validate_accept(source, &view)?;
    options.validate(&session, &view).await?;

    let now = Progress::now(&session).await?;
    let state_before = view.state.clone();
    let new_progress = requested_progress(&session, &options, &now).await?;
    let mut request =
        RecoveryRequest { new_progress, existing_rows: now, options, excluded: Vec::new() };
    let may_redeliver = view.catalog.tables.values().any(|it| request.may_redeliver(&view, it));

    // Find the tables of the excluded events, in the state that the recovery would have without the
    // exclusions.
    let mut view_without_exclusions = view.clone();
    request.apply_to(config, &mut view_without_exclusions);
    for id in &request.options.excluded_ids {
        let tables = tables_with_event(&session, &view_without_exclusions, id).await?;
        request.excluded.extend(tables.into_iter().map(|oid| (oid, id.clone())));
    }

    request.apply_to(config, &mut view);
    let RelayView { state, catalog, .. } = &view;
    let pinned: Vec<_> = catalog
        .tables
        .values()
        .filter(|it| state.pin_of(it.oid).is_some())
        .map(Arc::clone)
        .collect();
    let unordered =
        pinned.iter().filter(|it| !it.has_sort_column()).map(|it| it.name.clone()).collect();
    let unprocessed = UnprocessedRows::count_in(&session, source, state, pinned).await;

    let RecoverOptions { skip, accept, from, .. } = &request.options;
    let may_skip_rows = *skip || *accept || from.is_some();
    let mut skipped = Vec::new();
    if may_skip_rows {
        for table in catalog.tables.values() {
            skipped.push(SkippedRows::between(table, &state_before, state));
        }
    }
    let reason_suffix = "";
    let skipped = SkipNotice::count(&session, source, catalog, &skipped, reason_suffix).await;

    let pending = if *skip { Some(PendingEvents::count(&session, source).await) } else { None };

    let slot_outcome = match (state.checkpoint.source, source.mode) {
        (Source::Slot, _) => SlotOutcome::Kept,
        (Source::Tables, SourceMode::Wal) => SlotOutcome::Created,
        (Source::Tables, SourceMode::Table) => SlotOutcome::None,
    };
    let lacks_publication = source.mode == SourceMode::Wal
        && !publication::exists(&session, &source.publication).await?;
    Ok(RecoverPlan {
        session,
        admin,
        settings,
        config,
        request,
        slot: name,
        unprocessed,
        unordered,
        skipped,
        pending: pending.filter(|it| !it.is_empty()),
        slot_outcome,
        losses: state_before
            .possible_losses(Timestamp::now())
            .iter()
            .map(TableGap::of_loss)
            .collect(),
        may_redeliver,
        lacks_publication,
    })
}

/// Applies the request to the state as it is now, fences the running session, and creates a
/// slot if the relay needs a new one.
pub async fn apply(plan: RecoverPlan<'_>) -> Result<RecoveryStart, Failure> {
    let RecoverPlan { session, admin, settings, config, request, slot, lacks_publication, .. } =
        plan;
    let mut transaction = StateTransaction::begin(&session, slot).await?;
    let mut view = RelayView::require(&session, &config.source).await?;
    let walsender_pid = relay_walsender_pid(&view)?;
    // Validate `--accept` again, because logical replication from another server may have
    // overwritten the stored state since the plan was made.
    request.options.validate_accept(&config.source, &view)?;
    request.apply_to(config, &mut view);
    // A table whose receipt horizon was removed gets a new one, which starts now.
    view.state
        .set_missing_receipt_horizons(current_receipt_horizon(&session).await?, &view.catalog);
    let checkpoint = &mut view.state.checkpoint;
    if config.source.mode == SourceMode::Wal || checkpoint.source == Source::Slot {
        // If the server fails to decode WAL before `replace_before`, the relay may replace its slot
        // without another `recover`.
        checkpoint.replace_before = functions::wal_end(&session).await?;
        // A slot that the relay has given up is not read again, so the stored position moves to the
        // end of the WAL.
        if checkpoint.discards_slot {
            checkpoint.position = checkpoint.replace_before;
        }
    }

    let claim = transaction.take_ownership(&mut view.state, &view.catalog).await?;
    if !view.stored.is_trusted {
        // Parked events from a dump have another server's positions and table OIDs, so both are
        // reassigned.
        claim.renumber(&session).await?;
        claim.detect_renamed_tables(&session, &view.catalog).await?;
    }
    if !view.stored.is_trusted || request.options.skip {
        // The stored *start snapshot* identifies the rows that predate the relay, and were never
        // meant to be sent. It is outdated after a restore or `--skip`, so replace it with
        // the requested snapshot, or clear it if none was requested.
        transaction
            .set_start_snapshot(request.new_progress.as_ref().map(|from| &from.snapshot))
            .await?;
    }
    if request.options.discard_pending {
        PendingEvents::discard(&session, &config.source, &claim).await?;
    }
    transaction.commit(&view.state).await?;

    if let Some(pid) = walsender_pid {
        functions::terminate_backend(&session, "forcing the relay to reconnect", pid).await?;
    }
    // A slot cannot decode with a publication that is newer than itself. If the publication is
    // missing, the slot is therefore left to the `init` that creates it.
    if config.source.mode == SourceMode::Wal && !lacks_publication {
        let due_slot = DueSlot {
            name: slot,
            source: &config.source,
            session: &session,
            admin: &admin,
            relay: &settings,
            application_name: APPLICATION_NAME,
            timeout: SLOT_TIMEOUT,
        };
        due_slot.ensure().await.map_err(missing_slot_failure)?;
    }
    Ok(if walsender_pid.is_some() { RecoveryStart::Now } else { RecoveryStart::NextConnection })
}

/// Explains that the request is stored, although `cause` has prevented the creation of the slot.
/// The fix does not repeat the command, because a second `--skip` would skip the later events too.
fn missing_slot_failure(cause: Failure) -> Failure {
    let fix = format!(
        "{}; then create the slot with `{INIT} --url ADMIN`",
        cause.known_fix().unwrap_or(&format!("run `{CHECK}`"))
    );
    Failure::fixable("the recovery is requested, but has no slot yet").cause(cause).fix(fix)
}

impl RecoverOptions {
    fn selects(&self, table: &Table) -> bool {
        self.tables.is_empty() || self.tables.contains(&table.name.to_string())
    }

    /// Fails if `accept` would keep progress that covers this server's new events.
    fn validate_accept(&self, source: &PostgresConfig, view: &RelayView) -> Result<(), Failure> {
        if self.accept && view.stored.has_foreign_progress(&view.catalog, source) {
            let message = "`--accept` would skip new events: the stored progress comes from a server \
                           whose transaction IDs were ahead of this one's";
            return Err(Failure::definite(message).fix(format!(
                "omit `--accept`: `{RECOVER}` loses no row, but may repeat delivered ones"
            )));
        }
        Ok(())
    }

    /// Fails if a named table is unknown, if `all` cannot backfill a table, or if `condition` is
    /// invalid SQL.
    async fn validate(&self, session: &SqlSession, view: &RelayView) -> Result<(), Failure> {
        let tables = || view.catalog.tables.values();
        if let Some(name) =
            self.tables.iter().find(|name| tables().all(|table| table.name.to_string() != **name))
        {
            return Err(unknown_table_failure(name));
        }

        for table in tables().filter(|it| self.all && self.selects(it)) {
            if view.state.polled_status_column(table).is_some() {
                let message = format!(
                    "table `{}` is polled by its status column, so a backfill omits its marked rows",
                    table.name
                );
                return Err(Failure::fixable(message).fix(format!("`{RESEND} --all`")));
            }
            if let Some(condition) = &self.condition {
                // Counting makes the server validate the condition.
                live::count_rows(session, table, condition).await?;
                // The backfill's condition will include those that are already stored for this
                // table, so they must be valid too. With `false`, the server checks them but counts
                // no rows.
                let stored = format!("false AND {}", view.state.selected_sql(table));
                live::count_rows(session, table, &stored)
                    .await
                    .map_err(|failure| view.state.with_undefined_column_fix(table.oid, failure))?;
            }
        }
        Ok(())
    }
}

impl RecoveryRequest {
    /// Applies the recovery to the state in `view`, in memory only.
    fn apply_to(&self, config: &Config<PostgresConfig>, view: &mut RelayView) {
        if self.options.accept {
            view.trust_stored_state(&config.source);
        }
        // This pins all tables if an earlier release wrote the state and did not stop cleanly.
        view.pin_after_unclean_legacy_stop();
        let has_slot = view.state.checkpoint.source == Source::Slot;
        let is_slot_lost = has_slot && !view.has_usable_slot();
        let skips_slot_backlog =
            self.options.skip && (has_slot || config.source.mode == SourceMode::Wal);
        if is_slot_lost || skips_slot_backlog {
            // This switches the relay to reading its tables, and pins them all, because they may
            // have rows that the slot never sent.
            view.state.abandon_slot(PIN_REASON);
        }
        view.state.acknowledge_possible_losses();

        for table in view.catalog.tables.values() {
            if self.may_redeliver(view, table) {
                // `recoveries` counts how often the table's processed rows have been requested
                // again.
                view.state.edit_entry(table.oid, |entry| *entry.recoveries.get_or_insert(0) += 1);
            }
            self.apply_to_table(&mut view.state, table);
        }
    }

    /// Whether the recovery may send rows of `table` that were already delivered.
    fn may_redeliver(&self, view: &RelayView, table: &Table) -> bool {
        if self.new_progress.is_some() && self.options.selects(table) {
            return !self.options.skip;
        }
        // In a restored database, only a status column still tells which rows were delivered.
        !view.stored.is_trusted && view.state.polled_status_column(table).is_none()
    }

    /// Applies the new progress, the condition and the excluded events to one table.
    ///
    /// A [`Selection`] restricts the table's backfill. The entry's `closed_gap` records the latest
    /// backfill, which the relay may repeat so that no key ends on an old event. The module
    /// `postgres::state::repeat` explains when.
    fn apply_to_table(&self, state: &mut State, table: &Table) {
        let oid = table.oid;
        let new_progress =
            if self.options.selects(table) { self.new_progress.as_ref() } else { None };
        // The backfill sends the rows that match the operator's condition, and every unprocessed
        // row. The newline ends any `--` comment in the condition. The last argument of
        // `Selection::new`, its scope, applies the restriction only to the existing rows, so that
        // no later row is left out.
        let selection = self.options.condition.as_ref().map(|condition| {
            let unprocessed = state.storable_unprocessed_sql(table);
            let condition = format!("({condition}\n) OR {}", unprocessed.without_parentheses());
            Selection::new(table, condition, Some(self.existing_rows.clone()))
        });
        let excluded_ids: Vec<_> = self
            .excluded
            .iter()
            .filter(|(table_oid, _)| *table_oid == oid)
            .map(|(_, id)| id)
            .collect();

        // Exclusions are stored in the table's pin. A `Requested` backfill starts even if it cannot
        // preserve the order of events.
        let needs_pin_for_exclusions = !excluded_ids.is_empty() && state.pin_of(oid).is_none();
        if new_progress.is_some() || needs_pin_for_exclusions {
            state.pin(oid, Repair::Requested, PIN_REASON);
        }
        // Restart the receipt horizon, because each of these requests can leave rows unsent, and
        // such rows need no receipt. The horizon is removed here, and `apply` sets a new one.
        if new_progress.is_some() || self.options.accept || !excluded_ids.is_empty() {
            state.edit_entry(oid, |entry| entry.horizon = None);
        }

        if let Some(new_progress) = new_progress {
            // If the slot is kept, the progress must not move forward. The slot still delivers the
            // rows in between, and the backfill would overtake them.
            let stored = state.progress(oid);
            let is_later =
                !stored.snapshot.covers(&new_progress.snapshot) && !stored.snapshot.is_empty();
            let new_progress = if is_later && state.checkpoint.source == Source::Slot {
                &stored
            } else {
                new_progress
            };
            // Repeating an earlier backfill could send the rows that the operator now leaves out.
            if self.options.skip || selection.is_some() {
                state.edit_entry(oid, |entry| entry.closed_gap = None);
            }
            // Clearing `mark` makes the relay go by the new progress. It returns to the status
            // column once it has marked the rows that the progress covers.
            state.edit_entry(oid, |entry| {
                entry.progress = new_progress.clone();
                entry.mark = None;
            });
            state.edit_pin(oid, |pin| {
                pin.selections = Vec::from_iter(selection);
                // `inherited` holds separate progress for partitions and child tables, which the
                // new progress replaces too.
                pin.inherited = Vec::new();
                pin.error = None;
            });
        }

        // Leave the excluded events out of any repeat of the finished backfill, and out of the
        // pending backfill.
        let exclusions = || {
            excluded_ids
                .iter()
                .map(|id| Selection::new(table, table.id_differs_sql(id), /* scope */ None))
        };
        state.edit_entry(oid, |entry| {
            if let Some(closed_gap) = &mut entry.closed_gap {
                closed_gap.pin.selections.extend(exclusions());
            }
        });
        // The pin is edited rather than replaced, so that a backfill in progress continues where it
        // has stopped.
        state.edit_pin(oid, |pin| {
            pin.repair = Repair::Requested;
            pin.selections.extend(exclusions());
        });
    }
}

/// Returns the progress that the options request: no rows for `all`, the snapshot of `from`, or
/// `now` for `skip`. Returns `None` if the stored progress is kept.
async fn requested_progress(
    session: &SqlSession,
    options: &RecoverOptions,
    now: &Progress,
) -> Result<Option<Progress>, Failure> {
    if options.all {
        return Ok(Some(Progress::default()));
    }
    let Some(from) = &options.from else { return Ok(options.skip.then(|| now.clone())) };
    let snapshot_text = functions::snapshot(session, Some(from)).await?;
    let from = Progress::from_snapshot(snapshot_text.parse().map_err(Failure::definite)?);
    if now.snapshot.covers(&from.snapshot) {
        return Ok(Some(from));
    }
    let message = format!(
        "snapshot `{}` is ahead of this server, which is at `{}`: future rows would be skipped",
        from.snapshot, now.snapshot
    );
    Err(Failure::definite(message).fix("use a snapshot of this server, or omit `--from`"))
}

/// Returns the PID of the walsender through which the relay streams, if any. Fails if another
/// client holds the slot.
fn relay_walsender_pid(view: &RelayView) -> Result<Option<i32>, Failure> {
    let holder = view.slot.as_ref().and_then(|slot| slot.holder.as_ref());
    let Some(holder) = holder else { return Ok(None) };
    // A relay that reads its tables does not stream, so the slot's holder does not matter.
    if view.stored.source() != Source::Slot {
        return Ok(None);
    }
    let application = holder.application_name.as_deref().unwrap_or_default();
    if application.starts_with("pgoutbox:") {
        return Ok(Some(holder.pid));
    }
    let message = format!("slot `{}` is in use by {holder}", view.stored.row.slot);
    Err(Failure::fixable(message).fix("stop that client first"))
}
