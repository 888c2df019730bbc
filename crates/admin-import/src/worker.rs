//! Reads a Kafka Connect worker's settings for `pgoutbox import`, and applies those that a
//! connector inherits: the converters and the producer's properties.

use pgoutbox_config::{ConfigError, Scalar, Tree};

use super::options::{Options, Setting};

pub(super) const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";

pub(super) const CONVERTER_OPTIONS: [&str; 3] =
    ["key.converter", "value.converter", "header.converter"];

/// The worker's option that turns on exactly-once delivery for all of its connectors.
pub(super) const EXACTLY_ONCE_OPTION: &str = "exactly.once.source.support";

/// A configuration without a connector class belongs to a worker if it has one of these options.
const IDENTIFYING_OPTIONS: [&str; 5] = [
    "key.converter",
    "value.converter",
    "header.converter",
    "config.storage.topic",
    "offset.storage.file.filename",
];

/// The variables that Debezium's image reads without the prefix `CONNECT_`.
const UNPREFIXED_VARIABLES: [&str; 4] =
    ["BOOTSTRAP_SERVERS", "KEY_CONVERTER", "VALUE_CONVERTER", "CONFIG_STORAGE_TOPIC"];

/// How many ignored variables the import's summary lists.
const MAX_REPORTED_VARIABLES: usize = 10;

/// How many entries of Strimzi's `authentication.config` are read.
const MAX_AUTHENTICATION_OPTIONS: usize = 100;

#[derive(Clone, Debug, Default)]
pub(super) struct Worker {
    /// The resource's name, if the worker is a Strimzi `KafkaConnect`.
    pub(super) name: Option<String>,
    /// The options, named as in `connect-distributed.properties`.
    pub(super) options: Options,
    /// The assumptions that were made while reading the worker.
    pub(super) assumptions: Vec<String>,
}

impl Worker {
    /// Reads a worker from properties, or from the environment variables of a container with this
    /// `image`. Each entry's `path` is its name. Returns `None` if the entries do not configure
    /// a worker.
    pub(super) fn from_entries(
        entries: &[Scalar],
        image: Option<&str>,
    ) -> Result<Option<Self>, ConfigError> {
        let has = |name: &str| entries.iter().any(|entry| entry.path == name);
        let is_properties_file = IDENTIFYING_OPTIONS.into_iter().any(has);
        if is_properties_file {
            let options = Options::of(entries.iter().map(|it| Setting::from_scalar(&it.path, it)))?;
            return Ok(Some(Self { options, ..Self::default() }));
        }

        let is_debezium_image = match image {
            Some(image) if image.contains("debezium/connect") => true,
            Some(image) if image.contains("confluentinc/") => false,
            // `BOOTSTRAP_SERVERS` is skipped, because it is too common to identify the image.
            _ => UNPREFIXED_VARIABLES.into_iter().skip(1).any(has),
        };
        let prefixed = entries.iter().filter_map(|entry| {
            let variable = entry.path.strip_prefix("CONNECT_")?;
            Some(Setting::from_scalar(&property_name(variable), entry))
        });
        let mut worker = Self { options: Options::of(prefixed)?, ..Self::default() };
        if is_debezium_image {
            worker.apply_debezium_entry_point(entries);
        }

        let mut identifying_options = IDENTIFYING_OPTIONS.into_iter().chain(["bootstrap.servers"]);
        let is_worker = identifying_options.any(|name| worker.options.find(name).is_some());
        Ok(is_worker.then_some(worker))
    }

    /// Applies the unprefixed variables as the entry point script of Debezium's image does. For
    /// example, it overwrites `CONNECT_KEY_CONVERTER` with `KEY_CONVERTER` or its default.
    fn apply_debezium_entry_point(&mut self, entries: &[Scalar]) {
        for variable in UNPREFIXED_VARIABLES {
            let name = property_name(variable);
            let setting = match entries.iter().rfind(|entry| entry.path == variable) {
                Some(entry) => Setting::from_scalar(&name, entry),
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
        let ignored = entries.iter().map(|entry| entry.path.as_str()).filter(is_ignored);
        for name in ignored.take(MAX_REPORTED_VARIABLES) {
            self.assumptions.push(format!(
                "`{name}` is ignored: Debezium's image reads only `CONNECT_{name}`."
            ));
        }
    }

    /// Reads a worker from the `spec` of a Strimzi `KafkaConnect`.
    pub(super) fn from_strimzi(name: Option<&str>, spec: &Tree) -> Result<Self, ConfigError> {
        let config = spec.at("config").map_or_default(Tree::scalars);
        let mut options = Options::of(config.iter().map(|it| Setting::from_scalar(&it.path, it)))?;
        let mut set_default =
            |name: &str, value: &str| options.set_default(Setting::implied(name, value));
        set_default("key.converter", JSON_CONVERTER);
        set_default("value.converter", JSON_CONVERTER);
        if let Some(brokers) = spec.text_at("bootstrapServers") {
            set_default("bootstrap.servers", brokers);
        }

        let login = |key: &str| spec.text_at(&format!("authentication.{key}"));
        let mechanism = match login("type") {
            None | Some("tls") => None,
            Some("oauth") => Some("OAUTHBEARER".to_owned()),
            Some("custom") => login("config.sasl.mechanism").map(str::to_owned),
            Some(other) => Some(other.to_ascii_uppercase()),
        };
        match (spec.at("tls").is_some(), mechanism.is_some()) {
            (true, true) => set_default("security.protocol", "SASL_SSL"),
            (true, false) => set_default("security.protocol", "SSL"),
            (false, true) => set_default("security.protocol", "SASL_PLAINTEXT"),
            (false, false) => {}
        }

        let custom = spec.at("authentication.config").map_or_default(Tree::scalars);
        for entry in custom.iter().take(MAX_AUTHENTICATION_OPTIONS) {
            set_default(&entry.path, &entry.text);
        }
        if let Some(mechanism) = mechanism {
            set_default("sasl.mechanism", &mechanism);
            // The Kafka sink's login is converted from JAAS options, so these keys are written in
            // that form.
            let parts = ["username", "clientId", "scope"].into_iter();
            let parts = parts.filter_map(|key| Some(format!("{key}=\"{}\" ", login(key)?)));
            set_default("sasl.jaas.config", &parts.collect::<String>());
        }
        if let Some(url) = login("tokenEndpointUri") {
            set_default("sasl.oauthbearer.token.endpoint.url", url);
        }

        // Certificates and keys are in Kubernetes secrets, so environment variables must supply
        // them.
        if spec.at("tls.trustedCertificates").is_some() {
            set_default("ssl.truststore.certificates", "${env:KAFKA_CA_PEM}");
        }
        if login("type") == Some("tls") {
            set_default("ssl.keystore.certificate.chain", "${env:KAFKA_CERTIFICATE_PEM}");
            set_default("ssl.keystore.key", "${env:KAFKA_KEY_PEM}");
        }
        Ok(Self { name: name.map(str::to_owned), options, assumptions: Vec::new() })
    }

    /// Adds what Kafka Connect would take from the worker to a `connector`'s options.
    pub(super) fn copy_inherited_options_to(&self, connector: &mut Options) {
        let connector_sets = |name: &str| connector.value(name).is_some();
        // A connector that names a converter class inherits none of that converter's options.
        let inherited_converters: Vec<&str> =
            CONVERTER_OPTIONS.into_iter().filter(|name| !connector_sets(name)).collect();
        // The worker's top-level security options are meant for its internal topics. They also work
        // for the connector's producer, unless the producer has other brokers or its own
        // security protocol.
        let shares_login = !connector_sets("producer.override.bootstrap.servers")
            && !connector_sets("producer.override.security.protocol")
            && self.options.value("producer.security.protocol").is_none();

        // `fallbacks` collects the worker's top-level connection settings. They only fill in what
        // its `producer.…` options leave unset.
        let mut fallbacks = Vec::new();
        for setting in &self.options.settings {
            let name = setting.name.as_str();
            // An inherited option counts as read, so that it is never reported as unused.
            let renamed = |name: String| Setting { name, is_read: true.into(), ..setting.clone() };
            let is_login = ["security.", "sasl.", "ssl."].iter().any(|it| name.starts_with(it));
            if inherited_converters.contains(&name) {
                connector.set(renamed(name.to_owned()));
            } else if inherited_converters.iter().any(|converter| name.starts_with(converter)) {
                connector.set_default(renamed(name.to_owned()));
            } else if let Some(property) = name.strip_prefix("producer.") {
                connector.set_default(renamed(format!("producer.override.{property}")));
            } else if name == "bootstrap.servers" || (is_login && shares_login) {
                fallbacks.push(renamed(format!("producer.override.{name}")));
            }
        }
        for setting in fallbacks {
            connector.set_default(setting);
        }
    }
}

/// Converts a variable name to its property name, as the images of Confluent and Debezium do. One
/// underscore stands for a dot, two for an underscore, and three for a dash.
fn property_name(variable: &str) -> String {
    let words = variable.to_ascii_lowercase().replace("___", "-");
    words.split("__").map(|word| word.replace('_', ".")).collect::<Vec<_>>().join("_")
}
