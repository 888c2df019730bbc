//! The JSON Schema of the configuration file, for editors.

pub const JSON_SCHEMA: &str = include_str!("json_schema/pgoutbox.schema.json");

#[cfg(all(test, feature = "aws", feature = "cassandra"))]
mod tests;
