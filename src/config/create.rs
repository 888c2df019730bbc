//! `create_topics` of a Kafka sink and `create` of a RabbitMQ one: how to make what events need and is missing.

use std::collections::BTreeMap;

use super::field::{Field, Yaml};
use super::mistakes::LikelyMistake;
use super::{ConfigError, MAX_AMQP_NAME};
use crate::primitives::binding_key;

/// Stands for the exchange's name in that of a queue.
const EXCHANGE: &str = "${exchange}";

/// librdkafka takes no higher numbers.
const MAX_PARTITIONS: i32 = 100_000;
const MAX_COPIES: i32 = 10_000;

/// How a missing topic is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CreateTopics {
    /// `None`: as many as the brokers' `num.partitions` says.
    pub partitions: Option<i32>,
    /// Copies of each partition; `None`: the brokers' `default.replication.factor`.
    pub replication_factor: Option<i32>,
    /// Further settings of the topic, by Kafka's names.
    pub config: BTreeMap<String, String>,
}

/// How exchanges and queues are created that are missing. All of them are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateExchanges {
    /// RabbitMQ's word: `topic`, say.
    pub exchange_type: &'static str,
    /// RabbitMQ's word: `quorum`, say.
    pub queue_type: &'static str,
    /// Queues for each exchange, by name, with the keys that bind them.
    queues: Vec<(String, Vec<String>)>,
}

impl CreateExchanges {
    /// The queues that `exchange` must have, and the keys that bind each.
    pub fn queues_of(&self, exchange: &str) -> impl Iterator<Item = (String, &[String])> {
        self.queues.iter().map(move |(name, keys)| (name.replace(EXCHANGE, exchange), &**keys))
    }

    /// The first configured queue that should receive such a message.
    pub fn queue_for(&self, exchange: &str, routing_key: &str) -> Option<String> {
        if exchange.is_empty() {
            return Some(routing_key.to_owned());
        }
        let binds = |key: &String| match self.exchange_type {
            "topic" => binding_key::matches(key, routing_key),
            "direct" => key == routing_key,
            _ => true,
        };
        self.queues_of(exchange).find(|(_, keys)| keys.iter().any(binds)).map(|(name, _)| name)
    }
}

pub(super) fn create_topics(field: &Field<'_>) -> Result<CreateTopics, ConfigError> {
    if matches!(field.yaml, Yaml::Scalar { .. }) {
        let must = "must be a map, as in `{partitions: 6}`; `{}` uses the broker defaults";
        return Err(field.invalid(must));
    }
    let fields = field.fields(&["partitions", "replication_factor", "config"])?;
    let up_to = |most: i32| {
        move |field: &Field<'_>| {
            let number =
                |text: &str| text.parse().ok().filter(|number| (1..=most).contains(number));
            field.parsed(&format!("must be an integer from 1 to {most}"), number)
        }
    };
    let settings = |field: &Field<'_>| {
        let settings = field.named()?.into_iter();
        settings.map(|(name, value)| Ok((name.to_owned(), value.text()?))).collect()
    };
    Ok(CreateTopics {
        partitions: fields.read("partitions", up_to(MAX_PARTITIONS))?,
        replication_factor: fields.read("replication_factor", up_to(MAX_COPIES))?,
        config: fields.read("config", settings)?.unwrap_or_default(),
    })
}

pub(super) fn create_exchanges(field: &Field<'_>) -> Result<CreateExchanges, ConfigError> {
    let fields = field.fields(&["exchange_type", "queue_type", "queues"])?;
    let words = |words: [&'static str; 3]| {
        move |field: &Field<'_>| field.choice(&words.map(|word| (word, word)))
    };
    let exchange_types = words(["topic", "direct", "fanout"]);
    let queue_types = words(["quorum", "classic", "stream"]);
    Ok(CreateExchanges {
        exchange_type: fields.read_or("exchange_type", "topic", exchange_types)?,
        queue_type: fields.read_or("queue_type", "quorum", queue_types)?,
        queues: fields.read("queues", queues)?.unwrap_or_default(),
    })
}

fn queues(field: &Field<'_>) -> Result<Vec<(String, Vec<String>)>, ConfigError> {
    let is_long = |text: &str| text.len() > MAX_AMQP_NAME;
    let mut queues = Vec::new();
    for (name, value) in field.named()? {
        let wrong = |message| Err(ConfigError::invalid(value.key_location, message));
        if name.replace(EXCHANGE, "").contains("${") {
            return wrong(format!(
                "invalid queue name `{name}`: the only supported placeholder is `{EXCHANGE}`"
            ));
        }
        if name.contains("$exchange") {
            let mistake = LikelyMistake {
                message: format!(
                    "queue name `{name}` has `$exchange` as literal text, because a placeholder needs braces"
                ),
                correction: format!("write `{EXCHANGE}`"),
                if_literal: None,
            };
            field.expander.mistakes.record(value.key_location, mistake);
        }
        let keys = value.texts()?;
        if name.is_empty() || is_long(name) || keys.iter().any(|key| is_long(key)) {
            return wrong(format!(
                "a queue needs a name, and its name and binding keys must be at most \
                 {MAX_AMQP_NAME} bytes each"
            ));
        }
        queues.push((name.to_owned(), keys));
    }
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SinkConfig};

    fn sink(sink: &str) -> Result<SinkConfig, String> {
        let text = format!("source: {{postgres: {{url: x, slot: s}}}}\nsinks:\n  s: {sink}\n");
        let config = Config::parse(&text, None, &|_| None).map_err(|error| error.to_string())?;
        Ok(config.sinks[0].1.clone())
    }

    #[test]
    fn what_is_not_said_is_left_to_the_broker() {
        let sink = sink("{kafka: {brokers: h:1, create_topics: {}}}").unwrap();
        let SinkConfig::Kafka(kafka) = sink else { panic!("{sink:?}") };
        assert_eq!(kafka.create_topics, Some(CreateTopics::default()));
    }

    #[test]
    fn each_exchange_has_the_queues() {
        let create = "{queues: {\"${exchange}.all\": \"#\", mail: [a.*, b]}}";
        let sink = sink(&format!("{{rabbitmq: {{url: amqp://h, create: {create}}}}}")).unwrap();
        let SinkConfig::RabbitMq(rabbitmq) = sink else { panic!("{sink:?}") };
        let create = rabbitmq.create.unwrap();
        assert_eq!((create.exchange_type, create.queue_type), ("topic", "quorum"));
        let queues =
            create.queues_of("x").map(|(name, keys)| format!("{name}: {}", keys.join(" ")));
        assert_eq!(queues.collect::<Vec<_>>(), ["x.all: #", "mail: a.* b"]);
        assert_eq!(create.queue_for("x", "c").as_deref(), Some("x.all"));
    }

    #[test]
    fn what_cannot_be_created_is_named() {
        for (wrong, error) in [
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
            let found = sink(wrong).unwrap_err();
            assert!(found.contains(error), "{wrong}: {found}");
        }
    }
}
