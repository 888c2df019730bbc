//! Plain JSON to Avro's binary encoding, and back for display.
//!
//! `apache-avro` is only the tests' reference. Its parser refuses schemas that registries hold, and its JSON conversion drops
//! unknown members, takes a decimal string for raw bytes and writes maps in hash order.

mod binary;
mod decimal;
mod temporal;
mod scalar;
mod compile;
mod members;
mod encode;
mod decode;
mod resolution;
#[cfg(test)]
mod tests;

use std::ops::Index;

use serde_json::value::RawValue;

use self::scalar::Scalar;
use super::{OptionalMembers, SchemaTexts, Violation};

#[derive(Debug)]
pub struct AvroSchema {
    types: Vec<AvroType>,
    /// Of each type.
    names: Vec<TypeNames>,
    root: TypeIndex,
}

/// What only schema resolution needs of a type.
#[derive(Debug)]
struct TypeNames {
    /// Its name, which may be empty, and its aliases, without namespaces.
    own: Vec<String>,
    field_aliases: Vec<Vec<String>>,
    has_default_symbol: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TypeIndex(usize);

#[derive(Debug, PartialEq, Eq)]
enum AvroType {
    Scalar(Scalar),
    Array(TypeIndex),
    Map(TypeIndex),
    Record(Vec<RecordField>),
    /// Each branch has its name in Avro's JSON encoding.
    Union(Vec<(String, TypeIndex)>),
}

#[derive(Debug, PartialEq, Eq)]
struct RecordField {
    name: String,
    kind: TypeIndex,
    /// JSON, in the notation of schemas.
    default: Option<String>,
}

impl AvroSchema {
    pub fn compile(texts: &SchemaTexts) -> Result<Self, String> {
        compile::compile(texts)
    }

    /// Whether a consumer with this schema can read everything that is written with the other.
    pub fn can_read(&self, writer: &Self) -> bool {
        resolution::can_read(self, writer)
    }

    /// Returns `prefix` followed by the encoding of `json`.
    pub fn encode_json(
        &self,
        prefix: &[u8],
        json: &[u8],
        optional: OptionalMembers,
    ) -> Result<Vec<u8>, Violation> {
        let json = str::from_utf8(json).map_err(|_| Violation::not_json())?;
        let mut json = json.trim_matches([' ', '\t', '\r', '\n']);
        // The encoder checks an object's syntax when it splits the members.
        if !json.starts_with('{') {
            json =
                serde_json::from_str::<&RawValue>(json).map_err(|_| Violation::not_json())?.get();
        }
        let mut out = buffer(prefix, json.len());
        encode::Encoder::new(self, optional).write(self.root, json, &mut out)?;
        Ok(out)
    }

    /// The same for a column's text, which is the value itself if the schema is one scalar, and JSON otherwise.
    pub fn encode_text(&self, prefix: &[u8], text: &[u8]) -> Result<Vec<u8>, Violation> {
        let branch = match &self[self.root] {
            AvroType::Union(branches) => self.optional_branch(branches),
            _ => None,
        };
        let AvroType::Scalar(scalar) = &self[branch.map_or(self.root, |(_, kind)| kind)] else {
            return self.encode_json(prefix, text, OptionalMembers::default());
        };
        let mut out = buffer(prefix, text.len());
        branch.into_iter().for_each(|(index, _)| binary::write_count(index, &mut out));
        scalar
            .write_text(text, &mut out)
            .ok_or_else(|| scalar.violation(&String::from_utf8_lossy(text)))?;
        Ok(out)
    }

    /// The data as JSON. `None` if it was not written with this schema.
    pub fn decode(&self, data: &[u8]) -> Option<String> {
        decode::decode(self, data)
    }

    /// The only branch other than `null`, and its position.
    fn optional_branch(&self, branches: &[(String, TypeIndex)]) -> Option<(usize, TypeIndex)> {
        let kinds = branches.iter().map(|(_, kind)| *kind).enumerate();
        let mut others =
            kinds.filter(|(_, kind)| !matches!(self[*kind], AvroType::Scalar(Scalar::Null)));
        others.next().filter(|_| others.next().is_none())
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

    #[expect(clippy::indexing_slicing, reason = "the compiler hands out only indexes of this list")]
    fn index(&self, index: TypeIndex) -> &AvroType {
        &self.types[index.0]
    }
}

fn buffer(prefix: &[u8], size: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(prefix.len() + size + 8);
    out.extend_from_slice(prefix);
    out
}
