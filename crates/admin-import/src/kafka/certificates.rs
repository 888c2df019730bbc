//! Converts the Java producer's TLS settings to librdkafka properties, for `pgoutbox import`.
//!
//! librdkafka reads PEM files and PKCS#12 keystores. For any other store, such as JKS, the import
//! tells the user to export it.

use super::Producer;
use crate::reference::{secret_reference, translate_value};
use crate::yaml::Mapping;

/// The properties whose values are never copied. Each entry has the Java name, the librdkafka name,
/// and the environment variable that must supply the value.
const SECRETS: [(&str, &str, &str); 5] = [
    ("ssl.truststore.certificates", "ssl.ca.pem", "KAFKA_CA_PEM"),
    ("ssl.keystore.certificate.chain", "ssl.certificate.pem", "KAFKA_CERTIFICATE_PEM"),
    ("ssl.keystore.key", "ssl.key.pem", "KAFKA_KEY_PEM"),
    ("ssl.keystore.password", "ssl.keystore.password", "KAFKA_KEYSTORE_PASSWORD"),
    ("ssl.key.password", "ssl.key.password", "KAFKA_KEY_PASSWORD"),
];

/// Adds the TLS settings of a connector's `producer` to the sink's `properties`.
pub(super) fn add_tls_properties(producer: Producer<'_>, properties: &mut Mapping) {
    let store_type = |store: &str| {
        producer.get(&format!("ssl.{store}.type")).map(|it| it.value.to_ascii_uppercase())
    };
    let truststore_type = store_type("truststore");
    let keystore_type = store_type("keystore");

    // Sets the property `name` to a store's path. `conversion` is `None` if librdkafka can read the
    // store. Otherwise it has the format and the path to which the user must export the store.
    let mut set_path = |name: &str, path: &str, conversion: Option<(&str, &str)>| match conversion {
        None => {
            let fallback_variable =
                if name.contains(".ca.") { "KAFKA_CA_FILE" } else { "KAFKA_KEYSTORE" };
            let path = translate_value(path, fallback_variable);
            properties.set_with_comments(path.notes, name, path.text);
        }
        Some((format, converted)) => {
            let note =
                format!("The Java store `{path}` must be exported as {format} to `{converted}`.");
            producer.connector.record_assumption(note.clone());
            properties.set_with_comments(vec![note], name, converted);
        }
    };

    let no_conversion = None;
    if let Some(store) = producer.get("ssl.truststore.location") {
        let is_pem = truststore_type.as_deref() == Some("PEM");
        set_path(
            "ssl.ca.location",
            &store.value,
            (!is_pem).then_some(("PEM", "/etc/pgoutbox/kafka-ca.pem")),
        );
    }
    match (producer.get("ssl.keystore.location"), keystore_type.as_deref()) {
        (None, _) => {}
        (Some(store), Some("PEM")) => {
            set_path("ssl.certificate.location", &store.value, no_conversion);
            set_path("ssl.key.location", &store.value, no_conversion);
        }
        (Some(store), Some("PKCS12")) => {
            set_path("ssl.keystore.location", &store.value, no_conversion);
        }
        (Some(store), _) => {
            set_path(
                "ssl.keystore.location",
                &store.value,
                Some(("PKCS#12", "/etc/pgoutbox/kafka.p12")),
            );
        }
    }

    // A PEM truststore needs no password. The lookup only keeps the option from being reported as
    // unused.
    producer.get("ssl.truststore.password");
    for (java_name, librdkafka_name, variable) in SECRETS {
        if let Some(setting) = producer.get(java_name) {
            let value = secret_reference(&setting.value, variable);
            properties.set_with_comments(value.notes, librdkafka_name, value.text);
        }
    }

    // Java disables host name verification with an empty value, and librdkafka with `none`.
    if producer
        .get_even_if_empty("ssl.endpoint.identification.algorithm")
        .is_some_and(|it| it.value.is_empty())
    {
        properties.set("ssl.endpoint.identification.algorithm", "none");
    }
}
