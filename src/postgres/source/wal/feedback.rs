//! Decides when the WAL reader sends a status update (a *report*), and when its connection has timed out.
//!
//! A walsender can be silent for minutes while it decodes changes that are not published, so a lack of data proves
//! nothing. The connection times out only if a requested reply does not arrive. Only the timer requests replies, never the
//! answer to a keepalive, because the two sides would then answer each other forever.
//!
//! A walsender cannot reply while it works through spill files, and after a reconnect it would start that work again. The
//! timeout therefore restarts whenever an SQL query shows that the walsender is busy. In case no query can show that, the
//! timeout also doubles with each session that times out at the same position.

use std::time::Duration;

use tokio::time::Instant;

use crate::primitives::lsn::Lsn;

/// The least time between two reports.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two reports, whatever the server's timeout is.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for a reply if `wal_sender_timeout` is disabled.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The reader waits at least this long for a reply, however short `wal_sender_timeout` is.
const MIN_PATIENCE: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Report { request_reply: bool },
}

/// Counts the consecutive sessions that timed out without getting past `position`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeouts {
    position: Lsn,
    count: u32,
}

impl Timeouts {
    /// Returns the history after a session that ended at `position`.
    pub(super) fn after(self, position: Lsn, has_timed_out: bool) -> Self {
        let mut count = self.at(position);
        if has_timed_out {
            count += 1;
        }
        Self { position: position.max(self.position), count }
    }

    /// Returns how often the timeout is doubled for a stream that has reached `position`.
    fn at(self, position: Lsn) -> u32 {
        if position > self.position { 0 } else { self.count.min(MAX_DOUBLINGS) }
    }
}

/// The timers for the reports and replies of one replication connection.
#[derive(Debug)]
pub(super) struct Feedback {
    /// The time between two reports while there is nothing new to report.
    interval: Duration,
    patience: Duration,
    reported: Instant,
    /// When the outstanding reply was requested, or `None` if there is none.
    asked: Option<Instant>,
    /// When the last message from the server was read.
    heard: Instant,
}

impl Feedback {
    /// A `wal_sender_timeout` of zero means that the server's timeout is disabled.
    pub(super) fn new(wal_sender_timeout: Duration, now: Instant) -> Self {
        let has_timeout = !wal_sender_timeout.is_zero();
        let timeout = if has_timeout { wal_sender_timeout } else { DEFAULT_TIMEOUT };
        Self {
            // Report four times within the server's timeout.
            interval: (timeout / 4).clamp(MIN_INTERVAL, MAX_INTERVAL),
            patience: timeout.max(MIN_PATIENCE),
            reported: now,
            asked: None,
            heard: now,
        }
    }

    /// Records a message from the server. Any message counts as the reply.
    pub(super) fn heard(&mut self, now: Instant) {
        self.heard = now;
        self.asked = None;
    }

    /// Stops waiting for the reply, which cannot arrive while the reader does not read its socket.
    pub(super) fn deaf(&mut self) {
        self.asked = None;
    }

    pub(super) fn awaits_reply(&self) -> bool {
        self.asked.is_some()
    }

    /// Restarts the reply timeout from `at`, when a query showed that the walsender was busy.
    pub(super) fn seen_busy(&mut self, at: Instant) {
        self.asked = self.asked.map(|requested_at| requested_at.max(at));
    }

    /// Whether the outstanding reply is overdue, for a stream that has reached `position`.
    pub(super) fn has_timed_out(&self, earlier: Timeouts, position: Lsn, now: Instant) -> bool {
        let Some(requested_at) = self.asked else { return false };
        let backoff_factor: u32 = 1 << earlier.at(position);
        now >= requested_at + self.patience * backoff_factor
    }

    /// Returns the report that is due, if any. `has_update` says that the position has advanced or the server wants a report.
    pub(super) fn due(&self, has_update: bool, now: Instant) -> Due {
        let since_report = now.duration_since(self.reported);
        if since_report >= self.interval {
            // A recent message already shows that the server is alive.
            let request_reply = now.duration_since(self.heard) >= self.interval / 2;
            return Due::Report { request_reply };
        }
        if has_update && since_report >= MIN_INTERVAL {
            Due::Report { request_reply: false }
        } else {
            Due::Nothing
        }
    }

    pub(super) fn reported(&mut self, requested_reply: bool, now: Instant) {
        self.reported = now;
        if requested_reply && self.asked.is_none() {
            self.asked = Some(now);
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
    fn news_is_reported_soon_but_at_most_ten_times_a_second() {
        let now = Instant::now();
        let mut feedback = Feedback::new(60 * SECOND, now);
        assert_eq!(feedback.due(HAS_UPDATE, now), Due::Nothing);
        let later = now + MIN_INTERVAL;
        assert_eq!(feedback.due(HAS_UPDATE, later), Due::Report { request_reply: false });
        assert_eq!(feedback.due(NO_UPDATE, later), Due::Nothing);
        feedback.reported(NO_REPLY_REQUESTED, later);
        assert_eq!(feedback.due(HAS_UPDATE, later), Due::Nothing);
    }

    #[test]
    fn a_silent_server_is_asked_well_within_its_timeout() {
        let now = Instant::now();
        let feedback = Feedback::new(2 * SECOND, now);
        assert_eq!(feedback.due(NO_UPDATE, now + SECOND / 2), Due::Report { request_reply: true });
    }

    #[test]
    fn a_server_that_does_not_answer_is_dead_and_one_that_answers_is_not() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.reported(REPLY_REQUESTED, now + 5 * SECOND);
        assert!(!is_dead(&feedback, now + 24 * SECOND));
        assert!(is_dead(&feedback, now + 25 * SECOND));
        feedback.heard(now + 24 * SECOND);
        assert!(!is_dead(&feedback, now + 25 * SECOND));
    }

    fn is_dead(feedback: &Feedback, now: Instant) -> bool {
        feedback.has_timed_out(Timeouts::default(), Lsn::ZERO, now)
    }

    #[test]
    fn the_timeout_counts_from_the_last_sign_of_work() {
        let now = Instant::now();
        let mut feedback = Feedback::new(5 * SECOND, now);
        feedback.reported(REPLY_REQUESTED, now);
        feedback.seen_busy(now + 90 * SECOND);
        // The minimum timeout of 10 s applies.
        assert_eq!(
            [99, 100].map(|seconds| is_dead(&feedback, now + seconds * SECOND)),
            [false, true]
        );
    }

    #[test]
    fn the_timeout_doubles_until_the_stream_gets_further() {
        let now = Instant::now();
        let stuck = Lsn::new(8);
        let mut feedback = Feedback::new(5 * SECOND, now);
        feedback.reported(REPLY_REQUESTED, now);
        let twice = Timeouts::default().after(stuck, TIMED_OUT).after(stuck, TIMED_OUT);
        let timeout = |position| {
            (0..).find(|seconds| feedback.has_timed_out(twice, position, now + *seconds * SECOND))
        };
        // The minimum of 10 s is doubled twice at the same position, but not at a later one.
        assert_eq!([stuck, Lsn::new(16)].map(timeout), [Some(40), Some(10)]);
    }

    #[test]
    fn while_nothing_is_read_the_server_is_not_dead() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.reported(REPLY_REQUESTED, now);
        feedback.deaf();
        assert!(!is_dead(&feedback, now + 100 * SECOND));
    }
}
