//! Events that a broker may have although it has not acknowledged them. A skip cannot retract those, and says so.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use foldhash::fast::FixedState;

use crate::outbox::Place;

/// Beyond this many events, only their range is kept.
const MAX_EXACT: usize = 32 * 1024;

/// A set of bounded size. It can claim an event that was never added, but never loses one.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    exact: HashSet<Place, FixedState>,
    range: Option<RangeInclusive<Place>>,
}

impl Doubts {
    pub(super) fn add(&mut self, place: Place) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_event_is_lost_when_the_set_overflows() {
        let place = |ordinal| Place { ordinal, ..Place::default() };
        let (mut doubts, last) = (Doubts::default(), 3 * u32::try_from(MAX_EXACT).unwrap());
        (1..=last).for_each(|ordinal| doubts.add(place(ordinal)));
        assert!(doubts.exact.len() <= MAX_EXACT);
        assert!((1..=last).all(|ordinal| doubts.contains(place(ordinal))));
        assert!(!doubts.contains(place(0)) && !doubts.contains(place(last + 1)));
    }
}
