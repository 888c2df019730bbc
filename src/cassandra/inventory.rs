//! The minutes in which the configured topics and partitions have rows. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tokio::time::Instant;

#[derive(Debug)]
pub struct Inventory {
    /// When the listing began.
    pub listed_at: Instant,
    /// Rows from this minute on may have been inserted since, without being late.
    pub complete_before: i64,
    /// By topic.
    pub minutes: BTreeMap<String, BTreeSet<i64>>,
}

impl Inventory {
    /// The minutes of a non-empty period that may have rows.
    pub fn candidates(&self, topic: &str, period: Range<i64>) -> impl Iterator<Item = i64> {
        let unknown = self.complete_before.clamp(period.start, period.end);
        let listed =
            self.minutes.get(topic).into_iter().flat_map(move |it| it.range(period.start..unknown));
        listed.copied().chain(unknown..period.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_after_the_listing_are_never_skipped() {
        let minutes = [("t".to_owned(), [1, 5, 11].into())].into();
        let inventory = Inventory { listed_at: Instant::now(), complete_before: 10, minutes };
        let candidates = |topic, period| inventory.candidates(topic, period).collect::<Vec<_>>();
        assert_eq!(candidates("t", 2..13), [5, 10, 11, 12]);
        assert_eq!(candidates("t", 0..5), [1]);
        assert_eq!(candidates("other", 0..11), [10]);
    }
}
