//! Records in which minutes the configured topics and partitions have rows, so that a scan can skip
//! the empty minutes.
//!
//! An inventory is the result of a listing. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tokio::time::Instant;

#[derive(Debug)]
pub struct Inventory {
    /// When the listing began.
    pub listed_at: Instant,
    /// The first minute to which the application could still be writing when the listing began.
    /// The listing may lack rows of this minute and of later ones, so they are never skipped.
    pub complete_before: i64,
    /// The minutes in which the listing found rows, by topic.
    pub minutes: BTreeMap<String, BTreeSet<i64>>,
}

impl Inventory {
    /// Returns the minutes of `period` that may have rows, in ascending order. The range must not
    /// be empty.
    pub fn candidates(&self, topic: &str, period: Range<i64>) -> impl Iterator<Item = i64> {
        let first_unknown = self.complete_before.clamp(period.start, period.end);
        let listed = self
            .minutes
            .get(topic)
            .into_iter()
            .flat_map(move |minutes| minutes.range(period.start..first_unknown));
        listed.copied().chain(first_unknown..period.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_after_the_listing_are_never_skipped() {
        // The listing found rows of topic "t" in minutes 1, 5 and 11. From minute 10 on, every
        // minute is a candidate in every topic.
        let minutes = [("t".to_owned(), [1, 5, 11].into())].into();
        let inventory = Inventory { listed_at: Instant::now(), complete_before: 10, minutes };
        let candidates = |topic, period| inventory.candidates(topic, period).collect::<Vec<_>>();
        assert_eq!(candidates("t", 2..13), [5, 10, 11, 12]);
        assert_eq!(candidates("t", 0..5), [1]);
        assert_eq!(candidates("other", 0..11), [10]);
    }
}
