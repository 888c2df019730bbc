//! Parses the test file of `pgoutbox config test`, which `admin::route_test` runs. Each test has a
//! sample row and expectations about the message that the routes must build from it.
//! docs/testing.md describes the format.

use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde_json::Value;

use super::expand::ParseContext;
use super::field::{Field, Fields, Yaml};
use super::sink::DESTINATION_KEYS;
use super::{ConfigError, Location, read_file, text, yaml};

/// The keys that `expect` allows, besides those that name a destination.
const EXPECT_KEYS: [&str; 6] = ["outcome", "sink", "key", "partition", "headers", "value"];
/// The valid values of `expect.outcome`. `Field::choice` pairs each with a result, but none is
/// needed.
const OUTCOMES: [(&str, ()); 3] = [("delivered", ()), ("dropped", ()), ("undeliverable", ())];

#[derive(Debug)]
pub struct RouteTest {
    pub name: String,
    pub location: Location,
    /// The outbox table that the row belongs to, if the test names one.
    pub table: Option<String>,
    /// The column values of the sample row.
    pub row: Vec<SampleValue>,
    /// The declared PostgreSQL types, each as a column name and a type name. The test's own
    /// `types` come first, followed by the top-level `types`, which apply to all tests.
    pub types: Vec<SampleValue>,
    /// The expected properties of the message, such as `topic`. A header has the name
    /// `headers.NAME`.
    pub expected: Vec<SampleValue>,
}

/// One entry of a map in the test file, such as a column and its value. `${…}` is not expanded in
/// it.
#[derive(Clone, Debug)]
pub struct SampleValue {
    pub name: String,
    pub location: Location,
    /// The value as text, which is JSON for a map or a list. It is `None` for `null`.
    pub text: Option<String>,
    pub kind: SampleKind,
}

/// The type of a value, as its YAML syntax implies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SampleKind {
    Text,
    Boolean,
    Number,
    /// A map or a list.
    Json,
}

pub fn load(path: &Path) -> Result<Vec<RouteTest>, ConfigError> {
    parse(&read_file(path)?).map_err(|error| error.in_file(Some(path)))
}

pub fn parse(text: &str) -> Result<Vec<RouteTest>, ConfigError> {
    // Nothing in a test file is expanded, so the environment, the file reader and the base
    // directory are dummies.
    let context = ParseContext::new(&|_| None, &text::read, PathBuf::new());
    let root = yaml::parse(text, &context)?;
    let file = root.map_with_keys(&["types", "tests"])?;
    let tests = file.need("tests")?;
    if tests.list()?.is_empty() {
        return Err(tests.invalid("must contain at least one test"));
    }
    tests.list()?.iter().map(|item| parse_test(item, &file)).collect()
}

/// Parses one item of `tests`. `file` is the top level of the file, whose `types` apply to all
/// tests.
fn parse_test(item: &Field<'_>, file: &Fields<'_>) -> Result<RouteTest, ConfigError> {
    let fields = item.map_with_keys(&["name", "table", "types", "row", "expect"])?;
    Ok(RouteTest {
        name: fields.need("name")?.unexpanded_text()?.to_owned(),
        location: item.location,
        table: fields.read("table", Field::unexpanded_text)?.map(str::to_owned),
        row: parse_values(fields.need("row")?)?,
        types: [
            fields.read_or("types", "{}", parse_values)?,
            file.read_or("types", "{}", parse_values)?,
        ]
        .concat(),
        expected: parse_expectations(fields.need("expect")?)?,
    })
}

/// Parses `expect` into a flat list, in which each header is an entry of its own.
fn parse_expectations(field: &Field<'_>) -> Result<Vec<SampleValue>, ConfigError> {
    let fields = field.map_with_keys(&[&EXPECT_KEYS[..], &DESTINATION_KEYS].concat())?;
    // This only validates the outcome. It is stored as text, like the other expectations.
    fields.read("outcome", |it| it.choice(&OUTCOMES))?;
    let mut expected = parse_values(field)?;
    expected.retain(|it| it.name != "headers");
    let headers = fields.read_or("headers", "{}", parse_values)?.into_iter();
    expected.extend(
        headers.map(|header| SampleValue { name: format!("headers.{}", header.name), ..header }),
    );
    if expected.is_empty() {
        Err(field.invalid("must contain an expectation, such as `topic`"))
    } else {
        Ok(expected)
    }
}

fn parse_values(map: &Field<'_>) -> Result<Vec<SampleValue>, ConfigError> {
    let sample = |(name, field): (&str, &Field<'_>)| SampleValue {
        name: name.to_owned(),
        location: field.location,
        text: match &field.yaml {
            Yaml::Blank | Yaml::Null => None,
            Yaml::Scalar { text, .. } => Some(text.clone()),
            Yaml::List(_) | Yaml::Map(_) => Some(format_as_jsonb(field)),
        },
        kind: infer_kind(field),
    };
    Ok(map.map_entries()?.into_iter().map(sample).collect())
}

fn infer_kind(field: &Field<'_>) -> SampleKind {
    match &field.yaml {
        Yaml::List(_) | Yaml::Map(_) => SampleKind::Json,
        // Only an unquoted scalar can be a boolean or a number. A quoted scalar's text starts one
        // column after the value's location, because of the opening quote, so equal
        // locations mean that there are no quotes.
        Yaml::Scalar { text, text_start } if *text_start == Some(field.location) => {
            match text.as_str() {
                "true" | "false" => SampleKind::Boolean,
                // A number must also be valid JSON, which excludes `inf` and `007`.
                _ if text.parse::<f64>().is_ok()
                    && serde_json::from_str::<IgnoredAny>(text).is_ok() =>
                {
                    SampleKind::Number
                }
                _ => SampleKind::Text,
            }
        }
        Yaml::Blank | Yaml::Null | Yaml::Scalar { .. } => SampleKind::Text,
    }
}

/// Formats the value as PostgreSQL prints `jsonb`: with spaces after separators, and with shorter
/// keys first.
fn format_as_jsonb(field: &Field<'_>) -> String {
    match &field.yaml {
        Yaml::Blank | Yaml::Null => "null".to_owned(),
        Yaml::Scalar { text, .. } if infer_kind(field) == SampleKind::Text => {
            Value::from(text.as_str()).to_string()
        }
        Yaml::Scalar { text, .. } => text.clone(),
        Yaml::List(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_as_jsonb)).join(", "))
        }
        Yaml::Map(entries) => {
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|(key, _)| (key.len(), key));
            let members = entries.iter().map(|(key, value)| {
                format!("{}: {}", Value::from(key.as_str()), format_as_jsonb(value))
            });
            format!("{{{}}}", Vec::from_iter(members).join(", "))
        }
    }
}
