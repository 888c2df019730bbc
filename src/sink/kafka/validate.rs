//! Finds the settings that librdkafka would reject, without creating a client.

use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaConfRes;

use super::error::creation;
use crate::config::{KafkaConfig, nearest};
use crate::primitives::failure::Failure;

/// Candidates for a misspelled name; librdkafka has no interface that lists its properties.
const COMMON: [&str; 12] = [
    "compression.type",
    "linger.ms",
    "batch.size",
    "client.id",
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "socket.timeout.ms",
];
/// The code of a property that is wrong whatever its value.
pub const UNKNOWN_PROPERTY: &str = "unknown_property";
const PROTOCOLS: [&str; 4] = ["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"];

/// Each failure with its key below `kafka`.
pub fn invalid_settings(config: &KafkaConfig) -> Vec<(String, Failure)> {
    let properties = config.properties.iter().filter_map(|(name, value)| {
        let error = ClientConfig::new().set(name, value.expose()).create_native_config().err()?;
        let failure = match error {
            KafkaError::ClientConfig(RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN, ..) => {
                creation(&error).code(UNKNOWN_PROPERTY)
            }
            _ => creation(&error),
        };
        Some((format!("properties.{name}"), fix(name).into_iter().fold(failure, Failure::fix)))
    });
    let is_unusable = |broker: &String| {
        broker
            .split_once("://")
            .is_some_and(|(scheme, _)| !PROTOCOLS.contains(&&*scheme.to_lowercase()))
    };
    let brokers = config.brokers.iter().all(is_unusable).then(|| {
        (
            "brokers".to_owned(),
            Failure::configuration("`brokers` has a URL scheme that Kafka does not support")
                .fix("write `host:port`"),
        )
    });
    brokers.into_iter().chain(properties).collect()
}

fn fix(name: &str) -> Option<String> {
    Some(match name {
        "sasl.jaas.config" => "set `sasl.username` and `sasl.password` instead".to_owned(),
        "security.protocol" => "use `PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or `SASL_SSL`".to_owned(),
        "compression.type" | "compression.codec" => {
            "use none, gzip, snappy, lz4 or zstd".to_owned()
        }
        _ => format!("did you mean `{}`?", nearest(name, COMMON).filter(|it| *it != name)?),
    })
}
