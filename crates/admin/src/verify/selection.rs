//! Selects the tables that `pgoutbox verify` compares. A table under a column hold cannot be read,
//! and is left out if its events cannot go to the topic that `--topic` names.

use std::sync::Arc;

use pgoutbox_config::{
    Config, PostgresConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText,
};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;

/// Returns the tables to compare. A table under a column hold is an error, unless no route can send
/// its events to `topic`.
pub(super) fn tables_for_topic(
    catalog: &Catalog,
    config: &Config<PostgresConfig>,
    topic: Option<&str>,
) -> Result<Vec<Arc<Table>>, Failure> {
    let is_selected = |table: &Table| {
        topic.is_none_or(|topic| may_send_to(&config.routes, &table.name.to_string(), topic))
    };
    let advice = "until then, `--topic NAME` verifies a topic to which no route can send this table's events";
    catalog.readable_tables_for_selection(&config.source, is_selected, advice)
}

/// Whether a route may send an event of `table`, given as `schema.table`, to `wanted_topic`.
fn may_send_to(routes: &[RouteConfig], table: &str, wanted_topic: &str) -> bool {
    for route in routes.iter().filter(|route| route.matches_table(table)) {
        if let TargetConfig::Topic { topic, .. } = &route.target
            && may_render_as(topic, table, wanted_topic)
        {
            return true;
        }
        // An event takes the first route that matches. If this route tests only the table's name,
        // it takes all of the table's events.
        let may_pass_events = route.matches.iter().any(|condition| !condition.tests_table_name());
        if !may_pass_events {
            break;
        }
    }
    false
}

/// Whether `template` may yield `topic` for a row of `table`. Only the text before the first
/// placeholder that depends on the row is compared, so in doubt the result is `true`.
fn may_render_as(template: &TemplateText, table: &str, topic: &str) -> bool {
    // `rename` is a regex replacement of the rendered name, which could yield any topic.
    if template.rename.is_some() {
        return true;
    }
    // If the table's name has a character that Kafka forbids in a topic, `${@table}` is treated
    // like a placeholder whose value is unknown.
    let is_valid_in_topic = table.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let mut prefix = String::new();
    for part in &template.parts {
        match part {
            TemplatePart::Literal(text) => prefix.push_str(text),
            TemplatePart::Placeholder(name, filters)
                if name == "@table" && filters.is_empty() && is_valid_in_topic =>
            {
                prefix.push_str(table);
            }
            TemplatePart::Placeholder(..) => return topic.starts_with(&prefix),
        }
    }
    prefix == topic
}
