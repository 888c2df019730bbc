//! Selects the topics in which Debezium's records are expected.

use std::collections::BTreeSet;

use crate::admin::verify::sinks::{kafka_sinks, literal_topic, topic_logs};
use crate::config::{
    Config, PostgresConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText,
};
use crate::primitives::failure::Failure;
use crate::sink::kafka::log::TopicLogs;

/// The Kafka sinks that have the same brokers.
pub(super) struct Cluster<'a> {
    config: &'a Config<PostgresConfig>,
    pub(super) sinks: Vec<usize>,
    pub(super) logs: TopicLogs,
}

impl<'a> Cluster<'a> {
    pub(super) async fn all(config: &'a Config<PostgresConfig>) -> Result<Vec<Self>, Failure> {
        let mut logs = topic_logs(config).await?;
        let mut clusters = Vec::new();
        for (index, kafka) in kafka_sinks(config) {
            let same = kafka_sinks(config).filter(|(_, other)| other.brokers == kafka.brokers);
            let sinks: Vec<usize> = same.map(|(index, _)| index).collect();
            let logs = logs.remove(&index).filter(|_| sinks.first() == Some(&index));
            clusters.extend(logs.map(|logs| Self { config, sinks, logs }));
        }
        Ok(clusters)
    }

    /// The indexes and topic templates of the routes that lead here.
    pub(super) fn routes(&self) -> impl Iterator<Item = (usize, &'a TemplateText)> {
        let routes = self.config.routes.iter().enumerate();
        routes.filter_map(|(index, RouteConfig { target, sink, .. })| match target {
            TargetConfig::Topic { topic, .. } if self.sinks.contains(sink) => Some((index, topic)),
            _ => None,
        })
    }

    /// Whether a route could produce any topic name, so that only rows identify its topics.
    pub(super) fn has_open_route(&self) -> bool {
        self.routes().any(|(_, template)| literals(template).is_empty())
    }

    /// Whether `topic` has the constant parts of a route's template.
    pub(super) fn names(&self, topic: &str) -> bool {
        self.routes().any(|(_, it)| !literals(it).is_empty() && can_produce(it, topic))
    }

    /// The existing topics that routes or rows name; and the others, the most similar names first.
    pub(super) fn split_topics(&self, of_rows: &BTreeSet<String>) -> (Vec<String>, Vec<String>) {
        let routes = self.config.routes.iter();
        let dead_letters: Vec<_> =
            routes.filter_map(|it| literal_topic(it.dead_letter()?)).collect();
        let names = self.logs.names().map(str::to_owned);
        let names = names.filter(|name| !name.starts_with("__") && !dead_letters.contains(name));
        let (configured, mut others): (Vec<_>, Vec<_>) = names
            .collect::<BTreeSet<_>>()
            .into_iter()
            .partition(|name| of_rows.contains(name) || self.names(name));
        let stems = self.routes().map(|(_, template)| literals(template).concat());
        let wanted = stems.chain(of_rows.iter().cloned()).chain(["outbox.event.".to_owned()]);
        let wanted: Vec<String> = wanted.map(|name| name.to_lowercase()).collect();
        others.sort_by_cached_key(|name| {
            let name = name.to_lowercase();
            wanted
                .iter()
                .map(|it| strsim::levenshtein(it, &name) * 100 / it.len().max(name.len()))
                .min()
        });
        (configured, others)
    }
}

/// Whether some row could give `topic`.
pub(super) fn can_produce(template: &TemplateText, topic: &str) -> bool {
    if let Some(name) = template.literal() {
        return name == topic;
    }
    let is_literal = |part: Option<&TemplatePart>| {
        template.rename.is_none() && matches!(part, Some(TemplatePart::Literal(_)))
    };
    let literals = literals(template);
    let starts = literals.first().is_none_or(|first| topic.starts_with(first));
    let ends = literals.last().is_none_or(|last| topic.ends_with(last));
    let rest = literals.iter().try_fold(topic, |rest, it| Some(rest.split_once(it)?.1));
    rest.is_some()
        && (starts || !is_literal(template.parts.first()))
        && (ends || !is_literal(template.parts.last()))
}

/// The constant parts of a template's names, in order.
fn literals(template: &TemplateText) -> Vec<String> {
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
            let config = Config::parse(&text, None, &|_| None).unwrap();
            let TargetConfig::Topic { topic: parsed, .. } = &config.routes[0].target else {
                panic!()
            };
            assert_eq!(can_produce(parsed, topic), expected, "{template}, {topic}");
        }
    }
}
