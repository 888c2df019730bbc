//! `table.expand.json.payload`: a JSON text as a Kafka Connect struct, with an inferred schema.

use indexmap::IndexMap;
use serde_json::value::RawValue;

use super::java::{exact_double, write_string};
use crate::config::Expansion;

/// Bounds the stack, and the parsing time, which is depth × size.
const MAX_DEPTH: usize = 100;
/// Each struct repeats its parent's name, so a longer one could make a schema quadratic in size.
const MAX_NAME: usize = 1024;

/// The inferred type of a JSON value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Inferred {
    Null,
    /// With its Kafka Connect name.
    Primitive(&'static str),
    /// The items of an empty array are `Null`.
    Array(Box<Self>),
    Struct(IndexMap<String, Self>),
}

/// Appends `text` without whitespace. `None`, with nothing appended, if Debezium sends it as a string: it is not
/// an object, or it has an array of mixed types.
pub(super) fn write(text: &str, expansion: Expansion, into: &mut String) -> Option<Inferred> {
    let start = into.len();
    let inferred = text.starts_with('{').then(|| value(text, expansion, 0, into)).flatten();
    if inferred.is_none() {
        into.truncate(start);
    }
    inferred
}

fn value(json: &str, expansion: Expansion, depth: usize, into: &mut String) -> Option<Inferred> {
    Some(match json.bytes().next().filter(|_| depth < MAX_DEPTH)? {
        b'{' => object(json, expansion, depth, into)?,
        b'[' => array(json, expansion, depth, into)?,
        b'"' => {
            write_string(&serde_json::from_str::<String>(json).ok()?, into);
            Inferred::Primitive("string")
        }
        b'n' => {
            into.push_str(json);
            Inferred::Null
        }
        b't' | b'f' => {
            into.push_str(json);
            Inferred::Primitive("boolean")
        }
        _ => Inferred::Primitive(number(json, into)),
    })
}

fn object(json: &str, expansion: Expansion, depth: usize, into: &mut String) -> Option<Inferred> {
    let members: IndexMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    let mut fields = IndexMap::new();
    into.push('{');
    for (name, member) in members {
        let start = into.len();
        into.push_str(if fields.is_empty() { "" } else { "," });
        write_string(&name, into);
        into.push(':');
        match value(member.get(), expansion, depth + 1, into)? {
            Inferred::Null if !expansion.keeps_nulls => into.truncate(start),
            Inferred::Array(_) if !expansion.keeps_empty_arrays && into.ends_with(":[]") => {
                into.truncate(start);
            }
            inferred => drop(fields.insert(name, inferred)),
        }
    }
    into.push('}');
    Some(Inferred::Struct(fields))
}

fn array(json: &str, expansion: Expansion, depth: usize, into: &mut String) -> Option<Inferred> {
    let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    let mut common = Inferred::Null;
    into.push('[');
    for (index, item) in items.into_iter().enumerate() {
        into.push_str(if index == 0 { "" } else { "," });
        common.merge(value(item.get(), expansion, depth + 1, into)?)?;
    }
    into.push(']');
    Some(Inferred::Array(Box::new(common)))
}

/// Appends a number, and returns its type. Unlike Debezium, this keeps digits that a `double` cannot hold.
fn number(json: &str, into: &mut String) -> &'static str {
    let Ok(integer) = json.parse::<i64>() else {
        into.push_str(exact_double(json).as_deref().unwrap_or(json));
        return "double";
    };
    into.push_str(&integer.to_string());
    if i32::try_from(integer).is_ok() { "int32" } else { "int64" }
}

impl Inferred {
    /// Extends this type to cover `other`. `None` if they conflict.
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

    /// Appends the members of its schema, without the braces. A struct is named by its `path`.
    pub(super) fn write_schema(&self, path: &str, into: &mut String) {
        match self {
            Self::Null => into.push_str(r#""type":"bytes","optional":true"#),
            Self::Primitive(name) => into.extend([r#""type":""#, name, r#"","optional":true"#]),
            Self::Array(items) => {
                let empty = Self::Primitive("string");
                into.push_str(r#""type":"array","items":{"#);
                if **items == Self::Null { &empty } else { items }.write_schema(path, into);
                into.push_str(r#"},"optional":true"#);
            }
            Self::Struct(fields) => {
                into.push_str(r#""type":"struct","fields":["#);
                for (index, (name, field)) in fields.iter().enumerate() {
                    into.push_str(if index == 0 { "{" } else { ",{" });
                    let mut path = format!("{path}.{name}");
                    path.truncate(path.floor_char_boundary(MAX_NAME));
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
        let text = r#"{"e": [ ], "nested": [[]], "nulls": [null], "text": ":[]"}"#;
        let kept = r#"{"nested":[[]],"nulls":[null],"text":":[]"}"#;
        assert_eq!(expanded(text, Expansion::default()).as_deref(), Some(kept));
    }
}
