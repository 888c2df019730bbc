//! What the reader and the guard know of each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Duration, Instant, timeout_at};

use super::Written;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// The limit of a slot that has no marker, or one that cannot be written.
const NO_LIMIT: Lsn = Lsn::new(u64::MAX);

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
    /// Nothing past this may be reported: 0 until this session has written a limit, and [`NO_LIMIT`] if there
    /// is none to keep.
    pub(super) limit: Watermark,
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
    /// `init` has migrated the stored state since this session began.
    pub(super) is_migrated: AtomicBool,
    written: Mutex<Written>,
    /// The guard is to look at the catalogue now.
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
    /// connection, since the server would believe it and skip events; nor past the slot's limit, nor while the
    /// publication leaves something out; and never back.
    pub(super) fn reportable(&self, confirmed: Lsn) -> Lsn {
        let (confirmed, limit) = (confirmed.min(self.heard.get()), self.limit.get());
        if limit < confirmed {
            self.look_wanted.notify_one();
        }
        let has_gap = self.gap.lock().is_some();
        let allowed = if has_gap { Lsn::ZERO } else { confirmed.min(limit) };
        allowed.max(self.reported.get())
    }

    /// The limit that this session has written; `None` before it has, and while none is kept.
    pub(super) fn written_limit(&self) -> Option<Lsn> {
        Some(self.limit.get()).filter(|limit| ![Lsn::ZERO, NO_LIMIT].contains(limit))
    }

    /// From here on the reader reports whatever is confirmed.
    pub(super) fn lift_limit(&self) {
        self.limit.set(NO_LIMIT);
    }

    /// For a limit that cannot be written: only what is confirmed frees WAL, and that must not wait for it.
    pub(super) fn lift_limit_if_reached(&self) {
        if self.limit.get() < self.heard.get() {
            self.lift_limit();
        }
    }

    /// What this session has last written to the slot's marker; no limit if it goes on without one.
    pub(super) fn written(&self) -> Written {
        let written = self.written.lock().clone();
        Written { limit: written.limit.filter(|_| self.limit.get() != NO_LIMIT), ..written }
    }

    /// Notes what is about to be written.
    pub(super) fn note(&self, write: impl FnOnce(&mut Written)) {
        write(&mut self.written.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_reported_stays_within_what_was_heard_and_the_limit_and_never_goes_back() {
        let marks = Watermarks::default();
        let reportable = |confirmed| marks.reportable(Lsn::new(confirmed)).as_u64();
        marks.heard.raise(Lsn::new(50));
        assert_eq!(reportable(40), 0, "no limit is written yet");
        marks.limit.set(Lsn::new(30));
        assert_eq!(reportable(40), 30);
        marks.limit.set(Lsn::new(100));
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
