//! Converts a parsed schema to a list of types that refer to each other by index.

use std::collections::HashMap;

use apache_avro::Schema;
use apache_avro::schema::{DecimalSchema, InnerDecimalSchema, Name, UuidSchema};
use serde_json::Value;

use super::decimal::MAX_PRECISION;
use super::scalar::Scalar;
use super::temporal::{DAYS, MICROS, MILLIS, Temporal};
use super::{AvroSchema, AvroType, RecordField, TypeIndex};
use crate::schema::SchemaTexts;

pub(super) fn compile(texts: &SchemaTexts) -> Result<AvroSchema, String> {
    let mut documents =
        texts.parsed()?.into_iter().map(|(_, document)| hide_defaults(document).to_string());
    let root = documents.next().unwrap_or_default();
    let (root, others) =
        Schema::parse_str_with_list(&root, documents).map_err(|it| it.to_string())?;
    let mut compiler = Compiler::default();
    others.iter().chain([&root]).for_each(|it| compiler.define(it));
    let root = compiler.index(&root)?;
    let mut types = Vec::new();
    while let Some(next) = compiler.found.get(types.len()) {
        types.push(compiler.convert(next)?);
    }
    Ok(AvroSchema { types, root })
}

/// The attribute under which a field's default passes through the parser.
const DEFAULT: &str = "pgoutbox.default";

/// The parser rejects some valid defaults, such as those of decimals, and registries hold schemas with invalid ones.
/// A default is therefore checked only when an event needs it.
fn hide_defaults(mut schema: Value) -> Value {
    let is_enum = schema.get("symbols").is_some();
    match &mut schema {
        Value::Array(items) => items.iter_mut().for_each(|it| *it = hide_defaults(it.take())),
        Value::Object(members) if !is_enum => {
            let default = members.remove("default");
            members.values_mut().for_each(|it| *it = hide_defaults(it.take()));
            members.extend(default.map(|it| (DEFAULT.to_owned(), it)));
        }
        _ => {}
    }
    schema
}

#[derive(Default)]
struct Compiler<'a> {
    definitions: HashMap<&'a Name, &'a Schema>,
    indexes: HashMap<&'a Name, TypeIndex>,
    /// By index, in breadth-first order from the root.
    found: Vec<&'a Schema>,
}

impl<'a> Compiler<'a> {
    fn define(&mut self, schema: &'a Schema) {
        match schema {
            Schema::Ref { .. } => return,
            Schema::Array(it) => self.define(&it.items),
            Schema::Map(it) => self.define(&it.types),
            Schema::Union(it) => it.variants().iter().for_each(|it| self.define(it)),
            Schema::Record(it) => it.fields.iter().for_each(|it| self.define(&it.schema)),
            _ => {}
        }
        self.definitions.extend(schema.name().map(|name| (name, schema)));
    }

    fn index(&mut self, mut schema: &'a Schema) -> Result<TypeIndex, String> {
        let next = TypeIndex(self.found.len());
        if let Some(name) = schema.name() {
            if let Some(known) = self.indexes.get(name) {
                return Ok(*known);
            }
            schema = self
                .definitions
                .get(name)
                .ok_or_else(|| format!("type `{name}` is not defined"))?;
            self.indexes.insert(name, next);
        }
        self.found.push(schema);
        Ok(next)
    }

    fn convert(&mut self, schema: &'a Schema) -> Result<AvroType, String> {
        Ok(match schema {
            Schema::Array(it) => AvroType::Array(self.index(&it.items)?),
            Schema::Map(it) => AvroType::Map(self.index(&it.types)?),
            Schema::Union(it) => {
                let branches =
                    it.variants().iter().map(|it| Ok((branch_name(it), self.index(it)?)));
                AvroType::Union(branches.collect::<Result<_, String>>()?)
            }
            Schema::Record(it) => {
                let fields = it.fields.iter().map(|it| {
                    let default = it.custom_attributes.get(DEFAULT).map(Value::to_string);
                    Ok(RecordField {
                        name: it.name.clone(),
                        kind: self.index(&it.schema)?,
                        default,
                    })
                });
                AvroType::Record(fields.collect::<Result<_, String>>()?)
            }
            other => AvroType::Scalar(scalar(other)?),
        })
    }
}

fn scalar(schema: &Schema) -> Result<Scalar, String> {
    Ok(match schema {
        Schema::Null => Scalar::Null,
        Schema::Boolean => Scalar::Boolean,
        Schema::Int => Scalar::Int,
        Schema::Long => Scalar::Long,
        Schema::Float => Scalar::Float,
        Schema::Double => Scalar::Double,
        Schema::String => Scalar::String,
        Schema::Bytes => Scalar::Bytes { size: None },
        Schema::Fixed(it) | Schema::Duration(it) => Scalar::Bytes { size: Some(it.size) },
        Schema::Enum(it) => Scalar::Enum(it.symbols.clone()),
        Schema::Decimal(DecimalSchema { precision, scale, inner }) => {
            let size = if let InnerDecimalSchema::Fixed(it) = inner { Some(it.size) } else { None };
            if precision.get().max(size.unwrap_or(0)) > MAX_PRECISION {
                return Err(format!("a decimal has more than {MAX_PRECISION} digits"));
            }
            Scalar::Decimal { precision: precision.get(), scale: *scale, size }
        }
        Schema::Uuid(UuidSchema::String) => Scalar::Uuid,
        Schema::Uuid(UuidSchema::Bytes) => Scalar::BinaryUuid { size: None },
        Schema::Uuid(UuidSchema::Fixed(it)) => Scalar::BinaryUuid { size: Some(it.size) },
        Schema::Date => Scalar::Temporal(Temporal::Date, DAYS),
        Schema::TimeMillis => Scalar::Temporal(Temporal::Time, MILLIS),
        Schema::TimeMicros => Scalar::Temporal(Temporal::Time, MICROS),
        Schema::TimestampMillis => Scalar::Temporal(Temporal::Timestamp, MILLIS),
        Schema::TimestampMicros => Scalar::Temporal(Temporal::Timestamp, MICROS),
        Schema::TimestampNanos => Scalar::Temporal(Temporal::Timestamp, 1),
        Schema::LocalTimestampMillis => Scalar::Temporal(Temporal::LocalTimestamp, MILLIS),
        Schema::LocalTimestampMicros => Scalar::Temporal(Temporal::LocalTimestamp, MICROS),
        Schema::LocalTimestampNanos => Scalar::Temporal(Temporal::LocalTimestamp, 1),
        _ => {
            return Err("the logical type `big-decimal` is not supported: use `decimal`".to_owned());
        }
    })
}

/// The full name of a named type, and otherwise the name of the underlying type.
fn branch_name(schema: &Schema) -> String {
    let underlying = match schema {
        Schema::Null => "null",
        Schema::Boolean => "boolean",
        Schema::Int | Schema::Date | Schema::TimeMillis => "int",
        Schema::Float => "float",
        Schema::Double => "double",
        Schema::String | Schema::Uuid(UuidSchema::String) => "string",
        Schema::Bytes | Schema::Decimal(_) | Schema::Uuid(_) => "bytes",
        Schema::Array(_) => "array",
        Schema::Map(_) => "map",
        _ => "long",
    };
    schema.name().map_or_else(|| underlying.to_owned(), |name| name.fullname(None))
}
