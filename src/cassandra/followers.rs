//! The keys of which an old row was sent. Their later rows must follow again, or a compacted topic would keep the old value.

use std::collections::HashSet;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;

/// Further keys go into a Bloom filter.
const MAX_EXACT: usize = 200_000;
/// With 5 million keys, 0.5% of the others are false positives.
const FILTER_BYTES: usize = 8 << 20;
const FILTER_HASHES: u64 = 4;

/// Holds hashes. A false positive only adds duplicates.
#[derive(Debug, Default)]
pub struct Followers {
    exact: HashSet<u64>,
    filter: Vec<u8>,
    count: usize,
}

impl Followers {
    /// A row without a key has no followers.
    pub fn insert(&mut self, key: Option<&[u8]>) {
        let Some(key) = key.filter(|_| !self.contains(key)) else { return };
        self.count += 1;
        if self.exact.len() < MAX_EXACT {
            self.exact.insert(hash(key, 0));
            return;
        }
        self.filter.resize(FILTER_BYTES, 0);
        for (index, mask) in bits(key) {
            if let Some(byte) = self.filter.get_mut(index) {
                *byte |= mask;
            }
        }
    }

    pub fn contains(&self, key: Option<&[u8]>) -> bool {
        let is_set = |(index, mask): (usize, u8)| {
            self.filter.get(index).is_some_and(|byte| byte & mask != 0)
        };
        key.is_some_and(|key| self.exact.contains(&hash(key, 0)) || bits(key).all(is_set))
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The index and mask of each of the key's bits in the filter.
fn bits(key: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let bit = |hash: u64| {
        (usize::try_from(hash >> 32).unwrap_or_default() % FILTER_BYTES, 1 << (hash & 7))
    };
    (0..FILTER_HASHES).map(move |seed| bit(hash(key, seed)))
}

fn hash(key: &[u8], seed: u64) -> u64 {
    FixedState::default().hash_one((seed, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_all_follow_and_others_do_not() {
        let mut followers = Followers::default();
        let count = MAX_EXACT + 20_000;
        (0..count).for_each(|n| followers.insert(Some(&n.to_be_bytes())));
        let follows = |n: usize| followers.contains(Some(&n.to_be_bytes()));
        assert!((0..count).all(follows) && !(count..count + 20_000).any(follows));
        assert_eq!(followers.count(), count);
    }
}
