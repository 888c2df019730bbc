//! Where a sink's threads leave their reports for the relay.
//!
//! A lock around a vector, and one wake-up for however many reports gather before the relay looks: at
//! full speed that is one for hundreds of deliveries.
//!
//! A sink must know whether a report that changes what the relay may send has arrived: until then the
//! relay acts on what was true before. So reports are counted, in and out.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{DeliveryId, Outcome, Report};

/// Sink threads put reports in, and the relay takes them out, in order; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Mailbox {
    contents: Arc<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    reports: Mutex<Vec<Report>>,
    // Written with the lock held.
    taken: AtomicU64,
    bell: Arc<Notify>,
    is_connected: AtomicBool,
}

impl Mailbox {
    /// A mailbox that rings `bell`, which several mailboxes may share.
    pub fn new(bell: Arc<Notify>) -> Self {
        Self { contents: Arc::new(Contents { bell, ..Contents::default() }) }
    }

    pub fn put(&self, report: Report) {
        self.put_all([report]);
    }

    pub fn outcome(&self, id: DeliveryId, outcome: Outcome) {
        self.put(Report::Outcome(id, outcome));
    }

    /// Leaves several reports at once: one lock and at most one wake-up for all of them. `reports` runs
    /// under the lock, so it must not wait.
    pub fn put_all(&self, reports: impl IntoIterator<Item = Report>) {
        self.put_all_numbered(reports, |_| {});
    }

    /// Like [`Mailbox::put_all`]; `note` is given the number of the last report before any of them can be
    /// taken: all have been taken once [`Mailbox::taken`] reaches it.
    pub fn put_all_numbered(
        &self,
        reports: impl IntoIterator<Item = Report>,
        note: impl FnOnce(u64),
    ) {
        let has_news = {
            let mut waiting = self.contents.reports.lock();
            let was_empty = waiting.is_empty();
            waiting.extend(reports);
            note(self.taken() + waiting.len() as u64);
            was_empty && !waiting.is_empty()
        };
        // The relay takes everything that is there, so only the first report must wake it.
        if has_news {
            self.contents.bell.notify_one();
        }
    }

    pub fn set_connected(&self, is_connected: bool) {
        self.contents.is_connected.store(is_connected, Ordering::Relaxed);
    }

    pub fn is_connected(&self) -> bool {
        self.contents.is_connected.load(Ordering::Relaxed)
    }

    /// Shows the waiting reports in order, and leaves them for [`Mailbox::take`].
    pub fn peek(&self, visit: impl FnMut(&Report)) {
        self.contents.reports.lock().iter().for_each(visit);
    }

    /// How many reports have been taken so far.
    pub fn taken(&self) -> u64 {
        self.contents.taken.load(Ordering::Acquire)
    }

    /// Waits until there is something to take, if no other mailbox has the same bell. Safe to drop and
    /// call again.
    #[cfg(any(test, feature = "internals"))]
    pub async fn arrived(&self) {
        while self.contents.reports.lock().is_empty() {
            self.contents.bell.notified().await;
        }
    }

    /// Takes everything, in order, in exchange for the empty `into`, whose memory is used again. All of it
    /// must be acted on before anything else is handed to the sink.
    pub fn take(&self, into: &mut Vec<Report>) {
        debug_assert!(into.is_empty());
        let mut reports = self.contents.reports.lock();
        mem::swap(&mut *reports, into);
        self.contents.taken.fetch_add(into.len() as u64, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_come_out_in_the_order_they_went_in() {
        let mailbox = Mailbox::default();
        for id in 0..3 {
            mailbox.outcome(DeliveryId(id), Outcome::Acknowledged);
        }
        mailbox.arrived().await;
        let mut reports = Vec::new();
        mailbox.take(&mut reports);
        let ids: Vec<u64> = reports
            .iter()
            .filter_map(|report| match report {
                Report::Outcome(id, _) => Some(id.0),
                _ => None,
            })
            .collect();
        assert_eq!(ids, [0, 1, 2]);
    }

    #[test]
    fn a_report_counts_as_taken_only_once_it_is() {
        let mailbox = Mailbox::default();
        let mut number = 0;
        mailbox.put(Report::Room);
        mailbox.take(&mut Vec::new());
        mailbox.put(Report::Room);
        mailbox.put_all_numbered([Report::Room, Report::Room], |given| number = given);
        assert!(mailbox.taken() < number);
        mailbox.take(&mut Vec::new());
        assert_eq!(mailbox.taken(), number);
    }

    #[tokio::test]
    async fn a_report_after_taking_wakes_again() {
        let mailbox = Mailbox::default();
        mailbox.put(Report::Room);
        mailbox.arrived().await;
        mailbox.take(&mut Vec::new());
        let other = mailbox.clone();
        let waiter = tokio::spawn(async move { other.arrived().await });
        tokio::task::yield_now().await;
        mailbox.put(Report::Room);
        waiter.await.unwrap();
    }
}
