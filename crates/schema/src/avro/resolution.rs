//! Checks by Avro's rules of schema resolution whether a consumer with the *reader* schema can read
//! all data that was written with the *writer* schema.

use std::collections::HashSet;

use super::scalar::Scalar;
use super::temporal::{MILLIS, Temporal};
use super::{AvroSchema, AvroType, TypeIndex, TypeNames};

pub(super) fn can_read(reader: &AvroSchema, writer: &AvroSchema) -> bool {
    let mut resolution =
        Resolution { reader, writer, visited: HashSet::new(), incompatible: HashSet::new() };
    // A pair may have passed only because it relied on an unfinished check that failed later. A
    // failure is always final, so the comparison is repeated until it finds no further one.
    loop {
        let known_failures = resolution.incompatible.len();
        if !resolution.can_read(reader.root, writer.root) {
            return false;
        }
        if resolution.incompatible.len() == known_failures {
            return true;
        }
        resolution.visited.clone_from(&resolution.incompatible);
    }
}

/// The state of one comparison. Both sets hold pairs of a reader's and a writer's type index.
struct Resolution<'a> {
    reader: &'a AvroSchema,
    writer: &'a AvroSchema,
    /// The pairs whose check has begun. A pair counts as compatible during its own check, so that
    /// the check of a recursive type terminates.
    visited: HashSet<(usize, usize)>,
    incompatible: HashSet<(usize, usize)>,
}

impl Resolution<'_> {
    /// Returns whether the types are compatible, and checks each pair only once per round.
    fn can_read(&mut self, reader_type: TypeIndex, writer_type: TypeIndex) -> bool {
        let pair = (reader_type.0, writer_type.0);
        let is_first_visit = self.visited.insert(pair);
        if is_first_visit && !self.check_pair(reader_type, writer_type) {
            self.incompatible.insert(pair);
        }
        !self.incompatible.contains(&pair)
    }

    /// Applies the resolution rules to one pair of types, and returns whether they are compatible.
    fn check_pair(&mut self, reader_type: TypeIndex, writer_type: TypeIndex) -> bool {
        let reader = self.reader;
        let writer = self.writer;
        let Some(reader_names) = reader.names.get(reader_type.0) else { return false };
        let Some(writer_names) = writer.names.get(writer_type.0) else { return false };
        // The writer's name must be the reader's name or one of its aliases. Unnamed types all have
        // the empty name.
        let names_match = writer_names
            .name_and_aliases
            .first()
            .is_some_and(|name| reader_names.name_and_aliases.contains(name));

        match (&reader[reader_type], &writer[writer_type]) {
            (_, AvroType::Union(branches)) => {
                branches.iter().all(|(_, branch)| self.can_read(reader_type, *branch))
            }
            (AvroType::Union(branches), _) => {
                branches.iter().any(|(_, branch)| self.can_read(*branch, writer_type))
            }
            _ if !names_match => false,
            (AvroType::Array(reader_item), AvroType::Array(writer_item))
            | (AvroType::Map(reader_item), AvroType::Map(writer_item)) => {
                self.can_read(*reader_item, *writer_item)
            }
            // Each of the reader's fields needs a compatible field of the writer, or a default if
            // the writer lacks that field.
            (AvroType::Record(reader_fields), AvroType::Record(writer_fields)) => {
                reader_fields.iter().zip(&reader_names.field_aliases).all(|(field, aliases)| {
                    let by_name = writer_fields.iter().find(|written| written.name == field.name);
                    let by_alias =
                        || writer_fields.iter().find(|written| aliases.contains(&written.name));
                    match by_name.or_else(by_alias) {
                        Some(found) => self.can_read(field.type_index, found.type_index),
                        None => field.default.is_some(),
                    }
                })
            }
            (AvroType::Scalar(reader_type), AvroType::Scalar(writer_type)) => {
                can_read_scalar(reader_type, writer_type, reader_names)
            }
            _ => false,
        }
    }
}

/// Returns whether the writer's scalar type equals the reader's, or can be promoted to it.
///
/// A logical type is compared with a plain one by its underlying type. Two different logical types
/// never match, because their values mean different things.
fn can_read_scalar(reader_type: &Scalar, writer_type: &Scalar, reader_names: &TypeNames) -> bool {
    use Scalar::{Bytes, Double, Enum, Float, Int, Long, String};
    match (reader_type, writer_type) {
        _ if reader_type == writer_type => true,
        (Enum(reader_symbols), Enum(writer_symbols)) => {
            reader_names.has_default_symbol
                || writer_symbols.iter().all(|it| reader_symbols.contains(it))
        }
        _ => match (underlying(reader_type), underlying(writer_type)) {
            (Some(plain), None) => can_read_scalar(&plain, writer_type, reader_names),
            (None, Some(plain)) => can_read_scalar(reader_type, &plain, reader_names),
            // These are the promotions that Avro allows. `Bytes` without a size is the type
            // `bytes`, as opposed to a `fixed`.
            _ => matches!(
                (reader_type, writer_type),
                (Long, Int)
                    | (Float, Int | Long)
                    | (Double, Int | Long | Float)
                    | (String, Bytes { size: None })
                    | (Bytes { size: None }, String)
            ),
        },
    }
}

/// Returns the primitive type that encodes a textual UUID, a date or a time, and `None` for any
/// other type.
fn underlying(scalar: &Scalar) -> Option<Scalar> {
    match scalar {
        Scalar::Uuid => Some(Scalar::String),
        // The second field is the unit. Avro stores `date` and `time-millis` as an `int`, and the
        // other times as a `long`.
        Scalar::Temporal(Temporal::Date, _) | Scalar::Temporal(Temporal::Time, MILLIS) => {
            Some(Scalar::Int)
        }
        Scalar::Temporal(..) => Some(Scalar::Long),
        _ => None,
    }
}
