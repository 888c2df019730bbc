//! Encodes plain JSON in Avro's binary format for routes with the setting `avro`, and decodes it
//! for display.
//!
//! The crate `apache-avro` serves only as the reference in tests. Its parser rejects schemas that
//! registries accept, and its JSON conversion drops unknown members, takes a decimal string for raw
//! bytes and writes maps in hash order.
//!
//! The encoding methods take a `prefix`, the bytes that carry the schema's ID in a Kafka record.

// The first four modules handle single values: integers and byte strings, decimals, dates and
// times, and the types that are built on them.
mod binary;
mod decimal;
mod temporal;
mod scalar;
mod compile;
// Splits a JSON object or array into its top-level values, for the encoder.
mod members;
mod defaults;
mod encode;
mod decode;
// Checks by Avro's rules of schema resolution whether one schema can read the data of another.
mod resolution;
#[cfg(test)]
mod tests;

use std::ops::Index;

use serde_json::value::RawValue;

use self::defaults::{Defaults, Repeats};
use self::encode::{Encoder, MAX_OUTPUT_BYTES};
use self::scalar::Scalar;
use super::{OptionalMembers, SchemaTexts, Violation};

/// The encoded size of one default above which a schema gets a warning.
const LARGE_DEFAULT_BYTES: usize = 1 << 20;

/// A compiled schema. Its types refer to each other by index, which allows recursive types.
#[derive(Debug)]
pub struct AvroSchema {
    types: Vec<AvroType>,
    /// The names of each type, in the same order as `types`.
    names: Vec<TypeNames>,
    root: TypeIndex,
    /// This is set if a default exceeds [`LARGE_DEFAULT_BYTES`].
    large_default_warning: Option<String>,
}

/// The properties of a type that do not affect its encoding, and that only [`AvroSchema::can_read`]
/// needs.
#[derive(Debug)]
struct TypeNames {
    /// The type's name, followed by its aliases, all without namespaces. An unnamed type has the
    /// empty name.
    name_and_aliases: Vec<String>,
    /// For a record, the aliases of each field, in the order of the fields.
    field_aliases: Vec<Vec<String>>,
    /// For an enum, whether it has a default, which a reader substitutes for unknown symbols.
    has_default_symbol: bool,
}

/// An index into [`AvroSchema::types`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TypeIndex(usize);

#[derive(Debug, PartialEq, Eq)]
enum AvroType {
    Scalar(Scalar),
    Array(TypeIndex),
    Map(TypeIndex),
    Record(Vec<RecordField>),
    /// The name and type of each branch. The name selects the branch in Avro's JSON encoding, as in
    /// `{"long": 1}`.
    Union(Vec<(String, TypeIndex)>),
}

#[derive(Debug, PartialEq, Eq)]
struct RecordField {
    name: String,
    type_index: TypeIndex,
    /// The field's default as JSON text, in the notation that Avro specifies for defaults.
    default: Option<String>,
}

impl AvroSchema {
    pub fn compile(texts: &SchemaTexts) -> Result<Self, String> {
        let schema = compile::compile(texts)?;
        let large_default_warning = schema.field_with_large_default().map(|RecordField { name, .. }| {
            format!(
                "the default of its field `{name}` expands to more than {} MiB in each event that lacks the field; make the field nullable, with the default `null`",
                LARGE_DEFAULT_BYTES >> 20
            )
        });
        Ok(Self { large_default_warning, ..schema })
    }

    /// Returns a warning if the schema needs unusually much memory.
    pub fn warning(&self) -> Option<&str> {
        self.large_default_warning.as_deref()
    }

    /// Returns whether a consumer with this schema can read all data that was written with
    /// `writer`.
    pub fn can_read(&self, writer: &Self) -> bool {
        resolution::can_read(self, writer)
    }

    /// Returns `prefix` followed by the Avro encoding of `json`. `optional` says whether nulls and
    /// empty arrays may be skipped where the schema has no field for them.
    pub fn encode_json(
        &self,
        prefix: &[u8],
        json: &[u8],
        optional: OptionalMembers,
    ) -> Result<Vec<u8>, Violation> {
        let json = str::from_utf8(json).map_err(|_| Violation::not_json())?;
        let mut json = json.trim_matches([' ', '\t', '\r', '\n']);
        // Check the syntax of anything but an object. The encoder checks an object when it parses
        // the members.
        if !json.starts_with('{') {
            json =
                serde_json::from_str::<&RawValue>(json).map_err(|_| Violation::not_json())?.get();
        }

        let encode = |repeats| -> Result<Vec<u8>, Violation> {
            let defaults = Defaults::new(MAX_OUTPUT_BYTES, repeats);
            let mut out = output_buffer(prefix, json.len());
            Encoder::new(self, &defaults, optional).write(self.root, json, &mut out)?;
            Ok(out)
        };
        // With large defaults, even a small event can exceed the limit. A trial run detects that
        // without taking the memory.
        if self.large_default_warning.is_some() {
            encode(Repeats::Counted)?;
        }
        encode(Repeats::Copied)
    }

    /// Returns `prefix` followed by the Avro encoding of a column's text. If the schema is one
    /// scalar type, which may be nullable, the text is the value itself. Otherwise it is read
    /// as JSON.
    pub fn encode_text(&self, prefix: &[u8], text: &[u8]) -> Result<Vec<u8>, Violation> {
        // A nullable type is a union of `null` and one other branch. Avro writes the position of
        // that branch before the value.
        let branch = match &self[self.root] {
            AvroType::Union(branches) => self.sole_non_null_branch(branches),
            _ => None,
        };
        let value_type = branch.map_or(self.root, |(_, branch_type)| branch_type);
        let AvroType::Scalar(scalar) = &self[value_type] else {
            return self.encode_json(prefix, text, OptionalMembers::default());
        };

        let mut out = output_buffer(prefix, text.len());
        if let Some((position, _)) = branch {
            binary::write_count(position, &mut out);
        }
        scalar
            .write_text(text, &mut out)
            .ok_or_else(|| scalar.violation(&String::from_utf8_lossy(text)))?;
        Ok(out)
    }

    /// Decodes Avro data to JSON. Returns `None` if the data is not valid for this schema.
    pub fn decode(&self, data: &[u8]) -> Option<String> {
        decode::decode(self, data)
    }

    /// Returns the first field whose default exceeds [`LARGE_DEFAULT_BYTES`].
    fn field_with_large_default(&self) -> Option<&RecordField> {
        let defaults = Defaults::new(LARGE_DEFAULT_BYTES, Repeats::Counted);
        let encoder = Encoder::new(self, &defaults, OptionalMembers::default());
        let mut fields = self.types.iter().flat_map(|avro_type| match avro_type {
            AvroType::Record(fields) => fields.as_slice(),
            _ => &[],
        });
        fields.find(|field| {
            let mut out = Vec::new();
            defaults.restart_count();
            encoder.write_default(field, &mut out).is_err() && defaults.exceeds_limit(&out)
        })
    }

    /// Returns the position and type of a union's branch, if it is the only one other than `null`.
    fn sole_non_null_branch(&self, branches: &[(String, TypeIndex)]) -> Option<(usize, TypeIndex)> {
        let types = branches.iter().map(|(_, branch_type)| *branch_type).enumerate();
        let mut non_null = types.filter(|(_, branch_type)| {
            !matches!(self[*branch_type], AvroType::Scalar(Scalar::Null))
        });
        let first = non_null.next()?;
        if non_null.next().is_none() { Some(first) } else { None }
    }
}

/// Two schemas are equal if they encode alike.
impl PartialEq for AvroSchema {
    fn eq(&self, other: &Self) -> bool {
        (&self.types, self.root) == (&other.types, other.root)
    }
}

impl Index<TypeIndex> for AvroSchema {
    type Output = AvroType;

    // The "compiler" here is the module `compile`.
    #[expect(clippy::indexing_slicing, reason = "the compiler hands out only indexes of this list")]
    fn index(&self, index: TypeIndex) -> &AvroType {
        &self.types[index.0]
    }
}

/// Returns a buffer that begins with `prefix`. Its 8 spare bytes are for a length and a union's
/// branch index.
fn output_buffer(prefix: &[u8], input_bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(prefix.len() + input_bytes + 8);
    out.extend_from_slice(prefix);
    out
}
