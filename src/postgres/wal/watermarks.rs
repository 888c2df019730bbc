//! What the reader and the guard know of each other.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Duration, Instant, timeout_at};

use crate::postgres::replication::slot;
use crate::postgres::table::{Digests, PgSnapshot};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// A wait at the gate is reported after this time.
const STALLED: Duration = Duration::from_secs(2);

/// Which rows the reader may pass on after a Relation message.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// The snapshot and the start of the last catalog check.
    pub(super) checked: Option<(PgSnapshot, Instant)>,
    /// Relations whose rows wait for a backfill.
    pub(super) held: HashSet<u32>,
    /// Relations that are pinned but keep streaming.
    pub(super) watched: HashSet<u32>,
    /// What delays the check or the backfill.
    pub(super) delay: Option<Failure>,
}

/// A position that both sides use.
#[derive(Debug, Default)]
pub(super) struct Watermark(AtomicU64);

impl Watermark {
    pub(super) fn get(&self) -> Lsn {
        Lsn::new(self.0.load(Ordering::Acquire))
    }

    pub(super) fn set(&self, position: Lsn) {
        self.0.store(position.as_u64(), Ordering::Release);
    }

    pub(super) fn lower(&self, position: Lsn) {
        self.0.fetch_min(position.as_u64(), Ordering::AcqRel);
    }

    /// Never goes back.
    pub(super) fn raise(&self, position: Lsn) {
        self.0.fetch_max(position.as_u64(), Ordering::AcqRel);
    }
}

/// How far this session is.
#[derive(Debug, Default)]
pub(super) struct Watermarks {
    /// The newest position heard from the server.
    pub(super) heard: Watermark,
    /// The newest of those that were heard while no transaction was open.
    pub(super) idle: Watermark,
    /// Idle positions up to here are known to be covered by the publication.
    pub(super) covered: Watermark,
    /// The newest position that the relay was given, by a commit or as an idle one.
    pub(super) given: Watermark,
    /// End of the newest transaction with events that was read.
    pub(super) eventful: Watermark,
    /// The newest position that was reported to the server.
    pub(super) reported: Watermark,
    /// The newest position that the relay has settled.
    pub(super) settled: Watermark,
    /// The position in the checkpoint. Later ones are [tagged](slot::tagged).
    pub(super) stored: Watermark,
    /// The end of the last write of the registry. Earlier positions are reported only once they are stored: a standby
    /// could otherwise have the slot's position without the pins that justify it.
    pub(super) barrier: Watermark,
    /// The state cannot be written. Only a confirmation frees WAL, so the barrier does not apply.
    pub(super) is_unwritable: AtomicBool,
    pub(super) gate: watch::Sender<Gate>,
    /// Since when the reader has been waiting at the gate.
    pub(super) stopped_at: Mutex<Option<Instant>>,
    /// The rows of [`Gate::watched`] that were read.
    pub(super) streamed: Mutex<Digests>,
    /// Events that a backfill has settled, and the position after which the slot has none of them.
    pub(super) overlap: Mutex<Digests>,
    pub(super) overlap_until: Watermark,
    /// The session has lost its epoch.
    pub(super) fenced: OnceLock<Failure>,
    /// Commit of the transaction with a row that the server cannot send, if that ended the stream.
    pub(super) unsendable: Watermark,
    /// What the publication leaves out: commits wait as idle positions do.
    gap: Mutex<Option<Failure>>,
    /// Since when the server has been shutting down, if it is.
    pub(super) stopping: watch::Sender<Option<Instant>>,
    /// Transactions with events that were read.
    pub(super) transactions: AtomicU64,
    /// How often the reader's loop has turned.
    pub(super) turns: AtomicU64,
    pub(super) needs_reopen: AtomicBool,
    /// The guard must check the catalog without delay.
    pub(super) look_now: Arc<Notify>,
    /// The same at its usual pace.
    pub(super) look_wanted: Notify,
    /// More rows are known to be published.
    pub(super) published: Arc<Notify>,
}

impl Watermarks {
    /// A position that was heard while no transaction was open: the guard has to look whether it is covered.
    pub(super) fn hear_idle(&self, position: Lsn) {
        self.idle.raise(position);
        self.look_wanted.notify_one();
    }

    /// The next idle position for the relay, once a look at the catalogue, later than the position was heard,
    /// has found the publication complete (guarantee 2). What is beyond it waits: in a busy cluster there is
    /// always something, since positions come faster than anything can look. What is before a commit is part
    /// of what that confirms.
    pub(super) fn take_covered(&self) -> Option<Lsn> {
        let position = self.idle.get().min(self.covered.get());
        let is_new = position > self.given.get();
        self.given.raise(position);
        is_new.then_some(position)
    }

    pub(super) fn gap(&self) -> Option<Failure> {
        self.gap.lock().clone()
    }

    /// Gives what it was before.
    pub(super) fn set_gap(&self, gap: Option<Failure>) -> Option<Failure> {
        std::mem::replace(&mut self.gap.lock(), gap)
    }

    /// Waits until the server has been shutting down for `grace`. Safe to drop and call again.
    pub(super) async fn server_stops(&self, grace: Duration) {
        let mut stopping = self.stopping.subscribe();
        loop {
            let since = *stopping.borrow_and_update();
            // That fails only without a sender, and there is one here.
            let changed = async { drop(stopping.changed().await) };
            match since {
                None => changed.await,
                // It may turn out that only the guard's connection was ended.
                Some(since) if timeout_at(since + grace, changed).await.is_err() => return,
                Some(_) => {}
            }
        }
    }

    /// What may be reported if the relay confirms `confirmed`. Never beyond what was heard on this very
    /// connection, since the server would believe it and skip events; nor while the publication leaves something out;
    /// and never back.
    pub(super) fn reportable(&self, confirmed: Lsn) -> Lsn {
        let (confirmed, stored) = (confirmed.min(self.heard.get()), self.stored.get());
        let allowed = if self.gap.lock().is_some() {
            Lsn::ZERO
        } else if confirmed <= stored {
            confirmed
        } else if confirmed >= self.barrier.get() || self.is_unwritable.load(Ordering::Relaxed) {
            slot::tagged(confirmed)
        } else {
            self.look_wanted.notify_one();
            stored
        };
        allowed.max(self.reported.get())
    }

    /// The position before which every event is settled. Idle positions count before the relay has confirmed them.
    pub(super) fn settled(&self) -> Lsn {
        // In this order: a transaction is noted before any later idle position.
        let (idle, eventful, settled) = (self.idle.get(), self.eventful.get(), self.settled.get());
        if eventful <= settled { settled.max(idle) } else { settled }
    }

    /// Whether the reader is at the gate, and the transactions before have had time to settle. Parked ones cannot: they
    /// wait for a later position.
    pub(super) fn is_stopped_and_settled(&self) -> bool {
        self.stopped_at.lock().is_some_and(|since| {
            self.eventful.get() <= self.settled.get() || since.elapsed() >= STALLED
        })
    }

    /// What has kept the reader at the gate for some time.
    pub(super) fn stall(&self) -> Option<Failure> {
        self.stopped_at.lock().filter(|since| since.elapsed() >= STALLED)?;
        self.gate.borrow().delay.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_position_is_stored_or_tagged_and_never_goes_back() {
        let marks = Watermarks::default();
        let reportable = |confirmed| marks.reportable(Lsn::new(confirmed)).as_u64();
        marks.heard.raise(Lsn::new(50));
        marks.barrier.set(Lsn::new(48));
        marks.stored.set(Lsn::new(32));
        assert_eq!([24, 40, 48].map(reportable), [24, 32, 47]);
        marks.is_unwritable.store(true, Ordering::Relaxed);
        assert_eq!(reportable(40), 39);
        marks.stored.set(Lsn::new(100));
        assert_eq!(reportable(60), 50);
        marks.reported.raise(Lsn::new(40));
        assert_eq!(reportable(20), 40);
        marks.set_gap(Some(Failure::fixable("a table is missing")));
        assert_eq!(reportable(50), 40);
        marks.set_gap(None);
        assert_eq!(reportable(50), 50);
    }

    #[test]
    fn an_idle_position_waits_until_it_is_covered_and_is_given_once() {
        let marks = Watermarks::default();
        marks.hear_idle(Lsn::new(10));
        assert_eq!(marks.take_covered(), None);
        marks.covered.raise(Lsn::new(10));
        assert_eq!(marks.take_covered(), Some(Lsn::new(10)));
        marks.hear_idle(Lsn::new(10));
        marks.covered.raise(Lsn::new(99));
        assert_eq!(marks.take_covered(), None);
    }

    #[test]
    fn a_newer_position_does_not_hold_an_older_one_up() {
        let marks = Watermarks::default();
        marks.hear_idle(Lsn::new(10));
        marks.hear_idle(Lsn::new(20));
        marks.covered.raise(Lsn::new(10));
        assert_eq!(marks.take_covered(), Some(Lsn::new(10)));
        assert_eq!(marks.take_covered(), None);
        marks.covered.raise(Lsn::new(20));
        assert_eq!(marks.take_covered(), Some(Lsn::new(20)));
    }

    #[test]
    fn a_commit_takes_the_place_of_what_waits_before_it() {
        let marks = Watermarks::default();
        marks.hear_idle(Lsn::new(10));
        marks.given.raise(Lsn::new(15));
        marks.covered.raise(Lsn::new(10));
        assert_eq!(marks.take_covered(), None);
    }
}
