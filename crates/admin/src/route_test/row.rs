//! Turns the sample row of a `pgoutbox config test` case into the event that the source would read.
//!
//! No database is available, so column types are declared in the test or inferred from the YAML
//! values.

use std::sync::Arc;

use pgoutbox_config::route_test::{RouteTest, SampleKind, SampleValue};
use pgoutbox_config::{ConfigError, SourceConfig, TableConfig};
use pgoutbox_outbox::{Column, OutboxEvent, Shape, Tuple, Value, time_micros, types};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::de::IgnoredAny;

/// The alternative type names that a test may use, each with its name in PostgreSQL's catalog.
const TYPE_ALIASES: [(&str, &str); 7] = [
    ("boolean", "bool"),
    ("bigint", "int8"),
    ("integer", "int4"),
    ("int", "int4"),
    ("smallint", "int2"),
    ("char", "bpchar"),
    ("blob", "bytea"),
];

/// Builds the event for the test's `row`. Fails if the table is unknown, a value does not suit its
/// type, or a required column is missing.
pub(super) fn event(source: &SourceConfig, test: &RouteTest) -> Result<OutboxEvent, ConfigError> {
    let mut columns = Vec::new();
    let mut texts = Vec::new();
    for sample in &test.row {
        let type_oid = type_of(sample, &test.types)?;
        let invalid = |requirement| {
            ConfigError::invalid(
                sample.location,
                format!("column `{}` must be {requirement}", sample.name),
            )
        };
        let text = match &sample.text {
            Some(text) => Some(to_postgres_text(text, type_oid).map_err(invalid)?),
            None => None,
        };
        texts.push(text);
        columns.push(Column { name: sample.name.clone(), type_oid });
    }

    let shape = Shape::resolve(&table_config(source, test)?, columns);
    let shape = shape.map_err(|failure| {
        ConfigError::invalid(test.location, format!("`row` is incomplete: {failure}"))
    })?;
    let values = texts.iter().map(|text| match text {
        Some(text) => Value::Text(text.as_bytes()),
        None => Value::Null,
    });
    Ok(OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values(values) })
}

/// Returns the configuration for the test's `table`, which names an outbox table or a prefix of
/// `pg_logical_emit_message`. The test may omit `table` if the source has a single table or prefix,
/// and no table patterns.
fn table_config(source: &SourceConfig, test: &RouteTest) -> Result<TableConfig, ConfigError> {
    let invalid = |message: String| ConfigError::invalid(test.location, message);
    let Some(name) = test.table.as_deref() else {
        return match *source.table_configs() {
            [only] if source.postgres().is_none_or(|it| it.patterns.is_empty()) => Ok(only.clone()),
            _ => Err(invalid("`table` is missing, and the configuration has several".to_owned())),
        };
    };

    // The name is tried as a table, and then as a prefix. The configuration represents a prefix as
    // a table with an empty schema name.
    let as_table = name.split_once('.').unwrap_or(("public", name));
    let as_message_prefix = ("", name);
    for (schema, table) in [as_table, as_message_prefix] {
        if let Some(configured) = source.table_config(schema, table) {
            return Ok(TableConfig {
                schema: schema.to_owned(),
                table: table.to_owned(),
                ..configured.clone()
            });
        }
    }
    Err(invalid(format!("the configuration has no table `{name}`")))
}

/// Returns the type OID of a column. It is inferred from the sample, unless `declared`, the test's
/// `types`, names it.
fn type_of(sample: &SampleValue, declared: &[SampleValue]) -> Result<u32, ConfigError> {
    if let Some(SampleValue { text, location, .. }) =
        declared.iter().find(|it| it.name == sample.name)
    {
        let name = text.as_deref().unwrap_or_default();
        let name = TYPE_ALIASES
            .iter()
            .find(|(alias, _)| *alias == name)
            .map_or(name, |(_, canonical)| canonical);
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

/// Converts a value to PostgreSQL's text output format. The error completes the sentence "The
/// column must be …".
fn to_postgres_text(text: &str, type_oid: u32) -> Result<String, &'static str> {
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
            // The input can have PostgreSQL's format, or the RFC 3339 format from which `Timestamp`
            // deserializes.
            let time = time_micros(text.as_bytes()).map(Timestamp::from_micros);
            let time = time
                .or_else(|| serde_json::from_value(text.into()).ok())
                .ok_or("a time, as in `2026-01-31T12:00:00Z`")?;
            // A `Timestamp` is displayed in UTC and always with a fraction, as in
            // `2026-01-31T12:00:00.000000Z`.
            let time = time.to_string().replace('T', " ");
            let zone = if type_oid == types::TIMESTAMPTZ { "+00" } else { "" };
            // PostgreSQL omits trailing zeros of the fraction, so `12:00:00.000000Z` becomes
            // `12:00:00`.
            format!("{}{zone}", time.trim_end_matches(['Z', '0']).trim_end_matches('.'))
        }
        _ => text.to_owned(),
    })
}

/// Formats `bytes` as PostgreSQL prints a `bytea`, such as `\x01ff`.
pub(super) fn hex(bytes: &[u8]) -> String {
    format!("\\x{}", hex::encode(bytes))
}
