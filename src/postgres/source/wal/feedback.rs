//! When to report to the server, and when the server counts as gone.
//!
//! A walsender can be silent for minutes while it decodes what is not published, so its connection is
//! judged by answers to replies that were asked for, never by data. Replies are asked for from the
//! timer, never in answer to a keepalive: two sides that answer each other never stop.
//!
//! A walsender cannot reply while it works through spill files, and its successor would start that work again. The timeout
//! therefore restarts whenever SQL shows it at work. If SQL cannot, the timeout doubles each time at the same position.

use std::time::Duration;

use tokio::time::Instant;

use crate::primitives::lsn::Lsn;

/// At most ten reports a second.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// At least one report in this time, whatever the server's timeout is.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Without a `wal_sender_timeout`, an answer is waited for this long.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter `wal_sender_timeout` does not make us less patient than this.
const MIN_PATIENCE: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    /// Report; with `true`, ask for an answer.
    Report(bool),
}

/// The consecutive sessions that timed out without getting past a position.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeouts {
    position: Lsn,
    count: u32,
}

impl Timeouts {
    /// After a session that ended at `position`.
    pub(super) fn after(self, position: Lsn, has_timed_out: bool) -> Self {
        Self {
            position: position.max(self.position),
            count: self.at(position) + u32::from(has_timed_out),
        }
    }

    fn at(self, position: Lsn) -> u32 {
        if position > self.position { 0 } else { self.count.min(MAX_DOUBLINGS) }
    }
}

#[derive(Debug)]
pub(super) struct Feedback {
    interval: Duration,
    patience: Duration,
    reported: Instant,
    /// When the answer was asked for that has not come yet.
    asked: Option<Instant>,
    /// The server is known to be alive up to here.
    heard: Instant,
}

impl Feedback {
    /// A `wal_sender_timeout` of zero is none.
    pub(super) fn new(wal_sender_timeout: Duration, now: Instant) -> Self {
        let has_timeout = !wal_sender_timeout.is_zero();
        let timeout = if has_timeout { wal_sender_timeout } else { DEFAULT_TIMEOUT };
        Self {
            interval: (timeout / 4).clamp(MIN_INTERVAL, MAX_INTERVAL),
            patience: timeout.max(MIN_PATIENCE),
            reported: now,
            asked: None,
            heard: now,
        }
    }

    pub(super) fn heard(&mut self, now: Instant) {
        self.heard = now;
        self.asked = None;
    }

    /// Nothing can be heard while nothing is read: what was asked for need not be answered.
    pub(super) fn deaf(&mut self) {
        self.asked = None;
    }

    pub(super) fn awaits_reply(&self) -> bool {
        self.asked.is_some()
    }

    /// SQL showed the walsender at work at this time.
    pub(super) fn seen_busy(&mut self, at: Instant) {
        self.asked = self.asked.map(|asked| asked.max(at));
    }

    pub(super) fn has_timed_out(&self, earlier: Timeouts, position: Lsn, now: Instant) -> bool {
        self.asked.is_some_and(|asked| now >= asked + self.patience * (1 << earlier.at(position)))
    }

    /// What is due, if `news` says whether there is something new to report.
    pub(super) fn due(&self, news: bool, now: Instant) -> Due {
        let since = now.duration_since(self.reported);
        if since >= self.interval {
            // One answer in an interval is enough.
            return Due::Report(now.duration_since(self.heard) >= self.interval / 2);
        }
        if news && since >= MIN_INTERVAL { Due::Report(false) } else { Due::Nothing }
    }

    pub(super) fn reported(&mut self, asked: bool, now: Instant) {
        self.reported = now;
        if asked && self.asked.is_none() {
            self.asked = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn news_is_reported_soon_but_at_most_ten_times_a_second() {
        let now = Instant::now();
        let mut feedback = Feedback::new(60 * SECOND, now);
        assert_eq!(feedback.due(true, now), Due::Nothing);
        let later = now + MIN_INTERVAL;
        assert_eq!(feedback.due(true, later), Due::Report(false));
        assert_eq!(feedback.due(false, later), Due::Nothing);
        feedback.reported(false, later);
        assert_eq!(feedback.due(true, later), Due::Nothing);
    }

    #[test]
    fn a_silent_server_is_asked_well_within_its_timeout() {
        let now = Instant::now();
        let feedback = Feedback::new(2 * SECOND, now);
        assert_eq!(feedback.due(false, now + SECOND / 2), Due::Report(true));
    }

    #[test]
    fn a_server_that_does_not_answer_is_dead_and_one_that_answers_is_not() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.reported(true, now + 5 * SECOND);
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
        feedback.reported(true, now);
        feedback.seen_busy(now + 90 * SECOND);
        assert_eq!([99, 100].map(|it| is_dead(&feedback, now + it * SECOND)), [false, true]);
    }

    #[test]
    fn the_timeout_doubles_until_the_stream_gets_further() {
        let now = Instant::now();
        let stuck = Lsn::new(8);
        let mut feedback = Feedback::new(5 * SECOND, now);
        feedback.reported(true, now);
        let twice = Timeouts::default().after(stuck, true).after(stuck, true);
        let timeout =
            |position| (0..).find(|it| feedback.has_timed_out(twice, position, now + *it * SECOND));
        assert_eq!([stuck, Lsn::new(16)].map(timeout), [Some(40), Some(10)]);
    }

    #[test]
    fn while_nothing_is_read_the_server_is_not_dead() {
        let now = Instant::now();
        let mut feedback = Feedback::new(20 * SECOND, now);
        feedback.reported(true, now);
        feedback.deaf();
        assert!(!is_dead(&feedback, now + 100 * SECOND));
    }
}
