//! Tracks the rows of one table that the preview must not show, because it has shown them already
//! or they existed before it started.
//!
//! A query by `xmin` finds every row version that a recent transaction wrote, and SQL cannot tell
//! whether that was an `INSERT` or an `UPDATE`. So the preview remembers a digest of each row. To
//! bound its memory, it remembers only the rows of the highest ranks, down to the floor.

use std::collections::BTreeSet;

use foldhash::HashSet;

/// How many of the newest rows stay above the floor. This margin is needed because a new row can
/// have a lower rank than rows that were already shown, for example if its timestamp comes from the
/// application's clock. Below the floor, that row would be missed.
pub(super) const ROWS_ABOVE_FLOOR: usize = 50_000;

/// With more ranked rows than this, the floor rises at once to bound the memory. Normally it first
/// waits for the open transactions, which could still commit a row below it.
const MAX_RANKED_ROWS: usize = if cfg!(test) { 4 * ROWS_ABOVE_FLOOR } else { 2_000_000 };

/// Identifies a row across updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowKey {
    /// `None` if the table has no column to rank by, or that column is NULL.
    pub(super) rank: Option<i64>,
    /// A hash of columns that identify the row.
    pub(super) digest: i64,
}

#[derive(Debug, Default)]
pub(super) struct KnownRows {
    /// This is `None` while every ranked row is remembered individually.
    floor: Option<i64>,
    /// The rank and the digest of each known row at or above the floor.
    ranked: BTreeSet<(i64, i64)>,
    /// The digests of the known rows without a rank. No floor applies to them.
    unranked: HashSet<i64>,
    next_floor: Option<NextFloor>,
}

/// A floor that applies once the transactions that could commit a row below it have ended.
#[derive(Clone, Copy, Debug)]
struct NextFloor {
    rank: i64,
    /// The floor applies once the rows of all transactions with a lower ID have been shown.
    waits_for_xids_before: u64,
}

impl KnownRows {
    pub(super) fn with_floor(floor: Option<i64>) -> Self {
        Self { floor, ..Self::default() }
    }

    pub(super) fn floor(&self) -> Option<i64> {
        self.floor
    }

    pub(super) fn contains(&self, RowKey { rank, digest }: RowKey) -> bool {
        match rank {
            Some(rank) => self.is_below_floor(rank) || self.ranked.contains(&(rank, digest)),
            None => self.unranked.contains(&digest),
        }
    }

    pub(super) fn insert(&mut self, RowKey { rank, digest }: RowKey) {
        match rank {
            Some(rank) if self.is_below_floor(rank) => {}
            Some(rank) => {
                self.ranked.insert((rank, digest));
                if self.ranked.len() > MAX_RANKED_ROWS {
                    self.forget_lowest_rank();
                }
            }
            None => {
                self.unranked.insert(digest);
            }
        }
    }

    pub(super) fn unranked_count(&self) -> usize {
        self.unranked.len()
    }

    /// Raises the floor when that is safe, and forgets the rows below it.
    ///
    /// The preview has shown every row of the transactions before `shown_before_xid`. `next_xid` is
    /// the next ID that the server will assign, read after the last call of [`Self::insert`].
    pub(super) fn raise_floor(&mut self, shown_before_xid: u64, next_xid: u64) {
        let is_due = |next: &mut NextFloor| next.waits_for_xids_before <= shown_before_xid;
        if let Some(NextFloor { rank, .. }) = self.next_floor.take_if(is_due) {
            // Keep the rows from `rank` on, whatever their digest.
            self.ranked = self.ranked.split_off(&(rank, i64::MIN));
            self.floor = Some(self.floor.map_or(rank, |floor| floor.max(rank)));
        }

        // Choose the next floor once twice as many rows are remembered as necessary.
        if self.next_floor.is_none()
            && self.ranked.len() > 2 * ROWS_ABOVE_FLOOR
            && let Some(&(rank, _)) = self.ranked.iter().nth_back(ROWS_ABOVE_FLOOR)
        {
            self.next_floor = Some(NextFloor { rank, waits_for_xids_before: next_xid });
        }
    }

    /// Raises the floor past the lowest known rank. A bulk load can give many rows that same rank.
    fn forget_lowest_rank(&mut self) {
        let Some(&(lowest, _)) = self.ranked.first() else { return };
        while self.ranked.first().is_some_and(|&(rank, _)| rank == lowest) {
            self.ranked.pop_first();
        }
        self.floor = Some(lowest.saturating_add(1));
    }

    fn is_below_floor(&self, rank: i64) -> bool {
        self.floor.is_some_and(|floor| rank < floor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row that commits after rows with a higher rank.
    const LATE_ROW: RowKey = RowKey { rank: Some(1), digest: 1 };

    fn row(rank: i64) -> RowKey {
        RowKey { rank: Some(rank), digest: rank }
    }

    /// Returns over twice [`ROWS_ABOVE_FLOOR`] rows, which is enough for the floor to rise. All
    /// rank after [`LATE_ROW`].
    fn many_rows() -> KnownRows {
        let mut known = KnownRows::default();
        for rank in 2..120_000 {
            known.insert(row(rank));
        }
        known
    }

    #[test]
    fn the_floor_waits_for_a_transaction_that_was_open() {
        let mut known = many_rows();
        // The first call chooses a floor while the next transaction ID is 100, so that floor waits
        // for all transactions before 100.
        let open_xid = 7;
        known.raise_floor(open_xid, 100);
        known.raise_floor(open_xid, 200);
        assert!(!known.contains(LATE_ROW));

        // Now the rows of all transactions before 100 have been shown.
        known.raise_floor(100, 300);
        assert!(known.contains(LATE_ROW));
    }

    #[test]
    fn forgotten_rows_still_count_as_known() {
        let mut known = many_rows();
        // No transaction is open. The first call chooses the floor, and the second applies it.
        known.raise_floor(100, 100);
        known.raise_floor(100, 100);
        // The row at the floor itself is remembered too.
        assert_eq!(known.ranked.len(), ROWS_ABOVE_FLOOR + 1);
        assert!((2..120_000).all(|rank| known.contains(row(rank))));
        assert!(!known.contains(row(120_000)));
    }

    #[test]
    fn memory_is_bounded_even_if_all_rows_share_one_rank() {
        let mut known = KnownRows::default();
        for digest in (0..).take(MAX_RANKED_ROWS + 10) {
            known.insert(RowKey { rank: Some(1), digest });
        }
        assert!(known.ranked.len() <= MAX_RANKED_ROWS);
        assert!(known.contains(LATE_ROW) && !known.contains(row(2)));
    }

    #[test]
    fn a_new_row_may_share_its_rank_with_the_floor() {
        let mut known = KnownRows::with_floor(Some(5));
        known.insert(row(5));
        assert!(!known.contains(RowKey { rank: Some(5), digest: 6 }));
    }

    #[test]
    fn the_floor_does_not_apply_to_rows_without_a_rank() {
        let mut known = KnownRows::with_floor(Some(5));
        let unranked = RowKey { rank: None, digest: 1 };
        assert!(!known.contains(unranked));
        known.insert(unranked);
        assert!(known.contains(unranked));
    }
}
