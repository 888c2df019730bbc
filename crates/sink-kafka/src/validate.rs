//! Finds the settings of a Kafka sink that librdkafka would reject.
//!
//! It creates no client, so a configuration can be checked without reaching a broker.

use pgoutbox_config::KafkaConfig;
use pgoutbox_primitives::failure::Failure;
use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaConfRes;

use super::error::client_creation_failed;

/// The failure code for a property name that librdkafka does not know, as opposed to an invalid
/// value.
pub const UNKNOWN_PROPERTY: &str = "unknown_property";

/// The URL schemes that librdkafka accepts in a broker's address.
const BROKER_URL_SCHEMES: [&str; 4] = ["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"];

/// Returns the path and the failure of each invalid setting. A path is relative to the sink's
/// `kafka` section, such as `properties.linger.ms`.
pub fn invalid_settings(config: &KafkaConfig) -> Vec<(String, Failure)> {
    let mut invalid = Vec::new();

    // One usable address is enough, because librdkafka ignores the unusable ones.
    if config.brokers.iter().all(|broker| has_unsupported_scheme(broker)) {
        let failure =
            Failure::configuration("`brokers` has a URL scheme that Kafka does not support")
                .fix("write `host:port`");
        invalid.push(("brokers".to_owned(), failure));
    }

    // Check each property on its own, because librdkafka reports only the first error.
    for (name, value) in &config.properties {
        let Err(error) = ClientConfig::new().set(name, value.expose()).create_native_config()
        else {
            continue;
        };
        // Describe the error as a real start would, where it prevents the creation of the client.
        let mut failure = client_creation_failed(&error);
        if matches!(error, KafkaError::ClientConfig(RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN, ..)) {
            failure = failure.code(UNKNOWN_PROPERTY);
        }
        invalid.push((format!("properties.{name}"), failure));
    }
    invalid
}

fn has_unsupported_scheme(broker: &str) -> bool {
    let Some((scheme, _)) = broker.split_once("://") else { return false };
    !BROKER_URL_SCHEMES.contains(&scheme.to_lowercase().as_str())
}
