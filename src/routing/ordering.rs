//! The ordering key of an event (guarantee 5): its parts as text, and their hash.
//!
//! Two keys with one hash only keep an order that nobody asked for. The hash is the same in every
//! process, so that what it decides can be repeated.

use std::borrow::Cow;
use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use foldhash::quality::FixedState;

use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use crate::outbox::{OutboxEvent, Role, Shape, Transaction};

/// Any number; changing it changes every hash.
const SEED: u64 = 0x7067_6f75_7462_6f78;

/// Where the ordering key is in rows of one shape.
#[derive(Debug)]
pub struct Ordering {
    hasher: FixedState,
    table: u64,
    /// Where each part is, `None` if the table lacks it and may; and whether there is an ordering key
    /// as soon as the part is not NULL.
    parts: Vec<(Option<ValueSource>, bool)>,
}

impl Ordering {
    /// By the columns `order_by`, or by aggregate if there are none: a table without a type has one
    /// type, and without an id there is no key.
    pub fn new(shape: &Shape, order_by: &[String]) -> Self {
        let role = |role: Role, makes_key| {
            let source = Some(ValueSource::of(role.name(), shape));
            (
                source.filter(|source| {
                    !matches!(source, ValueSource::Missing(_) | ValueSource::Null(_))
                }),
                makes_key,
            )
        };
        let column = |name: &String| (Some(ValueSource::of(name, shape)), true);
        let parts = match order_by {
            [] => vec![role(Role::AggregateType, false), role(Role::AggregateId, true)],
            columns => columns.iter().map(column).collect(),
        };
        let hasher = FixedState::with_seed(SEED);
        let table = table(&hasher, &shape.schema, &shape.table);
        Self { hasher, table, parts }
    }

    /// The hash of the row's ordering key; `None` if it has none.
    pub(super) fn of(&self, row: &Row<'_>) -> Result<Option<u64>, Obstacle> {
        let mut hasher = self.hasher.build_hasher();
        hasher.write_u64(self.table);
        let mut has_key = false;
        for (source, makes_key) in &self.parts {
            let value = part(row, source)?;
            write(&mut hasher, value.as_deref());
            has_key |= makes_key & value.is_some();
        }
        Ok(has_key.then(|| hasher.finish()))
    }

    /// The same, but also `None` if the key cannot be read.
    pub fn of_event(&self, event: &OutboxEvent) -> Option<u64> {
        self.of(&Row::new(event, &Transaction::default())).unwrap_or_default()
    }

    pub fn columns(&self) -> KeyColumns {
        let mut parts = Vec::new();
        let mut needed = Some(Vec::new());
        for (source, makes_key) in &self.parts {
            let part = match source {
                None | Some(ValueSource::Null(_)) => continue,
                Some(ValueSource::Column { index, .. }) => {
                    KeyPart { column: *index, path: Vec::new() }
                }
                Some(ValueSource::JsonMember(index, path)) => {
                    KeyPart { column: *index, path: path.clone() }
                }
                // A constant.
                Some(_) => {
                    needed = needed.filter(|_| !makes_key);
                    continue;
                }
            };
            needed.iter_mut().filter(|_| *makes_key).for_each(|it| it.push(part.clone()));
            parts.push(part);
        }
        KeyColumns { parts, needed }
    }

    /// What [`Ordering::of`] is the hash of: the parts in order, each `None` if it is NULL.
    pub(super) fn parts(&self, row: &Row<'_>) -> Result<Option<Vec<Option<Bytes>>>, Obstacle> {
        let mut parts = Vec::new();
        let mut has_key = false;
        for (source, makes_key) in &self.parts {
            let value = part(row, source)?;
            has_key |= makes_key & value.is_some();
            parts.push(value.map(|value| Bytes::from(value.into_owned())));
        }
        Ok(has_key.then_some(parts))
    }
}

/// The columns that an ordering key is made from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyColumns {
    pub parts: Vec<KeyPart>,
    /// A row has no ordering key if all of these are NULL; `None` if every row has one.
    pub needed: Option<Vec<KeyPart>>,
}

/// A column by its index, or the member at `path` of its JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPart {
    pub column: usize,
    pub path: Vec<String>,
}

impl KeyColumns {
    /// A text for the column at `index` that gives a row the key whose parts are `values`.
    pub fn value(&self, index: usize, values: &[Option<String>]) -> Option<String> {
        let parts = self.parts.iter().zip(values).filter(|(part, _)| part.column == index);
        let mut object = serde_json::Value::Null;
        for (part, value) in parts {
            if part.path.is_empty() {
                return value.clone();
            }
            let member = part.path.iter().try_fold(&mut object, |parent, name| {
                if parent.is_null() {
                    *parent = serde_json::Map::new().into();
                }
                Some(parent.as_object_mut()?.entry(name).or_insert(serde_json::Value::Null))
            });
            *member? = value.clone().into();
        }
        (!object.is_null()).then(|| object.to_string())
    }
}

/// [`RoutedEvent::ordering_key`](super::RoutedEvent::ordering_key) of events of this table whose ordering key has
/// these parts. No parts at all give a number that no event has: it stands for the table.
pub fn ordering_hash(schema: &str, table: &str, parts: &[Option<Bytes>]) -> u64 {
    let state = FixedState::with_seed(SEED);
    let mut hasher = state.build_hasher();
    hasher.write_u64(self::table(&state, schema, table));
    parts.iter().for_each(|part| write(&mut hasher, part.as_deref()));
    hasher.finish()
}

fn table(state: &FixedState, schema: &str, table: &str) -> u64 {
    state.hash_one((schema, table))
}

fn part<'r>(
    row: &'r Row<'_>,
    source: &'r Option<ValueSource>,
) -> Result<Option<Cow<'r, [u8]>>, Obstacle> {
    source.as_ref().map_or(Ok(None), |source| row.text(source))
}

fn write(hasher: &mut impl Hasher, value: Option<&[u8]>) {
    let Some(value) = value else { return hasher.write_u8(0) };
    // The length keeps `("a", "bc")` and `("ab", "c")` apart.
    hasher.write_u8(1);
    hasher.write_usize(value.len());
    hasher.write(value);
}
