//! Decides when the WAL reader sends a status update, and when its connection has timed out.
//!
//! A walsender can be silent for minutes while it decodes changes that are not published, so a lack
//! of data proves nothing. The connection times out only if a requested reply does not arrive. Only
//! the periodic status updates request a reply. A status update that answers a keepalive never
//! does, because the two sides would then answer each other forever.
//!
//! A walsender cannot reply while it works through spill files, and after a reconnect it would
//! start that work again. The timeout therefore restarts whenever an SQL query shows that the
//! walsender is busy. Such a query is not always conclusive, so the timeout also doubles with each
//! session that times out at the same position.
//!
//! While the reader does not read, its kernel may drop segments. The server retransmits them with
//! exponential backoff, which reading again does not shorten, so the stream can stay silent for two
//! minutes. A much shorter timeout therefore applies during a [`Resumption`], provided that a query
//! shows a walsender that could have replied.

use std::time::Duration;

use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

/// The least time between two status updates.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two status updates, whatever the server's timeout is.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for a reply if `wal_sender_timeout` is disabled.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The reader waits at least this long for a reply, however short `wal_sender_timeout` is.
const MIN_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time between two status updates while the connection is silent after a long pause.
const MAX_INTERVAL_AFTER_PAUSE: Duration = Duration::from_secs(1);
/// How long to wait for the first reply after a long pause.
const REPLY_TIMEOUT_AFTER_PAUSE: Duration = Duration::from_secs(4);
const MAX_TIMEOUT_DOUBLINGS: u32 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DueFeedback {
    Nothing,
    StatusUpdate { request_reply: bool },
}

/// Counts the consecutive sessions that timed out without getting past `position`.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutHistory {
    position: Lsn,
    count: u32,
}

impl TimeoutHistory {
    /// Returns the history after a session that ended at `position`.
    pub(super) fn after_session(self, position: Lsn, has_timed_out: bool) -> Self {
        let mut count = self.doublings_at(position);
        if has_timed_out {
            count += 1;
        }
        Self { position: position.max(self.position), count }
    }

    /// Whether a session has timed out, and none has made progress since.
    pub fn has_timed_out(self) -> bool {
        self.count > 0
    }

    /// Returns how often the timeout is doubled for a stream that has reached `position`.
    fn doublings_at(self, position: Lsn) -> u32 {
        if position > self.position { 0 } else { self.count.min(MAX_TIMEOUT_DOUBLINGS) }
    }
}

/// How far the connection has proved that it works after a long pause in reading.
///
/// ```text
/// Complete ── long pause ──▶ Buffered ── empty socket ──▶ Silent ── data ──▶ Complete
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resumption {
    /// There was no long pause, or new data has arrived since.
    Complete,
    /// What is read may have arrived during the pause, and so proves nothing.
    Buffered,
    /// The socket has been emptied, and nothing has arrived since.
    Silent,
}

/// The timers for the status updates and replies of one replication connection.
#[derive(Debug)]
pub(super) struct Feedback {
    /// The time between two status updates while there is nothing new to report.
    interval: Duration,
    reply_timeout: Duration,
    last_update_at: Instant,
    /// When the outstanding reply was requested, or `None` if there is none.
    reply_requested_at: Option<Instant>,
    /// When the last message from the server was read.
    last_received_at: Instant,
    /// When a query last showed that the walsender was not decoding.
    walsender_waiting_at: Option<Instant>,
    resumption: Resumption,
}

impl Feedback {
    /// A `wal_sender_timeout` of zero means that the server's timeout is disabled.
    pub(super) fn new(wal_sender_timeout: Duration, now: Instant) -> Self {
        let has_timeout = !wal_sender_timeout.is_zero();
        let timeout = if has_timeout { wal_sender_timeout } else { DEFAULT_TIMEOUT };
        Self {
            // Send four status updates within the server's timeout.
            interval: (timeout / 4).clamp(MIN_INTERVAL, MAX_INTERVAL),
            reply_timeout: timeout.max(MIN_REPLY_TIMEOUT),
            last_update_at: now,
            reply_requested_at: None,
            last_received_at: now,
            walsender_waiting_at: None,
            resumption: Resumption::Complete,
        }
    }

    /// Records a message from the server. Any message counts as the reply.
    pub(super) fn on_received(&mut self, now: Instant) {
        self.last_received_at = now;
        self.reply_requested_at = None;
        if self.resumption == Resumption::Silent {
            self.resumption = Resumption::Complete;
        }
    }

    /// Records a read that found no data.
    pub(super) fn on_socket_empty(&mut self) {
        if self.resumption == Resumption::Buffered {
            self.resumption = Resumption::Silent;
        }
    }

    /// Stops waiting for the reply, which cannot arrive while the reader does not read its socket.
    pub(super) fn on_reading_paused(&mut self) {
        self.reply_requested_at = None;
    }

    /// Records that reading has been paused for so long that the server may be backing off.
    pub(super) fn on_long_pause(&mut self) {
        if !sabotage::active(Fault::TolerateSilenceAfterPause) {
            self.resumption = Resumption::Buffered;
        }
    }

    pub(super) fn awaits_reply(&self) -> bool {
        self.reply_requested_at.is_some()
    }

    /// Restarts the reply timeout from `at`, when a query showed that the walsender was busy.
    pub(super) fn on_walsender_busy(&mut self, at: Instant) {
        self.reply_requested_at = self.reply_requested_at.map(|requested_at| requested_at.max(at));
    }

    /// Records that a query at `at` showed a walsender that was free to reply.
    pub(super) fn on_walsender_waiting(&mut self, at: Instant) {
        self.walsender_waiting_at = Some(at);
    }

    /// Whether the outstanding reply is overdue, for a stream that has reached `position`.
    /// `earlier` counts the timeouts of the preceding sessions, which extend this one's.
    pub(super) fn has_timed_out(
        &self,
        earlier: TimeoutHistory,
        position: Lsn,
        now: Instant,
    ) -> bool {
        let Some(requested_at) = self.reply_requested_at else { return false };
        let could_have_replied = self.walsender_waiting_at.is_some_and(|at| at > requested_at);
        let timeout = if self.resumption == Resumption::Silent && could_have_replied {
            REPLY_TIMEOUT_AFTER_PAUSE
        } else {
            self.reply_timeout
        };
        let backoff_factor: u32 = 1 << earlier.doublings_at(position);
        now >= requested_at + timeout * backoff_factor
    }

    /// Returns the status update that is due, if any. `has_update` says that the position has
    /// advanced or the server wants a status update.
    pub(super) fn due(&self, has_update: bool, now: Instant) -> DueFeedback {
        let interval = match self.resumption {
            Resumption::Silent => self.interval.min(MAX_INTERVAL_AFTER_PAUSE),
            Resumption::Complete | Resumption::Buffered => self.interval,
        };
        let since_update = now.duration_since(self.last_update_at);
        if since_update >= interval {
            // A recent message already shows that the server is alive.
            let request_reply = now.duration_since(self.last_received_at) >= interval / 2;
            return DueFeedback::StatusUpdate { request_reply };
        }
        if has_update && since_update >= MIN_INTERVAL {
            DueFeedback::StatusUpdate { request_reply: false }
        } else {
            DueFeedback::Nothing
        }
    }

    /// Returns when the next periodic status update is due, or `None` while the connection still
    /// has to prove that it works.
    pub(super) fn quiet_until(&self) -> Option<Instant> {
        let is_proven = !self.awaits_reply() && self.resumption == Resumption::Complete;
        is_proven.then(|| self.last_update_at + self.interval)
    }

    pub(super) fn on_update_sent(&mut self, requested_reply: bool, now: Instant) {
        self.last_update_at = now;
        if requested_reply && self.reply_requested_at.is_none() {
            self.reply_requested_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HAS_UPDATE: bool = true;
    const NO_UPDATE: bool = false;
    const REPLY_REQUESTED: bool = true;
    const NO_REPLY_REQUESTED: bool = false;
    const TIMED_OUT: bool = true;

    #[test]
    fn a_working_connection_is_quiet_until_its_next_update() {
        let now = Instant::now();
        let mut feedback = Feedback::new(8 * SECOND, now);
        assert_eq!(feedback.quiet_until(), Some(now + 2 * SECOND));
        feedback.on_update_sent(REPLY_REQUESTED, now + 2 * SECOND);
        assert_eq!(feedback.quiet_until(), None);
        feedback.on_received(now + 3 * SECOND);
        assert_eq!(feedback.quiet_until(), Some(now + 4 * SECOND));
        feedback.on_long_pause();
        assert_eq!(feedback.quiet_until(), None);
    }

    #[test]
    fn an_update_is_reported_soon_but_at_most_ten_times_a_second() {
        let now = Instant::now();
        let mut feedback = Feedback::new(60 * SECOND, now);
        assert_eq!(feedback.due(HAS_UPDATE, now), DueFeedback::Nothing);
        let later = now + MIN_INTERVAL;
        assert_eq!(
            feedback.due(HAS_UPDATE, later),
            DueFeedback::StatusUpdate { request_reply: false }
        );
        assert_eq!(feedback.due(NO_UPDATE, later), DueFeedback::Nothing);
        feedback.on_update_sent(NO_REPLY_REQUESTED, later);
        assert_eq!(feedback.due(HAS_UPDATE, later), DueFeedback::Nothing);
    }

    #[test]
    fn a_silent_server_is_asked_well_within_its_timeout() {
        let now = Instant::now();
        let wal_sender_timeout = 2 * SECOND;
        let feedback = Feedback::new(wal_sender_timeout, now);
        assert_eq!(
            feedback.due(NO_UPDATE, now + wal_sender_timeout / 4),
            DueFeedback::StatusUpdate { request_reply: true }
        );
    }

    #[test]
    fn the_connection_times_out_unless_the_reply_arrives() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.on_update_sent(REPLY_REQUESTED, now + 5 * SECOND);
        // The timeout of 20 s counts from the request at 5 s.
        assert!(!is_timed_out(&feedback, now + 24 * SECOND));
        assert!(is_timed_out(&feedback, now + 25 * SECOND));
        feedback.on_received(now + 24 * SECOND);
        assert!(!is_timed_out(&feedback, now + 25 * SECOND));
    }

    fn is_timed_out(feedback: &Feedback, now: Instant) -> bool {
        feedback.has_timed_out(TimeoutHistory::default(), Lsn::ZERO, now)
    }

    #[test]
    fn the_timeout_counts_from_the_last_sign_of_work() {
        let now = Instant::now();
        let mut feedback = Feedback::new(5 * SECOND, now);
        feedback.on_update_sent(REPLY_REQUESTED, now);
        feedback.on_walsender_busy(now + 90 * SECOND);
        // The minimum timeout of 10 s applies.
        assert_eq!(
            [99, 100].map(|seconds| is_timed_out(&feedback, now + seconds * SECOND)),
            [false, true]
        );
    }

    #[test]
    fn the_timeout_doubles_until_the_stream_gets_further() {
        let now = Instant::now();
        let stuck = Lsn::new(8);
        let mut feedback = Feedback::new(5 * SECOND, now);
        feedback.on_update_sent(REPLY_REQUESTED, now);
        let twice = TimeoutHistory::default()
            .after_session(stuck, TIMED_OUT)
            .after_session(stuck, TIMED_OUT);
        let timeout = |position| {
            (0..).find(|seconds| feedback.has_timed_out(twice, position, now + *seconds * SECOND))
        };
        // The minimum of 10 s is doubled twice at the same position, but not at a later one.
        assert_eq!([stuck, Lsn::new(16)].map(timeout), [Some(40), Some(10)]);
    }

    #[test]
    fn the_connection_does_not_time_out_while_reading_is_paused() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.on_update_sent(REPLY_REQUESTED, now);
        feedback.on_reading_paused();
        assert!(!is_timed_out(&feedback, now + 100 * SECOND));
    }

    /// Returns the timers of a connection whose buffered data was read at `now`, after a long
    /// pause.
    fn resumed(now: Instant) -> Feedback {
        let mut feedback = Feedback::new(60 * SECOND, now);
        feedback.on_long_pause();
        feedback.on_received(now);
        feedback
    }

    /// Requests a reply at `now`, and records that the walsender was waiting a second later.
    fn request_reply_in_vain(feedback: &mut Feedback, now: Instant) {
        feedback.on_update_sent(REPLY_REQUESTED, now);
        feedback.on_walsender_waiting(now + SECOND);
    }

    /// Returns how many seconds after `now` the connection times out.
    fn timeout_seconds(feedback: &Feedback, now: Instant) -> Option<u32> {
        (0..1000).find(|seconds| is_timed_out(feedback, now + *seconds * SECOND))
    }

    #[test]
    fn an_empty_socket_after_a_long_pause_requests_a_reply_within_a_second() {
        let now = Instant::now();
        let mut feedback = resumed(now);
        assert_eq!(feedback.due(NO_UPDATE, now + SECOND), DueFeedback::Nothing);
        feedback.on_socket_empty();
        assert_eq!(
            feedback.due(NO_UPDATE, now + SECOND),
            DueFeedback::StatusUpdate { request_reply: true }
        );
    }

    #[test]
    fn silence_after_a_long_pause_times_out_soon() {
        let now = Instant::now();
        let mut feedback = resumed(now);
        feedback.on_socket_empty();
        request_reply_in_vain(&mut feedback, now);
        assert_eq!(timeout_seconds(&feedback, now), Some(4));
    }

    #[test]
    fn buffered_data_is_not_taken_for_the_reply_after_a_long_pause() {
        let now = Instant::now();
        let mut feedback = resumed(now);
        feedback.on_update_sent(REPLY_REQUESTED, now);
        feedback.on_received(now);
        feedback.on_socket_empty();
        request_reply_in_vain(&mut feedback, now);
        assert_eq!(timeout_seconds(&feedback, now), Some(4));
    }

    #[test]
    fn new_data_after_a_long_pause_restores_the_usual_timeout() {
        let now = Instant::now();
        let mut feedback = resumed(now);
        feedback.on_socket_empty();
        feedback.on_received(now);
        feedback.on_socket_empty();
        request_reply_in_vain(&mut feedback, now);
        assert_eq!(timeout_seconds(&feedback, now), Some(60));
    }

    #[test]
    fn the_short_timeout_needs_a_walsender_that_could_have_replied() {
        let now = Instant::now();
        let mut feedback = resumed(now);
        feedback.on_walsender_waiting(now);
        feedback.on_socket_empty();
        feedback.on_update_sent(REPLY_REQUESTED, now + SECOND);
        // The only observation is older than the request.
        assert_eq!(timeout_seconds(&feedback, now), Some(61));

        feedback.on_walsender_waiting(now + 2 * SECOND);
        feedback.on_walsender_busy(now + 3 * SECOND);
        assert_eq!(timeout_seconds(&feedback, now), Some(63));
        feedback.on_walsender_waiting(now + 4 * SECOND);
        assert_eq!(timeout_seconds(&feedback, now), Some(7));
    }

    #[test]
    fn the_short_timeout_doubles_at_the_same_position() {
        let now = Instant::now();
        let stuck = Lsn::new(8);
        let mut feedback = resumed(now);
        feedback.on_socket_empty();
        request_reply_in_vain(&mut feedback, now);
        let once = TimeoutHistory::default().after_session(stuck, TIMED_OUT);
        let has_timed_out = |seconds| feedback.has_timed_out(once, stuck, now + seconds * SECOND);
        assert_eq!([7, 8].map(has_timed_out), [false, true]);
    }
}
