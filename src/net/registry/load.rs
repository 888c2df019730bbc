//! Loads the registered schemas of `avro` and `json_schema`. It runs before the first event, so a registry's failure is never
//! an event's.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;

use super::client::RegistryClient;
use super::versions::VersionSource;
use crate::config::{
    AvroConfig, RegistryConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText,
};
use crate::primitives::failure::{Class, Failure};
use crate::schema::{AvroSchema, IdType, SchemaVersion, SchemaVersions, Subjects};

/// If a topic template matches more subjects, a relay loads each at its first use.
const MAX_PRELOADED: usize = 1000;
const CONCURRENCY: usize = 16;

/// Who loads the schemas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadPurpose {
    /// It refreshes them later.
    Relay,
    /// It only compares the latest versions with its own.
    Standby,
    /// It never refreshes, and so needs every subject.
    Command,
}

#[derive(Debug, Default)]
pub struct LoadedSchemas {
    /// A description of each subject's first version.
    pub versions: BTreeSet<String>,
    /// The topics whose subject matches a template but cannot be used.
    pub unusable: Vec<(String, Failure)>,
}

pub async fn load(
    routes: &mut [RouteConfig],
    purpose: LoadPurpose,
) -> Result<LoadedSchemas, Failure> {
    let mut loader = SchemaLoader { purpose, loaded: LoadedSchemas::default() };
    for route in routes {
        if let Some(config) = &mut route.json_schema
            && let Some((source, (_, subject, _))) =
                VersionSource::json(config).zip(config.registered.as_ref())
        {
            config.subjects = Some(loader.single(source, subject).await?.into());
        }
        for config in &mut route.avro {
            let Some(source) = VersionSource::avro(config) else { continue };
            let subjects = match &config.subject {
                Some(subject) => loader.single(source, subject).await?,
                None => loader.by_topic(source, config, &route.target).await?,
            };
            config.subjects = Some(subjects.into());
        }
    }
    Ok(loader.loaded)
}

pub async fn avro_by_id(
    registry: &RegistryConfig,
    id_type: IdType,
    id: u32,
) -> Result<AvroSchema, Failure> {
    let client = RegistryClient::new(registry, id_type);
    client.compile(&id.to_string(), client.by_id(id).await?, AvroSchema::compile).await
}

pub(super) fn describe(SchemaVersion { subject, number, id, .. }: &SchemaVersion) -> String {
    format!("version {number} of subject `{subject}` has schema ID {id}")
}

struct SchemaLoader {
    purpose: LoadPurpose,
    loaded: LoadedSchemas,
}

impl SchemaLoader {
    async fn single(
        &mut self,
        source: VersionSource<'_>,
        subject: &str,
    ) -> Result<Subjects, Failure> {
        let versions = self.versions(source, subject).await?;
        self.record(source, &versions);
        Ok(Subjects::single(subject, versions, source.gains_versions()))
    }

    /// A template can match other teams' subjects, so an unusable one affects only its own topic.
    async fn by_topic(
        &mut self,
        source: VersionSource<'_>,
        config: &AvroConfig,
        target: &TargetConfig,
    ) -> Result<Subjects, Failure> {
        let subjects = source.client.subjects().await?;
        let source = source.proven();
        let is_wanted = |name: &&str| matches!(target, TargetConfig::Topic { topic, .. } if may_produce(topic, name));
        let mut topics = Vec::from_iter(
            subjects.iter().filter_map(|it| config.part.topic(it)).filter(is_wanted),
        );
        let is_large = topics.len() > MAX_PRELOADED;
        if is_large && config.is_shared {
            let message = format!(
                "the topic of an Avro route with `shared` matches more than {MAX_PRELOADED} subjects"
            );
            return Err(
                Failure::fixable(message).fix("set `subject`, or write one route per topic")
            );
        } else if is_large {
            let note = format!(
                "a topic template matches more than {MAX_PRELOADED} subjects, so a relay loads each at its first use"
            );
            self.loaded.versions.insert(note);
            topics.retain(|_| self.purpose == LoadPurpose::Command);
        }
        let mut preloaded = Vec::new();
        for topics in topics.chunks(CONCURRENCY) {
            let subjects = Vec::from_iter(topics.iter().map(|topic| config.part.subject(topic)));
            let requests = Vec::from_iter(subjects.iter().map(|it| self.versions(source, it)));
            for (topic, versions) in topics.iter().zip(join_all(requests).await) {
                match &versions {
                    Err(failure) if failure.class() == Class::Transient => {
                        return Err(failure.clone());
                    }
                    _ if is_large => {}
                    Err(failure) => {
                        self.loaded.unusable.push(((*topic).to_owned(), failure.clone()));
                    }
                    Ok(versions) => self.record(source, versions),
                }
                preloaded.push(((*topic).to_owned(), versions));
            }
        }
        let shared = common_versions(&preloaded).filter(|_| config.is_shared).unwrap_or_default();
        Ok(Subjects::by_topic(config.part, preloaded, shared, source.gains_versions()))
    }

    async fn versions(
        &self,
        source: VersionSource<'_>,
        subject: &str,
    ) -> Result<SchemaVersions, Failure> {
        Ok(Box::pin(source.first_versions(subject, self.purpose != LoadPurpose::Standby))
            .await?
            .into())
    }

    fn record(&mut self, source: VersionSource<'_>, versions: &[SchemaVersion]) {
        let note = if source.gains_versions() { "; later versions load automatically" } else { "" };
        self.loaded.versions.extend(versions.first().map(|it| describe(it) + note));
    }
}

/// The versions of the subject with the lowest ID, if all subjects have the same schema.
fn common_versions(
    subjects: &[(String, Result<SchemaVersions, Failure>)],
) -> Option<SchemaVersions> {
    let usable = || {
        subjects.iter().filter_map(|(_, it)| Some((it.as_ref().ok()?.first()?, it.as_ref().ok()?)))
    };
    let (oldest, versions) = usable().min_by_key(|(first, _)| first.id)?;
    usable().all(|(first, _)| first.avro() == oldest.avro()).then(|| Arc::clone(versions))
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
        let failure = load(&mut config.routes, LoadPurpose::Relay).await.unwrap_err();
        assert_eq!(failure.class(), Class::Transient);
        assert!(failure.to_string().contains("unexpected response"), "{failure}");
    }
}
