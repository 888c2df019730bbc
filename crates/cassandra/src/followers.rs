//! Remembers the message keys for which an old row was sent, because it arrived late or an operator
//! resent it.
//!
//! The later rows of such a key are its *followers*. They must be sent again after the old row, or
//! a compacted topic would keep the old value. Sweeps and resends therefore add the old row's key
//! to a [`Followers`] set, and look up each later row in it.

use std::collections::HashSet;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;

/// The maximum number of keys in the hash set. Further keys go into a Bloom filter, which bounds
/// the memory.
const MAX_EXACT_KEYS: usize = 200_000;
/// The size of the Bloom filter. With 5 million keys in it, its false positive rate is 0.5%.
const FILTER_BYTES: usize = 8 << 20;
/// How many bits of the Bloom filter each key sets.
const FILTER_HASHES: u64 = 4;
const EXACT_HASH_SEED: u64 = 0;

/// The set of keys whose followers must be sent. It can have false positives, which only cause
/// duplicates.
#[derive(Debug, Default)]
pub struct Followers {
    /// The hashes of the first [`MAX_EXACT_KEYS`] keys.
    exact: HashSet<u64>,
    /// The Bloom filter for the remaining keys. It is empty until it is needed.
    filter: Vec<u8>,
    key_count: usize,
}

impl Followers {
    /// Adds a row's key. `None` is ignored, because a row without a key has no followers.
    pub fn insert(&mut self, key: Option<&[u8]>) {
        let Some(key) = key else { return };
        if self.contains(Some(key)) {
            return;
        }

        self.key_count += 1;
        if self.exact.len() < MAX_EXACT_KEYS {
            self.exact.insert(hash(key, EXACT_HASH_SEED));
            return;
        }
        self.filter.resize(FILTER_BYTES, 0);
        for (index, mask) in filter_bits(key) {
            if let Some(byte) = self.filter.get_mut(index) {
                *byte |= mask;
            }
        }
    }

    pub fn contains(&self, key: Option<&[u8]>) -> bool {
        let is_set = |(index, mask): (usize, u8)| {
            self.filter.get(index).is_some_and(|byte| byte & mask != 0)
        };
        key.is_some_and(|key| {
            self.exact.contains(&hash(key, EXACT_HASH_SEED)) || filter_bits(key).all(is_set)
        })
    }

    pub fn key_count(&self) -> usize {
        self.key_count
    }

    pub fn is_empty(&self) -> bool {
        self.key_count == 0
    }
}

/// Returns the byte index and the mask of each of the key's bits in the Bloom filter.
fn filter_bits(key: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    // The upper half of a hash selects the byte, and its lowest three bits select the bit.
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
    fn keys_beyond_the_exact_limit_are_found_and_other_keys_are_not() {
        let mut followers = Followers::default();
        let count = MAX_EXACT_KEYS + 20_000;
        for n in 0..count {
            followers.insert(Some(&n.to_be_bytes()));
        }

        let is_contained = |n: usize| followers.contains(Some(&n.to_be_bytes()));
        assert!((0..count).all(is_contained));
        assert!(!(count..count + 20_000).any(is_contained));
        assert_eq!(followers.key_count(), count);
    }
}
