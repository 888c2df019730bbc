//! Lets the instances of one relay know of each other.
//!
//! ```text
//!  supervisor ── role, test history ──▶ ┌─────────────────┐ ── own entry ──▶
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
//! Nothing here decides who owns the stream. A missing or outdated entry can only make a report
//! less accurate, or briefly delay a takeover. That delay arises if the entry makes an instance
//! [yield](InstanceChannel::must_yield) the stream to one that seems better.

mod fitness;
mod roster;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::fitness::{Fitness, SinkTestHistory, TestedFault, UnsharedFault};
pub use self::roster::{InstanceEntry, Roster};
use crate::primitives::host;

/// What this process knows of itself and of the other instances. Clones share their state, which
/// continues across reloads.
#[derive(Clone, Debug, Default)]
pub struct InstanceChannel {
    /// The state, report and configuration digest of this instance's entry.
    description: watch::Sender<InstanceEntry>,
    pub(super) role: watch::Sender<StreamRole>,
    pub(super) test_history: watch::Sender<SinkTestHistory>,
    pub(super) roster: watch::Sender<Roster>,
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
    Waiting,
    /// The instance runs a session, or has closed one to open the next at once.
    Active,
    /// The process is about to exit.
    Gone,
}

impl InstanceChannel {
    /// Returns this instance's entry, without its fields `process` and `epoch`, which the backend
    /// adds.
    pub fn own_entry(&self) -> InstanceEntry {
        let description = self.description.borrow().clone();
        let history = self.test_history();
        InstanceEntry {
            name: host::describe_process(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_active: self.role() == StreamRole::Active,
            has_passed: history.has_passed,
            faults: history.fault_digests(),
            is_worse: matches!(history.fitness, Fitness::Worse(_)),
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

    pub fn test_history(&self) -> SinkTestHistory {
        self.test_history.borrow().clone()
    }

    pub(super) fn update_test_history(&self, change: impl FnOnce(&mut SinkTestHistory)) {
        modify(&self.test_history, change);
    }

    pub fn roster(&self) -> Roster {
        self.roster.borrow().clone()
    }

    /// See [`Roster::update`].
    pub fn update_roster(&self, epoch: i64, is_stream_held: bool, entries: Vec<InstanceEntry>) {
        modify(&self.roster, |roster| {
            roster.update(epoch, is_stream_held, entries, Instant::now());
        });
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
        self.test_history().must_yield(&config_digest, &self.roster().others)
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
