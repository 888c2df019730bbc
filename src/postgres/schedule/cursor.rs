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

/// The most that each round sends. With more blocked keys, the position stays before their rows.
const MAX_BLOCKED_KEYS_BYTES: usize = 512 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ScanStart {
    /// As SQL, written by the server. Earlier rows are gone, blocked, or committed since.
    pub(super) position: String,
    /// The keys of the earlier blocked rows, as JSON for `select.sql`. Only a full scan can find those rows, and so release a key.
    pub(super) blocked_keys: String,
}

#[derive(Debug)]
pub(super) struct ScanCursor {
    start: ScanStart,
    next_full_scan: Instant,
}

impl ScanStart {
    fn full() -> Self {
        Self { position: START.to_owned(), blocked_keys: "{}".to_owned() }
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
    pub(super) fn advance(&mut self, began: Instant, cost: Duration, next: Option<ScanStart>) {
        if let Some(next) = next {
            let fits = next.blocked_keys.len() <= MAX_BLOCKED_KEYS_BYTES;
            self.start = if fits { next } else { self.start(began) };
        }
        if began >= self.next_full_scan {
            self.next_full_scan = began + cost.saturating_mul(FULL_SCAN_PAUSE).min(MAX_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::schedule::pace::INTERVAL;

    /// The rounds of a minute that scan from the start.
    fn full_scans(cost_millis: u64) -> usize {
        let now = Instant::now();
        let mut cursor = ScanCursor::new(now);
        let is_full = |began: &Instant| {
            let is_full = cursor.start(*began) == ScanStart::full();
            let later = ScanStart { position: "later".to_owned(), ..ScanStart::full() };
            cursor.advance(*began, Duration::from_millis(cost_millis), Some(later));
            is_full
        };
        (0..240).map(|round| now + INTERVAL * round).filter(is_full).count()
    }

    #[test]
    fn only_an_expensive_full_scan_is_postponed() {
        assert_eq!([1, 10, 100, 1000].map(full_scans), [240, 240, 30, 3]);
    }
}
