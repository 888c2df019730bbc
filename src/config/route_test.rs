//! The file of `pgoutbox config test`: sample rows, and the messages that they must become (docs/testing.md).

use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde_json::Value;

use super::expand::Expander;
use super::field::{Field, Fields, Yaml};
use super::sink::DESTINATION_KEYS;
use super::{ConfigError, Location, read_file, text, yaml};

const EXPECTED: [&str; 6] = ["outcome", "sink", "key", "partition", "headers", "value"];
const OUTCOMES: [(&str, ()); 3] = [("delivered", ()), ("dropped", ()), ("undeliverable", ())];

#[derive(Debug)]
pub struct RouteTest {
    pub name: String,
    pub location: Location,
    pub table: Option<String>,
    pub row: Vec<Sample>,
    /// The PostgreSQL type of some columns.
    pub types: Vec<Sample>,
    /// A header is named `headers.NAME`.
    pub expected: Vec<Sample>,
}

/// A named value of the file. Nothing in it is expanded.
#[derive(Clone, Debug)]
pub struct Sample {
    pub name: String,
    pub location: Location,
    /// `None` for null.
    pub text: Option<String>,
    pub kind: SampleKind,
}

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
    let expander = Expander::new(&|_| None, &text::read_verbatim, PathBuf::new());
    let root = yaml::parse(text, &expander)?;
    let file = root.fields(&["types", "tests"])?;
    let tests = file.need("tests")?;
    if tests.list()?.is_empty() {
        return Err(tests.invalid("must contain at least one test"));
    }
    tests.list()?.iter().map(|item| test(item, &file)).collect()
}

fn test(item: &Field<'_>, file: &Fields<'_>) -> Result<RouteTest, ConfigError> {
    let fields = item.fields(&["name", "table", "types", "row", "expect"])?;
    Ok(RouteTest {
        name: fields.need("name")?.scalar()?.to_owned(),
        location: item.location,
        table: fields.read("table", Field::scalar)?.map(str::to_owned),
        row: samples(fields.need("row")?)?,
        types: [fields.read_or("types", "{}", samples)?, file.read_or("types", "{}", samples)?]
            .concat(),
        expected: expected(fields.need("expect")?)?,
    })
}

fn expected(field: &Field<'_>) -> Result<Vec<Sample>, ConfigError> {
    let fields = field.fields(&[&EXPECTED[..], &DESTINATION_KEYS].concat())?;
    fields.read("outcome", |it| it.choice(&OUTCOMES))?;
    let mut expected = samples(field)?;
    expected.retain(|it| it.name != "headers");
    let headers = fields.read_or("headers", "{}", samples)?.into_iter();
    expected.extend(headers.map(|it| Sample { name: format!("headers.{}", it.name), ..it }));
    if expected.is_empty() {
        Err(field.invalid("must contain an expectation, such as `topic`"))
    } else {
        Ok(expected)
    }
}

fn samples(map: &Field<'_>) -> Result<Vec<Sample>, ConfigError> {
    let sample = |(name, field): (&str, &Field<'_>)| Sample {
        name: name.to_owned(),
        location: field.location,
        text: (!field.is_null())
            .then(|| field.scalar().map_or_else(|_| jsonb(field), str::to_owned)),
        kind: kind(field),
    };
    Ok(map.named()?.into_iter().map(sample).collect())
}

fn kind(field: &Field<'_>) -> SampleKind {
    match &field.yaml {
        Yaml::List(_) | Yaml::Map(_) => SampleKind::Json,
        // Without quotes.
        Yaml::Scalar { text, verbatim } if *verbatim == Some(field.location) => match text.as_str()
        {
            "true" | "false" => SampleKind::Boolean,
            _ if text.parse::<f64>().is_ok()
                && serde_json::from_str::<IgnoredAny>(text).is_ok() =>
            {
                SampleKind::Number
            }
            _ => SampleKind::Text,
        },
        Yaml::Null | Yaml::Scalar { .. } => SampleKind::Text,
    }
}

/// As PostgreSQL prints `jsonb`: with spaces, and shorter keys first.
fn jsonb(field: &Field<'_>) -> String {
    match &field.yaml {
        Yaml::Null => "null".to_owned(),
        Yaml::Scalar { text, .. } if kind(field) == SampleKind::Text => {
            Value::from(text.as_str()).to_string()
        }
        Yaml::Scalar { text, .. } => text.clone(),
        Yaml::List(items) => format!("[{}]", Vec::from_iter(items.iter().map(jsonb)).join(", ")),
        Yaml::Map(entries) => {
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|(key, _)| (key.len(), key));
            let members = entries
                .iter()
                .map(|(key, value)| format!("{}: {}", Value::from(key.as_str()), jsonb(value)));
            format!("{{{}}}", Vec::from_iter(members).join(", "))
        }
    }
}
