//! Lets the instances of one relay know of each other.
//!
//! ```text
//!  supervisor ── ownership, sinks ────▶ ┌─────────────────┐ ── own entry ──▶
//!  service ───── state, report ───────▶ │ InstanceChannel │                  backend
//!  both ◀─────── fitness, roster ────── └─────────────────┘ ◀── roster ─────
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

use std::time::Duration;

use pgoutbox_primitives::host;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

use self::fitness::Observation;
pub use self::fitness::{Fitness, FitnessTracker, TestedFault, UnsharedFault};
pub use self::roster::{
    FaultId, InstanceEntry, InstanceState, MadeWay, RENEWAL_INTERVAL, Roster, StoredRoster,
};
pub use self::token::StoredToken;
use super::ownership::Ownership;
use super::pause::PausedSink;
use super::status::state::{SinkStatus, State};

/// The time between two exchanges, in each of which an instance reads the other entries and stores
/// its own.
pub const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between the exchanges of an active instance while no other is listed. They only serve
/// to notice a new one.
pub const LONE_EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a request to a standby waits for the active instance's entry. A new standby needs three
/// exchanges to get it: it stores its own entry, the active instance answers, and it reads that.
pub const ACTIVE_ENTRY_TIMEOUT: Duration = Duration::from_millis(4500);

/// What this process knows of itself and of the other instances. Clones share their state, which
/// continues across reloads.
#[derive(Clone, Debug, Default)]
pub struct InstanceChannel {
    view: watch::Sender<InstanceView>,
    /// The token that all instances share, as it was last read. It outlasts an outage of the
    /// database.
    stored_token: watch::Sender<Option<StoredToken>>,
}

/// The content of an [`InstanceChannel`]. It is one value, so that the fitness never lags behind
/// what it follows from.
#[derive(Debug, Default)]
pub(super) struct InstanceView {
    ownership: Ownership,
    /// The names of the sinks that accept no events, and are not paused.
    down_sinks: Vec<String>,
    roster: Roster,
    pub(super) fitness_tracker: FitnessTracker,
    /// The parts of this instance's entry that do not follow from the other fields.
    description: InstanceEntry,
    /// Whether this process has ever tried to store its entry, which it must then remove when it
    /// exits.
    may_have_stored_entry: bool,
    /// Whether the relay is between two sessions and still holds the lease, after a clean close. A
    /// process that exits now may release that lease, because nothing is in flight.
    has_kept_lease: bool,
}

impl InstanceChannel {
    /// Applies `change`, reassesses the fitness, and wakes the subscribers if anything differs.
    /// `change` returns whether it has changed a field other than the fitness tracker.
    ///
    /// The fitness also changes with time, but only in comparison with other instances. It needs no
    /// timer of its own, because the sinks and the roster are then reported regularly.
    fn update(&self, change: impl FnOnce(&mut InstanceView) -> bool) {
        self.view.send_if_modified(|view| {
            // The tracker of a healthy instance has nothing on the heap to copy.
            let tracker_before = view.fitness_tracker.clone();
            let has_changed = change(view);
            view.fitness_tracker.observe(Observation {
                others: &view.roster.others,
                ownership: &view.ownership,
                down_sinks: &view.down_sinks,
                now: Instant::now(),
            });
            has_changed || view.fitness_tracker != tracker_before
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<InstanceView> {
        self.view.subscribe()
    }

    /// Returns this instance's entry, without its fields `process`, `epoch` and `renewed_at`, which
    /// the backend adds.
    pub fn own_entry(&self) -> InstanceEntry {
        let view = self.view.borrow();
        let fault_ids = view.fitness_tracker.fault_ids();
        let is_fit = view.fitness_tracker.fitness == Fitness::Fit;
        // Other instances decide by `Standby`, so the displayed state cannot set or keep it.
        let state = match &view.description.state {
            _ if view.ownership.is_standby() && is_fit => InstanceState::Standby,
            InstanceState::Standby => InstanceState::from(&State::default()),
            displayed => displayed.clone(),
        };
        InstanceEntry {
            state,
            name: host::describe_process(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_active: view.ownership.is_owner(),
            faults: fault_ids.as_ref().map(|ids| ids.iter().map(|id| id.digest.clone()).collect()),
            fault_ids: fault_ids.unwrap_or_default(),
            is_worse: matches!(view.fitness_tracker.fitness, Fitness::Worse(_)),
            ..view.description.clone()
        }
    }

    /// Sets [`InstanceEntry::state`] and [`InstanceEntry::report`].
    pub fn describe(&self, state: InstanceState, report: Option<Value>) {
        self.update(|view| {
            let is_new_state = assign(&mut view.description.state, state);
            let is_new_report = assign(&mut view.description.report, report);
            is_new_state || is_new_report
        });
    }

    pub(super) fn set_config_digest(&self, digest: String) {
        self.update(|view| assign(&mut view.description.config_digest, digest));
    }

    /// Sets [`InstanceEntry::made_way`].
    pub(super) fn set_made_way(&self, made_way: Option<MadeWay>) {
        self.update(|view| assign(&mut view.description.made_way, made_way));
    }

    /// Records that the backend is about to store this instance's entry.
    pub fn note_stored_entry(&self) {
        self.update(|view| assign(&mut view.may_have_stored_entry, true));
    }

    pub fn may_have_stored_entry(&self) -> bool {
        self.view.borrow().may_have_stored_entry
    }

    pub(super) fn set_kept_lease(&self, is_kept: bool) {
        self.update(|view| assign(&mut view.has_kept_lease, is_kept));
    }

    pub fn has_kept_lease(&self) -> bool {
        self.view.borrow().has_kept_lease
    }

    pub fn ownership(&self) -> Ownership {
        self.view.borrow().ownership.clone()
    }

    pub(super) fn set_ownership(&self, ownership: Ownership) {
        self.update(|view| assign(&mut view.ownership, ownership));
    }

    /// Creates the channel of an instance that has this `ownership`.
    #[cfg(any(test, feature = "internals"))]
    pub fn example(ownership: Ownership) -> Self {
        let instances = Self::default();
        instances.set_ownership(ownership);
        instances
    }

    /// Records that the last relay has ended, and the process is about to exit.
    pub fn leave(&self) {
        self.set_ownership(Ownership::Gone);
    }

    /// Records which of the dispatcher's `sinks` are down.
    pub(super) fn observe_sinks(&self, sinks: &[SinkStatus], pauses: &[PausedSink]) {
        let is_paused = |sink: &SinkStatus| pauses.iter().any(|pause| pause.sink == sink.name);
        let down = sinks.iter().filter(|sink| sink.outage().is_some() && !is_paused(sink));
        let names = down.map(|sink| sink.name.clone()).collect();
        self.update(|view| assign(&mut view.down_sinks, names));
    }

    /// Records the result of a sink test.
    pub(super) fn record_test(&self, faults: Vec<TestedFault>) {
        self.update(|view| {
            view.fitness_tracker.record_test(faults);
            false
        });
    }

    pub fn fitness_tracker(&self) -> FitnessTracker {
        self.view.borrow().fitness_tracker.clone()
    }

    pub fn roster(&self) -> Roster {
        self.view.borrow().roster.clone()
    }

    pub fn stored_token(&self) -> Option<StoredToken> {
        self.stored_token.borrow().clone()
    }

    pub fn set_stored_token(&self, token: Option<StoredToken>) {
        self.stored_token.send_replace(token);
    }

    /// Replaces the roster with those of the `stored` entries that are current.
    pub fn update_roster(&self, mut stored: StoredRoster) {
        self.update(|view| {
            // The server keeps a dead instance's connection until it times out.
            stored.is_stream_held &= view.ownership != Ownership::Obstructed;
            let mut roster = view.roster.clone();
            roster.update(stored, Instant::now());
            assign(&mut view.roster, roster)
        });
    }

    /// Records that the entries cannot be read.
    pub fn mark_roster_outdated(&self) {
        self.update(|view| assign(&mut view.roster.is_current, false));
    }

    /// Waits until the roster shows that another instance is active.
    pub async fn wait_for_other_active(&self) {
        // The wait cannot fail, because `self` keeps the sender alive.
        drop(self.subscribe().wait_for(|view| view.roster.active().is_some()).await);
    }

    /// Waits until this instance is a standby.
    pub async fn wait_until_standby(&self) {
        // The wait cannot fail, because `self` keeps the sender alive.
        drop(self.subscribe().wait_for(|view| view.ownership.is_standby()).await);
    }

    /// Waits until the roster lists another instance.
    pub(super) async fn wait_for_others(&self) {
        // The wait cannot fail, because `self` keeps the sender alive.
        drop(self.subscribe().wait_for(|view| !view.roster.others.is_empty()).await);
    }

    /// Whether this instance should wait before it takes an unowned stream, because another
    /// instance may deliver better.
    pub fn must_yield(&self) -> bool {
        let InstanceView { fitness_tracker, description, roster, .. } = &*self.view.borrow();
        fitness_tracker.must_yield(&description.config_digest, &roster.others)
    }

    /// Returns why this active instance should give the stream to a standby now, if it should.
    pub(super) fn reason_to_make_way(&self) -> Option<UnsharedFault> {
        let InstanceView { fitness_tracker, description, roster, .. } = &*self.view.borrow();
        // The standby of an outdated roster may have died since.
        let others = roster.is_current.then_some(&roster.others)?;
        fitness_tracker.reason_to_make_way(&description.config_digest, others, Instant::now())
    }
}

/// Stores `value` in `field`, and returns whether that has changed it.
fn assign<T: PartialEq>(field: &mut T, value: T) -> bool {
    let has_changed = *field != value;
    *field = value;
    has_changed
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::Failure;

    use super::*;
    use crate::status::state::BlockedDestination;

    #[test]
    fn a_sink_is_down_only_if_it_fails_as_a_whole_and_is_not_paused() {
        let sink = |name: &str, destination: Option<&str>| {
            let failure = Failure::transient("unavailable");
            let blocked = vec![BlockedDestination::new(destination.map(str::to_owned), &failure)];
            SinkStatus { name: name.to_owned(), blocked, ..SinkStatus::default() }
        };
        let instances = InstanceChannel::default();
        instances.observe_sinks(
            &[sink("down", None), sink("paused", None), sink("partly", Some("topic"))],
            &[PausedSink { sink: "paused".to_owned(), ..PausedSink::default() }],
        );
        let down_sinks = instances.view.borrow().down_sinks.clone();
        assert_eq!(down_sinks, ["down"]);
    }

    #[test]
    fn the_wait_until_standby_ends_with_that_ownership_alone() {
        let instances = InstanceChannel::default();
        let mut wait = std::pin::pin!(instances.wait_until_standby());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(wait.as_mut().poll(&mut context).is_pending());
        instances.set_ownership(Ownership::Obstructed);
        assert!(wait.as_mut().poll(&mut context).is_pending());
        instances.set_ownership(Ownership::Standby { holder: "pid 7".to_owned() });
        assert!(wait.as_mut().poll(&mut context).is_ready());
    }

    #[test]
    fn only_a_real_change_wakes_the_subscribers() {
        let instances = InstanceChannel::default();
        let changes = instances.subscribe();
        instances.set_ownership(Ownership::Unowned);
        instances.observe_sinks(&[], &[]);
        assert!(!changes.has_changed().unwrap());

        instances.set_ownership(Ownership::Owner);
        assert!(changes.has_changed().unwrap());
        assert!(instances.own_entry().is_active);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_wakes_the_subscribers_only_the_first_time() {
        let reports: [fn(&InstanceChannel); 4] = [
            |it| it.describe(InstanceState::default(), Some(Value::from(1))),
            |it| it.update_roster(StoredRoster::default()),
            |it| it.record_test(vec![TestedFault::default()]),
            |it| it.set_kept_lease(true),
        ];
        for report in reports {
            let instances = InstanceChannel::default();
            let mut changes = instances.subscribe();
            report(&instances);
            assert!(changes.has_changed().unwrap());
            changes.mark_unchanged();
            report(&instances);
            assert!(!changes.has_changed().unwrap());
        }
    }
}
