//! Makes every decision of a fleet's supervisor, without I/O or a clock.
//!
//! The driver tells the [`FleetPlan`] what has happened, calls [`FleetPlan::advance`], and carries
//! out the actions that this returns. The plan keeps these invariants:
//!
//! 1. A file has at most one child. Its successor starts only after it has been reaped.
//! 2. Two children never share a *stream*, which is a slot or a consumer group. A member *reserves*
//!    the streams of the texts that it may still run, and no file is admitted to a stream that
//!    another member keeps. A child *occupies* the streams that it may be reading, until it has
//!    been reaped, and no other child is started on them or reloaded to them.
//! 3. Nothing is applied without a reload. A crashed child is restarted with its applied text.
//!
//! A call may visit every member. So that the idle cost stays linear, periodic work is done in
//! *rounds*, each of which has one timer and one result for all members.
//!
//! The type `T` is the content of a relay's file, which the plan only passes on.

mod member;
mod admission;
mod scans;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use pgoutbox_config::StreamKey;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

pub(super) use self::member::{FileRefusal, MemberSummary, MemberTrouble, Revision};
use self::member::{MemberGoal, PlannedMember, StateQuestion};
use self::scans::ScanSchedule;
pub(super) use self::scans::{DirectoryListing, DirectoryRefusal, RelayFiles};
use crate::fleet_status::{FleetProblem, ScanStatus};

/// The time between two starts, which keeps the relays from all connecting at the same moment.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two rounds of liveness probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// How often to ask whether the stopped and the removed relays have been dropped.
const LEFTOVER_INTERVAL: Duration = Duration::from_secs(10);

/// What the driver must do or log. A `name` is that of a member.
#[derive(Debug)]
pub(super) enum FleetAction<T> {
    /// Read the directory, and call [`FleetPlan::scanned`].
    Scan,
    Start {
        name: String,
        revision: Revision<T>,
    },
    /// Ask the child to read its file again.
    Reload {
        name: String,
    },
    /// Ask the child to drain and exit.
    Stop {
        name: String,
    },
    /// Kill a child that has failed its probes.
    KillUnresponsive {
        name: String,
    },
    /// Kill a child that has no more time to stop.
    KillOverdue {
        name: String,
    },
    /// Probe these children, and call [`FleetPlan::probed`].
    Probe {
        names: Vec<String>,
    },
    /// Ask whether these relays have stored state, and call [`FleetPlan::state_checked`].
    CheckState {
        relays: Vec<(String, T)>,
    },
    LogRefused {
        name: String,
        failure: Failure,
    },
    LogRemoved {
        name: String,
    },
    /// Warn of a removed file that was never valid, so that nobody can ask for its stored state.
    LogUnknownLeftover {
        name: String,
    },
    LogUnapplied {
        failure: Failure,
    },
}

pub(super) struct FleetPlan<T> {
    members: BTreeMap<String, PlannedMember<T>>,
    scans: ScanSchedule,
    scan: ScanStatus,
    /// Why the latest scan was not applied.
    problem: Option<FleetProblem>,
    is_shutting_down: bool,
    next_start_at: Instant,
    next_probe_at: Instant,
    next_leftover_check_at: Instant,
    /// The actions that the next call of [`Self::advance`] returns.
    actions: Vec<FleetAction<T>>,
}

impl<T: Clone> FleetPlan<T> {
    /// Creates the plan, and applies the `files` of the first scan. With `watches`, a change of the
    /// directory counts as a reload.
    pub(super) fn new(now: Instant, files: RelayFiles<T>, watches: bool) -> Self {
        let mut plan = Self {
            members: BTreeMap::new(),
            scans: ScanSchedule::new(now, &files, watches),
            scan: ScanStatus { started: 1, settled: 0 },
            problem: None,
            is_shutting_down: false,
            next_start_at: now,
            next_probe_at: now + PROBE_INTERVAL,
            next_leftover_check_at: now + LEFTOVER_INTERVAL,
            actions: Vec::new(),
        };
        plan.apply(now, files, /* is_requested */ true);
        plan
    }

    /// Asks for the directory to be applied. Returns the number of the scan that will do so.
    pub(super) fn request_reload(&mut self) -> u64 {
        self.scans.request();
        self.scan.started + 1
    }

    /// Stops the member `name`, and keeps it stopped. Returns whether it exists.
    pub(super) fn request_stop(&mut self, name: &str) -> bool {
        let Some(member) = self.members.get_mut(name) else { return false };
        member.stop();
        true
    }

    /// Starts the stopped member `name`, unless it has been dropped. Returns whether it exists.
    pub(super) fn request_start(&mut self, name: &str) -> bool {
        let Some(member) = self.members.get_mut(name) else { return false };
        member.start_unless_dropped();
        true
    }

    /// Stops all children in parallel. A second request kills them.
    pub(super) fn request_shutdown(&mut self) {
        for (name, member) in &mut self.members {
            member.stop();
            if self.is_shutting_down && member.child.take().is_some() {
                self.actions.push(FleetAction::KillOverdue { name: name.clone() });
            }
        }
        self.is_shutting_down = true;
    }

    /// Takes the result of [`FleetAction::Scan`]. Returns whether it has been applied.
    pub(super) fn scanned(&mut self, now: Instant, listing: DirectoryListing<T>) -> bool {
        let is_requested = self.scans.is_requested();
        let wants_retry = self.members.values().any(PlannedMember::is_refused_by_relay);
        let counts = self.scans.finish(now, &listing, wants_retry);
        if !counts || self.is_shutting_down {
            return false;
        }

        self.scan.started += 1;
        match listing {
            Ok(files) => {
                self.problem = None;
                self.apply(now, files, is_requested);
                true
            }
            Err(DirectoryRefusal { failure, problem }) => {
                self.problem = Some(problem);
                self.actions.push(FleetAction::LogUnapplied { failure });
                false
            }
        }
    }

    fn apply(&mut self, now: Instant, files: RelayFiles<T>, is_requested: bool) {
        for (name, member) in &mut self.members {
            if !files.contains_key(name) && member.goal != MemberGoal::Remove {
                if !member.has_text() {
                    self.actions.push(FleetAction::LogUnknownLeftover { name: name.clone() });
                }
                member.remove();
                self.actions.push(FleetAction::LogRemoved { name: name.clone() });
            }
        }

        let verdicts = admission::decide(&self.members, files);
        for (name, verdict) in verdicts {
            let member =
                self.members.entry(name.clone()).or_insert_with(|| PlannedMember::new(now));
            match verdict {
                Ok(admitted) => {
                    if admitted.must_yield {
                        member.retire_child();
                    }
                    member.accept(now, admitted.revision, is_requested);
                }
                Err((refusal, failure)) => {
                    member.refuse(refusal);
                    self.actions.push(FleetAction::LogRefused { name, failure });
                }
            }
        }
    }

    pub(super) fn child_listens(&mut self, name: &str) {
        if let Some(member) = self.members.get_mut(name) {
            member.record_listening();
        }
    }

    /// Records that a child now runs `revision`. The child has read that from the disk, and an
    /// operator may have asked it directly, so it need not be what the plan has admitted.
    pub(super) fn child_reloaded(&mut self, name: &str, revision: Revision<T>) {
        let rival = revision.stream.as_ref().and_then(|stream| {
            let mut others = self.members.iter().filter(|(other, _)| *other != name);
            let (rival, _) = others.find(|(_, member)| {
                member.reserved().chain(member.occupied()).any(|held| held == stream)
            })?;
            Some(rival.clone())
        });
        let Some(member) = self.members.get_mut(name) else { return };
        match rival {
            None => member.record_reloaded(revision),
            Some(rival) => {
                let (refusal, failure) = admission::conflict(name, &rival);
                member.revert_reload(revision, refusal);
                self.actions.push(FleetAction::LogRefused { name: name.to_owned(), failure });
            }
        }
    }

    pub(super) fn child_refused_reload(&mut self, name: &str) {
        if let Some(member) = self.members.get_mut(name) {
            member.record_refused_reload();
        }
    }

    /// Records that a child has been reaped, or could not be started. Returns whether it had been
    /// asked to stop.
    pub(super) fn child_exited(&mut self, now: Instant, name: &str) -> bool {
        self.members.get_mut(name).is_some_and(|member| member.record_exit(now))
    }

    /// Takes the result of [`FleetAction::Probe`], which says for each child whether it is alive.
    pub(super) fn probed(&mut self, now: Instant, results: Vec<(String, bool)>) {
        for (name, is_alive) in results {
            let Some(member) = self.members.get_mut(&name) else { continue };
            let must_kill = member.record_probe(now, is_alive);
            if must_kill {
                self.actions.push(FleetAction::KillUnresponsive { name });
            }
        }
    }

    /// Takes the result of [`FleetAction::CheckState`], which says for each relay whether it has
    /// stored state, or is `None` if its database has not answered.
    pub(super) fn state_checked(&mut self, results: Vec<(String, Option<bool>)>) {
        for (name, has_state) in results {
            if let Some(member) = self.members.get_mut(&name) {
                member.record_stored_state(has_state);
            }
        }
    }

    /// Returns what is to be done at the time `now`.
    pub(super) fn advance(&mut self, now: Instant) -> Vec<FleetAction<T>> {
        self.stop_children(now);
        if !self.is_shutting_down {
            self.forget_removed_members();
            self.reload_children();
            self.start_one_child(now);
            self.probe_children(now);
            self.check_stored_state(now);
            if self.scans.begin_if_due(now) {
                self.actions.push(FleetAction::Scan);
            }
        }
        if self.members.values().all(PlannedMember::is_settled) {
            self.scan.settled = self.scan.started;
        }
        mem::take(&mut self.actions)
    }

    /// Returns when [`Self::advance`] is due, unless something happens earlier.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let kills = self.members.values().filter_map(PlannedMember::kill_at);
        if self.is_shutting_down {
            return kills.min();
        }
        let start = self.next_to_start().map(|(_, at)| at.max(self.next_start_at));
        let rounds = [self.next_probe_at, self.next_leftover_check_at];
        kills.chain(start).chain(rounds).chain(self.scans.next_watch_at()).min()
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Whether the fleet has shut down, and has no child left.
    pub(super) fn is_finished(&self) -> bool {
        self.is_shutting_down && self.members.values().all(|member| member.child.is_none())
    }

    pub(super) fn scan(&self) -> ScanStatus {
        self.scan
    }

    pub(super) fn problem(&self) -> Option<&FleetProblem> {
        self.problem.as_ref()
    }

    /// Describes the members in the order of their names.
    pub(super) fn summaries(&self) -> Vec<MemberSummary> {
        self.members.iter().map(|(name, member)| member.summary(name)).collect()
    }

    fn stop_children(&mut self, now: Instant) {
        for (name, member) in &mut self.members {
            if member.begin_stop_if_due(now) {
                self.actions.push(FleetAction::Stop { name: name.clone() });
            }
            if member.end_grace_if_due(now) {
                self.actions.push(FleetAction::KillOverdue { name: name.clone() });
            }
        }
    }

    /// Unlists the removed members that have left nothing behind. After a rename, the stream is
    /// another member's, and so is no leftover.
    fn forget_removed_members(&mut self) {
        let reserved: BTreeSet<StreamKey> =
            self.members.values().flat_map(PlannedMember::reserved).cloned().collect();
        for member in self.members.values_mut() {
            member.keep_leftover_if(|stream| !reserved.contains(stream));
        }
        self.members.retain(|_, member| !member.is_gone());
    }

    fn reload_children(&mut self) {
        let occupants = self.occupants();
        for (name, member) in &mut self.members {
            let is_free = |stream: &StreamKey| occupants.get(stream).is_none_or(|it| it == name);
            if member.begin_reload_if(is_free) {
                self.actions.push(FleetAction::Reload { name: name.clone() });
            }
        }
    }

    fn start_one_child(&mut self, now: Instant) {
        if let Some((name, at)) = self.next_to_start()
            && at.max(self.next_start_at) <= now
            && let Some(member) = self.members.get_mut(&name)
            && let Some(revision) = member.start(now)
        {
            self.next_start_at = now + START_INTERVAL;
            self.actions.push(FleetAction::Start { name, revision });
        }
    }

    /// Of the members that lack a child and whose stream is free, returns the one that is due
    /// first, and when that is.
    fn next_to_start(&self) -> Option<(String, Instant)> {
        let occupants = self.occupants();
        let is_free = |stream: &StreamKey| !occupants.contains_key(stream);
        let waiting = self
            .members
            .iter()
            .filter_map(|(name, member)| Some((member.start_at_if(is_free)?, name)));
        waiting.min().map(|(at, name)| (name.clone(), at))
    }

    /// Returns the name of the member whose child occupies each stream.
    fn occupants(&self) -> BTreeMap<StreamKey, String> {
        let mut occupants = BTreeMap::new();
        for (name, member) in &self.members {
            occupants.extend(member.occupied().map(|stream| (stream.clone(), name.clone())));
        }
        occupants
    }

    fn probe_children(&mut self, now: Instant) {
        if now < self.next_probe_at {
            return;
        }
        self.next_probe_at = now + PROBE_INTERVAL;
        let live = self.members.iter().filter(|(_, member)| member.has_live_child());
        let names: Vec<String> = live.map(|(name, _)| name.clone()).collect();
        if !names.is_empty() {
            self.actions.push(FleetAction::Probe { names });
        }
    }

    fn check_stored_state(&mut self, now: Instant) {
        let is_round_due = now >= self.next_leftover_check_at;
        if is_round_due {
            self.next_leftover_check_at = now + LEFTOVER_INTERVAL;
        }

        let mut relays = Vec::new();
        for (name, member) in &mut self.members {
            let is_due = match member.question {
                StateQuestion::Due => true,
                StateQuestion::Closed => is_round_due && member.awaits_drop(),
                StateQuestion::Asked => false,
            };
            if is_due && let Some(content) = member.ask_about_state() {
                relays.push((name.clone(), content));
            }
        }
        if !relays.is_empty() {
            self.actions.push(FleetAction::CheckState { relays });
        }
    }
}
