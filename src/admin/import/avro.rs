//! The route's `avro`, from Confluent's or Apicurio's AvroConverter.

use super::connector::{DebeziumConnector, Setting};
use super::converter::{Encoding, encoding};
use super::difference::DifferenceKind;
use super::event_router::EventRouter;
use super::reference;
use super::yaml::{Mapping, Node, render};

/// `None` unless the key or the value is Avro.
pub(super) fn avro(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_kafka: bool,
) -> Option<Mapping> {
    let converters = ["key", "value"].into_iter().skip(usize::from(!is_kafka)).filter_map(|part| {
        let Encoding::Avro(option) = encoding(connector, part) else { return None };
        Some(AvroConverter { connector, part, option, is_kafka })
    });
    let converters: Vec<_> = converters.collect();
    let mut avro = converters.last()?.shared_settings();
    if converters.iter().any(|it| render(&it.shared_settings()) != render(&avro)) {
        connector.differs(DifferenceKind::Partitioning, "The key uses the value's registry and framing, which can move keys to other partitions.".to_owned());
    }
    for converter in &converters {
        avro.set(converter.part, converter.subject(router));
        if converter.part == "value" && router.is_true("table.expand.json.payload") {
            connector.differs(DifferenceKind::Avro,
                "Debezium infers an Avro schema from each payload. pgoutbox encodes all with one registered version, and parks a \
                 payload that does not fit it.".to_owned(),
            );
        }
    }
    connector.assume(
        "The Avro schemas are registered, and keys use version 1 unless the converter names another. pgoutbox registers none: \
         `check` names a topic that lacks one.".to_owned(),
    );
    Some(avro)
}

struct AvroConverter<'a> {
    connector: &'a DebeziumConnector,
    part: &'static str,
    option: String,
    is_kafka: bool,
}

impl AvroConverter<'_> {
    /// Debezium Server also takes a converter's options for all parts at once.
    fn get(&self, name: &str) -> Option<&Setting> {
        self.connector.first(&[&format!("{}.{name}", self.option), &format!("format.{name}")])
    }

    fn apicurio(&self, name: &str) -> Option<&Setting> {
        self.get(&format!("apicurio.registry.{name}"))
    }

    fn shared_settings(&self) -> Mapping {
        let class = self.connector.get(&self.option).map_or("", |it| &it.value);
        if self.apicurio("url").is_none() && !class.contains("apicurio") {
            let url = self.get("schema.registry.url").and_then(|it| it.items().next());
            return Mapping::of("registry", self.registry(url.unwrap_or("${SCHEMA_REGISTRY_URL}")));
        }
        let url = self.apicurio("url").map_or("${SCHEMA_REGISTRY_URL}", |it| &it.value);
        let is_v3 = url.contains("/apis/registry/v3");
        if !is_v3 && !url.contains("/apis/registry/v2") {
            self.connector.assume_encoding(
                "Assumed Apicurio 2, with a registry URL that ends in `/apis/registry/v2`."
                    .to_owned(),
            );
        }
        let base = url
            .split_once("/apis/")
            .map(|it| it.0)
            .or((!url.contains('$')).then(|| url.trim_end_matches('/').trim_end_matches("/api")));
        let mut settings = Mapping::of(
            "registry",
            self.registry(
                &base.map_or_else(|| url.to_owned(), |it| format!("{it}/apis/registry/v2")),
            ),
        );
        if let Some(group) = self.apicurio("artifact.group-id") {
            settings.set("group", reference::plain(&group.value, "SCHEMA_GROUP").text);
        }
        let has_headers = self.apicurio("headers.enabled").map_or(!is_v3, Setting::is_true);
        let is_short = self.apicurio("as-confluent").is_some_and(Setting::is_true)
            || self.apicurio("id-handler").map_or(is_v3, |it| it.value.contains("4Byte"));
        settings.set(
            "framing",
            match (has_headers && self.is_kafka, is_short) {
                (true, _) => "apicurio_headers",
                (false, true) => "confluent",
                (false, false) => "apicurio",
            },
        );
        let by_content = self.apicurio("use-id").map_or(is_v3, |it| it.value == "contentId");
        settings.set("id_type", if by_content { "content" } else { "global" });
        if self.apicurio("avro.encoding").is_some_and(|it| it.value.eq_ignore_ascii_case("json")) {
            self.connector.differs(
                DifferenceKind::Encoding,
                "Avro is sent in its binary encoding, not in JSON.".to_owned(),
            );
        }
        if has_headers && self.connector.get("sink.type").is_some() {
            self.connector.assume_encoding("Check `avro.framing` against a record: Debezium Server may not send Apicurio's headers.".to_owned());
        }
        settings
    }

    /// The endpoint, with variables in place of its credentials.
    fn registry(&self, url: &str) -> Node {
        let without_login = url
            .split_once("://")
            .and_then(|(scheme, rest)| Some(format!("{scheme}://{}", rest.rsplit_once('@')?.1)));
        let mut url =
            reference::plain(without_login.as_deref().unwrap_or(url), "SCHEMA_REGISTRY_URL").text;
        if !url.starts_with("http") && !url.starts_with("${") {
            url.insert_str(0, "http://");
        }
        let has = |word: &str| {
            self.connector
                .below(&format!("{}.", self.option))
                .iter()
                .any(|(name, _)| name.contains(word))
        };
        if has("ssl.") || has("client.secret") {
            self.connector.assume("The schema registry's TLS and OAuth settings were not imported: set them in `avro.registry`.".to_owned());
        }
        let mut endpoint = Mapping::of("url", url.as_str());
        if without_login.is_some() || has("auth.user") {
            endpoint.set("username", "${env:SCHEMA_REGISTRY_USERNAME}");
            endpoint.set("password", "${env:SCHEMA_REGISTRY_PASSWORD}");
        } else if has("bearer.auth.token") {
            endpoint.set("bearer_token", "${env:SCHEMA_REGISTRY_TOKEN}");
        } else {
            return url.into();
        }
        endpoint.into()
    }

    fn subject(&self, router: &EventRouter<'_>) -> Mapping {
        let mut subject = Mapping::default();
        let variable = format!("AVRO_{}_SUBJECT", self.part.to_uppercase());
        let strategy = self
            .apicurio("artifact-resolver-strategy")
            .or(self.get(&format!("{}.subject.name.strategy", self.part)));
        let is_by_topic = strategy.is_none_or(|it| {
            [".TopicIdStrategy", ".TopicNameStrategy"].iter().any(|name| it.value.ends_with(name))
        });
        if let Some(artifact) = self.apicurio("artifact.artifact-id") {
            subject.set("subject", reference::plain(&artifact.value, &variable).text);
        } else if !is_by_topic || !self.is_kafka || self.get("use.schema.id").is_some() {
            self.connector.assume_encoding(format!("Assumed that every {} has the subject in `{variable}`. Write one route per subject otherwise.", self.part));
            subject.set("subject", format!("${{env:{variable}}}"));
        } else if self.part == "key" || !router.makes_struct() {
            // A column has one schema, which Apicurio's converter registers only for the first topic that it meets.
            subject.set("shared", "true");
        }
        if self.get("use.schema.id").is_some() {
            self.connector.differs(DifferenceKind::Encoding, format!("`use.schema.id` was not imported: set `avro.{}.version` to the version with that ID.", self.part));
        }
        let version = self
            .apicurio("artifact.version")
            .map(|it| &*it.value)
            .filter(|it| it.parse::<std::num::NonZeroU32>().is_ok());
        subject.set("version", version.unwrap_or(if self.part == "key" { "1" } else { "latest" }));
        subject
    }
}
