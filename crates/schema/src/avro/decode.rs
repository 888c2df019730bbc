//! Decodes Avro data to plain JSON, which commands such as `tail` and `trace` display.
//!
//! The data may come from any producer, so its nesting and the size of the output are limited.
//! Every function returns `None` for data that is invalid or exceeds a limit.

use super::binary::{read_count, read_long};
use super::encode::MAX_OUTPUT_BYTES;
use super::scalar::Scalar;
use super::{AvroSchema, AvroType, TypeIndex};
use crate::MAX_DEPTH;

/// Decodes one value of the schema's root type, which must use up all of `data`.
pub(super) fn decode(schema: &AvroSchema, data: &[u8]) -> Option<String> {
    let mut decoder = Decoder { schema, data, json: String::new() };
    decoder.read(schema.root, /* depth */ 0)?;
    decoder.data.is_empty().then_some(decoder.json)
}

struct Decoder<'a> {
    schema: &'a AvroSchema,
    /// The input that has not been read yet.
    data: &'a [u8],
    /// The output so far.
    json: String,
}

impl Decoder<'_> {
    /// Reads one value, and appends it to the output. `depth` counts the arrays, maps and records
    /// around it.
    fn read(&mut self, value_type: TypeIndex, depth: usize) -> Option<()> {
        if depth > MAX_DEPTH || self.json.len() > MAX_OUTPUT_BYTES {
            return None;
        }
        match &self.schema[value_type] {
            AvroType::Scalar(scalar) => self.json += &scalar.read(&mut self.data)?,
            AvroType::Union(branches) => {
                let position = read_count(&mut self.data)?;
                let (_name, branch) = branches.get(position)?;
                self.read(*branch, depth)?;
            }
            AvroType::Array(items) => {
                self.read_blocks(['[', ']'], |decoder| decoder.read(*items, depth + 1))?;
            }
            AvroType::Map(values) => self.read_blocks(['{', '}'], |decoder| {
                let key = Scalar::String.read(&mut decoder.data)?;
                decoder.json.extend([key.as_str(), ":"]);
                decoder.read(*values, depth + 1)
            })?,
            AvroType::Record(fields) => {
                self.json.push('{');
                for (index, field) in fields.iter().enumerate() {
                    let name = serde_json::to_string(&field.name).ok()?;
                    if index > 0 {
                        self.json.push(',');
                    }
                    self.json.extend([name.as_str(), ":"]);
                    self.read(field.type_index, depth + 1)?;
                }
                self.json.push('}');
            }
        }
        Some(())
    }

    /// Reads an array or a map, and writes its items between the brackets `open` and `close`. Avro
    /// encodes both as blocks that begin with their item count, and ends them with a count of
    /// zero.
    fn read_blocks(
        &mut self,
        [open, close]: [char; 2],
        read_item: impl Fn(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.json.push(open);
        while let count = read_long(&mut self.data)?
            && count != 0
        {
            // A negative count is followed by the block's size in bytes, which is not needed here.
            if count < 0 {
                read_long(&mut self.data)?;
            }
            for _ in 0..count.unsigned_abs() {
                let is_first_item = self.json.ends_with(open);
                if !is_first_item {
                    self.json.push(',');
                }
                read_item(self)?;
            }
        }
        self.json.push(close);
        Some(())
    }
}
