//! Limits the rate of a recurring log message, so that it cannot flood the log. The caller supplies
//! the time and writes the log lines.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::Instant;

/// The rate limit of one log message. It admits one line per interval, and counts the lines that it
/// suppresses.
#[derive(Clone, Copy, Debug)]
pub struct LogLimit {
    interval: Duration,
    last_admitted_at: Option<Instant>,
    /// The number of lines that were suppressed since the last admitted one.
    suppressed: u64,
}

impl LogLimit {
    pub const fn new(interval: Duration) -> Self {
        Self { interval, last_admitted_at: None, suppressed: 0 }
    }

    /// Decides whether a line may be logged now. If so, returns the number of lines suppressed
    /// since the previous one. Otherwise it counts this line as suppressed, and returns `None`.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.is_within_interval(now) {
            self.suppressed += 1;
            return None;
        }
        self.last_admitted_at = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }

    /// Returns and resets the number of suppressed lines, if there are any and the interval has
    /// passed. The caller logs it as a summary, which starts a new interval. Without this, the
    /// number would be lost if the message never recurred.
    pub fn take_suppressed(&mut self, now: Instant) -> Option<NonZeroU64> {
        let suppressed = NonZeroU64::new(self.suppressed)?;
        if self.is_within_interval(now) {
            return None;
        }
        // The summary counts as an admitted line, which resets the count and starts the next
        // interval.
        self.admit(now);
        Some(suppressed)
    }

    fn is_within_interval(&self, now: Instant) -> bool {
        self.last_admitted_at
            .is_some_and(|last| now.saturating_duration_since(last) < self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    #[test]
    fn an_admitted_line_reports_how_many_were_suppressed() {
        let mut limit = LogLimit::new(INTERVAL);
        let now = Instant::now();
        assert_eq!(limit.admit(now), Some(0));
        assert_eq!((limit.admit(now), limit.admit(now + INTERVAL / 2)), (None, None));
        assert_eq!(limit.admit(now + INTERVAL), Some(2));
        assert_eq!(limit.admit(now + 2 * INTERVAL), Some(0));
    }

    #[test]
    fn a_burst_is_logged_as_one_line_and_one_summary() {
        let mut limit = LogLimit::new(INTERVAL);
        let now = Instant::now();
        let admitted = (0..1000).filter(|_| limit.admit(now).is_some()).count();
        assert_eq!(admitted, 1);
        assert_eq!(limit.take_suppressed(now + INTERVAL / 2), None);
        assert_eq!(limit.take_suppressed(now + INTERVAL).map(NonZeroU64::get), Some(999));
        // The summary has started a new interval.
        assert_eq!(limit.admit(now + INTERVAL), None);
    }
}
