//! Identifies an event by a *digest*, a 64-bit hash of its table's name and its values.
//!
//! An event has different positions in the WAL, in its table and in `pgoutbox.parked`, but the same
//! digest. The sources use digests to avoid sending an event again that a backfill has sent, or
//! that is already parked.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{DefaultHasher, Hash, Hasher};

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Shape, Value};

use super::page::MAX_KEPT_VALUE_BYTES;

/// A multiset of digests, which maps each to its number of occurrences. Digests are never
/// persisted.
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

    /// Removes one occurrence of the digest of `event`. Returns whether there was one.
    pub fn remove_event(&mut self, event: &OutboxEvent) -> bool {
        !self.0.is_empty() && self.remove(digest(event))
    }

    pub fn contains(&self, event: &OutboxEvent) -> bool {
        self.0.contains_key(&digest(event))
    }

    pub fn distinct_count(&self) -> usize {
        self.0.len()
    }
}

impl FromIterator<u64> for Digests {
    fn from_iter<I: IntoIterator<Item = u64>>(digests: I) -> Self {
        let mut all = Self::default();
        for digest in digests {
            all.insert(digest);
        }
        all
    }
}

/// Returns the indexes of the columns in a digest: those with a role, and the creation time. The
/// other columns are left out, because they may be updated, added or omitted from the publication.
///
/// A row without an ID contributes all its columns, because its roles may not tell it from another.
pub fn digest_columns(shape: &Shape) -> impl Iterator<Item = usize> {
    let column =
        |role: &RoleSource| if let RoleSource::Column(index) = role { Some(*index) } else { None };
    let lacks_id = *shape.role(Role::Id) == RoleSource::Missing;
    let instead_of_id = (0..shape.columns.len()).filter(move |_| lacks_id);
    shape.roles.iter().filter_map(column).chain(shape.created_at).chain(instead_of_id)
}

/// Hashes the name of the event's table and the values of its [`digest_columns`].
///
/// An oversized event keeps only the length of a value above `MAX_KEPT_VALUE_BYTES`. Such a value
/// is therefore always hashed by its length, so that the digest is the same with and without it.
pub fn digest(event: &OutboxEvent) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&event.shape.schema, &event.shape.table).hash(&mut hasher);
    for index in digest_columns(&event.shape) {
        match event.tuple.value(index) {
            Some(Value::Text(text)) if text.len() <= MAX_KEPT_VALUE_BYTES => text.hash(&mut hasher),
            Some(Value::Text(text)) => hasher.write_u64(text.len() as u64),
            Some(Value::Omitted(length)) => hasher.write_u64(length.into()),
            // A NULL or absent value is hashed as an impossible length.
            _ => hasher.write_u64(u64::MAX),
        }
    }
    hasher.finish()
}
