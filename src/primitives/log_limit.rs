//! Keeps what repeats itself from flooding the log (pure: the time is an argument).

use std::num::NonZeroU64;
use std::time::Duration;

use tokio::time::Instant;

/// Admits one line of a kind every so often, and counts those that it holds back.
#[derive(Clone, Copy, Debug)]
pub struct LogLimit {
    every: Duration,
    last: Option<Instant>,
    held_back: u64,
}

impl LogLimit {
    pub const fn new(every: Duration) -> Self {
        Self { every, last: None, held_back: 0 }
    }

    /// How many lines were held back since the last one, if this one may be written now; `None` holds
    /// it back as well.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.is_early(now) {
            self.held_back += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.held_back))
    }

    /// How many lines were held back, once it is time for one that says so: for what may not be
    /// followed by another line of its kind.
    pub fn rest(&mut self, now: Instant) -> Option<NonZeroU64> {
        let rest = NonZeroU64::new(self.held_back).filter(|_| !self.is_early(now))?;
        self.admit(now);
        Some(rest)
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
        // That was a line, too.
        assert_eq!(limit.admit(now + EVERY), None);
    }
}
