//! Tracks one member of a fleet: the text that it should run, and the child that runs it.
//!
//! A changed text passes through up to three places. It is *queued* until the child can be asked to
//! reload, the child is then *reloading* it, and finally it is *applied*.

use std::mem;
use std::time::Duration;

use pgoutbox_config::StreamKey;
use pgoutbox_primitives::backoff::BackoffPolicy;
use tokio::time::Instant;

use crate::fleet_status::MemberState;

const RESTART_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// How long a child must run until the exits of its predecessors are forgotten.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// How many exits make a crash loop.
const CRASH_LOOP_EXITS: u32 = 3;

/// How many probes in a row a child may fail before it is killed.
const MAX_FAILED_PROBES: u32 = 6;

/// How long a stopping child may take beyond its grace period, to confirm its events and exit.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(5);

/// How many answers of the database, 10 s apart, may fail to confirm the drop of a stopped relay.
/// This leaves `drop` five minutes.
pub(super) const MAX_UNCONFIRMED_DROPS: u32 = 30;

/// One valid version of a relay's file.
#[derive(Clone, Debug)]
pub struct Revision<T> {
    /// The digest of the file's text, together with the texts that it builds on.
    pub digest: String,
    /// This is `None` for a relay without stored state.
    pub stream: Option<StreamKey>,
    pub grace_period: Duration,
    pub content: T,
}

impl<T> Revision<T> {
    /// The same text can have another stream, if it takes its database's URL from a secret.
    fn is_same_as(&self, other: &Self) -> bool {
        self.digest == other.digest && self.stream == other.stream
    }
}

/// Why the file on disk is not in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileRefusal {
    Invalid,
    /// The member `rival` has the same stream.
    Conflict {
        rival: String,
    },
    /// The running relay has rejected the file in the checks of its reload.
    ByRelay,
}

/// What an operator must know about a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberTrouble {
    /// The relay has exited repeatedly, and has not run stably since.
    CrashLoop,
    /// The relay cannot run, because it has no other text.
    Refused(FileRefusal),
    /// The relay keeps its previous text.
    EditRefused(FileRefusal),
    /// The file was removed, but the relay was not dropped.
    Leftover,
    /// The relay was stopped long ago to be dropped, but that has not happened.
    LeftStopped,
    /// The relay has exited, and waits for its restart.
    Exited,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSummary {
    pub name: String,
    pub state: MemberState,
    pub restarts: u64,
    pub is_file_refused: bool,
    /// The worst comes first.
    pub troubles: Vec<MemberTrouble>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberGoal {
    Run,
    Stop,
    Remove,
}

/// The progress of asking the database whether the relay has stored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateQuestion {
    Closed,
    Due,
    Asked,
}

pub(super) struct PlannedMember<T> {
    pub(super) goal: MemberGoal,
    pub(super) child: Option<PlannedChild<T>>,
    pub(super) question: StateQuestion,
    /// The text with which the next child starts.
    applied: Option<Revision<T>>,
    /// An admitted text that waits for an earlier reload, or for its stream to become free.
    queued: Option<Revision<T>>,
    refusal: Option<FileRefusal>,
    leftover: Option<Leftover<T>>,
    /// The earliest time for the next start.
    start_at: Instant,
    /// Whether a scan waits for the next child to listen or fail.
    is_start_awaited: bool,
    /// Whether the stopped relay is to start again, if the open question finds stored state.
    is_start_wanted: bool,
    /// How many answers since the stop have not confirmed the drop. It is `None` once one has.
    unconfirmed_drops: Option<u32>,
    /// The unasked exits since the text has changed or a child has run stably.
    recent_exits: u32,
    restarts: u64,
}

/// The last text of a relay whose file was removed, and whose slot may still exist.
struct Leftover<T> {
    revision: Revision<T>,
    /// This is false until the database has been asked, so that a dropped relay raises no alert.
    is_checked: bool,
}

pub(super) struct PlannedChild<T> {
    phase: ChildPhase,
    started_at: Instant,
    /// The streams that it may be reading, apart from that of `reloading`.
    streams: Vec<StreamKey>,
    grace_period: Duration,
    reloading: Option<Revision<T>>,
    /// Whether its latest reload was refused. Its own alert about that lasts until it applies one.
    has_refused: bool,
    failed_probes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChildPhase {
    Starting,
    Listening,
    /// It is to stop, and has not been told yet.
    Retired,
    /// It has been told to stop. `kill_at` is `None` once it has been killed.
    Stopping {
        kill_at: Option<Instant>,
    },
}

impl<T> PlannedChild<T> {
    fn is_live(&self) -> bool {
        matches!(self.phase, ChildPhase::Starting | ChildPhase::Listening)
    }
}

impl<T: Clone> PlannedMember<T> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            goal: MemberGoal::Run,
            child: None,
            question: StateQuestion::Closed,
            applied: None,
            queued: None,
            refusal: None,
            leftover: None,
            start_at: now,
            is_start_awaited: false,
            is_start_wanted: false,
            unconfirmed_drops: None,
            recent_exits: 0,
            restarts: 0,
        }
    }

    /// Returns the streams of the texts that this member may still run.
    pub(super) fn reserved(&self) -> impl Iterator<Item = &StreamKey> {
        let revisions = self.applied.iter().chain(self.reloading()).chain(&self.queued);
        revisions.filter_map(|revision| revision.stream.as_ref())
    }

    /// Returns the streams that its child may be reading.
    pub(super) fn occupied(&self) -> impl Iterator<Item = &StreamKey> {
        let next = self.reloading().and_then(|revision| revision.stream.as_ref());
        self.child.iter().flat_map(|child| &child.streams).chain(next)
    }

    /// Whether it has a child that is not meant to stop.
    pub(super) fn has_live_child(&self) -> bool {
        self.child.as_ref().is_some_and(PlannedChild::is_live)
    }

    pub(super) fn is_refused_by_relay(&self) -> bool {
        self.refusal == Some(FileRefusal::ByRelay)
    }

    /// Whether the database is to be asked periodically if the relay has been dropped.
    pub(super) fn awaits_drop(&self) -> bool {
        match self.goal {
            MemberGoal::Run => false,
            MemberGoal::Stop => self.unconfirmed_drops.is_some(),
            MemberGoal::Remove => true,
        }
    }

    fn reloading(&self) -> Option<&Revision<T>> {
        self.child.as_ref()?.reloading.as_ref()
    }

    /// Takes the admitted `revision` of a scan, which an operator has asked for if `is_requested`.
    pub(super) fn accept(&mut self, now: Instant, revision: Revision<T>, is_requested: bool) {
        let is_retry = !is_requested && self.is_refused_by_relay();
        self.refusal = None;
        self.leftover = None;
        let current = self.reloading().or(self.applied.as_ref());
        let is_changed = current.is_none_or(|current| !current.is_same_as(&revision));
        if self.goal == MemberGoal::Stop {
            self.applied = Some(revision);
            if is_requested || is_changed {
                self.start_unless_dropped();
            }
            return;
        }

        self.goal = MemberGoal::Run;
        self.question = StateQuestion::Closed;
        if let Some(child) = self.child.as_ref().filter(|child| child.is_live()) {
            self.queued = (is_changed || child.has_refused).then_some(revision);
            // Otherwise each retry would resolve the alert, and raise it again.
            if is_retry && (self.queued.is_some() || child.reloading.is_some()) {
                self.refusal = Some(FileRefusal::ByRelay);
            }
            return;
        }
        if is_changed {
            self.recent_exits = 0;
        }
        self.applied = Some(revision);
        // The operator may have repaired the cause of an exit, so the backoff ends early.
        self.start_at = now;
        self.is_start_awaited = true;
    }

    pub(super) fn refuse(&mut self, refusal: FileRefusal) {
        self.refusal = Some(refusal);
        // A reload would now make the child read the refused file.
        self.queued = None;
        if self.goal == MemberGoal::Remove {
            self.goal = MemberGoal::Run;
            self.question = StateQuestion::Closed;
        }
    }

    pub(super) fn stop(&mut self) {
        self.retire_child();
        if self.goal != MemberGoal::Remove {
            self.goal = MemberGoal::Stop;
            self.question = StateQuestion::Closed;
            self.is_start_awaited = false;
            self.is_start_wanted = false;
            self.unconfirmed_drops = Some(0);
            self.recent_exits = 0;
        }
    }

    /// Undoes a stop. Its purpose was a drop, so the relay may start only if that has not happened.
    pub(super) fn start_unless_dropped(&mut self) {
        if self.goal == MemberGoal::Stop {
            self.is_start_wanted = true;
            self.question = StateQuestion::Due;
        }
    }

    /// Whether it has a valid text, without which its database is unknown.
    pub(super) fn has_text(&self) -> bool {
        self.applied.is_some() || self.leftover.is_some()
    }

    /// Records that the file is gone.
    pub(super) fn remove(&mut self) {
        // The text of a pending reload may never have run, so the leftover is the applied one.
        if let Some(revision) = self.applied.take() {
            self.leftover = Some(Leftover { revision, is_checked: false });
        }
        self.stop();
        self.applied = None;
        self.refusal = None;
        self.goal = MemberGoal::Remove;
        self.question = StateQuestion::Due;
    }

    /// Makes the child stop. If the member is to run, a successor starts with the newest text.
    pub(super) fn retire_child(&mut self) {
        self.adopt_pending_text();
        if let Some(child) = self.child.as_mut().filter(|child| child.is_live()) {
            child.phase = ChildPhase::Retired;
        }
    }

    /// Applies the text that the child was going to reload, because that child ends. Otherwise the
    /// correction for a relay that keeps exiting could be lost. Returns whether there was one.
    fn adopt_pending_text(&mut self) -> bool {
        let Some(child) = &mut self.child else { return false };
        let reloading = child.reloading.take();
        if let Some(revision) = &reloading {
            child.streams.extend(revision.stream.clone());
            child.grace_period = child.grace_period.max(revision.grace_period);
        }
        let Some(pending) = self.queued.take().or(reloading) else { return false };
        self.applied = Some(pending);
        true
    }

    /// Returns when a child is to start, if one is needed and its stream `is_free`.
    pub(super) fn start_at_if(&self, is_free: impl Fn(&StreamKey) -> bool) -> Option<Instant> {
        let stream = self.applied.as_ref()?.stream.as_ref();
        let needs_child = self.goal == MemberGoal::Run && self.child.is_none();
        (needs_child && stream.is_none_or(is_free)).then_some(self.start_at)
    }

    /// Records the start of a child, and returns the text for it.
    pub(super) fn start(&mut self, now: Instant) -> Option<Revision<T>> {
        let revision = self.applied.clone()?;
        self.child = Some(PlannedChild {
            phase: ChildPhase::Starting,
            started_at: now,
            streams: Vec::from_iter(revision.stream.clone()),
            grace_period: revision.grace_period,
            reloading: None,
            has_refused: false,
            failed_probes: 0,
        });
        Some(revision)
    }

    /// Begins the queued reload if its stream `is_free`, and returns whether it has. A child gets
    /// one reload at a time, so that each outcome belongs to a known text.
    pub(super) fn begin_reload_if(&mut self, is_free: impl Fn(&StreamKey) -> bool) -> bool {
        let (Some(child), Some(queued)) = (&mut self.child, &self.queued) else { return false };
        let may_begin = child.reloading.is_none() && queued.stream.as_ref().is_none_or(is_free);
        if may_begin {
            child.reloading = self.queued.take();
            child.has_refused = false;
        }
        may_begin
    }

    /// Returns whether the child must now be told to stop.
    pub(super) fn begin_stop_if_due(&mut self, now: Instant) -> bool {
        let Some(child) = &mut self.child else { return false };
        let is_due = child.phase == ChildPhase::Retired;
        if is_due {
            let kill_at = now.checked_add(child.grace_period.saturating_add(EXIT_ALLOWANCE));
            child.phase = ChildPhase::Stopping { kill_at };
        }
        is_due
    }

    pub(super) fn kill_at(&self) -> Option<Instant> {
        match self.child.as_ref()?.phase {
            ChildPhase::Stopping { kill_at } => kill_at,
            _ => None,
        }
    }

    /// Returns whether the stopping child must now be killed.
    pub(super) fn end_grace_if_due(&mut self, now: Instant) -> bool {
        let is_due = self.kill_at().is_some_and(|kill_at| kill_at <= now);
        if is_due && let Some(child) = &mut self.child {
            child.phase = ChildPhase::Stopping { kill_at: None };
        }
        is_due
    }

    pub(super) fn record_listening(&mut self) {
        if let Some(child) = &mut self.child
            && child.phase == ChildPhase::Starting
        {
            child.phase = ChildPhase::Listening;
            self.is_start_awaited = false;
        }
    }

    pub(super) fn record_reloaded(&mut self, revision: Revision<T>) {
        let Some(child) = &mut self.child else { return };
        if !child.is_live() {
            child.streams.extend(revision.stream);
            return;
        }
        let admitted = child.reloading.take();
        // If the plan has asked for this reload, a refusal by the plan concerns a later version.
        if admitted.is_none() || self.refusal == Some(FileRefusal::ByRelay) {
            self.refusal = None;
        }
        child.streams = Vec::from_iter(revision.stream.clone());
        child.grace_period = revision.grace_period;
        child.has_refused = false;
        self.applied = Some(revision);
    }

    /// Replaces a child that has reloaded to another member's stream with one that runs the
    /// applied text.
    pub(super) fn revert_reload(&mut self, revision: Revision<T>, refusal: FileRefusal) {
        let Some(child) = &mut self.child else { return };
        child.streams.extend(revision.stream);
        if child.is_live() {
            child.reloading = None;
            self.refuse(refusal);
            self.retire_child();
        }
    }

    pub(super) fn record_refused_reload(&mut self) {
        let Some(child) = self.child.as_mut().filter(|child| child.is_live()) else { return };
        child.reloading = None;
        child.has_refused = true;
        // A queued text is a newer one, which the child has yet to judge.
        if self.queued.is_none() {
            self.refusal.get_or_insert(FileRefusal::ByRelay);
        }
    }

    /// Returns whether the child had been asked to stop.
    pub(super) fn record_exit(&mut self, now: Instant) -> bool {
        let was_asked = !self.has_live_child();
        let has_new_text = self.adopt_pending_text();
        self.child = None;
        if was_asked {
            return true;
        }

        self.restarts += 1;
        self.is_start_awaited = has_new_text;
        if has_new_text {
            self.recent_exits = 0;
        }
        self.start_at = now + RESTART_BACKOFF.delay(self.recent_exits);
        self.recent_exits = self.recent_exits.saturating_add(1);
        false
    }

    /// Returns whether the child must be killed.
    pub(super) fn record_probe(&mut self, now: Instant, is_alive: bool) -> bool {
        let Some(child) = self.child.as_mut().filter(|child| child.is_live()) else { return false };
        if !is_alive {
            child.failed_probes = child.failed_probes.saturating_add(1);
            return child.failed_probes == MAX_FAILED_PROBES;
        }
        child.failed_probes = 0;
        if now >= child.started_at + STABLE_AFTER {
            self.recent_exits = 0;
        }
        false
    }

    /// Forgets the leftover, unless it has a stream that `is_abandoned`.
    pub(super) fn keep_leftover_if(&mut self, is_abandoned: impl Fn(&StreamKey) -> bool) {
        self.leftover.take_if(|it| !it.revision.stream.as_ref().is_some_and(is_abandoned));
    }

    /// Returns the text whose database is to be asked for stored state. It waits for the child's
    /// exit, because a running relay may still create its state.
    pub(super) fn ask_about_state(&mut self) -> Option<T> {
        if self.child.is_some() {
            return None;
        }
        let leftover = self.leftover.as_ref().map(|leftover| &leftover.revision);
        let content = self.applied.as_ref().or(leftover).map(|revision| revision.content.clone());
        self.question =
            if content.is_some() { StateQuestion::Asked } else { StateQuestion::Closed };
        content
    }

    pub(super) fn record_stored_state(&mut self, has_state: Option<bool>) {
        // The question is withdrawn when the goal changes.
        if self.question != StateQuestion::Asked {
            return;
        }
        self.question = StateQuestion::Closed;
        let is_start_wanted = mem::take(&mut self.is_start_wanted);
        match (self.goal, has_state) {
            (MemberGoal::Stop, Some(true)) if is_start_wanted => {
                self.goal = MemberGoal::Run;
                self.is_start_awaited = true;
            }
            (MemberGoal::Stop, Some(false)) => self.unconfirmed_drops = None,
            (MemberGoal::Stop, _) => {
                self.unconfirmed_drops = self.unconfirmed_drops.map(|it| it.saturating_add(1));
            }
            (MemberGoal::Remove, Some(false)) => self.leftover = None,
            _ => {}
        }
        if let Some(leftover) = &mut self.leftover {
            leftover.is_checked = true;
        }
    }

    /// Whether nothing remains of a removed member.
    pub(super) fn is_gone(&self) -> bool {
        self.goal == MemberGoal::Remove && self.child.is_none() && self.leftover.is_none()
    }

    /// Whether all that the scans have asked of this member has an outcome.
    pub(super) fn is_settled(&self) -> bool {
        let is_stopping = self.child.is_some() && !self.has_live_child();
        let is_reloading = self.queued.is_some() || self.reloading().is_some();
        // The periodic questions belong to no scan.
        let is_checked = self.leftover.as_ref().is_some_and(|leftover| leftover.is_checked);
        let is_periodic =
            if self.goal == MemberGoal::Stop { !self.is_start_wanted } else { is_checked };
        let is_asking = self.question != StateQuestion::Closed && !is_periodic;
        !(self.is_start_awaited || is_stopping || is_reloading || is_asking)
    }

    pub(super) fn summary(&self, name: &str) -> MemberSummary {
        let state = self.state();
        let is_crash_loop = self.recent_exits >= CRASH_LOOP_EXITS;
        let mut troubles = Vec::new();
        if is_crash_loop {
            troubles.push(MemberTrouble::CrashLoop);
        }
        match self.refusal.clone() {
            Some(refusal) if state == MemberState::Refused => {
                troubles.push(MemberTrouble::Refused(refusal));
            }
            Some(refusal) => troubles.push(MemberTrouble::EditRefused(refusal)),
            None => {}
        }
        if state == MemberState::Removed && self.leftover.as_ref().is_some_and(|it| it.is_checked) {
            troubles.push(MemberTrouble::Leftover);
        }
        if state == MemberState::Stopped && self.unconfirmed_drops >= Some(MAX_UNCONFIRMED_DROPS) {
            troubles.push(MemberTrouble::LeftStopped);
        }
        if state == MemberState::Restarting && !is_crash_loop {
            troubles.push(MemberTrouble::Exited);
        }

        let is_file_refused = self.refusal.is_some();
        let restarts = self.restarts;
        MemberSummary { name: name.to_owned(), state, restarts, is_file_refused, troubles }
    }

    fn state(&self) -> MemberState {
        let phase = self.child.as_ref().map(|child| child.phase);
        match (phase, self.goal) {
            (Some(ChildPhase::Listening), _) => MemberState::Running,
            (Some(ChildPhase::Retired | ChildPhase::Stopping { .. }), _) => MemberState::Stopping,
            (_, MemberGoal::Stop) => MemberState::Stopped,
            (_, MemberGoal::Remove) => MemberState::Removed,
            _ if self.applied.is_none() => MemberState::Refused,
            _ if self.recent_exits > 0 => MemberState::Restarting,
            _ => MemberState::Starting,
        }
    }
}
