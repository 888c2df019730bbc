//! Lets the instances of one relay know of each other.
//!
//! ```text
//!  supervisor ── role, fitness ───────▶ ┌─────────────────┐ ── own entry ──▶
//!  service ───── state, report ───────▶ │ InstanceChannel │                  backend
//!  both ◀─────── roster ─────────────── └─────────────────┘ ◀── roster ─────
//! ```
//!
//! Each instance describes itself in an [`InstanceEntry`]. A backend may store that entry, and pass
//! in those of the others as the [`Roster`]. If the backend does not support that, the roster stays
//! empty.
//!
//! A *sink test* checks whether this instance can use its sinks, and reports a *fault* for each
//! sink that fails. Its results determine the instance's [`Fitness`]. The *epoch* is a stored
//! counter that each new session raises, to fence the previous owner of the stream.
//!
//! Only the slot or the lease decides who owns the stream. A missing or outdated entry can make a
//! report less accurate, or interrupt delivery briefly. That happens if it makes an instance
//! [yield](InstanceChannel::must_yield) or [make way](InstanceChannel::reason_to_make_way) for one
//! that only seems better.

mod fitness;
mod roster;
mod token;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

pub(super) use self::fitness::Observation;
pub use self::fitness::{Fitness, FitnessTracker, TestedFault, UnsharedFault};
pub use self::roster::{FaultId, InstanceEntry, MadeWay, RENEWAL_INTERVAL, Roster, StoredRoster};
pub use self::token::StoredToken;
use crate::primitives::host;

/// What this process knows of itself and of the other instances. Clones share their state, which
/// continues across reloads.
#[derive(Clone, Debug, Default)]
pub struct InstanceChannel {
    /// The parts of this instance's entry that do not follow from the other fields.
    description: watch::Sender<InstanceEntry>,
    role: watch::Sender<StreamRole>,
    pub(super) fitness_tracker: watch::Sender<FitnessTracker>,
    roster: watch::Sender<Roster>,
    /// The token that all instances share, as it was last read. It outlasts an outage of the
    /// database.
    stored_token: watch::Sender<Option<StoredToken>>,
    /// Whether this process has ever tried to store its entry, which it must then remove when it
    /// exits.
    may_have_stored_entry: Arc<AtomicBool>,
    /// Whether the relay is between two sessions and still holds the lease, after a clean close. A
    /// process that exits now may release that lease, because nothing is in flight.
    has_kept_lease: Arc<AtomicBool>,
}

/// How this instance relates to the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StreamRole {
    /// The instance is starting, reconnecting or halted between sessions.
    #[default]
    BetweenSessions,
    /// The instance leaves the stream to others, because its only sink cannot connect.
    LacksBroker,
    /// The instance waits for another process to release the stream.
    Waiting { is_holder_live_instance: bool },
    /// The instance runs a session, or has closed one to open the next at once.
    Active,
    /// The process is about to exit.
    Gone,
}

impl StreamRole {
    pub const fn is_waiting(self) -> bool {
        matches!(self, Self::Waiting { .. })
    }
}

impl InstanceChannel {
    /// Returns this instance's entry, without its fields `process`, `epoch` and `renewed_at`, which
    /// the backend adds.
    pub fn own_entry(&self) -> InstanceEntry {
        let description = self.description.borrow().clone();
        let tracker = self.fitness_tracker();
        let fault_ids = tracker.fault_ids();
        InstanceEntry {
            name: host::describe_process(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_active: self.role() == StreamRole::Active,
            faults: fault_ids.as_ref().map(|ids| ids.iter().map(|id| id.digest.clone()).collect()),
            fault_ids: fault_ids.unwrap_or_default(),
            is_worse: matches!(tracker.fitness, Fitness::Worse(_)),
            ..description
        }
    }

    /// Sets [`InstanceEntry::state`] and [`InstanceEntry::report`].
    pub fn describe(&self, state: &str, report: Option<Value>) {
        self.description.send_modify(|entry| {
            state.clone_into(&mut entry.state);
            entry.report = report;
        });
    }

    pub(super) fn set_config_digest(&self, digest: String) {
        self.description.send_modify(|entry| entry.config_digest = digest);
    }

    /// Sets [`InstanceEntry::made_way`].
    pub(super) fn set_made_way(&self, made_way: Option<MadeWay>) {
        self.description.send_modify(|entry| entry.made_way = made_way);
    }

    /// Records that the backend is about to store this instance's entry.
    pub fn note_stored_entry(&self) {
        self.may_have_stored_entry.store(true, Ordering::Relaxed);
    }

    pub fn may_have_stored_entry(&self) -> bool {
        self.may_have_stored_entry.load(Ordering::Relaxed)
    }

    pub(super) fn set_kept_lease(&self, is_kept: bool) {
        self.has_kept_lease.store(is_kept, Ordering::Relaxed);
    }

    pub fn has_kept_lease(&self) -> bool {
        self.has_kept_lease.load(Ordering::Relaxed)
    }

    pub fn role(&self) -> StreamRole {
        *self.role.borrow()
    }

    pub fn set_role(&self, role: StreamRole) {
        modify(&self.role, |current| *current = role);
    }

    pub fn fitness_tracker(&self) -> FitnessTracker {
        self.fitness_tracker.borrow().clone()
    }

    pub(super) fn update_fitness(&self, change: impl FnOnce(&mut FitnessTracker)) {
        modify(&self.fitness_tracker, change);
    }

    pub fn roster(&self) -> Roster {
        self.roster.borrow().clone()
    }

    pub fn stored_token(&self) -> Option<StoredToken> {
        self.stored_token.borrow().clone()
    }

    pub fn set_stored_token(&self, token: Option<StoredToken>) {
        self.stored_token.send_replace(token);
    }

    /// Replaces the roster with those of the `stored` entries that are current.
    pub fn update_roster(&self, mut stored: StoredRoster) {
        // The server keeps a dead instance's connection until it times out.
        if self.role() == (StreamRole::Waiting { is_holder_live_instance: false }) {
            stored.is_stream_held = false;
        }
        modify(&self.roster, |roster| roster.update(stored, Instant::now()));
    }

    /// Records that the entries cannot be read.
    pub fn mark_roster_outdated(&self) {
        modify(&self.roster, |roster| roster.is_current = false);
    }

    /// Waits until the roster shows that another instance is active.
    pub async fn wait_for_other_active(&self) {
        let mut rosters = self.roster.subscribe();
        // The wait cannot fail, because `self` keeps the sender alive.
        drop(rosters.wait_for(|roster| roster.active().is_some()).await);
    }

    /// Whether this instance should wait before it takes an unowned stream, because another
    /// instance may deliver better.
    pub fn must_yield(&self) -> bool {
        let config_digest = self.description.borrow().config_digest.clone();
        self.fitness_tracker().must_yield(&config_digest, &self.roster().others)
    }

    /// Returns why this active instance should give the stream to a standby now, if it should.
    pub(super) fn reason_to_make_way(&self) -> Option<UnsharedFault> {
        let config_digest = self.description.borrow().config_digest.clone();
        let roster = self.roster();
        // The standby of an outdated roster may have died since.
        if !roster.is_current {
            return None;
        }
        self.fitness_tracker().reason_to_make_way(&config_digest, &roster.others, Instant::now())
    }
}

/// Changes a channel's value, and wakes its receivers only if it is different afterwards.
fn modify<T: Clone + PartialEq>(channel: &watch::Sender<T>, change: impl FnOnce(&mut T)) {
    channel.send_if_modified(|value| {
        let before = value.clone();
        change(value);
        *value != before
    });
}
