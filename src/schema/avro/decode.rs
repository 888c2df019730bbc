//! Avro data as plain JSON, for display. The data may come from any producer.

use super::binary::{read_count, read_long};
use super::encode::MAX_OUTPUT;
use super::scalar::Scalar;
use super::{AvroSchema, AvroType, TypeIndex};
use crate::schema::MAX_DEPTH;

pub(super) fn decode(schema: &AvroSchema, data: &[u8]) -> Option<String> {
    let mut decoder = Decoder { schema, data, json: String::new() };
    decoder.read(schema.root, 0)?;
    decoder.data.is_empty().then_some(decoder.json)
}

struct Decoder<'a> {
    schema: &'a AvroSchema,
    data: &'a [u8],
    json: String,
}

impl Decoder<'_> {
    fn read(&mut self, kind: TypeIndex, depth: usize) -> Option<()> {
        match &self.schema[kind] {
            _ if depth > MAX_DEPTH || self.json.len() > MAX_OUTPUT => return None,
            AvroType::Scalar(scalar) => self.json += &scalar.read(&mut self.data)?,
            AvroType::Union(branches) => {
                let (_, branch) = branches.get(read_count(&mut self.data)?)?;
                self.read(*branch, depth)?;
            }
            AvroType::Array(items) => {
                self.read_blocks(['[', ']'], |it| it.read(*items, depth + 1))?;
            }
            AvroType::Map(values) => self.read_blocks(['{', '}'], |it| {
                it.json.extend([&Scalar::String.read(&mut it.data)?, ":"]);
                it.read(*values, depth + 1)
            })?,
            AvroType::Record(fields) => {
                self.json.push('{');
                for (index, field) in fields.iter().enumerate() {
                    let name = serde_json::to_string(&field.name).ok()?;
                    self.json.extend([if index == 0 { "" } else { "," }, &name, ":"]);
                    self.read(field.kind, depth + 1)?;
                }
                self.json.push('}');
            }
        }
        Some(())
    }

    fn read_blocks(
        &mut self,
        [open, close]: [char; 2],
        item: impl Fn(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.json.push(open);
        while let count = read_long(&mut self.data)?
            && count != 0
        {
            // A negative count is followed by the block's size.
            if count < 0 {
                read_long(&mut self.data)?;
            }
            for _ in 0..count.unsigned_abs() {
                self.json.extend((!self.json.ends_with(open)).then_some(','));
                item(self)?;
            }
        }
        self.json.push(close);
        Some(())
    }
}
