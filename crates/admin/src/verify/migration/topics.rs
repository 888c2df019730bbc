//! Selects the topics in which `pgoutbox verify --migration` looks for Debezium's records.
//!
//! A route's topic is a template, such as `outbox.${type}`, and may be rewritten by a regular
//! expression (`rename`). Without a row, only the template's constant parts show whether a topic
//! can be the route's.

use std::collections::BTreeSet;

use pgoutbox_config::{
    Config, PostgresConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink_kafka::log::TopicLogs;

use crate::verify::sinks::{connect_topic_readers, kafka_sinks, literal_topic};

/// The Kafka sinks that have the same brokers.
pub(super) struct Cluster<'a> {
    config: &'a Config<PostgresConfig>,
    /// The indexes of those sinks in the configuration.
    pub(super) sinks: Vec<usize>,
    /// Lists and reads the cluster's topics.
    pub(super) logs: TopicLogs,
}

/// A cluster's topics, by how likely they are to hold this outbox's records.
pub(super) struct ClassifiedTopics {
    /// The topics that a route names in full, or to which outbox rows are routed.
    pub(super) own: Vec<String>,
    /// The topics that only match a route's template.
    pub(super) candidates: Vec<String>,
    /// The remaining topics, starting with those that are most similar to an expected name.
    pub(super) others: Vec<String>,
}

impl<'a> Cluster<'a> {
    /// Connects to the configured Kafka sinks, and groups them by their broker lists.
    pub(super) async fn all(config: &'a Config<PostgresConfig>) -> Result<Vec<Self>, Failure> {
        let mut logs = connect_topic_readers(config).await?;
        let mut clusters = Vec::new();
        for (index, kafka) in kafka_sinks(config) {
            let with_same_brokers =
                kafka_sinks(config).filter(|(_, other)| other.brokers == kafka.brokers);
            let sinks: Vec<usize> = with_same_brokers.map(|(index, _)| index).collect();
            // Each cluster is added once, for its first sink.
            if let Some(logs) = logs.remove(&index)
                && sinks.first() == Some(&index)
            {
                clusters.push(Self { config, sinks, logs });
            }
        }
        Ok(clusters)
    }

    /// Returns the index and the topic template of each route that sends to this cluster.
    pub(super) fn routes(&self) -> impl Iterator<Item = (usize, &'a TemplateText)> {
        let routes = self.config.routes.iter().enumerate();
        routes.filter_map(|(index, RouteConfig { target, sink, .. })| match target {
            TargetConfig::Topic { topic, .. } if self.sinks.contains(sink) => Some((index, topic)),
            _ => None,
        })
    }

    /// Returns whether a route's topic has no constant parts, as in `${type}`. Its topics cannot be
    /// recognized by their names.
    pub(super) fn has_route_to_any_topic(&self) -> bool {
        self.routes().any(|(_, template)| constant_parts(template).is_empty())
    }

    /// Returns whether `topic` matches a route's template. A template without constant parts does
    /// not count.
    pub(super) fn is_configured_topic(&self, topic: &str) -> bool {
        self.routes().any(|(_, template)| {
            !constant_parts(template).is_empty() && can_produce_topic(template, topic)
        })
    }

    /// Classifies the cluster's topics, except Kafka's internal topics and dead-letter topics.
    /// `topics_of_rows` are the topics to which outbox rows are routed.
    pub(super) fn classify_topics(&self, topics_of_rows: &BTreeSet<String>) -> ClassifiedTopics {
        let routes = self.config.routes.iter();
        let dead_letters: Vec<_> =
            routes.filter_map(|it| literal_topic(it.dead_letter()?)).collect();
        let names = self.logs.names().map(str::to_owned);
        let names = names.filter(|name| !name.starts_with("__") && !dead_letters.contains(name));
        let named_in_full: Vec<_> = self.routes().filter_map(|(_, it)| it.literal()).collect();
        let (own, rest): (Vec<_>, Vec<_>) = names
            .collect::<BTreeSet<_>>()
            .into_iter()
            .partition(|name| topics_of_rows.contains(name) || named_in_full.contains(name));
        let (candidates, mut others): (Vec<_>, Vec<_>) =
            rest.into_iter().partition(|name| self.is_configured_topic(name));

        // The expected names are each template without its placeholders, the rows' topics, and
        // Debezium's default topic prefix.
        let stems = self.routes().map(|(_, template)| constant_parts(template).concat());
        let expected_names =
            stems.chain(topics_of_rows.iter().cloned()).chain(["outbox.event.".to_owned()]);
        let expected_names: Vec<String> = expected_names.map(|name| name.to_lowercase()).collect();
        others.sort_by_cached_key(|name| {
            let name = name.to_lowercase();
            let edit_distance_percent = |expected: &String| {
                strsim::levenshtein(expected, &name) * 100 / expected.len().max(name.len())
            };
            expected_names.iter().map(edit_distance_percent).min()
        });
        ClassifiedTopics { own, candidates, others }
    }
}

/// Returns whether the template could give `topic` for some row.
pub(super) fn can_produce_topic(template: &TemplateText, topic: &str) -> bool {
    // A template without placeholders gives only one name.
    if let Some(name) = template.literal() {
        return name == topic;
    }

    // A constant first or last part must be the topic's prefix or suffix, unless the name is
    // rewritten afterwards.
    let is_anchored = |part: Option<&TemplatePart>| {
        template.rename.is_none() && matches!(part, Some(TemplatePart::Literal(_)))
    };
    let literals = constant_parts(template);
    let has_prefix = literals.first().is_none_or(|first| topic.starts_with(first));
    let has_suffix = literals.last().is_none_or(|last| topic.ends_with(last));

    // All constant parts must occur in the topic, in order.
    let mut rest = topic;
    for literal in &literals {
        let Some((_, after)) = rest.split_once(literal.as_str()) else { return false };
        rest = after;
    }
    (has_prefix || !is_anchored(template.parts.first()))
        && (has_suffix || !is_anchored(template.parts.last()))
}

/// Returns the constant parts of the template's output, in order. With a `rename`, they come from
/// its replacement text.
fn constant_parts(template: &TemplateText) -> Vec<String> {
    let parts = template.parts.iter().filter_map(|part| match part {
        TemplatePart::Literal(text) => Some(text.clone()),
        TemplatePart::Placeholder(..) => None,
    });
    match (template.literal(), &template.rename) {
        (Some(name), _) => vec![name],
        (None, Some(rename)) => {
            rename.literals().filter(|it| !it.is_empty()).map(str::to_owned).collect()
        }
        (None, None) => parts.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_produces_only_names_with_its_constant_parts() {
        for (template, topic, expected) in [
            ("orders", "orders", true),
            ("orders", "orders.v2", false),
            ("'outbox.${type}'", "outbox.Order", true),
            ("'outbox.${type}'", "old.outbox.Order", false),
            ("'${type}.events'", "Order.events.dlq", false),
            ("'${type}'", "anything", true),
            ("{regex: '(.*)', replace: 'shop.$1'}", "shop.Order", true),
            ("{regex: '(.*)', replace: 'shop.$1'}", "bank.Order", false),
        ] {
            let text = format!("source: {{postgres: {{url: x}}}}\nroutes: [{{topic: {template}}}]");
            let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
            let TargetConfig::Topic { topic: parsed, .. } = &config.routes[0].target else {
                panic!()
            };
            assert_eq!(can_produce_topic(parsed, topic), expected, "{template}, {topic}");
        }
    }
}
