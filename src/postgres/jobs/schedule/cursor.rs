//! Where the scan for due rows starts.
//!
//! While an old snapshot holds back vacuum, the entries of moved and cancelled rows stay at the start of the index, and a scan
//! from there visits them all. Such a full scan then runs less often, and the others start after the dead entries.

use std::time::Duration;

use tokio::time::Instant;

/// Before every `(deliver_at, schedule_id)`.
const START: &str = "'-infinity', -9223372036854775808";
/// Full scans take at most a twentieth of the time.
const FULL_SCAN_PAUSE: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// A full scan that takes several rounds is not restarted between them.
const MIN_HORIZON_PAUSE: Duration = Duration::from_secs(1);

/// The most that each round sends.
const MAX_BLOCKED_KEYS_BYTES: usize = 512 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ScanStart {
    /// As SQL, written by the server. Earlier rows are gone, blocked, or committed since.
    pub(super) position: String,
    /// The keys of the earlier blocked rows, as JSON for `select.sql`. Only a full scan can find those rows, and so release a key.
    /// `None` if there are too many.
    pub(super) blocked_keys: Option<String>,
}

#[derive(Debug)]
pub(super) struct ScanCursor {
    start: ScanStart,
    next_full_scan: Instant,
}

impl ScanStart {
    fn full() -> Self {
        Self { position: START.to_owned(), blocked_keys: Some("{}".to_owned()) }
    }

    pub(super) fn followed_by(&self, position: &str, blocked_keys: &str) -> Self {
        let is_complete =
            self.blocked_keys.is_some() && blocked_keys.len() <= MAX_BLOCKED_KEYS_BYTES;
        Self {
            position: position.to_owned(),
            blocked_keys: is_complete.then(|| blocked_keys.to_owned()),
        }
    }
}

impl ScanCursor {
    pub(super) fn new(now: Instant) -> Self {
        Self { start: ScanStart::full(), next_full_scan: now }
    }

    /// Where a round that begins at `began` starts.
    pub(super) fn start(&self, began: Instant) -> ScanStart {
        if began >= self.next_full_scan { ScanStart::full() } else { self.start.clone() }
    }

    /// The scans of that round took `cost`.
    pub(super) fn advance(
        &mut self,
        began: Instant,
        cost: Duration,
        next: Option<ScanStart>,
        is_at_horizon: bool,
    ) {
        if let Some(next) = next {
            self.start = next;
        }
        if began >= self.next_full_scan || is_at_horizon {
            let pause =
                self.next_full_scan.duration_since(began) + cost.saturating_mul(FULL_SCAN_PAUSE);
            let least = if is_at_horizon { MIN_HORIZON_PAUSE } else { Duration::ZERO };
            self.next_full_scan = began + pause.clamp(least, MAX_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::jobs::schedule::pace::INTERVAL;

    /// The rounds of a minute that scan from the start.
    fn full_scans(cost_millis: u64, is_at_horizon: bool) -> usize {
        let now = Instant::now();
        let mut cursor = ScanCursor::new(now);
        let is_full = |began: &Instant| {
            let is_full = cursor.start(*began) == ScanStart::full();
            let later = ScanStart { position: "later".to_owned(), ..ScanStart::full() };
            cursor.advance(*began, Duration::from_millis(cost_millis), Some(later), is_at_horizon);
            is_full
        };
        (0..240).map(|round| now + INTERVAL * round).filter(is_full).count()
    }

    #[test]
    fn only_an_expensive_full_scan_is_postponed() {
        assert_eq!([1, 10, 100, 1000].map(|it| full_scans(it, false)), [240, 240, 30, 3]);
    }

    #[test]
    fn an_unfinished_scan_is_not_restarted() {
        assert_eq!([1, 1000].map(|it| full_scans(it, true)), [1, 1]);
    }
}
