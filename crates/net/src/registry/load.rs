//! Loads the registered schemas that the route settings `avro` and `json_schema` need.
//!
//! This happens before the first event is read, so an unavailable registry delays the start instead
//! of failing events. A route either names one subject, or uses each topic's own subject,
//! `TOPIC-key` or `TOPIC-value`.
//!
//! A [`VersionSource`] fetches the versions for one schema setting. A setting without a registry
//! has no such source, and is skipped. With the Avro option `shared`, a topic that has no subject
//! uses the schema that the subjects of all other topics have in common.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use pgoutbox_config::{
    AvroConfig, RegistryConfig, RouteConfig, SchemaConfig, TargetConfig, TemplatePart, TemplateText,
};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_schema::{AvroSchema, IdType, SchemaVersion, SchemaVersions, Subjects};
use tokio::time::Instant;

use super::client::RegistryClient;
use super::versions::VersionSource;

/// If a topic template matches more subjects than this, a relay preloads none, and loads each at
/// its first use.
const MAX_PRELOADED_SUBJECTS: usize = 1000;
const MAX_CONCURRENT_LOADS: usize = 16;

/// Who loads the schemas, which determines how much is loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadPurpose {
    /// A starting relay, which can load further subjects and versions while it runs.
    Relay,
    /// A standby instance, which only checks whether the latest versions have changed, and so needs
    /// no fallbacks.
    Standby,
    /// A command, which never refreshes the schemas, and so needs every subject now.
    Command,
}

impl LoadPurpose {
    /// Adapts `client` to this purpose. A relay cannot run without its schemas, so only a relay
    /// retries indefinitely after rate limit errors.
    pub(super) fn configure(self, client: RegistryClient<'_>) -> RegistryClient<'_> {
        if self == Self::Relay { client.outlasting_rate_limit() } else { client }
    }
}

/// A summary of what [`load`] has loaded. The schemas themselves are stored in the routes.
#[derive(Debug, Default)]
pub struct LoadedSchemas {
    /// One line of text for each subject's primary version, and a note if there were too many
    /// subjects to preload.
    pub versions: BTreeSet<String>,
    /// The topics whose subject matches a template but cannot be used.
    pub unusable: Vec<(String, Failure)>,
    /// The encryption holds of the subjects that routes name explicitly.
    pub holds: Vec<Failure>,
    /// The warnings about costly schemas, and about rules that the relay does not apply. They
    /// include the encryption rules of subjects that only match a template, because those may
    /// belong to other applications.
    pub warnings: BTreeSet<String>,
}

/// Fetches and compiles the routes' schemas, and stores them in the `subjects` field of each schema
/// setting.
#[boxed]
pub async fn load(
    routes: &mut [RouteConfig],
    purpose: LoadPurpose,
) -> Result<LoadedSchemas, Failure> {
    let mut loader = SchemaLoader { purpose, loaded: LoadedSchemas::default() };
    for route in routes {
        if let Some(config) = &mut route.json_schema
            && let Some(source) = VersionSource::json(config)
            && let Some((_registry, subject, _version)) = &config.registered
        {
            config.subjects = Some(loader.load_single_subject(source, subject).await?.into());
        }
        for config in &mut route.avro {
            let Some(source) = VersionSource::avro(config) else { continue };
            let subjects = match &config.subject {
                Some(subject) => loader.load_single_subject(source, subject).await?,
                None => loader.load_topic_subjects(source, config, &route.target).await?,
            };
            config.subjects = Some(subjects.into());
        }
    }
    Ok(loader.loaded)
}

/// Loads the registry's rules, such as those for encryption, into `config.subjects`. `version` is
/// the schema version with whose ID the `schema` setting prefixes each payload.
#[boxed]
pub async fn load_prefix_rules(
    config: &mut SchemaConfig,
    version: u32,
    purpose: LoadPurpose,
) -> Result<LoadedSchemas, Failure> {
    let mut loader = SchemaLoader { purpose, loaded: LoadedSchemas::default() };
    let source = VersionSource::prefix(config, Some(version));
    let subjects = loader.load_single_subject(source, &config.subject).await?;
    config.subjects = Some(subjects.into());
    Ok(loader.loaded)
}

/// Fetches and compiles the Avro schema with this ID, in order to decode a record that carries the
/// ID. `id_type` says which of its two kinds of ID an Apicurio registry should look up. `subject`
/// is the route's subject, if it has a fixed one, and may name the schema context to which the ID
/// belongs.
#[boxed]
pub async fn avro_by_id(
    registry: &RegistryConfig,
    id_type: IdType,
    id: u32,
    subject: Option<&str>,
) -> Result<AvroSchema, Failure> {
    let client = RegistryClient::new(registry, id_type);
    let found = client.fetch_by_id(id, subject.unwrap_or_default()).await?;
    client.compile(&id.to_string(), found, AvroSchema::compile).await
}

pub(super) fn describe_version(
    SchemaVersion { subject, number, id, .. }: &SchemaVersion,
) -> String {
    format!("version {number} of subject `{subject}` has schema ID {id}")
}

/// Returns a warning if the version has rules that the relay ignores, and one if it needs unusually
/// much memory.
pub(super) fn warnings_of(version: &SchemaVersion) -> Vec<String> {
    let SchemaVersion { subject, number, unapplied_rules, .. } = version;
    let mut warnings = Vec::new();
    if !unapplied_rules.is_empty() {
        let names = unapplied_rules.join("`, `");
        warnings.push(format!(
            "version {number} of subject `{subject}` has rules that the relay does not apply: `{names}`"
        ));
    }
    if let Some(warning) = version.schema.warning() {
        warnings.push(format!("version {number} of subject `{subject}` is costly: {warning}"));
    }
    warnings
}

/// Returns the reason if an encryption rule holds the events of a subject that has just been
/// loaded.
fn hold_of(versions: &[SchemaVersion]) -> Option<&Failure> {
    let primary = versions.first()?;
    primary.initial_hold.as_ref().or(primary.encryption_failure.as_ref())
}

struct SchemaLoader {
    purpose: LoadPurpose,
    loaded: LoadedSchemas,
}

impl SchemaLoader {
    async fn load_single_subject(
        &mut self,
        source: VersionSource<'_>,
        subject: &str,
    ) -> Result<Subjects, Failure> {
        let started_at = Instant::now();
        let versions = self.fetch_versions(source, subject).await?;
        self.add_to_summary(source, &versions);
        self.loaded.holds.extend(hold_of(&versions).cloned());
        let subjects = Subjects::single(subject, versions, source.follows_new_versions());
        Ok(self.with_rule_enforcement(source, subjects, started_at))
    }

    /// Makes encryption rules hold a relay's events. They are not enforced for a command, because
    /// it sends nothing, and `verify` must still find the records that were delivered before a rule
    /// was added.
    fn with_rule_enforcement(
        &self,
        source: VersionSource<'_>,
        subjects: Subjects,
        loaded_at: Instant,
    ) -> Subjects {
        if self.purpose != LoadPurpose::Command && source.enforces_encryption_rules() {
            subjects.enforcing_rules(loaded_at)
        } else {
            subjects
        }
    }

    /// Loads the subject of every topic that the route's `target` may name.
    ///
    /// The topic template may also match subjects of unrelated applications, which the relay never
    /// uses. An unusable subject therefore does not fail the load. Its failure is stored, and
    /// affects only the events for its topic.
    async fn load_topic_subjects(
        &mut self,
        source: VersionSource<'_>,
        config: &AvroConfig,
        target: &TargetConfig,
    ) -> Result<Subjects, Failure> {
        let started_at = Instant::now();
        let subjects = self.purpose.configure(source.client).list_subjects().await?;
        // The listing has shown that the URL is a registry's, so a later unexpected response means
        // an outage.
        let source = source.with_verified_url();
        let is_wanted = |name: &&str| match target {
            TargetConfig::Topic { topic, .. } => may_produce(topic, name),
            _ => false,
        };
        let mut topics = Vec::from_iter(
            subjects
                .iter()
                .filter_map(|subject| config.part.topic_of_subject(subject))
                .filter(is_wanted),
        );

        let exceeds_preload_limit = topics.len() > MAX_PRELOADED_SUBJECTS;
        // `shared` needs all subjects now, in order to find their common schema.
        if exceeds_preload_limit && config.is_shared {
            let message = format!(
                "the topic of an Avro route with `shared` matches more than {MAX_PRELOADED_SUBJECTS} subjects"
            );
            return Err(
                Failure::fixable(message).fix("set `subject`, or write one route per topic")
            );
        } else if exceeds_preload_limit {
            let note = format!(
                "a topic template matches more than {MAX_PRELOADED_SUBJECTS} subjects, so a relay loads each at its first use"
            );
            self.loaded.versions.insert(note);
            if self.purpose != LoadPurpose::Command {
                topics.clear();
            }
        }

        let mut preloaded = Vec::new();
        for topics in topics.chunks(MAX_CONCURRENT_LOADS) {
            let subjects =
                Vec::from_iter(topics.iter().map(|topic| config.part.subject_of_topic(topic)));
            let requests =
                Vec::from_iter(subjects.iter().map(|it| self.fetch_versions(source, it)));
            for (topic, versions) in topics.iter().zip(join_all(requests).await) {
                match &versions {
                    Err(failure) if failure.class() == FailureClass::Transient => {
                        return Err(failure.clone());
                    }
                    // There are too many subjects to list each in the summary, which only says that
                    // the limit is exceeded.
                    _ if exceeds_preload_limit => {}
                    Err(failure) => {
                        self.loaded.unusable.push(((*topic).to_owned(), failure.clone()));
                    }
                    Ok(versions) => {
                        self.add_to_summary(source, versions);
                        self.loaded.warnings.extend(hold_of(versions).map(Failure::to_string));
                    }
                }
                preloaded.push(((*topic).to_owned(), versions));
            }
        }

        let shared = match common_versions(&preloaded) {
            Some(versions) if config.is_shared => versions,
            _ => SchemaVersions::default(),
        };
        let subjects =
            Subjects::by_topic(config.part, preloaded, shared, source.follows_new_versions());
        Ok(self.with_rule_enforcement(source, subjects, started_at))
    }

    async fn fetch_versions(
        &self,
        mut source: VersionSource<'_>,
        subject: &str,
    ) -> Result<SchemaVersions, Failure> {
        source.client = self.purpose.configure(source.client);
        let with_fallbacks = self.purpose != LoadPurpose::Standby;
        let versions = Box::pin(source.fetch_initial_versions(subject, with_fallbacks)).await?;
        Ok(versions.into())
    }

    fn add_to_summary(&mut self, source: VersionSource<'_>, versions: &[SchemaVersion]) {
        let note =
            if source.follows_new_versions() { "; later versions load automatically" } else { "" };
        if let Some(primary) = versions.first() {
            self.loaded.versions.insert(describe_version(primary) + note);
            self.loaded.warnings.extend(warnings_of(primary));
        }
    }
}

/// If the primary versions of all usable subjects have the same schema, returns the versions of the
/// subject with the lowest schema ID. `subjects` pairs each topic with the result of loading its
/// subject.
///
/// A subject with an encryption rule takes precedence, so that sharing its schema does not evade
/// the rule.
fn common_versions(
    subjects: &[(String, Result<SchemaVersions, Failure>)],
) -> Option<SchemaVersions> {
    let usable = || {
        subjects.iter().filter_map(|(_topic, loaded)| {
            let versions = loaded.as_ref().ok()?;
            let primary = versions.first()?;
            Some((primary, versions))
        })
    };
    let (selected, versions) =
        usable().min_by_key(|(primary, versions)| (hold_of(versions).is_none(), primary.id))?;
    let have_same_schema = usable().all(|(primary, _)| primary.avro() == selected.avro());
    have_same_schema.then(|| Arc::clone(versions))
}

/// Estimates whether `template` can render as `topic`, by checking that the topic contains all
/// literal text of the template.
///
/// A template may have a `rename`, which is a regex replacement that is applied to the rendered
/// name. A topic that contains all literal text of that replacement also counts as a match.
fn may_produce(template: &TemplateText, topic: &str) -> bool {
    let is_in_topic = |part: &TemplatePart| match part {
        TemplatePart::Literal(text) => topic.contains(text),
        TemplatePart::Placeholder(..) => true,
    };
    if template.parts.iter().all(is_in_topic) {
        return true;
    }
    template
        .rename
        .as_ref()
        .is_some_and(|rename| rename.literals().all(|text| topic.contains(text)))
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Config;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_proxys_error_page_for_a_listed_subject_is_an_outage() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!(
            "source: {{postgres: {{url: x, slot: s}}}}\nsinks: {{k: {{kafka: {{brokers: 'k:1'}}}}}}\n\
             routes: [{{topic: '${{aggregate_type}}', avro: {{registry: 'http://{}', value: {{}}}}}}]",
            listener.local_addr().unwrap()
        );
        // The mock registry lists one subject, and then answers the request for it with an HTML
        // page.
        tokio::spawn(async move {
            for body in [r#"["order-value"]"#, "<html>"] {
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                // Skip the request's headers.
                while lines.next_line().await.unwrap().is_some_and(|it| !it.is_empty()) {}
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
                lines.get_mut().write_all(response.as_bytes()).await.unwrap();
            }
        });
        let mut config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
        let failure = load(&mut config.routes, LoadPurpose::Relay).await.unwrap_err();
        assert_eq!(failure.class(), FailureClass::Transient);
        assert!(failure.to_string().contains("unexpected response"), "{failure}");
    }
}
