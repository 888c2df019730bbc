//! Events that a broker may have although it has not acknowledged them. A skip cannot retract those, and says so.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::ops::RangeInclusive;

use foldhash::fast::FixedState;

use super::unsettled::Unsettled;
use crate::outbox::{OutboxEvent, Place};

/// Beyond this many events, only their range is kept.
const MAX_EXACT: usize = 32 * 1024;

/// A set of bounded size. It can claim an event that was never added, but never loses one.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    exact: HashSet<Place, FixedState>,
    range: Option<RangeInclusive<Place>>,
    /// A Bloom filter of table names and event IDs, as a sparse array of words.
    ids: HashMap<u16, u64, FixedState>,
}

impl Doubts {
    pub(super) fn add(&mut self, event: &Unsettled) {
        let (word, bit) = filter_bit(&event.event.event, &String::from_utf8_lossy(&event.event.id));
        *self.ids.entry(word).or_default() |= bit;
        self.add_place(event.place);
    }

    /// Adds `place` if the event was added at another: polling and backfills renumber the rows that they read again.
    pub(super) fn relocate(&mut self, row: &OutboxEvent, id: &str, place: Place) {
        let (word, bit) = filter_bit(row, id);
        if self.ids.get(&word).is_some_and(|bits| bits & bit != 0) {
            self.add_place(place);
        }
    }

    pub(super) fn add_place(&mut self, place: Place) {
        if self.exact.len() >= MAX_EXACT {
            for place in std::mem::take(&mut self.exact) {
                self.add_range(place, place);
            }
        }
        self.exact.insert(place);
    }

    pub(super) fn add_range(&mut self, first: Place, last: Place) {
        let (start, end) = self.range.take().map_or((first, last), RangeInclusive::into_inner);
        self.range = Some(start.min(first)..=end.max(last));
    }

    pub(super) fn contains(&self, place: Place) -> bool {
        self.exact.contains(&place) || self.range.as_ref().is_some_and(|it| it.contains(&place))
    }
}

fn filter_bit(row: &OutboxEvent, id: &str) -> (u16, u64) {
    let name = (&row.shape.schema, &row.shape.table, id);
    let [low, high, bit, ..] =
        foldhash::quality::FixedState::default().hash_one(name).to_le_bytes();
    (u16::from_le_bytes([low, high]), 1 << (bit % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_event_is_lost_when_the_set_overflows() {
        let place = |ordinal| Place { ordinal, ..Place::default() };
        let mut doubts = Doubts::default();
        let last = 3 * u32::try_from(MAX_EXACT).unwrap();
        (1..=last).for_each(|ordinal| doubts.add_place(place(ordinal)));
        assert!(doubts.exact.len() <= MAX_EXACT);
        assert!((1..=last).all(|ordinal| doubts.contains(place(ordinal))));
        assert!(!doubts.contains(place(0)) && !doubts.contains(place(last + 1)));
    }
}
