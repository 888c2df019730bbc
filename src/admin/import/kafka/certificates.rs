//! TLS, from the producer's stores. librdkafka reads PEM and PKCS#12, but not Java's own format.

use super::Producer;
use crate::admin::import::reference::{plain, secret};
use crate::admin::import::yaml::Mapping;

/// Java's property, librdkafka's, and the variable for its value.
const SECRETS: [(&str, &str, &str); 5] = [
    ("ssl.truststore.certificates", "ssl.ca.pem", "KAFKA_CA_PEM"),
    ("ssl.keystore.certificate.chain", "ssl.certificate.pem", "KAFKA_CERTIFICATE_PEM"),
    ("ssl.keystore.key", "ssl.key.pem", "KAFKA_KEY_PEM"),
    ("ssl.keystore.password", "ssl.keystore.password", "KAFKA_KEYSTORE_PASSWORD"),
    ("ssl.key.password", "ssl.key.password", "KAFKA_KEY_PASSWORD"),
];

pub(super) fn set(producer: Producer<'_>, properties: &mut Mapping) {
    let kind = |store: &str| {
        producer.get(&format!("ssl.{store}.type")).map(|it| it.value.to_ascii_uppercase())
    };
    let trusted = kind("truststore");
    let own = kind("keystore");
    let mut file = |name: &str, path: &str, conversion: Option<(&str, &str)>| match conversion {
        None => {
            let path =
                plain(path, if name.contains(".ca.") { "KAFKA_CA_FILE" } else { "KAFKA_KEYSTORE" });
            properties.noted(path.notes, name, path.text);
        }
        Some((format, converted)) => {
            let note =
                format!("The Java store `{path}` must be exported as {format} to `{converted}`.");
            producer.0.assume(note.clone());
            properties.noted(vec![note], name, converted);
        }
    };
    if let Some(store) = producer.get("ssl.truststore.location") {
        let is_pem = trusted.as_deref() == Some("PEM");
        file(
            "ssl.ca.location",
            &store.value,
            (!is_pem).then_some(("PEM", "/etc/pgoutbox/kafka-ca.pem")),
        );
    }
    match (producer.get("ssl.keystore.location"), own.as_deref()) {
        (None, _) => {}
        (Some(store), Some("PEM")) => {
            file("ssl.certificate.location", &store.value, None);
            file("ssl.key.location", &store.value, None);
        }
        (Some(store), Some("PKCS12")) => file("ssl.keystore.location", &store.value, None),
        (Some(store), _) => {
            file(
                "ssl.keystore.location",
                &store.value,
                Some(("PKCS#12", "/etc/pgoutbox/kafka.p12")),
            );
        }
    }
    // A file of certificates in PEM format has none.
    producer.get("ssl.truststore.password");
    for (java, ours, variable) in SECRETS {
        if let Some(setting) = producer.get(java) {
            let value = secret(&setting.value, variable);
            properties.noted(value.notes, ours, value.text);
        }
    }
    // Java switches it off by an empty value.
    if producer.find("ssl.endpoint.identification.algorithm").is_some_and(|it| it.value.is_empty())
    {
        properties.set("ssl.endpoint.identification.algorithm", "none");
    }
}
