//! Sends the WAL reader's status updates, which confirm its position to the slot, and detects a
//! dead connection.
//!
//! Unread data in the socket hides that the server has closed the connection. A write reveals it,
//! because the server's operating system answers with a TCP reset. The reader uses that test
//! whenever it has not been reading.
//!
//! A terminated walsender does not even close the connection until its last error fits into the
//! socket. It keeps its slot meanwhile, and a checkpoint that invalidates the slot waits for it. A
//! reader that is not reading therefore has the guard observe the walsender, and disconnects if
//! that is exiting.
//!
//! The *flushed* position is the last one that the reader has sent in an update.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_replication::walsender::WalsenderActivity;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::super::MAX_READER_PAUSE;
use super::super::feedback::DueFeedback;
use super::{Reader, server_shutdown};
use crate::progress::Urgency;

/// How often the connection is tested while reading is paused. A shorter pause has no test, because
/// finding the connection closed ends the session, and discards the data that is still unread in
/// the socket.
const CONNECTION_TEST_INTERVAL: Duration = Duration::from_secs(1);

/// The `request_reply` argument for a status update that the server need not answer.
pub(super) const NO_REPLY: bool = false;

impl Reader {
    /// Suspends the reply timeout, and periodically tests the connection. Call this repeatedly
    /// while the socket is not read, for example because the window is full.
    pub(super) fn on_reading_paused(&mut self) -> Result<(), Failure> {
        self.feedback.on_reading_paused();
        let since = *self.paused_since.get_or_insert_with(Instant::now);
        if since.elapsed() < CONNECTION_TEST_INTERVAL {
            return Ok(());
        }
        self.feedback.on_long_pause();
        self.request_observation();

        self.require_open()?;
        // If the connection is closed, this write provokes the reset that the next test finds.
        self.paused_since = Some(Instant::now());
        self.send_status(NO_REPLY)
    }

    /// Records that the reader still holds the slot. If the process was suspended, another instance
    /// may have taken the slot meanwhile, so the connection is tested first.
    fn check_ownership(&mut self) -> Result<(), Failure> {
        let now = Now::read();
        // This is when the reader last knew that it holds the slot.
        let alive_at = *self.channels.link.alive_at.lock();
        // This method runs at least once a second, so an interval of `MAX_READER_PAUSE` means that
        // the process was suspended.
        if let Some(at) = alive_at.filter(|at| now.has_reached(*at + MAX_READER_PAUSE)) {
            let timeout = self.server.wal_sender_timeout;
            if !timeout.is_zero() && now.has_reached(at + timeout / 2) {
                return Err(Failure::transient(
                    "the relay was paused for half of `wal_sender_timeout`, and may have lost the slot",
                ));
            }
            // If the walsender was terminated, this write provokes a reset. Give the reset time to
            // arrive: waiting for a future that never completes sleeps for one tick of
            // the reader.
            self.send_status(NO_REPLY)?;
            self.wait_up_to_tick(std::future::pending());
            self.require_open()?;
        }
        *self.channels.link.alive_at.lock() = Some(now);

        // The relay stops sending events if it hears nothing from the server for too long. Record
        // the server's timestamp of the latest data, and if that was a while ago, wake the
        // guard, whose queries count as contact too.
        let mut contact = self.channels.link.contact.lock();
        contact.on_data(self.stream.sent_micros, now.instant);
        if contact
            .deadlines(self.server.wal_sender_timeout)
            .is_some_and(|deadlines| now.instant >= deadlines.query_at)
        {
            self.channels.link.routine_check.notify_one();
        }
        Ok(())
    }

    fn require_open(&mut self) -> Result<(), Failure> {
        if self.stream.is_closed()? {
            return Err(Failure::transient("the server closed the replication connection"));
        }
        Ok(())
    }

    /// Asks the guard to observe the walsender in its next check.
    fn request_observation(&self) {
        *self.channels.link.walsender_to_observe.lock() = Some(self.server.walsender_pid);
    }

    /// Acts on the guard's observation of the walsender, if there is a new one. Fails if the
    /// walsender cannot exit because the reader does not read.
    fn apply_observation(&mut self) -> Result<(), Failure> {
        let observation = self.channels.link.observation.lock().take();
        // After a reconnect, the observation may be of the previous walsender.
        let Some(observation) = observation.filter(|it| it.pid == self.server.walsender_pid) else {
            return Ok(());
        };
        match observation.activity {
            WalsenderActivity::Busy => self.feedback.on_walsender_busy(observation.at),
            WalsenderActivity::Exiting if sabotage::active(Fault::IgnoreExitingWalsender) => {}
            WalsenderActivity::Exiting if self.paused_since.is_some() => {
                self.stream.reset_on_drop();
                return Err(Failure::transient("the server is ending the replication connection"));
            }
            // A reader that reads makes room for the last error, and then reports that.
            WalsenderActivity::Waiting | WalsenderActivity::Exiting => {
                self.feedback.on_walsender_waiting(observation.at);
            }
        }
        Ok(())
    }

    /// Sends a status update if one is due. Fails if the slot may be lost, if the walsender is
    /// stuck, or if the server's reply is overdue.
    pub(super) fn send_status_if_due(&mut self) -> Result<(), Failure> {
        self.check_ownership()?;
        self.apply_observation()?;
        let has_update =
            self.is_status_requested || self.position_to_report() > self.progress.flushed();
        let now = Instant::now();

        // The timeout is longer if earlier sessions, which `subscription.timeouts` counts, timed
        // out at the same position.
        if self.feedback.has_timed_out(self.subscription.timeouts, self.progress.received(), now) {
            self.channels.link.has_timed_out.store(true, Ordering::Relaxed);
            self.stream.reset_on_drop();
            return Err(Failure::transient("the server stopped responding"));
        }

        let DueFeedback::StatusUpdate { request_reply } = self.feedback.due(has_update, now) else {
            return Ok(());
        };
        // How long an outstanding reply may take depends on what the walsender is doing.
        if self.feedback.awaits_reply() {
            self.request_observation();
            self.progress.request_check(Urgency::Routine);
        }
        self.send_status(request_reply)
    }

    pub(super) fn send_status(&mut self, request_reply: bool) -> Result<(), Failure> {
        let reported = self.position_to_report();
        self.stream.send_status(reported, request_reply)?;
        self.progress.set_flushed(reported);
        self.feedback.on_update_sent(request_reply, Instant::now());

        // A server that is shutting down keeps requesting status updates until its exact position
        // is confirmed. The relay may confirm an exact position only after writing it to
        // the stored state, which the shutdown prevents. It would thus keep reporting a tagged
        // position, a byte or two short. If those bytes are all that is missing, disconnect, so
        // that the shutdown can finish.
        let was_requested = std::mem::take(&mut self.is_status_requested);
        if was_requested
            && self.channels.link.shutting_down_since.borrow().is_some()
            && slot::is_tagged(reported)
            && slot::untagged(reported) >= self.progress.received()
        {
            return Err(server_shutdown());
        }
        Ok(())
    }

    /// Returns the position to report to the slot: the relay's confirmed position, as far as the
    /// latest permit allows.
    pub(super) fn position_to_report(&mut self) -> Lsn {
        let confirmed = self.channels.confirmed.borrow().lsn();
        self.refresh_permit();
        // If receipts could not be written, the position's tag must tell the next session, which
        // then exempts their rows from the audit. A lost receipt is added to
        // `discarded_receipts` before its event is confirmed. That list is read after `confirmed`,
        // so it includes every loss up to that position.
        let lacks_receipts =
            self.channels.link.discarded_receipts.get().is_some_and(|it| !it.is_empty());
        self.progress.flush_position(confirmed, lacks_receipts)
    }
}
