//! Parses schemas into a list of types that refer to each other by index.
//!
//! It accepts what registries hold, which is more than the specification allows: any name, comments, invalid defaults, and named
//! types in any order. An invalid logical type is ignored, as the specification requires.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::decimal::MAX_PRECISION;
use super::scalar::Scalar;
use super::temporal::{DAYS, MICROS, MILLIS, Temporal};
use super::{AvroSchema, AvroType, RecordField, TypeIndex, TypeNames};
use crate::schema::SchemaTexts;

const PRIMITIVES: [&str; 8] =
    ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

pub(super) fn compile(texts: &SchemaTexts) -> Result<AvroSchema, String> {
    let documents = texts.parsed(without_comments)?;
    let mut compiler = Compiler::default();
    // The root comes last, so that its definitions prevail.
    for (_, document) in documents.iter().skip(1).chain(documents.first()) {
        compiler.define(document, "");
    }
    let root = compiler.resolve(documents.first().map_or(&Value::Null, |it| &it.1), "")?;
    let root = compiler.index(root);
    let mut types = Vec::new();
    let mut names = Vec::new();
    while let Some(next) = compiler.found.get(types.len()).cloned() {
        types.push(compiler.convert(&next)?);
        names.push(next.names());
    }
    Ok(AvroSchema { types, names, root })
}

/// A type that is not a reference.
#[derive(Clone)]
struct Definition<'a> {
    /// Such as `long`, `record` or `union`.
    kind: &'a str,
    json: &'a Value,
    /// The JSON with its `logicalType`.
    logical: &'a Value,
    /// Empty unless it is a named type.
    name: String,
    namespace: String,
}

#[derive(Default)]
struct Compiler<'a> {
    /// By full name or alias.
    definitions: HashMap<String, Definition<'a>>,
    indexes: HashMap<String, TypeIndex>,
    /// By index, in breadth-first order from the root.
    found: Vec<Definition<'a>>,
}

impl<'a> Definition<'a> {
    fn new(kind: &'a str, json: &'a Value, enclosing: &str) -> Self {
        let name = text(json, "name").filter(|_| is_named(kind));
        let name = name.map(|it| full_name(it, text(json, "namespace").unwrap_or(enclosing)));
        let namespace =
            name.as_ref().map_or(enclosing, |it| it.rsplit_once('.').map_or("", |it| it.0));
        Self {
            kind,
            json,
            logical: json,
            namespace: namespace.to_owned(),
            name: name.unwrap_or_default(),
        }
    }

    /// In Avro's JSON encoding: the full name of a named type, and otherwise the name of the underlying type.
    fn branch_name(&self) -> String {
        if self.name.is_empty() { self.kind.to_owned() } else { self.name.clone() }
    }

    fn names(&self) -> TypeNames {
        let unqualified = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
        let aliases = |json| list(json, "aliases").iter().filter_map(Value::as_str);
        TypeNames {
            own: [&*self.name].into_iter().chain(aliases(self.json)).map(unqualified).collect(),
            field_aliases: Vec::from_iter(
                list(self.json, "fields").iter().map(|it| aliases(it).map(str::to_owned).collect()),
            ),
            has_default_symbol: self.json.get("default").is_some(),
        }
    }
}

impl<'a> Compiler<'a> {
    /// Records the named types within `json`.
    fn define(&mut self, json: &'a Value, namespace: &str) {
        let own = Definition::new(text(json, "type").unwrap_or_default(), json, namespace);
        let parts = ["type", "items", "values"].into_iter().filter_map(|key| json.get(key));
        let fields = list(json, "fields").iter().filter_map(|it| it.get("type"));
        for part in parts.chain(fields).chain(json.as_array().into_iter().flatten()) {
            self.define(part, &own.namespace);
        }
        if !own.name.is_empty() {
            for alias in list(json, "aliases").iter().filter_map(Value::as_str) {
                self.definitions.entry(full_name(alias, &own.namespace)).or_insert(own.clone());
            }
            self.definitions.insert(own.name.clone(), own);
        }
    }

    fn resolve(&self, json: &'a Value, namespace: &str) -> Result<Definition<'a>, String> {
        let inner = json.get("type").unwrap_or(json);
        let kind = match inner {
            Value::Array(_) => return Ok(Definition::new("union", inner, namespace)),
            Value::Object(_) if json.get("type").is_some() => {
                let mut found = self.resolve(inner, namespace)?;
                if found.logical.get("logicalType").is_none() && found.name.is_empty() {
                    found.logical = json;
                }
                return Ok(found);
            }
            Value::String(kind) => kind.as_str(),
            _ => return Err("a type must be a name, a list, or an object with `type`".to_owned()),
        };
        let own = Definition::new(kind, json, namespace);
        if PRIMITIVES.contains(&kind) || json.is_object() && matches!(kind, "array" | "map") {
            return Ok(own);
        }
        let name = if own.name.is_empty() { full_name(kind, namespace) } else { own.name };
        let found = self.definitions.get(&name).or_else(|| self.definitions.get(kind));
        found.cloned().ok_or_else(|| match is_named(kind) {
            true => format!("each `{kind}` must be an object with a `name`"),
            false => format!("type `{name}` is not defined"),
        })
    }

    fn index(&mut self, definition: Definition<'a>) -> TypeIndex {
        let next = TypeIndex(self.found.len());
        if !definition.name.is_empty() {
            let known = *self.indexes.entry(definition.name.clone()).or_insert(next);
            if known != next {
                return known;
            }
        }
        self.found.push(definition);
        next
    }

    fn convert(&mut self, definition: &Definition<'a>) -> Result<AvroType, String> {
        let Definition { kind, json, namespace, .. } = definition;
        let lacks = |key| format!("`{}` needs a valid `{key}`", definition.branch_name());
        let mut part = |json: &'a Value, key| {
            let found = self.resolve(json.get(key).ok_or_else(|| lacks(key))?, namespace)?;
            Ok::<_, String>(self.index(found))
        };
        Ok(match *kind {
            "array" => AvroType::Array(part(json, "items")?),
            "map" => AvroType::Map(part(json, "values")?),
            "record" => {
                let fields =
                    json.get("fields").and_then(Value::as_array).ok_or_else(|| lacks("fields"))?;
                let fields = fields.iter().map(|field| {
                    Ok(RecordField {
                        name: text(field, "name").ok_or_else(|| lacks("name"))?.to_owned(),
                        kind: part(field, "type")?,
                        default: field.get("default").map(Value::to_string),
                    })
                });
                let fields = fields.collect::<Result<Vec<_>, String>>()?;
                require_distinct(fields.iter().map(|it| &it.name))?;
                AvroType::Record(fields)
            }
            "union" => {
                let mut branches = Vec::new();
                for branch in json.as_array().into_iter().flatten() {
                    let found = self.resolve(branch, namespace)?;
                    if found.kind == "union" {
                        return Err("a union contains a union".to_owned());
                    }
                    branches.push((found.branch_name(), self.index(found)));
                }
                AvroType::Union(branches)
            }
            "enum" => {
                let symbols = json.get("symbols").cloned().unwrap_or_default();
                let symbols: Vec<String> =
                    serde_json::from_value(symbols).map_err(|_| lacks("symbols"))?;
                require_distinct(symbols.iter())?;
                AvroType::Scalar(Scalar::Enum(symbols))
            }
            "fixed" => AvroType::Scalar(scalar(
                definition,
                Some(count(json, "size").ok_or_else(|| lacks("size"))?),
            )?),
            _ => AvroType::Scalar(scalar(definition, None)?),
        })
    }
}

/// `size` is set for a `fixed`.
fn scalar(definition: &Definition<'_>, size: Option<usize>) -> Result<Scalar, String> {
    use Temporal::{Date, LocalTimestamp, Time, Timestamp};
    let json = definition.logical;
    let scale = json.get("scale").map_or(Some(0), |_| count(json, "scale"));
    let digits = count(json, "precision").zip(scale).filter(|(all, scale)| *all >= (*scale).max(1));
    Ok(match (definition.kind, text(json, "logicalType").unwrap_or_default(), digits) {
        ("bytes" | "fixed", "decimal", Some((precision, scale))) => {
            if precision.max(size.unwrap_or(0)) > MAX_PRECISION {
                return Err(format!("a decimal has more than {MAX_PRECISION} digits"));
            }
            Scalar::Decimal { precision, scale, size }
        }
        ("bytes", "big-decimal", _) => {
            return Err("the logical type `big-decimal` is not supported: use `decimal`".to_owned());
        }
        ("string", "uuid", _) => Scalar::Uuid,
        ("bytes" | "fixed", "uuid", _) if size.is_none_or(|it| it == 16) => {
            Scalar::BinaryUuid { size }
        }
        ("int", "date", _) => Scalar::Temporal(Date, DAYS),
        ("int", "time-millis", _) => Scalar::Temporal(Time, MILLIS),
        ("long", "time-micros", _) => Scalar::Temporal(Time, MICROS),
        ("long", "timestamp-millis", _) => Scalar::Temporal(Timestamp, MILLIS),
        ("long", "timestamp-micros", _) => Scalar::Temporal(Timestamp, MICROS),
        ("long", "timestamp-nanos", _) => Scalar::Temporal(Timestamp, 1),
        ("long", "local-timestamp-millis", _) => Scalar::Temporal(LocalTimestamp, MILLIS),
        ("long", "local-timestamp-micros", _) => Scalar::Temporal(LocalTimestamp, MICROS),
        ("long", "local-timestamp-nanos", _) => Scalar::Temporal(LocalTimestamp, 1),
        ("null", ..) => Scalar::Null,
        ("boolean", ..) => Scalar::Boolean,
        ("int", ..) => Scalar::Int,
        ("long", ..) => Scalar::Long,
        ("float", ..) => Scalar::Float,
        ("double", ..) => Scalar::Double,
        ("string", ..) => Scalar::String,
        _ => Scalar::Bytes { size },
    })
}

fn is_named(kind: &str) -> bool {
    matches!(kind, "record" | "enum" | "fixed")
}

fn full_name(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.strip_prefix('.').unwrap_or(name).to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

fn text<'a>(json: &'a Value, key: &str) -> Option<&'a str> {
    json.get(key)?.as_str()
}

fn count(json: &Value, key: &str) -> Option<usize> {
    json.get(key)?.as_u64()?.try_into().ok()
}

fn list<'a>(json: &'a Value, key: &str) -> &'a [Value] {
    json.get(key).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn require_distinct<'a>(mut names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let mut seen = HashSet::new();
    names.find(|it| !seen.insert(*it)).map_or(Ok(()), |it| Err(format!("`{it}` is declared twice")))
}

/// Keeps the line numbers.
fn without_comments(text: &str) -> String {
    let tokens = regex::Regex::new(r#"(?s)("(?:[^"\\]|\\.)*")|//[^\n]*|/\*.*?\*/"#);
    let replace = |token: &regex::Captures<'_>| match token.get(1) {
        Some(string) => string.as_str().to_owned(),
        None => token.get_match().as_str().replace(|it| it != '\n', " "),
    };
    tokens.map_or(text.into(), |it| it.replace_all(text, replace)).into_owned()
}
