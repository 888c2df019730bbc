//! Parses `create_topics` of a Kafka sink and `create` of a RabbitMQ sink. With these settings, a
//! sink creates the topics, exchanges and queues that its events need and that do not exist yet.

use std::collections::BTreeMap;

use pgoutbox_primitives::binding_key;

use super::field::{Field, Yaml};
use super::mistakes::LikelyMistake;
use super::{ConfigError, MAX_AMQP_NAME_BYTES};

/// The placeholder in a queue name that is replaced with the name of the exchange.
const EXCHANGE_PLACEHOLDER: &str = "${exchange}";

// These are the highest values that librdkafka accepts for a new topic.
const MAX_PARTITIONS: i32 = 100_000;
const MAX_REPLICATION_FACTOR: i32 = 10_000;

/// How a missing topic is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateTopics {
    /// The number of partitions. `None` uses the brokers' `num.partitions`.
    pub partitions: Option<i32>,
    /// The number of replicas of each partition. With `None`, the sink derives it from the
    /// brokers' settings.
    pub replication_factor: Option<i32>,
    /// Other topic settings by their Kafka names, such as `retention.ms`.
    pub config: BTreeMap<String, String>,
}

/// How missing exchanges and queues are created. All of them are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateExchanges {
    /// The exchange type: `topic`, `direct` or `fanout`.
    pub exchange_type: &'static str,
    /// The queue type: `quorum`, `classic` or `stream`.
    pub queue_type: &'static str,
    /// The queues to bind to every exchange. Each has a name, which may contain `${exchange}`, and
    /// its binding keys.
    queues: Vec<(String, Vec<String>)>,
}

impl CreateExchanges {
    /// Returns the name and the binding keys of each queue that must be bound to `exchange`.
    pub fn queues_of(&self, exchange: &str) -> impl Iterator<Item = (String, &[String])> {
        self.queues
            .iter()
            .map(move |(name, keys)| (name.replace(EXCHANGE_PLACEHOLDER, exchange), &**keys))
    }

    /// Returns the first configured queue that would receive a message with this exchange and
    /// routing key.
    pub fn queue_for(&self, exchange: &str, routing_key: &str) -> Option<String> {
        // The default exchange has an empty name, and delivers to the queue that the routing key
        // names.
        if exchange.is_empty() {
            return Some(routing_key.to_owned());
        }
        let matches_routing_key = |key: &String| match self.exchange_type {
            "topic" => binding_key::matches(key, routing_key),
            "direct" => key == routing_key,
            // A fanout exchange ignores the routing key.
            _ => true,
        };
        self.queues_of(exchange)
            .find(|(_, keys)| keys.iter().any(matches_routing_key))
            .map(|(name, _)| name)
    }
}

pub(super) fn parse_create_topics(field: &Field<'_>) -> Result<CreateTopics, ConfigError> {
    if matches!(field.yaml, Yaml::Scalar { .. }) {
        let requirement = "must be a map, as in `{partitions: 6}`; `{}` uses the broker defaults";
        return Err(field.invalid(requirement));
    }
    let fields = field.map_with_keys(&["partitions", "replication_factor", "config"])?;
    let parse_settings = |field: &Field<'_>| {
        let entries = field.map_entries()?.into_iter();
        entries.map(|(name, value)| Ok((name.to_owned(), value.text()?))).collect()
    };
    Ok(CreateTopics {
        partitions: fields.read("partitions", |field| parse_count_up_to(field, MAX_PARTITIONS))?,
        replication_factor: fields
            .read("replication_factor", |field| parse_count_up_to(field, MAX_REPLICATION_FACTOR))?,
        config: fields.read("config", parse_settings)?.unwrap_or_default(),
    })
}

fn parse_count_up_to(field: &Field<'_>, max: i32) -> Result<i32, ConfigError> {
    let parse = |text: &str| text.parse().ok().filter(|number| (1..=max).contains(number));
    field.parse_text(&format!("must be an integer from 1 to {max}"), parse)
}

pub(super) fn parse_create_exchanges(field: &Field<'_>) -> Result<CreateExchanges, ConfigError> {
    let fields = field.map_with_keys(&["exchange_type", "queue_type", "queues"])?;
    // Each choice maps to itself, because the sink passes the name to RabbitMQ.
    let exchange_types = ["topic", "direct", "fanout"].map(|name| (name, name));
    let queue_types = ["quorum", "classic", "stream"].map(|name| (name, name));
    Ok(CreateExchanges {
        exchange_type: fields
            .read_or("exchange_type", "topic", |field| field.choice(&exchange_types))?,
        queue_type: fields.read_or("queue_type", "quorum", |field| field.choice(&queue_types))?,
        queues: fields.read("queues", parse_queues)?.unwrap_or_default(),
    })
}

/// Parses the map from queue names to their binding keys.
fn parse_queues(field: &Field<'_>) -> Result<Vec<(String, Vec<String>)>, ConfigError> {
    let is_too_long = |text: &str| text.len() > MAX_AMQP_NAME_BYTES;
    let mut queues = Vec::new();
    for (name, value) in field.map_entries()? {
        let reject = |message| Err(ConfigError::invalid(value.key_location, message));
        if name.replace(EXCHANGE_PLACEHOLDER, "").contains("${") {
            return reject(format!(
                "invalid queue name `{name}`: the only supported placeholder is `{EXCHANGE_PLACEHOLDER}`"
            ));
        }
        // `$exchange` without braces was probably meant as the placeholder. It is valid in a queue
        // name, so it only gets a warning.
        if name.contains("$exchange") {
            let mistake = LikelyMistake {
                message: format!(
                    "queue name `{name}` has `$exchange` as literal text, because a placeholder needs braces"
                ),
                correction: format!("write `{EXCHANGE_PLACEHOLDER}`"),
                // The warning cannot be silenced.
                advice_if_literal: None,
            };
            field.context.mistakes.record_warning(value.key_location, mistake);
        }
        let keys = value.texts()?;
        if name.is_empty() || is_too_long(name) || keys.iter().any(|key| is_too_long(key)) {
            return reject(format!(
                "a queue needs a name, and its name and binding keys must be at most \
                 {MAX_AMQP_NAME_BYTES} bytes each"
            ));
        }
        queues.push((name.to_owned(), keys));
    }
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, SinkConfig};

    fn parse_sink(sink: &str) -> Result<SinkConfig, String> {
        let text = format!("source: {{postgres: {{url: x, slot: s}}}}\nsinks:\n  s: {sink}\n");
        let config = Config::parse(&text, /* file */ None, /* env */ &|_| None)
            .map_err(|error| error.to_string())?;
        let (_name, parsed_sink) = &config.sinks[0];
        Ok(parsed_sink.clone())
    }

    #[test]
    fn omitted_topic_settings_use_the_broker_defaults() {
        let sink = parse_sink("{kafka: {brokers: h:1, create_topics: {}}}").unwrap();
        let SinkConfig::Kafka(kafka) = sink else { panic!("{sink:?}") };
        assert_eq!(kafka.create_topics, Some(CreateTopics::default()));
    }

    #[test]
    fn queue_names_are_expanded_for_each_exchange() {
        let create = "{queues: {\"${exchange}.all\": \"#\", mail: [a.*, b]}}";
        let sink =
            parse_sink(&format!("{{rabbitmq: {{url: amqp://h, create: {create}}}}}")).unwrap();
        let SinkConfig::RabbitMq(rabbitmq) = sink else { panic!("{sink:?}") };
        let create = rabbitmq.create.unwrap();
        assert_eq!((create.exchange_type, create.queue_type), ("topic", "quorum"));
        let queues =
            create.queues_of("x").map(|(name, keys)| format!("{name}: {}", keys.join(" ")));
        assert_eq!(queues.collect::<Vec<_>>(), ["x.all: #", "mail: a.* b"]);
        assert_eq!(create.queue_for("x", "c").as_deref(), Some("x.all"));
    }

    #[test]
    fn invalid_creation_settings_are_rejected() {
        for (invalid_sink, error) in [
            (
                "{kafka: {brokers: h:1, create_topics: true}}",
                "must be a map, as in `{partitions: 6}`",
            ),
            ("{kafka: {brokers: h:1, create_topics: {partitions: 0}}}", "from 1 to 100000"),
            ("{kafka: {brokers: h:1, create_topics: {replicas: 1}}}", "unknown key `replicas`"),
            ("{rabbitmq: {url: amqp://h, create: {queue_type: quorun}}}", "did you mean `quorum`"),
            (
                "{rabbitmq: {url: amqp://h, create: {queues: {\"${id}\": \"#\"}}}}",
                "the only supported placeholder is `${exchange}`",
            ),
        ] {
            let found = parse_sink(invalid_sink).unwrap_err();
            assert!(found.contains(error), "{invalid_sink}: {found}");
        }
    }
}
