//! Loads the registered schemas of `avro` and `json_schema`. It runs before the first event, so a registry's failure is never
//! an event's.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::client::RegistryClient;
use crate::config::{
    AvroCodec, AvroCodecs, AvroConfig, JsonSchemaConfig, RegistryConfig, RouteConfig, TargetConfig,
    TemplatePart, TemplateText,
};
use crate::primitives::failure::{Class, Failure};
use crate::schema::{AvroSchema, IdType, JsonSchema, SchemaTexts};

/// The most subjects that one topic template may match.
const MAX_SUBJECTS: usize = 1000;
const CONCURRENCY: usize = 16;

/// How many versions before the latest are compared with a local file.
const EARLIER_VERSIONS: usize = 20;

#[derive(Debug, Default)]
pub struct LoadedSchemas {
    /// A description of each version.
    pub versions: BTreeSet<String>,
    /// The topics whose subject matches a template but cannot be used.
    pub unusable: Vec<(String, Failure)>,
}

pub async fn load(routes: &mut [RouteConfig]) -> Result<LoadedSchemas, Failure> {
    let loader = SchemaLoader::default();
    for route in routes {
        if let Some(JsonSchemaConfig { registered: Some((registry, subject, version)), schema }) =
            &mut route.json_schema
        {
            let client = RegistryClient::new(registry, IdType::Global);
            let found = fetch(client, subject, *version, "JSON", JsonSchema::compile).await?;
            loader.record(subject, &found, version.is_none());
            *schema = Some(found.schema);
        }
        for config in &mut route.avro {
            let Some(registry) = &config.registry else { continue };
            let client = RegistryClient::new(registry, config.id_type);
            let codecs = match &config.subject {
                Some(subject) => AvroCodecs::Fixed(loader.codec(client, config, subject).await?),
                None => loader.codecs_by_topic(client, config, &route.target).await?,
            };
            config.codecs = Some(codecs.into());
        }
    }
    Ok(loader.loaded.into_inner())
}

pub async fn avro_by_id(
    registry: &RegistryConfig,
    id_type: IdType,
    id: u32,
) -> Result<AvroSchema, Failure> {
    let client = RegistryClient::new(registry, id_type);
    client.compile(&id.to_string(), client.by_id(id).await?, AvroSchema::compile).await
}

#[derive(Default)]
struct SchemaLoader {
    loaded: Mutex<LoadedSchemas>,
}

struct SchemaVersion<S> {
    id: u32,
    version: String,
    schema: Arc<S>,
}

impl SchemaLoader {
    /// A template can match other teams' subjects, so an unusable one affects only its own topic.
    async fn codecs_by_topic(
        &self,
        client: RegistryClient<'_>,
        config: &AvroConfig,
        target: &TargetConfig,
    ) -> Result<AvroCodecs, Failure> {
        let (subjects, suffix) = (client.subjects().await?, format!("-{}", config.part.name()));
        let client = client.proven();
        let is_wanted = |name: &&str| matches!(target, TargetConfig::Topic { topic, .. } if may_produce(topic, name));
        let topics: Vec<&str> =
            subjects.iter().filter_map(|it| it.strip_suffix(&suffix)).filter(is_wanted).collect();
        if topics.len() > MAX_SUBJECTS {
            let message =
                format!("the topic of an Avro route matches more than {MAX_SUBJECTS} subjects");
            return Err(
                Failure::fixable(message).fix("set `subject`, or write one route per topic")
            );
        }
        let mut codecs = HashMap::new();
        for topics in topics.chunks(CONCURRENCY) {
            let subjects: Vec<_> = topics.iter().map(|topic| format!("{topic}{suffix}")).collect();
            let requests: Vec<_> =
                subjects.iter().map(|subject| self.codec(client, config, subject)).collect();
            for (topic, codec) in topics.iter().zip(join_all(requests).await) {
                match &codec {
                    Err(failure) if failure.class() == Class::Transient => {
                        return Err(failure.clone());
                    }
                    Err(failure) => {
                        self.loaded.lock().unusable.push(((*topic).to_owned(), failure.clone()));
                    }
                    Ok(_) => {}
                }
                codecs.insert((*topic).to_owned(), codec);
            }
        }
        let oldest = codecs.values().flatten().min_by_key(|it| it.id).filter(|_| config.is_shared);
        let shared = oldest
            .filter(|oldest| codecs.values().flatten().all(|it| it.schema == oldest.schema))
            .cloned();
        Ok(AvroCodecs::ByTopic(codecs, shared))
    }

    async fn codec(
        &self,
        client: RegistryClient<'_>,
        config: &AvroConfig,
        subject: &str,
    ) -> Result<AvroCodec, Failure> {
        let version = |number| fetch(client, subject, number, "AVRO", AvroSchema::compile);
        let mut found = version(config.version).await?;
        let differs =
            |it: &SchemaVersion<_>| config.file.as_ref().is_some_and(|file| *file != it.schema);
        // Registering a newer version must not prevent the next start.
        let latest = found.version.parse().ok().filter(|_| config.version.is_none());
        for number in (1..latest.unwrap_or(0)).rev().take(EARLIER_VERSIONS) {
            if !differs(&found) {
                break;
            }
            match version(Some(number)).await {
                Ok(earlier) => found = earlier,
                Err(failure) if failure.class() == Class::Transient => return Err(failure),
                // It was deleted, or is not usable.
                Err(_) => {}
            }
        }
        if differs(&found) {
            let message = format!(
                "`avro.{}.file` differs from the schema of subject `{subject}`",
                config.part.name()
            );
            return Err(Failure::fixable(message)
                .fix("register the file, and set `version` to its version"));
        }
        self.record(subject, &found, config.version.is_none() && config.file.is_none());
        Ok(AvroCodec::new(found.schema, found.id, config.framing))
    }

    fn record<S>(&self, subject: &str, found: &SchemaVersion<S>, is_latest: bool) {
        let SchemaVersion { id, version, .. } = found;
        let note = if is_latest { "; each start or reload uses the latest version" } else { "" };
        let description =
            format!("version {version} of subject `{subject}` has schema ID {id}{note}");
        self.loaded.lock().versions.insert(description);
    }
}

/// The schema must be of the registry's type `kind`.
async fn fetch<S>(
    client: RegistryClient<'_>,
    subject: &str,
    version: Option<u32>,
    kind: &str,
    compile: fn(&SchemaTexts) -> Result<S, String>,
) -> Result<SchemaVersion<S>, Failure> {
    let found = client.schema(subject, version).await?;
    let (id, actual) = (found.id, found.kind.as_deref().unwrap_or("AVRO"));
    if actual != kind {
        return Err(Failure::fixable(format!(
            "subject `{subject}` has the schema type {actual}, not {kind}"
        ))
        .fix("correct `subject`"));
    }
    let version = found.version.clone();
    Ok(SchemaVersion { id, version, schema: client.compile(subject, found, compile).await?.into() })
}

fn may_produce(template: &TemplateText, topic: &str) -> bool {
    let has =
        |part: &TemplatePart| !matches!(part, TemplatePart::Literal(text) if !topic.contains(text));
    template.parts.iter().all(has)
        || template.rename.as_ref().is_some_and(|it| it.literals().all(|text| topic.contains(text)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn a_proxys_error_page_for_a_listed_subject_is_an_outage() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!(
            "source: {{postgres: {{url: x, slot: s}}}}\nsinks: {{k: {{kafka: {{brokers: 'k:1'}}}}}}\n\
             routes: [{{topic: '${{aggregate_type}}', avro: {{registry: 'http://{}', value: {{}}}}}}]",
            listener.local_addr().unwrap()
        );
        tokio::spawn(async move {
            for body in [r#"["order-value"]"#, "<html>"] {
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                while lines.next_line().await.unwrap().is_some_and(|it| !it.is_empty()) {}
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
                lines.get_mut().write_all(response.as_bytes()).await.unwrap();
            }
        });
        let mut config = Config::parse(&text, None, &|_| None).unwrap();
        let failure = load(&mut config.routes).await.unwrap_err();
        assert_eq!(failure.class(), Class::Transient);
        assert!(failure.to_string().contains("unexpected response"), "{failure}");
    }
}
