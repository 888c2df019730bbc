//! Simulates the two waits around a resend's queries.
//!
//! Before a query, the resend waits until the transactions that the slot has streamed are visible,
//! or it would miss their rows. After listing rows, it may wait until the table's existing
//! rows (its *backlog*) are confirmed, or it would overtake them. The methods return whether the
//! resender can continue, and an error if a check is violated.
//!
//! `resender.machine` is the production state machine, which requests each query as a *step*.

use std::time::Duration;

use pgoutbox_postgres_jobs::resend::machine::{ResendStep, RowList};
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use crate::actions::Setting;
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::session::Session;
use crate::source::FOREIGN_XID;

/// A longer wait fails its step, as in the real worker.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A step that has begun. The resender does nothing else until it ends.
pub(super) struct PendingStep {
    awaited: Awaited,
    deadline: Instant,
}

pub(super) enum Awaited {
    /// The query of `step` runs once these transactions are visible.
    Visibility { xids: Vec<u32>, step: ResendStep },
    /// The query has run. The resender gets its result once this many events are confirmed.
    Backlog { events: usize, result: RowList },
}

impl Session<'_, '_> {
    /// Starts a wait, which ends immediately if its condition already holds.
    pub(super) fn begin_wait(&mut self, awaited: Awaited) -> Checked<bool> {
        if let Awaited::Visibility { xids, .. } = &awaited {
            // Waiting for `FOREIGN_XID`, which the model gives to backfilled rows, is a violation
            // in itself. That transaction never becomes visible, so a real polling relay would
            // hang. The simulation would hide that hang, because its backfill ends with a new
            // session, which ends the wait.
            let is_endless = xids.contains(&FOREIGN_XID);
            ensure!(Drain, !is_endless, "the resender waits for a transaction of another server");
        }
        self.continue_wait(PendingStep { awaited, deadline: self.world.now.instant + TIMEOUT })
    }

    /// Completes the step if its condition holds, fails it after its deadline, and otherwise keeps
    /// it pending.
    pub(super) fn continue_wait(&mut self, pending: PendingStep) -> Checked<bool> {
        let now = self.world.now.instant;
        let situation = match pending.awaited {
            Awaited::Visibility { ref xids, step }
                if xids.iter().all(|xid| self.world.wal.is_visible(*xid)) =>
            {
                return self.execute_resend_step(step);
            }
            Awaited::Backlog { events, result } if self.world.confirmed_events >= events => {
                self.resender.machine.on_list(result);
                return Ok(true);
            }
            Awaited::Visibility { .. } => Reached::ResendAwaitedVisibility,
            Awaited::Backlog { .. } => Reached::ResendAwaitedBacklog,
        };
        self.world.coverage.record(situation);

        if now < pending.deadline {
            self.resender.pending = Some(pending);
            return Ok(false);
        }
        self.resender.machine.on_error(&Failure::transient("the wait has timed out"), now);
        Ok(true)
    }

    /// Passes the result of a query to the resender. If `awaits_backlog` is set, it first waits
    /// until the table's backlog is confirmed.
    pub(super) fn finish_listing(
        &mut self,
        result: RowList,
        awaits_backlog: bool,
    ) -> Checked<bool> {
        // Scripted tests use this setting to skip the wait, so that first deliveries and resent
        // events mix.
        if !awaits_backlog || self.world.has_setting(Setting::ResendDuringBacklog) {
            self.resender.machine.on_list(result);
            return Ok(true);
        }

        // Event IDs count from 0 in commit order, so the backlog is all events up to the newest
        // existing row.
        let deleted = &self.world.resend.deleted;
        let newest_row = (0..self.world.wal.visible_events()).rfind(|id| !deleted.contains(id));
        let events = newest_row.map_or(0, |id| id + 1);
        self.begin_wait(Awaited::Backlog { events, result })
    }
}
