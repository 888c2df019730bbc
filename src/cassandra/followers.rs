//! The keys of which an old row was sent. Their later rows must follow again, or a compacted topic would keep the old value.

use std::collections::HashSet;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;

/// Beyond this many keys, every row follows.
const MOST: usize = 200_000;

/// Holds hashes. A collision only adds duplicates.
#[derive(Debug, Default)]
pub struct Followers(HashSet<u64>);

impl Followers {
    /// A row without a key has no followers.
    pub fn insert(&mut self, key: Option<&[u8]>) {
        self.0.extend(key.filter(|_| self.0.len() < MOST).map(hash));
    }

    pub fn contains(&self, key: Option<&[u8]>) -> bool {
        key.is_some_and(|key| self.0.len() >= MOST || self.0.contains(&hash(key)))
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}
