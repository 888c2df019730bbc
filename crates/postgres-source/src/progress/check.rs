//! Runs one check of the [`Tracker`]: a fixed sequence of [`Stage`]s, each with at most one query.
//!
//! A check finds out whether the slot may have missed rows, stores the progress, and updates the
//! reader's permit.

use std::sync::Arc;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, error, info};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::schedule::Schedule;
use super::{
    Closing, Effects, Permit, Query, ReopenReason, Response, StateChange, Tracker, WalSnapshot,
};

/// The order of a check. Each stage relies on the earlier ones having read the server first.
const STAGES: [Stage; 10] = [
    // A rise in the tables' write counters makes the tracker store the next snapshot, and each
    // rise is noticed only once. The counters are therefore read first, so that the snapshot
    // sees every write that they count.
    Stage::Statistics,
    Stage::Snapshot,
    // The catalog is at least as new as the snapshot, so it reveals every table to pin before the
    // snapshot is stored.
    Stage::Catalog,
    Stage::Gate,
    // This stage also reads the server's next transaction ID. It follows `Catalog`, so that every
    // transaction from that ID on is known to be newer than the catalog.
    Stage::Slot,
    Stage::Coverage,
    Stage::Write,
    Stage::PinBarrier,
    Stage::Replan,
    Stage::Reopen,
];

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Verifies the coverage before the other stages while checks keep failing, because that needs
    /// no stored state.
    EarlyCoverage,
    /// Reads the tables' write counters, which reveal writes that produce no event.
    Statistics,
    /// Takes a snapshot together with the end of the WAL.
    Snapshot,
    /// Reads the catalog, if another client's transaction has ended since the last read, or a
    /// backfill waits for a grant or for a column that its survey did not find.
    Catalog,
    /// Tells the reader which tables it may stream.
    Gate,
    /// Reads the slot's state. Only the setting `large_transactions: stream` needs it, to switch
    /// between pgoutput protocols safely.
    Slot,
    /// Verifies that the publication covers the tables.
    Coverage,
    /// Stores the new pins and progress, if there are any.
    Write,
    /// Reads the end of the WAL if `Write` has stored something, to find the pin barrier.
    PinBarrier,
    /// Applies the written state to the gate and the surveys.
    Replan,
    /// Decides whether the session must end, so that a backfill or polling can follow, for example.
    Reopen,
}

/// The check in progress. The reader's positions and counts were copied before the first query, so
/// everything that the check reads is newer than they are.
#[derive(Debug)]
pub(super) struct Check {
    /// The remaining stages, last first.
    stages: Vec<Stage>,
    began: Instant,
    idle_position: Lsn,
    /// How often the reader had reconnected to change the pgoutput protocol.
    reconnects: u32,
    /// The position before which all events are settled. It becomes `None` if the publication does
    /// not cover the tables, which freezes the position and the shared progress.
    pub(super) settled: Option<Lsn>,
    /// The initial value of `settled`. It only times the end of a session, and is never stored.
    reached: Lsn,
    /// How many transactions with events the reader had read.
    pub(super) transactions: u64,
    /// How many events the reader had read.
    pub(super) events: u64,
    pub(super) has_table_without_xid: bool,
    pub(super) snapshot: WalSnapshot,
    has_read_catalog: bool,
    has_written: bool,
}

impl Tracker {
    /// Starts a check. It replaces any check in progress, whose query the driver has canceled.
    pub(super) fn begin_check(&mut self, now: Instant, effects: &mut Effects) {
        // A session with a temporary slot stores nothing, so it only verifies the coverage.
        let mut stages =
            if self.permit.has_state { STAGES.to_vec() } else { vec![Stage::Coverage] };
        if self.permit.has_state && sabotage::active(Fault::StatisticsAfterSnapshot) {
            // Let the counters include writes that the snapshot does not see.
            stages.swap(0, 1);
        }
        stages.reverse();
        // The stages are popped from the end, so `EarlyCoverage` runs first.
        if self.permit.has_state
            && self.permit.is_unwritable
            && self.config.final_snapshot.is_none()
        {
            stages.push(Stage::EarlyCoverage);
        }

        self.schedule = Schedule::default();
        let reached = self.reader_progress.settled(self.confirmed);
        self.check = Some(Check {
            stages,
            began: now,
            idle_position: self.reader_progress.idle_position,
            reconnects: self.reader_progress.reconnects,
            settled: Some(reached),
            reached,
            transactions: self.reader_progress.transactions,
            events: self.reader_progress.events,
            has_table_without_xid: self.has_table_without_xid,
            snapshot: WalSnapshot::default(),
            has_read_catalog: false,
            has_written: false,
        });
        self.advance(now, effects);
    }

    /// Runs stages until one needs a query, or the check is complete.
    fn advance(&mut self, now: Instant, effects: &mut Effects) {
        let Some(mut check) = self.check.take() else { return };
        while let Some(stage) = check.stages.pop() {
            effects.query = self.run_stage(now, stage, &mut check);
            if effects.query.is_some() {
                self.check = Some(check);
                return;
            }
        }

        self.consecutive_failures = 0;
        self.permit.is_unwritable = false;
        self.permit.failure = None;
        self.failing_since = None;
        self.permit.state_error = None;
        self.schedule.on_check_completed(now);

        match self.closing {
            // This was the last check of a clean stop, unless it has stored a new position. That
            // write would have extended the WAL, whose end must then be read again.
            Some(Closing::Verifying { end, stored }) if stored == self.permit.stored => {
                effects.final_position = Some(end);
            }
            Some(_) => effects.query = Some(Query::WalEnd),
            None => {}
        }
    }

    fn run_stage(&mut self, now: Instant, stage: Stage, check: &mut Check) -> Option<Query> {
        match stage {
            Stage::EarlyCoverage => Some(Query::Coverage),
            Stage::Statistics => self.checkpoints.wants_statistics(now).then(|| {
                let members = self.catalog.tables.values().flat_map(|table| &table.member_oids);
                Query::Statistics(members.copied().collect())
            }),
            Stage::Snapshot => Some(Query::Snapshot),
            Stage::Catalog => {
                let snapshot = &check.snapshot.progress.snapshot;
                let has_activity = self
                    .own_transactions
                    .has_other_activity_between(&self.catalog_snapshot, snapshot);
                // While a backfill waits for a catalog change, ask even if the server is idle. The
                // catalog's signature misses a grant through a role membership, and a renamed
                // column if tables match a pattern. Those changes show only later, when the catalog
                // is reread because of its age (`Catalog::is_stale`).
                // The same holds for the deletions during a gap, which the server counts late.
                let awaits_change = self.pinned.awaits_catalog_change()
                    || self.state.awaits_deletion_counts(&self.catalog);
                (has_activity || awaits_change).then(|| Query::Catalog {
                    current: Arc::clone(&self.catalog),
                    known: self.state.table_oids(),
                })
            }
            Stage::Gate => {
                check.has_read_catalog = true;
                // The reader may discard large transactions without events only in a stable period
                // (`StableCatalog`), while the tables and the publication stay unchanged.
                self.end_stable_period_if_changed(check.began);
                self.catalog_snapshot = check.snapshot.progress.snapshot.clone();
                self.permit.catalog_check = Some((self.catalog_snapshot.clone(), check.began));
                self.permit.catalog = Some(Arc::clone(&self.catalog));
                self.plan_backfills(check)
            }
            Stage::Slot => self.slot_query(),
            Stage::Coverage => {
                let is_unchanged = self.covered_signature.as_ref() == Some(&self.catalog.signature);
                // A session that finishes the slot skips the verification, because the poller that
                // follows it backfills any rows that the publication omitted.
                if self.config.final_snapshot.is_none() && !is_unchanged {
                    return Some(Query::Coverage);
                }
                self.permit.covered_until = self.permit.covered_until.max(check.idle_position);
                None
            }
            Stage::Write => self.prepare_write(now, check).map(Query::Write),
            Stage::PinBarrier => check.has_written.then_some(Query::WalEnd),
            Stage::Replan => {
                self.has_new_catalog = false;
                // Forget the pending snapshot if it is now stored, or is useless because the
                // publication does not cover the tables.
                self.checkpoints.release_pending(check.settled);
                if let Some(settled) = check.settled {
                    self.permit.overlap.take_if(|overlap| overlap.until <= settled);
                }
                self.plan_backfills(check)
            }
            Stage::Reopen => {
                let reason = self.reopen_reason(now, check);
                self.request_reopen(reason);
                None
            }
        }
    }

    /// Applies the response to the last query, and continues the check.
    pub(super) fn on_response(&mut self, now: Instant, response: Response, effects: &mut Effects) {
        let Some(check) = &mut self.check else {
            // The only query outside a check is the one for the end of the WAL during a clean stop.
            if let (Some(_), Response::WalEnd(end)) = (self.closing, response) {
                self.closing = Some(Closing::AwaitingStream { end });
                self.on_tick(now, effects);
            }
            return;
        };

        match response {
            Response::Statistics(writes) => self.checkpoints.count_writes(now, writes),
            Response::Snapshot(snapshot) => check.snapshot = snapshot,
            // The catalog has not changed.
            Response::Catalog(None) => {}
            Response::Catalog(Some(catalog)) => {
                if catalog.signature != self.catalog.signature {
                    // The change may have rewritten a table. That gives every row a new `xmin`, so
                    // a new snapshot must be stored, although the write counters have not moved.
                    self.checkpoints.note_possible_rewrite();
                }
                if catalog.has_changed_columns_since(&self.catalog) {
                    self.pinned.note_changed_columns();
                }
                self.state.warn_of_column_migrations(&catalog);
                self.has_table_without_xid = catalog.has_table_without_xid();
                self.catalog = Arc::new(catalog);
                self.has_new_catalog = true;
            }
            Response::Surveys(outcomes) => self.pinned.set_outcomes(outcomes, &mut self.permit),
            Response::Slot(sample) => {
                let reconnects = check.reconnects;
                self.on_slot_sample(now, sample, reconnects);
            }
            Response::Coverage(gap) => {
                match gap {
                    None => {
                        self.permit.covered_until =
                            self.permit.covered_until.max(check.idle_position);
                    }
                    Some(_) => check.settled = None,
                }
                // `EarlyCoverage` runs before the catalog is read, so its result cannot be tied to
                // the catalog's signature.
                let may_cache = gap.is_none() && check.has_read_catalog;
                self.covered_signature = may_cache.then(|| self.catalog.signature.clone());
                log_gap(self.permit.coverage_gap.as_ref(), gap.as_ref());
                self.permit.coverage_gap = gap;
            }
            Response::Written { state, own_transactions } => {
                self.permit.stored = state.checkpoint.position;
                self.state = state;
                self.own_transactions = own_transactions;
                check.has_written = true;
                effects.has_written_state = true;
            }
            Response::WalEnd(end) => {
                self.written_to = end;
                self.lower_pin_barrier(end);
            }
        }
        self.advance(now, effects);
    }

    /// Holds the tables that await a backfill, and starts their surveys. A new pin takes effect
    /// even before it is stored.
    fn plan_backfills(&mut self, check: &Check) -> Option<Query> {
        let mut state = self.state.clone();
        if self.has_new_catalog {
            // This pins the tables for which the new catalog reveals a gap.
            state.reconcile(&self.config.source, &self.catalog);
        }
        state.update_grant_waits(&self.catalog, check.snapshot.server_time);
        let tables = self.pinned.plan(&self.config, &state, &self.catalog, &mut self.permit)?;
        Some(Query::Survey { state, tables })
    }

    /// Returns the change to store, if any. One write of the stored state never causes another,
    /// so an idle server stays idle.
    fn prepare_write(&mut self, now: Instant, check: &Check) -> Option<StateChange> {
        let Check { snapshot, settled, .. } = check;
        // `written_to` is the end of the WAL after the tracker's last write, or zero before the
        // first.
        if self.written_to == Lsn::ZERO {
            self.written_to = snapshot.wal_end;
        }
        // The pin barrier is still unknown if the last write was the one that opened the session,
        // or was interrupted. Either write precedes this snapshot, so the snapshot's WAL
        // position is a safe pin barrier.
        self.lower_pin_barrier(snapshot.wal_end);
        // Write even if only the position is new, because a position before `Permit::pin_barrier`
        // cannot be confirmed until it is stored.
        let must_store = settled.is_some_and(|position| {
            self.permit.stored < position && position < self.permit.pin_barrier
        });

        let pins = if let Some(settled) = *settled {
            // A table that has replaced another gets no backfill extent until the other table's
            // events are settled.
            self.pinned.withhold_extents(&self.reader_progress, settled, snapshot.wal_end);
            self.pinned.changes(settled)
        } else {
            self.pinned.changes_during_gap(&self.state.new_published_tables(&self.catalog))
        };

        let is_final = self.closing == Some(Closing::FinalCheckpoint);
        let stored = &self.state.checkpoint.progress;
        let mut change = StateChange {
            config: Arc::clone(&self.config),
            catalog: Arc::clone(&self.catalog),
            has_new_catalog: self.has_new_catalog,
            server_time: snapshot.server_time,
            pins,
            settled_snapshot: self.checkpoints.snapshot_to_store(
                now,
                check,
                is_final,
                stored,
                &self.own_transactions,
            ),
            pending_rewind: self.reader_progress.pending_rewind,
            ends_overlap: settled
                .is_some_and(|position| position >= self.state.checkpoint.overlap_until)
                && self.reader_progress.pending_rewind.is_none(),
            // The position is set after the comparison below, because a new position alone is no
            // reason to write.
            position: Lsn::ZERO,
            confirmed: self.confirmed,
        };

        let mut changed = self.state.clone();
        change.apply(&mut changed);
        if changed.registry != self.state.registry {
            // Until the end of this write is known, every position counts as before the pin
            // barrier.
            self.permit.pin_barrier = Permit::UNKNOWN_PIN_BARRIER;
        }
        change.position = settled.unwrap_or_default();
        (must_store || changed != self.state).then_some(change)
    }

    /// Lowers the pin barrier to `position`, which is known to follow the last write of the tables
    /// or pins.
    ///
    /// A session that finishes the slot never lowers the pin barrier, so it stores every position
    /// before confirming it. That protects its parked events in a failover, because the
    /// position is written after them. Other sessions wait until the stream has passed the
    /// write that parked an event, but this one stops reading at a fixed position.
    fn lower_pin_barrier(&mut self, position: Lsn) {
        if self.config.final_snapshot.is_none() {
            self.permit.pin_barrier = self.permit.pin_barrier.min(position);
        }
    }

    /// Asks for a new session if there is a reason. The first reason is kept.
    fn request_reopen(&mut self, reason: Option<ReopenReason>) {
        if let (None, Some(reason)) = (self.permit.reopen, reason) {
            debug!(?reason, "the next step needs a new session");
            self.permit.reopen = Some(reason);
        }
    }

    /// Returns why the session must end now, if it must. It also logs the gaps that need an
    /// operator.
    fn reopen_reason(&mut self, now: Instant, check: &Check) -> Option<ReopenReason> {
        if self.checkpoints.is_slot_finished() {
            return Some(ReopenReason::SlotFinished);
        }
        let Self { config, state, catalog, pinned, .. } = self;
        let (reason, ready_at) = if let Some(settled) = check.settled {
            pinned.report_gaps(config, state, catalog, settled);
            pinned.next_session(config, state, catalog, self.written_to)?
        } else {
            pinned.next_session_during_gap(config, state, catalog, self.written_to)?
        };
        // Stream up to `ready_at` first, because the slot may have rows that were since deleted,
        // which a backfill would not find. A reader that is blocked at the gate cannot get that
        // far.
        let is_blocked = self.reader_progress.is_blocked_and_settled(now, self.confirmed);
        (ready_at <= check.reached || is_blocked).then_some(reason)
    }
}

fn log_gap(before: Option<&Failure>, now: Option<&Failure>) {
    match now {
        Some(failure) if before.is_none_or(|before| before.to_string() != failure.to_string()) => {
            let fix = failure.known_fix().unwrap_or("");
            error!(%failure, fix, "the publication does not cover the configured sources");
        }
        None if before.is_some() => info!("the publication covers the configured sources again"),
        _ => {}
    }
}
