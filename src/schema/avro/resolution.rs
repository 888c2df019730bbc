//! Avro's schema resolution: whether a consumer with one schema can read all data that was written with another.

use std::collections::HashSet;

use super::scalar::Scalar;
use super::temporal::{MILLIS, Temporal};
use super::{AvroSchema, AvroType, TypeIndex, TypeNames};

pub(super) fn can_read(reader: &AvroSchema, writer: &AvroSchema) -> bool {
    let (assumed, refuted) = Default::default();
    Resolution { reader, writer, assumed, refuted }.can_read(reader.root, writer.root)
}

/// The sets have pairs of a reader's and a writer's type.
struct Resolution<'a> {
    reader: &'a AvroSchema,
    writer: &'a AvroSchema,
    /// This ends the recursion.
    assumed: HashSet<(usize, usize)>,
    refuted: HashSet<(usize, usize)>,
}

impl Resolution<'_> {
    fn can_read(&mut self, reads: TypeIndex, wrote: TypeIndex) -> bool {
        let pair = (reads.0, wrote.0);
        if self.assumed.insert(pair) && !self.resolves(reads, wrote) {
            self.refuted.insert(pair);
        }
        !self.refuted.contains(&pair)
    }

    fn resolves(&mut self, reads: TypeIndex, wrote: TypeIndex) -> bool {
        let reader = self.reader;
        let writer = self.writer;
        let Some((names, written)) = reader.names.get(reads.0).zip(writer.names.get(wrote.0))
        else {
            return false;
        };
        match (&reader[reads], &writer[wrote]) {
            (_, AvroType::Union(branches)) => branches.iter().all(|it| self.can_read(reads, it.1)),
            (AvroType::Union(branches), _) => branches.iter().any(|it| self.can_read(it.1, wrote)),
            _ if !written.own.first().is_some_and(|it| names.own.contains(it)) => false,
            (AvroType::Array(a), AvroType::Array(b)) | (AvroType::Map(a), AvroType::Map(b)) => {
                self.can_read(*a, *b)
            }
            (AvroType::Record(fields), AvroType::Record(written)) => {
                fields.iter().zip(&names.field_aliases).all(|(field, aliases)| {
                    let by_name = written.iter().find(|it| it.name == field.name);
                    match by_name.or_else(|| written.iter().find(|it| aliases.contains(&it.name))) {
                        Some(found) => self.can_read(field.kind, found.kind),
                        None => field.default.is_some(),
                    }
                })
            }
            (AvroType::Scalar(reads), AvroType::Scalar(wrote)) => is_promotion(reads, wrote, names),
            _ => false,
        }
    }
}

/// Two different logical types never match, because their values mean different things.
fn is_promotion(reads: &Scalar, wrote: &Scalar, names: &TypeNames) -> bool {
    use Scalar::{Bytes, Double, Enum, Float, Int, Long, String};
    match (reads, wrote) {
        _ if reads == wrote => true,
        (Enum(known), Enum(symbols)) => {
            names.has_default_symbol || symbols.iter().all(|it| known.contains(it))
        }
        _ => match (underlying(reads), underlying(wrote)) {
            (Some(plain), None) => is_promotion(&plain, wrote, names),
            (None, Some(plain)) => is_promotion(reads, &plain, names),
            _ => matches!(
                (reads, wrote),
                (Long, Int)
                    | (Float, Int | Long)
                    | (Double, Int | Long | Float)
                    | (String, Bytes { size: None })
                    | (Bytes { size: None }, String)
            ),
        },
    }
}

/// `None` unless it is a logical type that a plain one can stand for.
fn underlying(scalar: &Scalar) -> Option<Scalar> {
    match scalar {
        Scalar::Uuid => Some(Scalar::String),
        Scalar::Temporal(Temporal::Date, _) | Scalar::Temporal(Temporal::Time, MILLIS) => {
            Some(Scalar::Int)
        }
        Scalar::Temporal(..) => Some(Scalar::Long),
        _ => None,
    }
}
