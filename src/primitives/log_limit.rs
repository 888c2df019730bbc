//! Limits the rate of a recurring log message, so that it cannot flood the log. The caller supplies the time and writes
//! the log lines.

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::Instant;

/// The rate limit of one log message. It admits one line per interval, and counts the lines that it suppresses.
#[derive(Clone, Copy, Debug)]
pub struct LogLimit {
    every: Duration,
    last: Option<Instant>,
    /// The number of lines that were suppressed since the last admitted one.
    held_back: u64,
}

impl LogLimit {
    pub const fn new(interval: Duration) -> Self {
        Self { every: interval, last: None, held_back: 0 }
    }

    /// Decides whether a line may be logged now. If so, returns the number of lines suppressed since the previous one.
    /// Otherwise it counts this line as suppressed, and returns `None`.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.is_early(now) {
            self.held_back += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.held_back))
    }

    /// Returns and resets the number of suppressed lines, if there are any and the interval has passed. The caller logs it
    /// as a summary, which starts a new interval. Without this, the number would be lost if the message never recurred.
    pub fn rest(&mut self, now: Instant) -> Option<NonZeroU64> {
        let suppressed = NonZeroU64::new(self.held_back)?;
        if self.is_early(now) {
            return None;
        }
        self.admit(now);
        Some(suppressed)
    }

    fn is_early(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| now.saturating_duration_since(last) < self.every)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY: Duration = Duration::from_secs(10);

    #[test]
    fn a_line_says_how_many_were_held_back_before_it() {
        let mut limit = LogLimit::new(EVERY);
        let now = Instant::now();
        assert_eq!(limit.admit(now), Some(0));
        assert_eq!((limit.admit(now), limit.admit(now + EVERY / 2)), (None, None));
        assert_eq!(limit.admit(now + EVERY), Some(2));
        assert_eq!(limit.admit(now + 2 * EVERY), Some(0));
    }

    #[test]
    fn a_thousand_lines_at_once_are_two() {
        let mut limit = LogLimit::new(EVERY);
        let now = Instant::now();
        let admitted = (0..1000).filter(|_| limit.admit(now).is_some()).count();
        assert_eq!(admitted, 1);
        assert_eq!(limit.rest(now + EVERY / 2), None);
        assert_eq!(limit.rest(now + EVERY).map(NonZeroU64::get), Some(999));
        // The summary has started a new interval.
        assert_eq!(limit.admit(now + EVERY), None);
    }
}
