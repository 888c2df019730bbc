//! The keys of which the stream has sent an event after a backfill. Their backfilled events must follow it again.

use std::collections::HashSet;

use foldhash::fast::FixedState;

use crate::primitives::sabotage::{self, Fault};
use crate::relay::store::SessionStart;

/// About 2 MiB. Beyond this, every key counts as repeated.
const MAX_KEYS: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct RepeatedKeys(HashSet<u64, FixedState>);

impl RepeatedKeys {
    pub(super) fn begin_session(&mut self, start: &SessionStart) {
        if !start.continues_overlap {
            *self = Self::default();
        }
        start.repeated_keys.iter().for_each(|key| self.insert(Some(*key)));
    }

    pub(super) fn insert(&mut self, key: Option<u64>) {
        if self.0.len() < MAX_KEYS && !sabotage::active(Fault::SuppressPerEvent) {
            self.0.extend(key);
        }
    }

    pub(super) fn contains(&self, key: Option<u64>) -> bool {
        key.is_some_and(|key| self.0.len() >= MAX_KEYS || self.0.contains(&key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_ends_suppression_until_the_next_overlap() {
        let mut keys = RepeatedKeys::default();
        (1..=2 * MAX_KEYS as u64).for_each(|key| keys.insert(Some(key)));
        assert!(keys.contains(Some(0)) && keys.0.len() == MAX_KEYS);
        keys.begin_session(&SessionStart::default());
        assert!(!keys.contains(Some(1)));
    }
}
