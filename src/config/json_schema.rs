//! Embeds the JSON Schema of the configuration file, which editors use for completion and validation.
//!
//! The schema is maintained separately from the parser, so the tests check that both have the same keys and choices.

pub const JSON_SCHEMA: &str = include_str!("json_schema/pgoutbox.schema.json");

// The schema covers all Cargo features, so it only matches a parser that has them.
#[cfg(test)]
#[cfg(all(feature = "aws", feature = "cassandra"))]
mod tests;
