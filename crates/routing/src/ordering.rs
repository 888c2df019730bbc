//! Extracts an event's ordering key from its row, and hashes it.
//!
//! A key consists of the table and a list of *parts*: the values of the table's `order_by` columns,
//! or by default the aggregate type and ID. The core identifies a key by its hash. A collision is
//! harmless, because it only orders two keys that could have been independent. The hash is the same
//! in every process, so decisions based on it are reproducible.

use std::borrow::Cow;
use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use foldhash::quality::FixedState;
use pgoutbox_outbox::{OutboxEvent, Role, Shape, Transaction};

use super::error::RoutingError;
use super::row::{Row, ValueSource};

/// An arbitrary seed. Changing it changes every hash.
const SEED: u64 = 0x7067_6f75_7462_6f78;

/// Extracts the ordering key from the rows of one shape.
#[derive(Debug)]
pub struct KeyExtractor {
    hasher: FixedState,
    /// The hash of the table's qualified name. It is part of every key's hash, so that tables do
    /// not share keys.
    table_hash: u64,
    parts: Vec<PartSource>,
}

#[derive(Debug)]
struct PartSource {
    /// `None` if the table does not provide this role. The part is then always NULL.
    source: Option<ValueSource>,
    /// Whether a value in this part suffices to give the row an ordering key. If all such parts
    /// are NULL, it has none.
    is_sufficient: bool,
}

impl KeyExtractor {
    /// Creates an extractor for the columns `order_by`, or for the aggregate type and ID if that
    /// list is empty. In the second case, the type is optional, but a row without an aggregate
    /// ID has no ordering key.
    pub fn new(shape: &Shape, order_by: &[String]) -> Self {
        let role_source = |role: Role| match ValueSource::resolve(role.name(), shape) {
            // The table has no column for the role, or the configuration sets the role to `null`.
            ValueSource::Missing(_) | ValueSource::Null(_) => None,
            source => Some(source),
        };
        let column_part = |name: &String| PartSource {
            source: Some(ValueSource::resolve(name, shape)),
            is_sufficient: true,
        };
        let parts = match order_by {
            [] => vec![
                PartSource { source: role_source(Role::AggregateType), is_sufficient: false },
                PartSource { source: role_source(Role::AggregateId), is_sufficient: true },
            ],
            columns => columns.iter().map(column_part).collect(),
        };

        let hasher = FixedState::with_seed(SEED);
        let table_hash = hash_table_name(&hasher, &shape.schema, &shape.table);
        Self { hasher, table_hash, parts }
    }

    /// Returns the hash of the row's ordering key, or `None` if it has none. Fails if a part cannot
    /// be read.
    pub(super) fn key_hash(&self, row: &Row<'_>) -> Result<Option<u64>, RoutingError> {
        let mut hasher = self.hasher.build_hasher();
        hasher.write_u64(self.table_hash);
        let mut has_key = false;
        for PartSource { source, is_sufficient } in &self.parts {
            let value = read_part(row, source)?;
            hash_part(&mut hasher, value.as_deref());
            if *is_sufficient && value.is_some() {
                has_key = true;
            }
        }
        Ok(has_key.then(|| hasher.finish()))
    }

    /// Returns the hash of the event's ordering key, or `None` if it has none or a part cannot be
    /// read.
    pub fn event_key_hash(&self, event: &OutboxEvent) -> Option<u64> {
        // A `Row` requires a transaction, but a key never depends on it, so an empty one serves.
        self.key_hash(&Row::new(event, &Transaction::default())).unwrap_or_default()
    }

    /// Describes the key in terms of columns, for code that has to compute it in SQL. A part that
    /// is the same in every row, such as an aggregate type that the configuration fixes, is
    /// left out.
    pub fn columns(&self) -> KeyColumns {
        let mut parts = Vec::new();
        let mut sufficient_parts = Some(Vec::new());
        for PartSource { source, is_sufficient } in &self.parts {
            let part = match source {
                None | Some(ValueSource::Null(_)) => continue,
                Some(ValueSource::Column { index, .. }) => {
                    KeyPart { column: *index, path: Vec::new() }
                }
                Some(ValueSource::JsonMember(index, path)) => {
                    KeyPart { column: *index, path: path.clone() }
                }
                // Any other source is treated as a constant that is never NULL. If a value in this
                // part suffices for a key, every row has one, which
                // `sufficient_parts` expresses as `None`.
                Some(_) => {
                    if *is_sufficient {
                        sufficient_parts = None;
                    }
                    continue;
                }
            };
            if *is_sufficient && let Some(sufficient_parts) = &mut sufficient_parts {
                sufficient_parts.push(part.clone());
            }
            parts.push(part);
        }
        KeyColumns { parts, sufficient_parts }
    }

    /// Returns the values of the key's parts in order, with `None` for a NULL. Returns `Ok(None)`
    /// if the row has no key.
    pub(super) fn part_values(
        &self,
        row: &Row<'_>,
    ) -> Result<Option<Vec<Option<Bytes>>>, RoutingError> {
        let mut parts = Vec::new();
        let mut has_key = false;
        for PartSource { source, is_sufficient } in &self.parts {
            let value = read_part(row, source)?;
            if *is_sufficient && value.is_some() {
                has_key = true;
            }
            parts.push(value.map(|value| Bytes::from(value.into_owned())));
        }
        Ok(has_key.then_some(parts))
    }
}

/// The columns that an ordering key is made from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyColumns {
    pub parts: Vec<KeyPart>,
    /// A row has an ordering key if at least one of these parts is not NULL. `None` means that
    /// every row has one.
    pub sufficient_parts: Option<Vec<KeyPart>>,
}

/// A column, or a member of the JSON object in a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPart {
    /// The column's index in the shape.
    pub column: usize,
    /// The names that lead to the JSON member. It is empty for the whole column.
    pub path: Vec<String>,
}

impl KeyColumns {
    /// Rebuilds the text of the column at `index` from a key's `values`, which has one entry for
    /// each of `self.parts`. A resend uses this to build a stand-in row when its query has selected
    /// only those parts.
    ///
    /// If the key uses JSON members of the column, the result is an object with only those members.
    /// Returns `None`, for NULL, if the key does not use the column.
    pub fn reconstruct_column(&self, index: usize, values: &[Option<String>]) -> Option<String> {
        let parts = self.parts.iter().zip(values).filter(|(part, _)| part.column == index);
        let mut object = serde_json::Value::Null;
        for (part, value) in parts {
            if part.path.is_empty() {
                return value.clone();
            }

            // Descend to the member, and create the objects on the way.
            let mut member = &mut object;
            for name in &part.path {
                if member.is_null() {
                    *member = serde_json::Map::new().into();
                }
                member = member.as_object_mut()?.entry(name).or_insert(serde_json::Value::Null);
            }
            *member = value.clone().into();
        }
        (!object.is_null()).then(|| object.to_string())
    }
}

/// Computes the same hash as [`KeyExtractor::key_hash`], from a table's name and the values of the
/// key's parts.
///
/// An empty `parts` gives a hash that no event has. Callers use it to refer to all keys of the
/// table at once.
pub fn ordering_hash(schema: &str, table: &str, parts: &[Option<Bytes>]) -> u64 {
    let state = FixedState::with_seed(SEED);
    let mut hasher = state.build_hasher();
    hasher.write_u64(self::hash_table_name(&state, schema, table));
    for part in parts {
        hash_part(&mut hasher, part.as_deref());
    }
    hasher.finish()
}

fn hash_table_name(state: &FixedState, schema: &str, table: &str) -> u64 {
    state.hash_one((schema, table))
}

/// Returns the value of one key part in `row`, or `None` if it is NULL or has no source.
fn read_part<'r>(
    row: &'r Row<'_>,
    source: &'r Option<ValueSource>,
) -> Result<Option<Cow<'r, [u8]>>, RoutingError> {
    source.as_ref().map_or(Ok(None), |source| row.text(source))
}

fn hash_part(hasher: &mut impl Hasher, value: Option<&[u8]>) {
    let Some(value) = value else {
        hasher.write_u8(0);
        return;
    };
    // The length keeps `("a", "bc")` and `("ab", "c")` apart.
    hasher.write_u8(1);
    hasher.write_usize(value.len());
    hasher.write(value);
}
