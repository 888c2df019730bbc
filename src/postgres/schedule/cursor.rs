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

#[derive(Debug)]
pub(super) struct ScanCursor {
    /// As SQL, written by the server. Earlier rows are gone, locked, or committed since.
    position: String,
    next_full_scan: Instant,
}

impl ScanCursor {
    pub(super) fn new(now: Instant) -> Self {
        Self { position: START.to_owned(), next_full_scan: now }
    }

    /// The position at which a round that begins at `began` starts.
    pub(super) fn start(&self, began: Instant) -> &str {
        if began >= self.next_full_scan { START } else { &self.position }
    }

    /// The scans of that round took `cost`.
    pub(super) fn advance(&mut self, began: Instant, cost: Duration, position: Option<String>) {
        if began >= self.next_full_scan {
            self.next_full_scan = began + cost.saturating_mul(FULL_SCAN_PAUSE).min(MAX_PAUSE);
        }
        if let Some(position) = position {
            self.position = position;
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
            let is_full = cursor.start(*began) == START;
            cursor.advance(*began, Duration::from_millis(cost_millis), Some("later".to_owned()));
            is_full
        };
        (0..240).map(|round| now + INTERVAL * round).filter(is_full).count()
    }

    #[test]
    fn only_an_expensive_full_scan_is_postponed() {
        assert_eq!([1, 10, 100, 1000].map(full_scans), [240, 240, 30, 3]);
    }
}
