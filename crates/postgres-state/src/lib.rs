//! Defines a relay's stored state and its transitions, without I/O. They preserve one invariant: a
//! row is unprocessed until a completed read of its table proves otherwise.
//!
//! The [`State`] has two parts. The *checkpoint* has the relay's position, and the *shared
//! progress* of all tables that are not pinned. The *registry* has one *entry* per table, and
//! other facts that rarely change. A pinned table's entry has a [`Pin`], which says why
//! the table is pinned and how its missed rows will be read.
//!
//! A *progress* has a snapshot, and a transaction ID called the *progress horizon*. A row is
//! processed if the snapshot sees its transaction, or if its `xmin` is below the horizon.
//!
//! A table normally follows the shared progress, which the source advances for all tables at once.
//! A pinned table keeps its own progress, and the pin's [`Repair`] says which read removes it:
//!
//! | Repair | Read | Transition |
//! |---|---|---|
//! | `Poll` | A round of polling | [`State::unpin`] |
//! | `Backfill` | A backfill, if that is safe | [`State::complete_backfill`] |
//! | `Requested` | A backfill, even if it is not | [`State::complete_backfill`] |
//!
//! A backfill's *extent* is the measured range of rows that it
//! reads, and a *cursor* says how far a backfill or round has come. After a backfill, the slot may
//! stream some of the same rows again. That stretch of the stream is the *overlap*. *Leftovers* are
//! rows that were not sent because their status column had a value such as `failed`, rather than
//! the configured `unsent` or `sent` value. The state's [`Source`] says whether the relay currently
//! streams from its slot (`Slot`) or reads the tables directly (`Tables`).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `checkpoint`, `registry` | Define the two parts of [`State`] |
//! | `messages` | Remembers the settings of logical messages, for those that are parked |
//! | `plan` | Derives what the relay does with each table, as a [`TablePlan`] |
//! | `action` | Derives whether the next session streams, finishes the slot, backfills or polls |
//! | `backfill` | Records how far a backfill has come, and lets it continue with a new slot |
//! | `resume` | Decides whether a stream may start later than its slot |
//! | `grant` | Decides whether the stream waits for a privilege that a backfill lacks |
//! | `guard` | Keeps the new events of a table without an order column behind its gap |
//! | `observe` | Reconciles the state with the configuration, catalog and slot, and pins the tables that may have missed rows |
//! | `loss` | Records the incidents that may have lost events, such as deletions during a gap |
//! | `repeat` | Remembers a completed backfill as a [`ClosedGap`], and repeats it if its overlap may leave a key on an old event |
//! | `predicate` | Translates the state into SQL conditions, such as the one for processed rows |
//! | `renamed_columns` | Keeps stored SQL conditions working after their columns were renamed |
//! | `replaced_columns` | Says how far the relay has caught up with the migrations that replace a table's columns |
//! | `partitions` | Preserves the progress of a polled partition that is detached from its table |
//! | `replacement` | Decides how the events of a table that was renamed aside precede those of the one that has taken its name |
//! | `horizon`, `exemption` | Record which rows need no receipt |
//! | `deployment` | Records whether the relay is configured or a trial, and which sinks it has |

mod checkpoint;
mod backfill;
mod resume;
mod deployment;
mod grant;
mod guard;
mod registry;
mod messages;
mod horizon;
mod exemption;
mod renamed_columns;
mod predicate;
mod replaced_columns;
mod partitions;
mod replacement;
mod loss;
mod observe;
mod repeat;
mod plan;
mod action;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_table::Progress;
use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;

pub use self::action::SessionAction;
pub use self::backfill::InterruptedBackfill;
pub use self::checkpoint::{
    BackfillCursor, BackfillPhase, Checkpoint, RoundCursor, Source, TimeCursor,
};
pub use self::deployment::{Deployment, DeploymentKind};
pub use self::exemption::{CreatedRange, Exemption, LossCause, MAX_CLOCK_SKEW_MICROS, ReceiptLoss};
pub use self::grant::GrantWait;
pub use self::guard::{BackfillHazard, GapGuard, HazardCheck};
pub use self::horizon::{ReceiptHorizon, ReceiptPeriod, TableHorizon};
pub use self::loss::{DeletionWatch, PossibleLoss, PossibleLossCause};
pub use self::plan::{BackfillObstacle, TablePlan};
pub use self::registry::{
    BackfillExtent, InheritedProgress, Membership, Partitions, Pin, Registry, Repair, ReplacedSet,
    Selection, TableEntry,
};
pub use self::repeat::{ClosedGap, GapStage};
pub use self::resume::{StreamPosition, StreamStart};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub checkpoint: Checkpoint,
    /// The registry is copied on write, and stored only when it changes.
    pub registry: Arc<Registry>,
}

impl State {
    pub fn entry(&self, oid: u32) -> Option<&TableEntry> {
        self.registry.tables.get(&oid)
    }

    pub fn pin_of(&self, oid: u32) -> Option<&Pin> {
        self.entry(oid)?.pin.as_ref()
    }

    /// Whether the relay must wait for `reshard` to hand the outbox over.
    pub fn is_pending_shard(&self) -> bool {
        self.registry.shard.as_ref().is_some_and(|it| it.is_pending)
    }

    pub fn table_oids(&self) -> Vec<u32> {
        self.registry.tables.keys().copied().collect()
    }

    pub fn registry_mut(&mut self) -> &mut Registry {
        Arc::make_mut(&mut self.registry)
    }

    /// Changes the table's entry, if it has one.
    pub fn edit_entry(&mut self, oid: u32, change: impl FnOnce(&mut TableEntry)) {
        if let Some(entry) = self.registry_mut().tables.get_mut(&oid) {
            change(entry);
        }
    }

    /// Changes the table's pin, if it has one.
    pub fn edit_pin(&mut self, oid: u32, change: impl FnOnce(&mut Pin)) {
        self.edit_entry(oid, |entry| {
            if let Some(pin) = &mut entry.pin {
                change(pin);
            }
        });
    }

    /// Returns which rows of a table are processed.
    ///
    /// The shared progress does not apply to a pinned table, nor to one that is polled by its
    /// status column (`mark`). That progress claims that every row visible in a snapshot was
    /// read, whereas polling by a status column reads only the unmarked rows.
    pub fn progress(&self, oid: u32) -> Progress {
        match self.entry(oid) {
            None => Progress::default(),
            Some(entry) if entry.pin.is_some() || entry.mark.is_some() => entry.progress.clone(),
            Some(entry) => entry.progress.max(&self.checkpoint.progress),
        }
    }

    /// Pins a table at its current progress. A backfill under way would not include the newly
    /// missed rows, so it starts over.
    ///
    /// If the table is already pinned, it gets the stronger of the two repairs, in the order
    /// `Poll < Backfill < Requested`. The first reason is kept, unless it implied no gap, as
    /// a rename does. Keeping such a reason would hide the new gap.
    pub fn pin(&mut self, oid: u32, repair: Repair, reason: &str) {
        if sabotage::active(Fault::NeverPin) {
            return;
        }
        let progress = self.progress(oid);
        let guard = Some(GapGuard::BackfillFirst { since: self.checkpoint.at.clone() });
        self.edit_entry(oid, |entry| {
            let is_first_gap = entry
                .pin
                .as_ref()
                .is_none_or(|pin| pin.is_rename_only || pin.guard == Some(GapGuard::NoKnownGap));
            let pin = entry.pin.get_or_insert_with(|| Pin::new(repair, reason));
            if is_first_gap {
                pin.guard = guard;
                pin.is_rename_only = false;
                reason.clone_into(&mut pin.reason);
            }
            pin.repair = pin.repair.max(repair);
            pin.extent = None;
            entry.progress = progress;
        });
        self.drop_cursors(oid);
    }

    /// Pins a table that was renamed to a name that is not configured. An earlier gap keeps its
    /// reason.
    fn pin_renamed(&mut self, oid: u32) {
        let is_rename_only = self.pin_of(oid).is_none_or(|pin| pin.is_rename_only);
        self.pin(oid, Repair::Backfill, registry::REASON_RENAMED);
        if is_rename_only {
            self.edit_pin(oid, |pin| {
                pin.is_rename_only = true;
                pin.guard = Some(GapGuard::NoKnownGap);
            });
        }
    }

    /// Starts a table's backfill over with only the selected rows.
    pub fn narrow_backfill(&mut self, oid: u32, selection: &Selection) {
        self.pin(oid, Repair::Backfill, "its backfill is incomplete");
        self.edit_pin(oid, |pin| pin.selections.push(selection.clone()));
    }

    /// Removes a table with its cursors.
    pub fn remove_table(&mut self, oid: u32) {
        self.registry_mut().tables.remove(&oid);
        self.drop_cursors(oid);
    }

    fn drop_cursors(&mut self, oid: u32) {
        self.checkpoint.round.take_if(|cursor| cursor.oid == oid);
        self.drop_backfill_cursor(oid);
    }

    /// Records why a pinned table cannot be read.
    pub fn set_read_error(&mut self, oid: u32, failure: &Failure) {
        let error = self.describe_read_error(oid, failure);
        self.edit_pin(oid, |pin| pin.error = Some(error));
    }

    /// Returns the message and the fix that [`Self::set_read_error`] stores.
    pub fn describe_read_error(&self, oid: u32, failure: &Failure) -> (String, String) {
        // If the read failed on a missing column, add a fix that quotes the table's stored SQL
        // conditions, which may use that column.
        let failure = self.with_undefined_column_fix(oid, failure.clone());
        let fix = failure.known_fix().map_or_else(
            || format!("the relay retries; if this persists, run `{CHECK}`"),
            str::to_owned,
        );
        (failure.to_string(), fix)
    }

    pub fn pin_all(&mut self, repair: Repair, reason: &str) {
        for oid in self.table_oids() {
            self.pin(oid, repair, reason);
        }
    }

    /// Advances the shared progress. Every table that is not pinned must have been read and settled
    /// up to `progress`.
    pub fn advance(&mut self, progress: &Progress) {
        self.checkpoint.progress = self.checkpoint.progress.max(progress);
        self.checkpoint.round = None;
    }

    /// Removes a table's pin. The table must have been read up to `progress`, and the source must
    /// deliver everything later.
    pub fn unpin(&mut self, oid: u32, progress: &Progress) {
        self.drop_backfill_cursor(oid);
        self.edit_entry(oid, |entry| {
            entry.progress = entry.progress.max(progress);
            entry.pin = None;
            // Forget which partitions would inherit the table's progress when detached. The new
            // progress may not hold for them, because this read has missed any partition that was
            // detached before it.
            entry.partitions.clear();
        });
    }

    /// Records that the backfill of a table up to `progress` is settled.
    pub fn complete_backfill(&mut self, oid: u32, progress: &Progress) {
        let source = self.checkpoint.source;
        self.drop_backfill_cursor(oid);
        self.edit_entry(oid, |entry| {
            entry.progress = entry.progress.max(progress);
            // The progress alone now says which rows are processed, so forget what polling has
            // recorded: the status column, the partitions that it has read, and the
            // delivered rows that it could not mark.
            entry.mark = None;
            entry.partitions.clear();
            entry.unmarked.clear();

            // If another outbox table has become a partition of this one, the pin keeps that
            // table's progress in `inherited`. That progress can include a *baseline*: bounds on
            // column values, by which old rows still count as processed after an update changes
            // their `xmin`. The pin is about to be removed, so the table takes the baseline over.
            // That is safe for the other partitions too, because the backfill has processed every
            // row within those bounds.
            for InheritedProgress { progress, .. } in
                entry.pin.iter().flat_map(|pin| &pin.inherited)
            {
                let baseline =
                    Progress { baseline: progress.baseline.clone(), ..Progress::default() };
                entry.progress = entry.progress.max(&baseline);
            }

            // Rows may have been committed during the backfill. A slot has retained them, so the
            // pin ends. When polling, the shared progress has moved past them, so the
            // table stays pinned until a round has read them.
            entry.pin = (source == Source::Tables)
                .then(|| Pin::new(Repair::Poll, "its backfill has just ended"));
        });
    }

    /// Switches to a new slot. Rows committed before its `position` must come from the tables.
    pub fn attach_slot(&mut self, position: Lsn) {
        self.pin_all_keeping_backfill(Repair::Requested, "it may have rows that predate the slot");
        // If the previous slot ended within an overlap, it may have repeated a key's older events
        // without the newer ones. This schedules the affected backfills to run again.
        self.interrupt_overlap();
        // The new slot has passed no event, so an earlier failover cannot have lost its receipts.
        if let Some(period) = &mut self.registry_mut().receipts {
            period.timeline = None;
        }
        let checkpoint = &mut self.checkpoint;
        // Leave room for the backfill's events, because parked events are ordered by position. If
        // polling ended at 10, the slot's position is at least 12, and the backfill uses 11.
        checkpoint.position = position.max(checkpoint.position.plus(2));
        checkpoint.source = Source::Slot;
        checkpoint.round = None;
        // This flag schedules the relay's slot for dropping, which must not happen to the new slot.
        checkpoint.discards_slot = false;
        checkpoint.awaits_wal_mode = false;
    }

    /// Switches from the slot to reading the tables, and schedules the slot for dropping.
    pub fn detach_slot(&mut self) {
        let checkpoint = &mut self.checkpoint;
        checkpoint.source = Source::Tables;
        // These flags say that the slot of the configured name still belongs to this relay, and
        // must be dropped rather than read again.
        checkpoint.owns_slot = true;
        checkpoint.discards_slot = true;
        checkpoint.awaits_wal_mode = false;
        // The slot will repeat no more rows. This forgets the completed backfills, and pins the
        // tables whose backfill must run again.
        self.end_overlap();
    }

    /// Detaches a slot that could not be read to its end, and pins all tables, because they may
    /// have rows that it never sent.
    pub fn abandon_slot(&mut self, reason: &str) {
        self.pin_all_keeping_backfill(Repair::Requested, reason);
        // As in `attach_slot`, schedule a backfill to run again if the slot has repeated only part
        // of its rows.
        self.interrupt_overlap();
        self.detach_slot();
    }

    /// Abandons a slot that PostgreSQL has invalidated, and records the time, so that the operator
    /// sees it reported as a gap.
    pub fn recover_invalidated_slot(&mut self, wal_end: Lsn, now: Timestamp) {
        self.abandon_slot("PostgreSQL invalidated the slot");
        self.checkpoint.position = wal_end;
        let cause = PossibleLossCause::SlotInvalidated;
        self.record_possible_loss(PossibleLoss { cause, table: None, detected_at: now });
    }

    /// Returns the position before which the parked events of a table with this `plan` should stay
    /// parked during its backfill.
    ///
    /// A backfill normally removes parked events and reads their rows again. A requested one keeps
    /// them instead, because it may replace a lost slot. Only those events then still have the
    /// commit order, which a backfill cannot reproduce.
    ///
    /// Returns `None` for any other backfill. It also returns `None` if the backfill *repeats
    /// keys*, which means that it sends the later, processed rows of each key too.
    pub fn parked_kept_before(
        &self,
        source: &PostgresConfig,
        oid: u32,
        plan: &TablePlan<'_>,
    ) -> Option<Lsn> {
        let is_requested = self.pin_of(oid).is_some_and(|pin| pin.repair == Repair::Requested);
        let may_replace_slot = source.mode == SourceMode::Wal && is_requested;
        let repeats_keys = plan.backfill_extent().is_some_and(|it| it.repeats_keys);
        let keeps_events = may_replace_slot && plan.will_backfill() && !repeats_keys;
        keeps_events.then_some(self.checkpoint.position)
    }
}
