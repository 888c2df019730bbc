//! Sends status updates, and detects a dead connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::super::MAX_PAUSE;
use super::super::feedback::Due;
use super::Reader;
use crate::postgres::client::CANNOT_CONNECT_NOW;
use crate::postgres::replication::slot;
use crate::postgres::source::progress::Urgency;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// What was sent before the end of a connection is still read, if there is room for it so soon; and how often
/// that end is looked for.
const DEAF: Duration = Duration::from_secs(1);

impl Reader {
    /// Nothing is read for now, so no answer can be heard, nor the end of the connection: that is looked for
    /// once this lasts.
    pub(super) fn deaf(&mut self) -> Result<(), Failure> {
        self.feedback.deaf();
        let since = *self.deaf_since.get_or_insert_with(Instant::now);
        if since.elapsed() < DEAF {
            return Ok(());
        }
        self.require_open()?;
        // The end waits behind what is not read; the server's system answers a write at once.
        self.deaf_since = Some(Instant::now());
        self.report(false)
    }

    /// After a pause of the process, another relay may hold the slot, although unread data hides the end of the connection.
    fn check_ownership(&mut self) -> Result<(), Failure> {
        let (now, alive_at) = (Now::read(), *self.channels.link.alive_at.lock());
        if let Some(at) = alive_at.filter(|at| now.has_reached(*at + MAX_PAUSE)) {
            let timeout = self.server.wal_sender_timeout;
            if !timeout.is_zero() && now.has_reached(at + timeout / 2) {
                return Err(Failure::transient(
                    "the relay was paused for half of `wal_sender_timeout`, and may have lost the slot",
                ));
            }
            // If the walsender was terminated, the server's system answers with a reset.
            self.report(false)?;
            self.wait(std::future::pending());
            self.require_open()?;
        }
        *self.channels.link.alive_at.lock() = Some(now);
        let mut contact = self.channels.link.contact.lock();
        contact.on_data(self.stream.sent_micros, now.instant);
        if contact
            .deadlines(self.server.wal_sender_timeout)
            .is_some_and(|[query, _]| now.instant >= query)
        {
            self.channels.link.routine_check.notify_one();
        }
        Ok(())
    }

    fn require_open(&mut self) -> Result<(), Failure> {
        match self.stream.is_closed()? {
            true => Err(Failure::transient("the server closed the replication connection")),
            false => Ok(()),
        }
    }

    pub(super) fn report_if_due(&mut self) -> Result<(), Failure> {
        self.check_ownership()?;
        let news = self.asked || self.confirmable() > self.progress.flushed();
        let now = Instant::now();
        let link = &self.channels.link;
        if self.feedback.awaits_reply()
            && let Some(at) = *link.busy_at.lock()
        {
            self.feedback.seen_busy(at);
        }
        if self.feedback.has_timed_out(self.subscription.timeouts, self.progress.received(), now) {
            link.has_timed_out.store(true, Ordering::Relaxed);
            return Err(Failure::transient("the server stopped responding"));
        }
        let Due::Report(ask) = self.feedback.due(news, now) else { return Ok(()) };
        *link.silent_walsender.lock() =
            self.feedback.awaits_reply().then_some(self.server.walsender);
        if self.feedback.awaits_reply() {
            self.progress.request_check(Urgency::Routine);
        }
        self.report(ask)
    }

    pub(super) fn report(&mut self, ask: bool) -> Result<(), Failure> {
        let confirmed = self.confirmable();
        self.stream.send_status(confirmed, ask)?;
        self.progress.set_flushed(confirmed);
        self.feedback.reported(ask, Instant::now());
        // A stopping server waits for an exact position, which can no longer be stored.
        if std::mem::take(&mut self.asked)
            && self.channels.link.stopping.borrow().is_some()
            && slot::is_tagged(confirmed)
            && slot::untagged(confirmed) >= self.progress.received()
        {
            return Err(Failure::transient("the server is shutting down").code(CANNOT_CONNECT_NOW));
        }
        Ok(())
    }

    pub(super) fn confirmable(&mut self) -> Lsn {
        let confirmed = self.channels.confirmed.borrow().lsn();
        self.take_permit();
        // Read after the position, which passes an event only once its receipt is stored or noted as discarded.
        let lacks_receipts = self.channels.link.discarded.get().is_some_and(|it| !it.is_empty());
        self.progress.flush_position(confirmed, lacks_receipts)
    }
}
