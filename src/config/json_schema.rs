//! Embeds the JSON Schema of the configuration file, which editors use for completion and
//! validation.
//!
//! The schema is maintained separately from the parser, so the tests check that both have the same
//! keys and choices.

pub const JSON_SCHEMA: &str = include_str!("json_schema/pgoutbox.schema.json");

// The schema includes the settings for AWS and Cassandra, which the parser accepts only in a build
// with those features.
#[cfg(test)]
#[cfg(all(feature = "aws", feature = "cassandra"))]
mod tests;
