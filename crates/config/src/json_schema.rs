//! Embeds the JSON Schema of the configuration file, which editors use for completion and
//! validation.
//!
//! The schema is maintained separately from the parser, so the tests check that both have the same
//! keys and choices.

use super::AlertMetric;

/// The schema without the names of the alert metrics.
const TEMPLATE: &str = include_str!("json_schema/pgoutbox.schema.json");

/// The member of [`TEMPLATE`] that the list of alert metrics replaces.
const METRICS_PLACEHOLDER: &str = r#""$comment": "`config schema` lists the alert metrics here.""#;

/// Returns the text of the complete schema.
pub fn json_schema() -> String {
    let mut lines = Vec::new();
    // A rule may also name its metric as Prometheus does.
    for prefix in ["", "pgoutbox_"] {
        for metric in AlertMetric::all() {
            lines.push(format!("        \"{prefix}{}\"", metric.name()));
        }
    }
    let metrics = format!("\"enum\": [\n{}\n      ]", lines.join(",\n"));
    TEMPLATE.replace(METRICS_PLACEHOLDER, &metrics)
}

// The schema includes the settings for AWS and Cassandra, which the parser accepts only in a build
// with those features.
#[cfg(test)]
#[cfg(all(feature = "aws", feature = "cassandra"))]
mod tests;
