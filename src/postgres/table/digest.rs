//! Recognizes one event in the WAL, in its table and in `pgoutbox.parked`, where its positions differ.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::page::KEPT_VALUE;
use crate::outbox::{OutboxEvent, RoleSource, Shape, Value};

/// A multiset of digests. They are never stored.
#[derive(Clone, Debug, Default)]
pub struct Digests(HashMap<u64, u32>);

impl Digests {
    pub fn insert(&mut self, digest: u64) {
        *self.0.entry(digest).or_default() += 1;
    }

    /// Removes one occurrence. Returns whether there was one.
    pub fn remove(&mut self, digest: u64) -> bool {
        let Entry::Occupied(mut entry) = self.0.entry(digest) else { return false };
        *entry.get_mut() -= 1;
        if *entry.get() == 0 {
            entry.remove();
        }
        true
    }

    /// The same for an event.
    pub fn take(&mut self, event: &OutboxEvent) -> bool {
        !self.0.is_empty() && self.remove(digest(event))
    }

    pub fn contains(&self, event: &OutboxEvent) -> bool {
        self.0.contains_key(&digest(event))
    }

    pub fn distinct(&self) -> usize {
        self.0.len()
    }
}

impl FromIterator<u64> for Digests {
    fn from_iter<I: IntoIterator<Item = u64>>(digests: I) -> Self {
        let mut all = Self::default();
        digests.into_iter().for_each(|digest| all.insert(digest));
        all
    }
}

/// The indexes of the columns that make up an event. The others may be updated, added or omitted from the publication.
pub fn digest_columns(shape: &Shape) -> impl Iterator<Item = usize> {
    let column =
        |role: &RoleSource| if let RoleSource::Column(index) = role { Some(*index) } else { None };
    shape.roles.iter().filter_map(column).chain(shape.created_at)
}

/// A large value counts by its length, which is all that an oversized event keeps of it.
pub fn digest(event: &OutboxEvent) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&event.shape.schema, &event.shape.table).hash(&mut hasher);
    for index in digest_columns(&event.shape) {
        match event.tuple.value(index) {
            Some(Value::Text(text)) if text.len() <= KEPT_VALUE => text.hash(&mut hasher),
            Some(Value::Text(text)) => hasher.write_u64(text.len() as u64),
            Some(Value::Omitted(length)) => hasher.write_u64(length.into()),
            _ => hasher.write_u64(u64::MAX),
        }
    }
    hasher.finish()
}
