//! Implements Debezium's `table.expand.json.payload`, which sends a JSON payload as a Kafka Connect
//! struct and not a string.
//!
//! The payload is rewritten as JsonConverter would write it, and its schema is inferred along the
//! way. An `Expansion` has the route's options: whether to keep the members that are null or empty
//! arrays.

use indexmap::IndexMap;
use pgoutbox_config::Expansion;
use serde_json::value::RawValue;

use super::java::{reformat_double_losslessly, write_string};

/// Limits the nesting of a payload. That bounds the stack, and also the time, because each level
/// parses its content again.
const MAX_DEPTH: usize = 100;
/// Limits the name of a struct's schema. Each name includes its parent's, so a schema could
/// otherwise grow quadratically.
const MAX_SCHEMA_NAME_BYTES: usize = 1024;

/// The inferred type of a JSON value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InferredType {
    Null,
    /// A primitive type, given by its name in Kafka Connect, such as `int32`.
    Primitive(&'static str),
    /// An array with items of this type, which is `Null` for an empty array.
    Array(Box<Self>),
    /// An object, with the name and type of each member.
    Struct(IndexMap<String, Self>),
}

/// Appends the JSON object `text` without whitespace, and returns its type.
///
/// Returns `None` and appends nothing if the payload must be sent as a string. As in Debezium, that
/// is the case if it is not an object or has an array of mixed types. It is also the case if it is
/// nested too deeply.
pub(super) fn write(text: &str, expansion: Expansion, into: &mut String) -> Option<InferredType> {
    if !text.starts_with('{') {
        return None;
    }
    let start = into.len();
    let depth = 0;
    let inferred = write_value(text, expansion, depth, into);
    if inferred.is_none() {
        into.truncate(start);
    }
    inferred
}

/// Appends any JSON value, and returns its type. If it cannot be expanded, returns `None`, and may
/// leave partial output.
fn write_value(
    json: &str,
    expansion: Expansion,
    depth: usize,
    into: &mut String,
) -> Option<InferredType> {
    if depth >= MAX_DEPTH {
        return None;
    }
    Some(match json.bytes().next()? {
        b'{' => write_object(json, expansion, depth, into)?,
        b'[' => write_array(json, expansion, depth, into)?,
        b'"' => {
            write_string(&serde_json::from_str::<String>(json).ok()?, into);
            InferredType::Primitive("string")
        }
        b'n' => {
            into.push_str(json);
            InferredType::Null
        }
        b't' | b'f' => {
            into.push_str(json);
            InferredType::Primitive("boolean")
        }
        _ => InferredType::Primitive(write_number(json, into)),
    })
}

/// Appends a JSON object, and returns its type. A member that `expansion` excludes is first
/// written, and then removed.
fn write_object(
    json: &str,
    expansion: Expansion,
    depth: usize,
    into: &mut String,
) -> Option<InferredType> {
    let members: IndexMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    let mut fields = IndexMap::new();
    into.push('{');
    for (name, member) in members {
        let member_start = into.len();
        into.push_str(if fields.is_empty() { "" } else { "," });
        write_string(&name, into);
        into.push(':');
        match write_value(member.get(), expansion, depth + 1, into)? {
            InferredType::Null if !expansion.keeps_nulls => into.truncate(member_start),
            // The output ends in `:[]` exactly if the member that was just written is an empty
            // array.
            InferredType::Array(_) if !expansion.keeps_empty_arrays && into.ends_with(":[]") => {
                into.truncate(member_start);
            }
            inferred => {
                fields.insert(name, inferred);
            }
        }
    }
    into.push('}');
    Some(InferredType::Struct(fields))
}

/// Appends a JSON array, and returns its type. Returns `None` if the items have no common type.
fn write_array(
    json: &str,
    expansion: Expansion,
    depth: usize,
    into: &mut String,
) -> Option<InferredType> {
    let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    let mut common_type = InferredType::Null;
    into.push('[');
    for (index, item) in items.into_iter().enumerate() {
        into.push_str(if index == 0 { "" } else { "," });
        let item_type = write_value(item.get(), expansion, depth + 1, into)?;
        common_type.merge(item_type)?;
    }
    into.push(']');
    Some(InferredType::Array(Box::new(common_type)))
}

/// Appends a number, and returns its type. Unlike Debezium, this keeps digits that a `double`
/// cannot hold.
fn write_number(json: &str, into: &mut String) -> &'static str {
    let Ok(integer) = json.parse::<i64>() else {
        into.push_str(reformat_double_losslessly(json).as_deref().unwrap_or(json));
        return "double";
    };
    into.push_str(&integer.to_string());
    if i32::try_from(integer).is_ok() { "int32" } else { "int64" }
}

impl InferredType {
    /// Extends this type to cover `other` too. Returns `None` if the two conflict.
    fn merge(&mut self, other: Self) -> Option<()> {
        match (&mut *self, other) {
            (_, Self::Null) => {}
            (Self::Null, other) => *self = other,
            (Self::Primitive(name), Self::Primitive(other)) if *name == other => {}
            (Self::Array(items), Self::Array(other)) => items.merge(*other)?,
            (Self::Struct(fields), Self::Struct(others)) => {
                for (name, other) in others {
                    fields.entry(name).or_insert(Self::Null).merge(other)?;
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Appends the type's schema, without the enclosing braces. `path` is the dotted path to the
    /// value, such as `payload.address`, and becomes the name of a struct's schema.
    pub(super) fn write_schema(&self, path: &str, into: &mut String) {
        match self {
            // A null reveals no type, but the schema needs one, so it is declared as optional
            // bytes.
            Self::Null => into.push_str(r#""type":"bytes","optional":true"#),
            Self::Primitive(name) => into.extend([r#""type":""#, name, r#"","optional":true"#]),
            Self::Array(items) => {
                // If the items reveal no type, they are declared as strings.
                let fallback_type = Self::Primitive("string");
                let item_type: &Self = if **items == Self::Null { &fallback_type } else { items };
                into.push_str(r#""type":"array","items":{"#);
                item_type.write_schema(path, into);
                into.push_str(r#"},"optional":true"#);
            }
            Self::Struct(fields) => {
                into.push_str(r#""type":"struct","fields":["#);
                for (index, (name, field)) in fields.iter().enumerate() {
                    into.push_str(if index == 0 { "{" } else { ",{" });
                    let mut path = format!("{path}.{name}");
                    path.truncate(path.floor_char_boundary(MAX_SCHEMA_NAME_BYTES));
                    field.write_schema(&path, into);
                    into.push_str(r#","field":"#);
                    write_string(name, into);
                    into.push('}');
                }
                into.push_str(r#"],"optional":true,"name":"#);
                write_string(path, into);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the expanded JSON, or `None` if `text` cannot be expanded. Asserts that the output
    /// is empty in exactly that case.
    fn expanded(text: &str, expansion: Expansion) -> Option<String> {
        let mut json = String::new();
        let inferred = write(text, expansion, &mut json);
        assert_eq!(inferred.is_none(), json.is_empty());
        inferred.map(|_| json)
    }

    #[test]
    fn a_deep_payload_is_left_as_a_string() {
        let deep = format!("{}1{}", "{\"a\":".repeat(10_000), "}".repeat(10_000));
        assert_eq!(expanded(&deep, Expansion::default()), None);
    }

    #[test]
    fn only_an_empty_array_is_dropped() {
        // The default options drop a member that is an empty array. Only `e` is one; the others
        // merely resemble it.
        let text = r#"{"e": [ ], "nested": [[]], "nulls": [null], "text": ":[]"}"#;
        let kept = r#"{"nested":[[]],"nulls":[null],"text":":[]"}"#;
        assert_eq!(expanded(text, Expansion::default()).as_deref(), Some(kept));
    }
}
