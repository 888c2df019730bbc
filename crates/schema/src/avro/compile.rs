//! Compiles the JSON text of an Avro schema into a list of types that refer to each other by index.
//!
//! The input consists of JSON *documents*: the *root* schema, and the schemas that it references.
//! A first pass collects the named types of all documents. A second pass converts the types that
//! the root uses.
//!
//! The compiler accepts what registries accept, which is more than the specification allows: any
//! name, comments, invalid defaults, and named types in any order. An invalid logical type is
//! ignored, as the specification requires, except that a decimal remains one even if its `fixed` is
//! too small for its precision. `big-decimal`, and a decimal beyond [`MAX_PRECISION`], are errors.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use serde_json::Value;

use super::decimal::MAX_PRECISION;
use super::scalar::Scalar;
use super::temporal::{DAYS, MICROS, MILLIS, NANOS, Temporal};
use super::{AvroSchema, AvroType, RecordField, TypeIndex, TypeNames};
use crate::SchemaTexts;

const PRIMITIVES: [&str; 8] =
    ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

const NO_NAMESPACE: &str = "";
const UUID_BYTES: usize = 16;

pub(super) fn compile(texts: &SchemaTexts) -> Result<AvroSchema, String> {
    let documents = texts.parse_all(without_comments)?;
    let mut compiler = Compiler::default();
    // The first document is the root schema. It is visited last, so that its definitions override
    // the others.
    for (_, document) in documents.iter().skip(1).chain(documents.first()) {
        compiler.collect_named_types(document, NO_NAMESPACE);
    }

    let root_json = documents.first().map_or(&Value::Null, |(_name, json)| json);
    let root = compiler.resolve(root_json, NO_NAMESPACE)?;
    let root = compiler.assign_index(root);

    let mut types = Vec::new();
    let mut names = Vec::new();
    // `reachable` serves as a work queue: its first `types.len()` entries are converted, and
    // converting the next one appends the types that it contains.
    while let Some(next) = compiler.reachable.get(types.len()).cloned() {
        types.push(compiler.convert(&next)?);
        names.push(next.names());
    }
    Ok(AvroSchema { types, names, root, large_default_warning: None })
}

/// The JSON that defines a type, as opposed to a reference to the type by name.
#[derive(Clone)]
struct Definition<'a> {
    /// Avro's name for the kind of type, such as `long`, `record` or `union`.
    kind: &'a str,
    json: &'a Value,
    /// The object from which to read `logicalType` and its parameters. It is `json` or an object
    /// that wraps it.
    logical_type_json: &'a Value,
    /// The full name of a record, enum or fixed. It is empty for other types.
    name: String,
    /// The namespace in which the names inside this definition are resolved.
    namespace: String,
}

#[derive(Default)]
struct Compiler<'a> {
    /// The named types of all documents, by full name and by alias.
    definitions: HashMap<String, Definition<'a>>,
    /// The index of each named type in `reachable`, by full name.
    indexes: HashMap<String, TypeIndex>,
    /// The types that the root uses, in breadth-first order. A type's position is its
    /// [`TypeIndex`].
    reachable: Vec<Definition<'a>>,
}

impl<'a> Definition<'a> {
    fn new(kind: &'a str, json: &'a Value, enclosing_namespace: &str) -> Self {
        let declared_name = if is_named(kind) { string_attribute(json, "name") } else { None };
        let declared_namespace = string_attribute(json, "namespace").unwrap_or(enclosing_namespace);
        let name = declared_name.map(|name| full_name(name, declared_namespace));
        let namespace = match &name {
            Some(name) => name.rsplit_once('.').map_or(NO_NAMESPACE, |(namespace, _)| namespace),
            None => enclosing_namespace,
        };
        Self {
            kind,
            json,
            logical_type_json: json,
            namespace: namespace.to_owned(),
            name: name.unwrap_or_default(),
        }
    }

    /// Returns the name that selects this type in a union in Avro's JSON encoding: the full name of
    /// a named type, and otherwise the name of the underlying type.
    fn branch_name(&self) -> String {
        if self.name.is_empty() { self.kind.to_owned() } else { self.name.clone() }
    }

    /// Collects the names and aliases that are needed to check two schemas for compatibility.
    fn names(&self) -> TypeNames {
        let unqualified = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
        let aliases = |json| array_attribute(json, "aliases").iter().filter_map(Value::as_str);
        TypeNames {
            name_and_aliases: [&*self.name]
                .into_iter()
                .chain(aliases(self.json))
                .map(unqualified)
                .collect(),
            field_aliases: Vec::from_iter(
                array_attribute(self.json, "fields")
                    .iter()
                    .map(|field| aliases(field).map(str::to_owned).collect()),
            ),
            has_default_symbol: self.json.get("default").is_some(),
        }
    }
}

impl<'a> Compiler<'a> {
    /// Adds the named types within `json` to `definitions`. An alias never replaces an existing
    /// entry.
    fn collect_named_types(&mut self, json: &'a Value, namespace: &str) {
        let definition =
            Definition::new(string_attribute(json, "type").unwrap_or_default(), json, namespace);
        let inner_types = ["type", "items", "values"].into_iter().filter_map(|key| json.get(key));
        let field_types =
            array_attribute(json, "fields").iter().filter_map(|field| field.get("type"));
        let union_branches = json.as_array().into_iter().flatten();
        for child in inner_types.chain(field_types).chain(union_branches) {
            self.collect_named_types(child, &definition.namespace);
        }
        if !definition.name.is_empty() {
            for alias in array_attribute(json, "aliases").iter().filter_map(Value::as_str) {
                self.definitions
                    .entry(full_name(alias, &definition.namespace))
                    .or_insert(definition.clone());
            }
            self.definitions.insert(definition.name.clone(), definition);
        }
    }

    /// Returns the definition of the type that `json` denotes, either inline or by name.
    fn resolve(&self, json: &'a Value, namespace: &str) -> Result<Definition<'a>, String> {
        // A type is written either by itself, as in `"long"`, or inside an object, as in `{"type":
        // "long"}`.
        let inner = json.get("type").unwrap_or(json);
        let kind = match inner {
            Value::Array(_) => return Ok(Definition::new("union", inner, namespace)),
            // In `{"type": {…}, "logicalType": …}`, the outer logical type applies to the inner
            // type, unless the inner type is named or has its own logical type.
            Value::Object(_) if json.get("type").is_some() => {
                let mut found = self.resolve(inner, namespace)?;
                if found.logical_type_json.get("logicalType").is_none() && found.name.is_empty() {
                    found.logical_type_json = json;
                }
                return Ok(found);
            }
            Value::String(kind) => kind.as_str(),
            _ => return Err("a type must be a name, a list, or an object with `type`".to_owned()),
        };

        let definition = Definition::new(kind, json, namespace);
        let is_collection = json.is_object() && matches!(kind, "array" | "map");
        if PRIMITIVES.contains(&kind) || is_collection {
            return Ok(definition);
        }

        // What remains is a named type, which the first pass has collected. Either `json` is its
        // definition, or `kind` refers to it by name. Such a name is looked up in the
        // current namespace first, and then without a namespace.
        let name =
            if definition.name.is_empty() { full_name(kind, namespace) } else { definition.name };
        let found = self.definitions.get(&name).or_else(|| self.definitions.get(kind));
        found.cloned().ok_or_else(|| match is_named(kind) {
            true => format!("each `{kind}` must be an object with a `name`"),
            false => format!("type `{name}` is not defined"),
        })
    }

    /// Returns the type's index, and appends the type to `reachable` unless it is a named type that
    /// is already there.
    fn assign_index(&mut self, definition: Definition<'a>) -> TypeIndex {
        let next = TypeIndex(self.reachable.len());
        if !definition.name.is_empty() {
            let known = *self.indexes.entry(definition.name.clone()).or_insert(next);
            if known != next {
                return known;
            }
        }
        self.reachable.push(definition);
        next
    }

    /// Compiles one definition, and assigns an index to each type that it directly contains.
    fn convert(&mut self, definition: &Definition<'a>) -> Result<AvroType, String> {
        let Definition { kind, json, namespace, .. } = definition;
        let invalid_attribute =
            |key| format!("`{}` needs a valid `{key}`", definition.branch_name());
        // This resolves the type in the attribute `key` of `json`, and returns its index.
        let mut child_type = |json: &'a Value, key| {
            let found =
                self.resolve(json.get(key).ok_or_else(|| invalid_attribute(key))?, namespace)?;
            Ok::<_, String>(self.assign_index(found))
        };
        Ok(match *kind {
            "array" => AvroType::Array(child_type(json, "items")?),
            "map" => AvroType::Map(child_type(json, "values")?),
            "record" => {
                let fields = json
                    .get("fields")
                    .and_then(Value::as_array)
                    .ok_or_else(|| invalid_attribute("fields"))?;
                let fields = fields.iter().map(|field| {
                    Ok(RecordField {
                        name: string_attribute(field, "name")
                            .ok_or_else(|| invalid_attribute("name"))?
                            .to_owned(),
                        type_index: child_type(field, "type")?,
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
                    branches.push((found.branch_name(), self.assign_index(found)));
                }
                AvroType::Union(branches)
            }
            "enum" => {
                let symbols = json.get("symbols").cloned().unwrap_or_default();
                let symbols: Vec<String> =
                    serde_json::from_value(symbols).map_err(|_| invalid_attribute("symbols"))?;
                require_distinct(symbols.iter())?;
                AvroType::Scalar(Scalar::Enum(symbols))
            }
            "fixed" => {
                let size =
                    usize_attribute(json, "size").ok_or_else(|| invalid_attribute("size"))?;
                AvroType::Scalar(compile_scalar(definition, Some(size))?)
            }
            _ => AvroType::Scalar(compile_scalar(definition, /* size */ None)?),
        })
    }
}

/// Compiles a primitive type or a `fixed`, with its logical type. `size` is set only for a `fixed`,
/// in bytes.
fn compile_scalar(definition: &Definition<'_>, size: Option<usize>) -> Result<Scalar, String> {
    use Temporal::{Date, LocalTimestamp, Time, Timestamp};
    let json = definition.logical_type_json;
    // A decimal's scale defaults to 0. Its precision must be positive, and at least the scale.
    let scale = if json.get("scale").is_some() { usize_attribute(json, "scale") } else { Some(0) };
    let precision_and_scale = usize_attribute(json, "precision")
        .zip(scale)
        .filter(|&(precision, scale)| precision > 0 && precision >= scale);

    let logical_type = string_attribute(json, "logicalType").unwrap_or_default();
    Ok(match (definition.kind, logical_type, precision_and_scale) {
        ("bytes" | "fixed", "decimal", Some((precision, scale))) => {
            // The limit on digits also applies to the bytes of a `fixed`, since no decimal needs
            // more bytes than it has digits.
            if precision.max(size.unwrap_or(0)) > MAX_PRECISION {
                return Err(format!("a decimal has more than {MAX_PRECISION} digits"));
            }
            Scalar::Decimal { precision, scale, size }
        }
        ("bytes", "big-decimal", _) => {
            return Err("the logical type `big-decimal` is not supported: use `decimal`".to_owned());
        }
        ("string", "uuid", _) => Scalar::Uuid,
        ("bytes" | "fixed", "uuid", _) if size.is_none_or(|size| size == UUID_BYTES) => {
            Scalar::BinaryUuid { size }
        }
        ("int", "date", _) => Scalar::Temporal(Date, DAYS),
        ("int", "time-millis", _) => Scalar::Temporal(Time, MILLIS),
        ("long", "time-micros", _) => Scalar::Temporal(Time, MICROS),
        ("long", "timestamp-millis", _) => Scalar::Temporal(Timestamp, MILLIS),
        ("long", "timestamp-micros", _) => Scalar::Temporal(Timestamp, MICROS),
        ("long", "timestamp-nanos", _) => Scalar::Temporal(Timestamp, NANOS),
        ("long", "local-timestamp-millis", _) => Scalar::Temporal(LocalTimestamp, MILLIS),
        ("long", "local-timestamp-micros", _) => Scalar::Temporal(LocalTimestamp, MICROS),
        ("long", "local-timestamp-nanos", _) => Scalar::Temporal(LocalTimestamp, NANOS),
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

/// Qualifies `name` with `namespace`, unless it contains a dot. A leading dot means that it has no
/// namespace.
fn full_name(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.strip_prefix('.').unwrap_or(name).to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

fn string_attribute<'a>(json: &'a Value, key: &str) -> Option<&'a str> {
    json.get(key)?.as_str()
}

fn usize_attribute(json: &Value, key: &str) -> Option<usize> {
    json.get(key)?.as_u64()?.try_into().ok()
}

fn array_attribute<'a>(json: &'a Value, key: &str) -> &'a [Value] {
    json.get(key).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn require_distinct<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let mut seen = HashSet::new();
    for name in names {
        if !seen.insert(name) {
            return Err(format!("`{name}` is declared twice"));
        }
    }
    Ok(())
}

/// Replaces comments with spaces. Newlines are kept, so that JSON errors have the right line
/// number.
fn without_comments(text: &str) -> String {
    // This matches a JSON string (group 1), a line comment or a block comment. Strings are matched
    // so that comment markers inside them are left alone.
    static TOKENS: LazyLock<Result<regex::Regex, regex::Error>> =
        LazyLock::new(|| regex::Regex::new(r#"(?s)("(?:[^"\\]|\\.)*")|//[^\n]*|/\*.*?\*/"#));
    let replace = |token: &regex::Captures<'_>| match token.get(1) {
        Some(string) => string.as_str().to_owned(),
        None => token.get_match().as_str().replace(|character| character != '\n', " "),
    };
    TOKENS.as_ref().map_or(text.into(), |regex| regex.replace_all(text, replace)).into_owned()
}
