//! A Kafka Connect worker's settings, and which of them a connector inherits.

use super::options::{Options, Setting};
use crate::config::{ConfigError, Scalar, Tree};

pub(super) const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";

pub(super) const CONVERTERS: [&str; 3] = ["key.converter", "value.converter", "header.converter"];

/// Only a worker has one of these without a connector class.
const SIGNS: [&str; 5] = [
    "key.converter",
    "value.converter",
    "header.converter",
    "config.storage.topic",
    "offset.storage.file.filename",
];

/// The variables that Debezium's image reads without the prefix `CONNECT_`.
const UNPREFIXED: [&str; 4] =
    ["BOOTSTRAP_SERVERS", "KEY_CONVERTER", "VALUE_CONVERTER", "CONFIG_STORAGE_TOPIC"];

#[derive(Debug, Default)]
pub(super) struct Worker {
    /// That of a Strimzi `KafkaConnect`.
    pub(super) name: Option<String>,
    /// As in `connect-distributed.properties`.
    pub(super) options: Options,
    pub(super) assumptions: Vec<String>,
}

impl Worker {
    /// From properties, or from the variables of a container with this `image`; `None` if they are no worker's.
    pub(super) fn of(entries: &[Scalar], image: Option<&str>) -> Result<Option<Self>, ConfigError> {
        let has = |name: &str| entries.iter().any(|entry| entry.path == name);
        if SIGNS.into_iter().any(has) {
            let options = Options::of(entries.iter().map(|it| Setting::of(&it.path, it)))?;
            return Ok(Some(Self { options, ..Self::default() }));
        }
        let is_debezium = match image {
            Some(image) if image.contains("debezium/connect") => true,
            Some(image) if image.contains("confluentinc/") => false,
            _ => UNPREFIXED.into_iter().skip(1).any(has),
        };
        let prefixed = entries.iter().filter_map(|entry| {
            Some(Setting::of(&property(entry.path.strip_prefix("CONNECT_")?), entry))
        });
        let mut worker = Self { options: Options::of(prefixed)?, ..Self::default() };
        if is_debezium {
            worker.as_in_debezium_image(entries);
        }
        let mut signs = SIGNS.into_iter().chain(["bootstrap.servers"]);
        Ok(signs.any(|name| worker.options.find(name).is_some()).then_some(worker))
    }

    /// The image's entry point overwrites `CONNECT_KEY_CONVERTER` with `KEY_CONVERTER` or its default.
    fn as_in_debezium_image(&mut self, entries: &[Scalar]) {
        for variable in UNPREFIXED {
            let name = property(variable);
            let setting = match entries.iter().rfind(|entry| entry.path == variable) {
                Some(entry) => Setting::of(&name, entry),
                None if name.ends_with("converter") => Setting::implied(&name, JSON_CONVERTER),
                None => continue,
            };
            if self.options.value(&name).is_some_and(|value| value != setting.value) {
                self.assumptions.push(format!(
                    "`CONNECT_{variable}` is ignored: Debezium's image overwrites it with \
                     `{variable}` or its default."
                ));
            }
            self.options.set(setting);
        }
        let is_ignored = |name: &&str| {
            name.starts_with("KEY_CONVERTER_") || name.starts_with("VALUE_CONVERTER_")
        };
        for name in entries.iter().map(|entry| entry.path.as_str()).filter(is_ignored).take(10) {
            self.assumptions.push(format!(
                "`{name}` is ignored: Debezium's image reads only `CONNECT_{name}`."
            ));
        }
    }

    /// From the `spec` of a `KafkaConnect`.
    pub(super) fn of_strimzi(name: Option<&str>, spec: &Tree) -> Result<Self, ConfigError> {
        let config = spec.at("config").map(Tree::scalars).unwrap_or_default();
        let mut options = Options::of(config.iter().map(|it| Setting::of(&it.path, it)))?;
        let mut set = |name: &str, value: &str| options.set_default(Setting::implied(name, value));
        set("key.converter", JSON_CONVERTER);
        set("value.converter", JSON_CONVERTER);
        if let Some(brokers) = spec.text_at("bootstrapServers") {
            set("bootstrap.servers", brokers);
        }
        let login = |key: &str| spec.text_at(&format!("authentication.{key}"));
        let mechanism = match login("type") {
            None | Some("tls") => None,
            Some("oauth") => Some("OAUTHBEARER".to_owned()),
            Some("custom") => login("config.sasl.mechanism").map(str::to_owned),
            Some(other) => Some(other.to_ascii_uppercase()),
        };
        match (spec.at("tls").is_some(), mechanism.is_some()) {
            (true, true) => set("security.protocol", "SASL_SSL"),
            (true, false) => set("security.protocol", "SSL"),
            (false, true) => set("security.protocol", "SASL_PLAINTEXT"),
            (false, false) => {}
        }
        let custom = spec.at("authentication.config").map(Tree::scalars).unwrap_or_default();
        custom.iter().take(100).for_each(|entry| set(&entry.path, &entry.text));
        if let Some(mechanism) = mechanism {
            set("sasl.mechanism", &mechanism);
            let parts = ["username", "clientId", "scope"].into_iter();
            let parts = parts.filter_map(|key| Some(format!("{key}=\"{}\" ", login(key)?)));
            set("sasl.jaas.config", &parts.collect::<String>());
        }
        if let Some(url) = login("tokenEndpointUri") {
            set("sasl.oauthbearer.token.endpoint.url", url);
        }
        // These are in Kubernetes secrets.
        if spec.at("tls.trustedCertificates").is_some() {
            set("ssl.truststore.certificates", "${env:KAFKA_CA_PEM}");
        }
        if login("type") == Some("tls") {
            set("ssl.keystore.certificate.chain", "${env:KAFKA_CERTIFICATE_PEM}");
            set("ssl.keystore.key", "${env:KAFKA_KEY_PEM}");
        }
        Ok(Self { name: name.map(str::to_owned), options, assumptions: Vec::new() })
    }

    /// Adds what Kafka Connect would take from the worker to a `connector`'s options.
    pub(super) fn bequeath(&self, connector: &mut Options) {
        let owns = |name: &str| connector.value(name).is_some();
        // A connector that names a converter class inherits none of that converter's options.
        let inherited: Vec<&str> = CONVERTERS.into_iter().filter(|name| !owns(name)).collect();
        // The worker's own login is for its internal topics, but is valid for the same cluster.
        let shares_login = !owns("producer.override.bootstrap.servers")
            && !owns("producer.override.security.protocol")
            && self.options.value("producer.security.protocol").is_none();
        let mut fallbacks = Vec::new();
        for setting in &self.options.settings {
            let name = setting.name.as_str();
            let renamed = |name: String| Setting { name, is_read: true.into(), ..setting.clone() };
            let is_login = ["security.", "sasl.", "ssl."].iter().any(|it| name.starts_with(it));
            if inherited.contains(&name) {
                connector.set(renamed(name.to_owned()));
            } else if inherited.iter().any(|converter| name.starts_with(converter)) {
                connector.set_default(renamed(name.to_owned()));
            } else if let Some(property) = name.strip_prefix("producer.") {
                connector.set_default(renamed(format!("producer.override.{property}")));
            } else if name == "bootstrap.servers" || (is_login && shares_login) {
                fallbacks.push(renamed(format!("producer.override.{name}")));
            }
        }
        fallbacks.into_iter().for_each(|setting| connector.set_default(setting));
    }
}

/// The property that a variable stands for in the images of Confluent and Debezium.
fn property(variable: &str) -> String {
    let words = variable.to_ascii_lowercase().replace("___", "-");
    words.split("__").map(|word| word.replace('_', ".")).collect::<Vec<_>>().join("_")
}
