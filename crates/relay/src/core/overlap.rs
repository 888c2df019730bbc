//! Remembers the keys whose backfilled events must be sent a second time.
//!
//! After a backfill, the stream resumes with an *overlap*, a part that the backfill has read too.
//! Intake suppresses the events in it that the backfill has already settled. But if the overlap has
//! an event that the backfill missed, that event arrives after newer ones of its key. The key is
//! then *repeated*: its later events are no longer suppressed, so that consumers receive its newest
//! event last.

use std::collections::HashSet;

use foldhash::fast::FixedState;
use pgoutbox_primitives::sabotage::{self, Fault};

use crate::store::SessionStart;

/// Limits the memory of the set. Once it is full, every key counts as repeated, which only causes
/// duplicates.
const MAX_KEYS: usize = 200_000;

/// The hashes of the repeated ordering keys. An event without a key (`None`) has no order, and is
/// never repeated.
#[derive(Debug, Default)]
pub(super) struct RepeatedKeys(HashSet<u64, FixedState>);

impl RepeatedKeys {
    /// Empties the set, unless the previous session ended within the overlap and this one continues
    /// it.
    ///
    /// Then adds `start.repeated_keys`, the keys whose last parked event came from the stream. The
    /// backfill may already have delivered a newer event of such a key. That event must be sent
    /// again after the parked one, so the key is repeated too.
    pub(super) fn begin_session(&mut self, start: &SessionStart) {
        if !start.continues_overlap {
            *self = Self::default();
        }
        for key in &start.repeated_keys {
            self.insert(Some(*key));
        }
    }

    /// Records that `key` is repeated.
    pub(super) fn insert(&mut self, key: Option<u64>) {
        // The sabotage records no key, so that a key can end on an old event.
        if self.0.len() < MAX_KEYS
            && !sabotage::active(Fault::SuppressPerEvent)
            && let Some(key) = key
        {
            self.0.insert(key);
        }
    }

    /// Whether `key` is repeated, which is assumed of every key once the set is full.
    pub(super) fn contains(&self, key: Option<u64>) -> bool {
        key.is_some_and(|key| self.0.len() >= MAX_KEYS || self.0.contains(&key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_set_contains_every_key_until_the_overlap_ends() {
        let mut keys = RepeatedKeys::default();
        (1..=2 * MAX_KEYS as u64).for_each(|key| keys.insert(Some(key)));
        // Key 0 was never inserted.
        assert!(keys.contains(Some(0)) && keys.0.len() == MAX_KEYS);
        // By default, a session does not continue the previous overlap.
        keys.begin_session(&SessionStart::default());
        assert!(!keys.contains(Some(1)));
    }
}
