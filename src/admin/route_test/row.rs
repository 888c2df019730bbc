//! Turns a sample row into the event that the source would read.

use std::sync::Arc;

use serde::de::IgnoredAny;

use crate::config::route_test::{RouteTest, Sample, SampleKind};
use crate::config::{ConfigError, SourceConfig, TableConfig};
use crate::outbox::{Column, OutboxEvent, Shape, Tuple, Value, time_micros, types};
use crate::primitives::timestamp::Timestamp;

const TYPE_ALIASES: [(&str, &str); 7] = [
    ("boolean", "bool"),
    ("bigint", "int8"),
    ("integer", "int4"),
    ("int", "int4"),
    ("smallint", "int2"),
    ("char", "bpchar"),
    ("blob", "bytea"),
];

pub(super) fn event(source: &SourceConfig, test: &RouteTest) -> Result<OutboxEvent, ConfigError> {
    let mut columns = Vec::new();
    let mut texts = Vec::new();
    for sample in &test.row {
        let type_oid = type_of(sample, &test.types)?;
        let invalid = |must| {
            ConfigError::invalid(
                sample.location,
                format!("column `{}` must be {must}", sample.name),
            )
        };
        texts.push(
            sample
                .text
                .as_ref()
                .map(|it| output_form(it, type_oid))
                .transpose()
                .map_err(invalid)?,
        );
        columns.push(Column { name: sample.name.clone(), type_oid });
    }
    let shape = Shape::resolve(&table(source, test)?, columns);
    let shape = shape.map_err(|failure| {
        ConfigError::invalid(test.location, format!("`row` is incomplete: {failure}"))
    })?;
    let values =
        texts.iter().map(|text| text.as_ref().map_or(Value::Null, |it| Value::Text(it.as_bytes())));
    Ok(OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values(values) })
}

fn table(source: &SourceConfig, test: &RouteTest) -> Result<TableConfig, ConfigError> {
    let invalid = |message: String| ConfigError::invalid(test.location, message);
    let Some(name) = test.table.as_deref() else {
        return match *source.kinds() {
            [only] if source.postgres().is_none_or(|it| it.patterns.is_empty()) => Ok(only.clone()),
            _ => Err(invalid("`table` is missing, and the configuration has several".to_owned())),
        };
    };
    // The prefix of logical messages has no schema.
    let found = [name.split_once('.').unwrap_or(("public", name)), ("", name)]
        .into_iter()
        .find_map(|(schema, table)| {
            Some(TableConfig {
                schema: schema.to_owned(),
                table: table.to_owned(),
                ..source.kind(schema, table)?.clone()
            })
        });
    found.ok_or_else(|| invalid(format!("the configuration has no table `{name}`")))
}

fn type_of(sample: &Sample, declared: &[Sample]) -> Result<u32, ConfigError> {
    if let Some(Sample { text, location, .. }) = declared.iter().find(|it| it.name == sample.name) {
        let name = text.as_deref().unwrap_or_default();
        let name = TYPE_ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, it)| it);
        let message = format!(
            "unknown type `{name}`: use a name such as `text`, `int8`, `uuid`, `jsonb`, `bytea` or `timestamptz`"
        );
        return types::by_name(name).ok_or_else(|| ConfigError::invalid(*location, message));
    }
    Ok(match sample.kind {
        SampleKind::Json => types::JSONB,
        SampleKind::Boolean => types::BOOL,
        SampleKind::Number if sample.text.as_ref().is_some_and(|it| it.parse::<i64>().is_ok()) => {
            types::INT8
        }
        SampleKind::Number => types::NUMERIC,
        SampleKind::Text if sample.name == "created_at" => types::TIMESTAMPTZ,
        SampleKind::Text => types::TEXT,
    })
}

/// The text that PostgreSQL sends for the value, or what the value must be.
fn output_form(text: &str, type_oid: u32) -> Result<String, &'static str> {
    Ok(match (type_oid, text) {
        (types::BOOL, "true" | "t") => "t".to_owned(),
        (types::BOOL, "false" | "f") => "f".to_owned(),
        (types::BOOL, _) => return Err("`true` or `false`"),
        (types::BYTEA, _) if !text.starts_with("\\x") => hex(text.as_bytes()),
        (types::UUID, _) => text.to_ascii_lowercase(),
        (types::JSON | types::JSONB, _) if serde_json::from_str::<IgnoredAny>(text).is_err() => {
            return Err("valid JSON");
        }
        (types::TIMESTAMP | types::TIMESTAMPTZ, _) => {
            let time = time_micros(text.as_bytes()).map(Timestamp::from_micros);
            let time = time
                .or_else(|| serde_json::from_value(text.into()).ok())
                .ok_or("a time, as in `2026-01-31T12:00:00Z`")?;
            let time = time.to_string().replace('T', " ");
            let zone = if type_oid == types::TIMESTAMPTZ { "+00" } else { "" };
            format!("{}{zone}", time.trim_end_matches(['Z', '0']).trim_end_matches('.'))
        }
        _ => text.to_owned(),
    })
}

/// As PostgreSQL prints `bytea`.
pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold("\\x".to_owned(), |text, byte| text + &format!("{byte:02x}"))
}
