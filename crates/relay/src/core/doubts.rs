//! Remembers the events that are in doubt.
//!
//! Each sink's dispatcher adds the events that it transmitted without learning the outcome. If an
//! operator later skips such an event, consumers may still receive it, so the reply to `parked
//! skip` says how many skipped events are in doubt.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::ops::RangeInclusive;

use foldhash::fast::FixedState;
use pgoutbox_outbox::{OutboxEvent, Place};

use super::unsettled::Unsettled;

/// When this many places are stored individually, they are merged into one range.
const MAX_EXACT_PLACES: usize = 32 * 1024;

/// A set of places with bounded memory. It can have false positives, but no false negatives.
#[derive(Debug, Default)]
pub(super) struct InDoubtEvents {
    exact: HashSet<Place, FixedState>,
    /// Every place in this range counts as in doubt, in addition to those in `exact`.
    range: Option<RangeInclusive<Place>>,
    /// A Bloom filter of the table name and ID of each event in doubt, which recognizes a row that
    /// is read again at another place. Its bit array is stored sparsely, as a map from the
    /// index of each nonzero word to its 64 bits.
    id_filter: HashMap<u16, u64, FixedState>,
}

impl InDoubtEvents {
    pub(super) fn add(&mut self, unsettled: &Unsettled) {
        let routed = &unsettled.event;
        let (word_index, mask) = filter_bit(&routed.event, &String::from_utf8_lossy(&routed.id));
        *self.id_filter.entry(word_index).or_default() |= mask;
        self.add_place(unsettled.place);
    }

    /// Adds `place` if an event with this table and ID is already in doubt. Polling and backfills
    /// give a row a new place each time that they read it, so a row that was sent under its old
    /// place must count as in doubt under the new one too.
    pub(super) fn add_place_if_in_doubt(&mut self, row: &OutboxEvent, id: &str, place: Place) {
        let (word_index, mask) = filter_bit(row, id);
        if self.id_filter.get(&word_index).is_some_and(|bits| bits & mask != 0) {
            self.add_place(place);
        }
    }

    pub(super) fn add_place(&mut self, place: Place) {
        if self.exact.len() >= MAX_EXACT_PLACES {
            for place in std::mem::take(&mut self.exact) {
                self.add_range(place, place);
            }
        }
        self.exact.insert(place);
    }

    /// Widens the single range so that it covers `first..=last`.
    pub(super) fn add_range(&mut self, first: Place, last: Place) {
        let (start, end) = self.range.take().map_or((first, last), RangeInclusive::into_inner);
        self.range = Some(start.min(first)..=end.max(last));
    }

    pub(super) fn contains(&self, place: Place) -> bool {
        self.exact.contains(&place) || self.range.as_ref().is_some_and(|it| it.contains(&place))
    }
}

/// Locates an event in the Bloom filter. Returns the index of its word, and a mask with its bit in
/// that word.
fn filter_bit(row: &OutboxEvent, id: &str) -> (u16, u64) {
    let name = (&row.shape.schema, &row.shape.table, id);
    // Two bytes of the hash select the word, and the third selects the bit.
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
        let mut doubts = InDoubtEvents::default();
        let last = 3 * u32::try_from(MAX_EXACT_PLACES).unwrap();
        (1..=last).for_each(|ordinal| doubts.add_place(place(ordinal)));
        assert!(doubts.exact.len() <= MAX_EXACT_PLACES);
        assert!((1..=last).all(|ordinal| doubts.contains(place(ordinal))));
        assert!(!doubts.contains(place(0)) && !doubts.contains(place(last + 1)));
    }
}
