//! Decides where in a schedule table's index each move starts its scan.
//!
//! While an old snapshot holds back vacuum, the dead entries of moved and canceled rows stay at the
//! start of the index. They slow down a *full scan*, which starts there. The cursor therefore
//! postpones full scans when they are slow, and starts the other scans after the dead entries.
//!
//! A move visits a limited number of rows, so a scan can take several moves to get past the
//! blocked ones.

use std::time::Duration;

use tokio::time::Instant;

/// A position that precedes every `(deliver_at, schedule_id)`, as SQL.
const INDEX_START: &str = "'-infinity', -9223372036854775808";
/// The pause between full scans is this multiple of their duration, so they take at most a
/// twentieth of the time.
const FULL_SCAN_PAUSE_FACTOR: u32 = 20;
const MAX_FULL_SCAN_PAUSE: Duration = Duration::from_secs(60);
/// The minimum time from a move that leaves its scan unfinished to the next full scan. Without it,
/// full scans could keep returning to the start of the index, and never get past the blocked rows.
const MIN_PAUSE_WHILE_UNFINISHED: Duration = Duration::from_secs(1);

/// The size limit of [`ScanStart::blocked_keys`], which each move sends to the server.
const MAX_BLOCKED_KEYS_BYTES: usize = 512 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ScanStart {
    /// The `deliver_at, schedule_id` to start from, as SQL that the server has formatted. Any row
    /// that remains before it is blocked, or was committed after the last scan.
    pub(super) position: String,
    /// The keys that have blocked rows before `position`, as a JSON object for the next move's
    /// query, or `None` if there are too many. Their later rows must wait too. A key stays
    /// here until the next full scan, because no other scan revisits its blocked rows.
    pub(super) blocked_keys: Option<String>,
}

#[derive(Debug)]
pub(super) struct ScanCursor {
    start: ScanStart,
    next_full_scan: Instant,
}

impl ScanStart {
    fn full() -> Self {
        Self { position: INDEX_START.to_owned(), blocked_keys: Some("{}".to_owned()) }
    }

    /// Builds the start of the next scan from a move's results. Once there were too many blocked
    /// keys, they stay unknown until the next full scan.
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

    /// Returns where the scan starts for a move that begins at the time `began`.
    pub(super) fn start(&self, began: Instant) -> ScanStart {
        if began >= self.next_full_scan { ScanStart::full() } else { self.start.clone() }
    }

    /// Records a move's result, and schedules the next full scan. If `next` is `None`, the start
    /// stays the same. `hit_scan_limit` says that the move stopped at its row limit, so that
    /// the scan is unfinished.
    pub(super) fn advance(
        &mut self,
        began: Instant,
        scan_time: Duration,
        next: Option<ScanStart>,
        hit_scan_limit: bool,
    ) {
        if let Some(next) = next {
            self.start = next;
        }
        let was_full_scan = began >= self.next_full_scan;
        if was_full_scan || hit_scan_limit {
            // Postpone the next full scan by a multiple of this move's duration. The pauses of an
            // unfinished scan's moves add up.
            let remaining_pause = self.next_full_scan.duration_since(began);
            let pause = remaining_pause + scan_time.saturating_mul(FULL_SCAN_PAUSE_FACTOR);
            let min_pause =
                if hit_scan_limit { MIN_PAUSE_WHILE_UNFINISHED } else { Duration::ZERO };
            self.next_full_scan = began + pause.clamp(min_pause, MAX_FULL_SCAN_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::pace::MOVE_INTERVAL;

    /// The number of moves in a minute, at one per `MOVE_INTERVAL`.
    const MOVES_PER_MINUTE: u32 = 240;

    /// Simulates one minute of moves whose scans each take `cost_millis`, and counts the full
    /// scans.
    fn full_scans(cost_millis: u64, hit_scan_limit: bool) -> usize {
        let now = Instant::now();
        let mut cursor = ScanCursor::new(now);
        let mut count = 0;
        for step in 0..MOVES_PER_MINUTE {
            let began = now + MOVE_INTERVAL * step;
            if cursor.start(began) == ScanStart::full() {
                count += 1;
            }
            let later = ScanStart { position: "later".to_owned(), ..ScanStart::full() };
            cursor.advance(began, Duration::from_millis(cost_millis), Some(later), hit_scan_limit);
        }
        count
    }

    #[test]
    fn only_an_expensive_full_scan_is_postponed() {
        let hit_scan_limit = false;
        let counts = [1, 10, 100, 1000].map(|millis| full_scans(millis, hit_scan_limit));
        // A cheap full scan runs in every move. One of 100 ms runs every 2 s, and one of 1 s every
        // 20 s.
        assert_eq!(counts, [240, 240, 30, 3]);
    }

    #[test]
    fn an_unfinished_scan_is_not_restarted() {
        let hit_scan_limit = true;
        // Whether a scan takes 1 ms or 1 s, only the first move starts a full scan.
        assert_eq!([1, 1000].map(|millis| full_scans(millis, hit_scan_limit)), [1, 1]);
    }
}
