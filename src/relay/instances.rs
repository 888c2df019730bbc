//! Lets the instances of one relay know of each other.
//!
//! ```text
//!  supervisor ── presence, standing ──▶ ┌─────────────────┐ ── own entry ──▶
//!  service ───── state, report ───────▶ │ InstanceChannel │                  backend
//!  both ◀─────── roster ─────────────── └─────────────────┘ ◀── roster ─────
//! ```
//!
//! Each instance describes itself in an [`InstanceEntry`]. A backend may store that entry, and pass
//! in those of the others as the [`Roster`]. With one that does not, the roster stays empty.
//!
//! Nothing here decides who owns the stream. A missing or outdated entry can only make a report
//! less accurate, or delay a takeover by the time for which an instance
//! [yields](InstanceChannel::must_yield).

mod roster;
mod standing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::roster::{InstanceEntry, Roster};
pub use self::standing::{Shortcoming, Standing, TestedFault, Verdict};
use crate::primitives::host;

/// What this process knows of itself and of the other instances. Clones share their state, which
/// continues across reloads.
#[derive(Clone, Debug, Default)]
pub struct InstanceChannel {
    /// The fields of this instance's entry that its presence and its standing do not determine.
    description: watch::Sender<InstanceEntry>,
    pub(super) presence: watch::Sender<Presence>,
    pub(super) standing: watch::Sender<Standing>,
    pub(super) roster: watch::Sender<Roster>,
    /// Whether this process has ever tried to store its entry.
    may_have_stored_entry: Arc<AtomicBool>,
    /// Whether a session has closed cleanly and kept the lease, and the next one has not begun.
    has_kept_lease: Arc<AtomicBool>,
}

/// How this instance relates to the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    /// It is starting, reconnecting or halted between sessions.
    #[default]
    Idle,
    /// It leaves the stream to others, because its only sink cannot connect.
    LacksBroker,
    /// It waits for another process to release the stream.
    Waiting,
    /// It runs a session, or has closed one to open the next at once.
    Active,
    /// The process is about to exit.
    Gone,
}

impl InstanceChannel {
    /// Returns this instance's entry, without the process and the epoch, which the backend adds.
    pub fn own_entry(&self) -> InstanceEntry {
        let description = self.description.borrow().clone();
        let standing = self.standing();
        InstanceEntry {
            name: host::describe_process(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_active: self.presence() == Presence::Active,
            has_passed: standing.has_passed,
            faults: standing.fault_digests(),
            is_worse: matches!(standing.verdict, Verdict::Worse(_)),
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

    pub fn presence(&self) -> Presence {
        *self.presence.borrow()
    }

    pub fn set_presence(&self, presence: Presence) {
        modify(&self.presence, |current| *current = presence);
    }

    pub fn standing(&self) -> Standing {
        self.standing.borrow().clone()
    }

    pub(super) fn update_standing(&self, change: impl FnOnce(&mut Standing)) {
        modify(&self.standing, change);
    }

    pub fn roster(&self) -> Roster {
        self.roster.borrow().clone()
    }

    /// See [`Roster::update`].
    pub fn update_roster(&self, epoch: i64, is_stream_held: bool, entries: Vec<InstanceEntry>) {
        modify(&self.roster, |roster| {
            roster.update(epoch, is_stream_held, entries, Instant::now())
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

    /// Whether this instance should leave a free stream to another one for a while.
    pub fn must_yield(&self) -> bool {
        let config_digest = self.description.borrow().config_digest.clone();
        self.standing().must_yield(&config_digest, &self.roster().others)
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
