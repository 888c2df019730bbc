//! Converts the options of Confluent's or Apicurio's AvroConverter into a route's `avro` settings,
//! for `pgoutbox import`.
//!
//! Debezium configures the key's and the value's converter separately. pgoutbox has a subject for
//! each, but one registry and one *framing*, which is the way a record carries its schema ID.

use super::connector::{DebeziumConnector, Setting};
use super::converter::{Encoding, encoding};
use super::difference::DifferenceKind;
use super::event_router::EventRouter;
use super::reference;
use super::yaml::{Mapping, Node, render};

/// Returns the route's `avro` settings, or `None` if neither the key nor the value uses Avro.
pub(super) fn avro_settings(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Option<Mapping> {
    // Only Kafka records have a key.
    let parts: &[&'static str] = if is_kafka { &["key", "value"] } else { &["value"] };
    let converters = parts.iter().copied().filter_map(|part| {
        let Encoding::Avro(option) = encoding(connector, part) else { return None };
        Some(AvroConverter { connector, part, class_option: option, is_kafka })
    });
    let converters: Vec<_> = converters.collect();

    // If both parts use Avro, the value's registry and framing apply to both.
    let mut avro = converters.last()?.shared_settings();
    let key_and_value_differ =
        converters.iter().any(|converter| render(&converter.shared_settings()) != render(&avro));
    if key_and_value_differ {
        connector.record_difference(DifferenceKind::Partitioning, "The key uses the value's registry and framing, which can move keys to other partitions.".to_owned());
    }

    for converter in &converters {
        avro.set(converter.part, converter.subject_settings(router));
        if converter.part == "value" && router.is_true("table.expand.json.payload") {
            connector.record_difference(DifferenceKind::Avro,
                "Debezium infers an Avro schema from each payload. pgoutbox registers none: it uses the latest version, or a compatible \
                 earlier one that the payload needs, and parks a payload that fits neither. A pinned `version` is the only one used.".to_owned(),
            );
        }
    }
    connector.record_assumption(
        "The Avro schemas are registered, and keys use version 1 unless the converter names another. pgoutbox registers none: \
         `check` names a topic that lacks one.".to_owned(),
    );
    Some(avro)
}

/// The converter of one part of the record.
struct AvroConverter<'a> {
    connector: &'a DebeziumConnector,
    /// Either `key` or `value`.
    part: &'static str,
    /// The option that names the converter's class, such as `value.converter`. It is the prefix of
    /// the converter's options.
    class_option: String,
    is_kafka: bool,
}

impl AvroConverter<'_> {
    /// Returns the converter's option `name`, or else `format.NAME`, which Debezium Server applies
    /// to all parts.
    fn converter_option(&self, name: &str) -> Option<&Setting> {
        self.connector
            .first_of(&[&format!("{}.{name}", self.class_option), &format!("format.{name}")])
    }

    fn apicurio_option(&self, name: &str) -> Option<&Setting> {
        self.converter_option(&format!("apicurio.registry.{name}"))
    }

    /// Returns the settings that the key and the value must share: the registry, and for Apicurio
    /// the group and the framing.
    fn shared_settings(&self) -> Mapping {
        let class = self.connector.get(&self.class_option).map_or("", |it| &it.value);
        let is_confluent = self.apicurio_option("url").is_none() && !class.contains("apicurio");
        if is_confluent {
            // The option is a list of URLs, of which the first is used.
            let url = self.converter_option("schema.registry.url").and_then(|it| it.items().next());
            return Mapping::of(
                "registry",
                self.registry_setting(url.unwrap_or("${SCHEMA_REGISTRY_URL}")),
            );
        }

        let url = self.apicurio_option("url").map_or("${SCHEMA_REGISTRY_URL}", |it| &it.value);
        let is_v3 = url.contains("/apis/registry/v3");
        if !is_v3 && !url.contains("/apis/registry/v2") {
            self.connector.record_encoding_assumption(
                "Assumed Apicurio 2, with a registry URL that ends in `/apis/registry/v2`."
                    .to_owned(),
            );
        }

        // pgoutbox uses version 2 of Apicurio's API. A URL whose path may be inside a variable is
        // left unchanged.
        let base_url = match url.split_once("/apis/") {
            Some((base, _)) => Some(base),
            None if url.contains('$') => None,
            None => Some(url.trim_end_matches('/').trim_end_matches("/api")),
        };
        let api_url =
            base_url.map_or_else(|| url.to_owned(), |base| format!("{base}/apis/registry/v2"));
        let mut settings = Mapping::of("registry", self.registry_setting(&api_url));
        if let Some(group) = self.apicurio_option("artifact.group-id") {
            settings.set("group", reference::translate_value(&group.value, "SCHEMA_GROUP").text);
        }

        // Apicurio has two IDs for a schema: the global ID of its version, and the ID of its
        // content. By default, Apicurio 2 sends the global ID in headers. Apicurio 3 sends
        // the content ID in 4 bytes before the data, which is Confluent's framing.
        let has_headers = self.apicurio_option("headers.enabled").map_or(!is_v3, Setting::is_true);
        let has_4_byte_id = self.apicurio_option("as-confluent").is_some_and(Setting::is_true)
            || self.apicurio_option("id-handler").map_or(is_v3, |it| it.value.contains("4Byte"));
        settings.set(
            "framing",
            match (has_headers && self.is_kafka, has_4_byte_id) {
                (true, _) => "apicurio_headers",
                (false, true) => "confluent",
                (false, false) => "apicurio",
            },
        );
        let uses_content_id =
            self.apicurio_option("use-id").map_or(is_v3, |it| it.value == "contentId");
        settings.set("id_type", if uses_content_id { "content" } else { "global" });

        if self
            .apicurio_option("avro.encoding")
            .is_some_and(|it| it.value.eq_ignore_ascii_case("json"))
        {
            self.connector.record_difference(
                DifferenceKind::Encoding,
                "Avro is sent in its binary encoding, not in JSON.".to_owned(),
            );
        }
        // Only Debezium Server has a `sink.type`.
        if has_headers && self.connector.get("sink.type").is_some() {
            self.connector.record_encoding_assumption("Check `avro.framing` against a record: Debezium Server may not send Apicurio's headers.".to_owned());
        }
        settings
    }

    /// Returns the `registry` setting: the URL alone, or a mapping with environment variables in
    /// place of the credentials.
    fn registry_setting(&self, url: &str) -> Node {
        let without_login = url.split_once("://").and_then(|(scheme, rest)| {
            let (_login, address) = rest.rsplit_once('@')?;
            Some(format!("{scheme}://{address}"))
        });
        let mut url = reference::translate_value(
            without_login.as_deref().unwrap_or(url),
            "SCHEMA_REGISTRY_URL",
        )
        .text;
        if !url.starts_with("http") && !url.starts_with("${") {
            url.insert_str(0, "http://");
        }

        let has_option_with = |word: &str| {
            self.connector
                .read_with_prefix(&format!("{}.", self.class_option))
                .iter()
                .any(|(name, _)| name.contains(word))
        };
        if has_option_with("ssl.") || has_option_with("client.secret") {
            self.connector.record_assumption("The schema registry's TLS and OAuth settings were not imported: set them in `avro.registry`.".to_owned());
        }

        let mut endpoint = Mapping::of("url", url.as_str());
        if without_login.is_some() || has_option_with("auth.user") {
            endpoint.set("username", "${env:SCHEMA_REGISTRY_USERNAME}");
            endpoint.set("password", "${env:SCHEMA_REGISTRY_PASSWORD}");
        } else if has_option_with("bearer.auth.token") {
            endpoint.set("bearer_token", "${env:SCHEMA_REGISTRY_TOKEN}");
        } else {
            return url.into();
        }
        endpoint.into()
    }

    /// Returns the settings for this part, which select the subject and the version of its schema.
    fn subject_settings(&self, router: &EventRouter<'_>) -> Mapping {
        let mut subject = Mapping::default();
        let variable = format!("AVRO_{}_SUBJECT", self.part.to_uppercase());
        let strategy = self
            .apicurio_option("artifact-resolver-strategy")
            .or(self.converter_option(&format!("{}.subject.name.strategy", self.part)));
        let is_by_topic = strategy.is_none_or(|strategy| {
            [".TopicIdStrategy", ".TopicNameStrategy"]
                .iter()
                .any(|name| strategy.value.ends_with(name))
        });
        if let Some(artifact) = self.apicurio_option("artifact.artifact-id") {
            subject.set("subject", reference::translate_value(&artifact.value, &variable).text);
        } else if !is_by_topic || !self.is_kafka || self.converter_option("use.schema.id").is_some()
        {
            // The subject cannot be derived from a Kafka topic's name, so the user must supply it.
            self.connector.record_encoding_assumption(format!("Assumed that every {} has the subject in `{variable}`. Write one route per subject otherwise.", self.part));
            subject.set("subject", format!("${{env:{variable}}}"));
        } else if self.part == "key" || !router.value_is_struct() {
            // A key has the same schema in every topic, and so does a value that is just the
            // payload column. Apicurio's converter registers such a schema only for the
            // first topic. With `shared`, a topic without a subject uses the other topics' schema.
            subject.set("shared", "true");
        }

        if self.converter_option("use.schema.id").is_some() {
            self.connector.record_difference(DifferenceKind::Encoding, format!("`use.schema.id` was not imported: set `avro.{}.version` to the version with that ID.", self.part));
        }
        let version = self
            .apicurio_option("artifact.version")
            .map(|it| &*it.value)
            .filter(|it| it.parse::<std::num::NonZeroU32>().is_ok());
        // A key's version is fixed, because a new schema ID could change the key's bytes, and with
        // them its partition.
        let default_version = if self.part == "key" { "1" } else { "latest" };
        subject.set("version", version.unwrap_or(default_version));
        subject
    }
}
