//! The JSON Schema of the configuration file, for editors.

pub const JSON_SCHEMA: &str = include_str!("json_schema/pgoutbox.schema.json");

#[cfg(test)]
#[cfg(all(feature = "aws", feature = "cassandra"))]
mod tests;
