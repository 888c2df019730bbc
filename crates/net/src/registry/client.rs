//! Reads subjects and schemas from a schema registry, through Confluent's API or version 2 of
//! Apicurio's own.
//!
//! Apicurio calls a subject an *artifact*, and keeps artifacts in *artifact groups*. It gives each
//! version a *global ID*, and each distinct schema text a *content ID*. This client hides these
//! differences from the code that loads and refreshes schemas. It never writes to the registry.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Response, StatusCode};
use pgoutbox_config::{EndpointConfig, RegistryConfig};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_schema::{IdType, SchemaTexts, Subject};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::context::{qualifier_of_subject, relative_to_url};
use super::rules::RuleSet;
use crate::http_client::{HttpError, Peer, encode_url_component, is_temporary, retry_after};

/// How many artifacts to request from Apicurio at once.
const ARTIFACTS_PER_PAGE: usize = 500;
/// The listing of an artifact group stops after this many artifacts.
const MAX_ARTIFACTS: usize = 100_000;

/// How many times a request is repeated after rate limit errors before the log warns of them.
const SILENT_RATE_LIMIT_RETRIES: u32 = 2;
/// How long a command repeats a request after rate limit errors.
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(60);
/// The longest `Retry-After` that is honored, so that a mistaken one cannot suspend a load for
/// hours.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// The delays after rate limit errors, in addition to `Retry-After`.
const RATE_LIMIT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(500), longest: Duration::from_secs(10) };

#[derive(Clone, Copy)]
pub(super) struct RegistryClient<'a> {
    endpoint: &'a EndpointConfig,
    /// The artifact group for Apicurio's API. `None` selects Confluent's API.
    group: Option<&'a str>,
    /// Which of Apicurio's two IDs serves as the schema ID.
    id_type: IdType,
    /// The URL has responded as a registry before. An unexpected response then counts as a proxy's
    /// error page during an outage, and not as a sign of a wrong URL.
    is_url_verified: bool,
    /// Whether a request waits for the registry's rate limit however long that takes.
    outlasts_rate_limit: bool,
    /// Whether Confluent's API also returns a version that is soft-deleted or disabled.
    includes_deleted: bool,
    /// The subject that is being refreshed, or `None` during the initial load. The client reports
    /// its progress to that subject, because the refresh would otherwise time out.
    subject_in_refresh: Option<&'a Subject>,
}

/// One version of a subject. A lookup by ID has only the text and the references.
#[derive(Default, Deserialize)]
pub(super) struct RegisteredSchema {
    #[serde(default)]
    pub(super) id: u32,
    #[serde(default, deserialize_with = "number_or_text")]
    pub(super) version: String,
    /// The schema type, such as `JSON`. Confluent's API omits it for Avro.
    #[serde(rename = "schemaType")]
    pub(super) kind: Option<String>,
    schema: String,
    references: Option<Vec<SchemaReference>>,
    #[serde(rename = "ruleSet")]
    pub(super) rule_set: Option<RuleSet>,
    /// The subject in which the registry has found the version.
    subject: Option<String>,
    /// The qualifier of the version's schema context, such as `:.prod:`. It is empty if neither
    /// the request nor the response has one.
    #[serde(skip)]
    pub(super) context: String,
}

impl RegisteredSchema {
    /// Determines the version's context, and qualifies its references, which the registry resolves
    /// in that context.
    ///
    /// The response takes precedence over `requested_subject`, because Confluent's registry
    /// searches the other contexts for a version that the default context lacks.
    fn with_context(mut self, requested_subject: &str) -> Self {
        let reported = self.subject.as_deref().and_then(qualifier_of_subject);
        let qualifier = reported.or(qualifier_of_subject(requested_subject));
        self.context = qualifier.unwrap_or_default().to_owned();
        for reference in self.references.iter_mut().flatten() {
            if qualifier_of_subject(&reference.subject).is_none() {
                reference.subject.insert_str(0, &self.context);
            }
        }
        self
    }
}

/// A version of another subject that a schema imports under `name`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaReference {
    name: String,
    group_id: Option<String>,
    #[serde(alias = "artifactId")]
    subject: String,
    #[serde(deserialize_with = "number_or_text")]
    version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ArtifactVersion {
    global_id: u32,
    content_id: u32,
    version: String,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Deserialize)]
struct ArtifactPage {
    artifacts: Vec<Artifact>,
}

#[derive(Deserialize)]
struct Artifact {
    id: String,
}

impl<'a> RegistryClient<'a> {
    pub(super) fn new(config: &'a RegistryConfig, id_type: IdType) -> Self {
        Self { group: config.group.as_deref(), id_type, ..Self::confluent(&config.endpoint) }
    }

    /// Creates a client for Confluent's API. That API has only one kind of ID, so `id_type` has no
    /// effect.
    pub(super) fn confluent(endpoint: &'a EndpointConfig) -> Self {
        Self {
            endpoint,
            group: None,
            id_type: IdType::Global,
            is_url_verified: false,
            outlasts_rate_limit: false,
            includes_deleted: false,
            subject_in_refresh: None,
        }
    }

    /// Returns a client that treats unexpected responses as transient, because the URL is known to
    /// be correct.
    pub(super) fn with_verified_url(self) -> Self {
        Self { is_url_verified: true, ..self }
    }

    /// Returns a client whose requests wait indefinitely for a rate limit instead of failing.
    pub(super) fn outlasting_rate_limit(self) -> Self {
        Self { outlasts_rate_limit: true, ..self }
    }

    /// Returns a client for a refresh of `subject`. It waits indefinitely for a rate limit, because
    /// a failed refresh would reject the events that wait for a new version, and their route may
    /// drop them.
    pub(super) fn reporting_progress_to(self, subject: &'a Subject) -> Self {
        Self { subject_in_refresh: Some(subject), ..self.outlasting_rate_limit() }
    }

    /// Makes the timeout of the running refresh, if there is one, count from `start`.
    pub(super) fn restart_refresh_timeout(self, start: Instant) {
        if let Some(subject) = self.subject_in_refresh {
            subject.on_progress(start);
        }
    }

    /// Fetches the registry's JSON description of a subject's version, or of the latest if
    /// `version` is `None`.
    pub(super) async fn fetch_version_metadata<T: DeserializeOwned>(
        self,
        subject: &str,
        version: Option<impl ToString>,
    ) -> Result<T, Failure> {
        let number = version.map_or_else(|| "latest".to_owned(), |it| it.to_string());
        let name = encode_url_component(relative_to_url(subject, self.endpoint.url.expose()));
        let segment = encode_url_component(&number);
        let path = match self.group.map(encode_url_component) {
            None if self.includes_deleted => {
                format!("/subjects/{name}/versions/{segment}?deleted=true")
            }
            None => format!("/subjects/{name}/versions/{segment}"),
            Some(group) if number == "latest" => format!("/groups/{group}/artifacts/{name}/meta"),
            Some(group) => format!("/groups/{group}/artifacts/{name}/versions/{segment}/meta"),
        };
        self.get_json(&path, &format!("version `{number}` of subject `{subject}`")).await
    }

    /// Fetches a subject's version with its schema text, or the latest if `version` is `None`.
    pub(super) async fn fetch_schema(
        self,
        subject: &str,
        version: Option<impl ToString>,
    ) -> Result<RegisteredSchema, Failure> {
        if self.group.is_none() {
            let found: RegisteredSchema = self.fetch_version_metadata(subject, version).await?;
            return Ok(found.with_context(subject));
        }
        // Apicurio's metadata lacks the schema text, which must be fetched by ID.
        let ArtifactVersion { global_id, content_id, version, kind } =
            self.fetch_version_metadata(subject, version).await?;
        let id = if self.id_type == IdType::Global { global_id } else { content_id };
        Ok(RegisteredSchema { version, kind: Some(kind), ..self.fetch_by_id(id, subject).await? })
    }

    /// Fetches the schema that has this ID in the context of `subject`.
    pub(super) async fn fetch_by_id(
        self,
        id: u32,
        subject: &str,
    ) -> Result<RegisteredSchema, Failure> {
        let what = format!("schema ID {id}");
        if self.group.is_none() {
            let path =
                match qualifier_of_subject(relative_to_url(subject, self.endpoint.url.expose())) {
                    Some(qualifier) => {
                        format!("/schemas/ids/{id}?subject={}", encode_url_component(qualifier))
                    }
                    None => format!("/schemas/ids/{id}"),
                };
            let found: RegisteredSchema = self.get_json(&path, &what).await?;
            return Ok(found.with_context(subject));
        }
        // Apicurio's path is `/ids/globalIds/…` or `/ids/contentIds/…`.
        let path = format!("/ids/{}s/{id}", self.id_type.name());
        let schema = String::from_utf8_lossy(&self.get(&path, &what).await?).into_owned();
        let references = self.get_json(&format!("{path}/references"), &what).await?;
        Ok(RegisteredSchema { id, schema, references, ..RegisteredSchema::default() })
    }

    /// Fetches all schemas that `root` references, directly or indirectly, and passes their texts
    /// and that of `root` to `compile`. `name` is the subject or ID of `root`, and identifies
    /// it in messages.
    pub(super) async fn compile<S: Send + 'static>(
        self,
        name: &str,
        root: RegisteredSchema,
        compile: impl FnOnce(&SchemaTexts) -> Result<S, String> + Send + 'static,
    ) -> Result<S, Failure> {
        let unusable = |reason| {
            Failure::fixable(format!("`{name}` is not a usable schema: {reason}"))
                .fix("register a corrected version")
        };
        let mut texts = SchemaTexts::default();
        let mut pending = root.references.unwrap_or_default();
        // The root schema must be added first. Its name is URL-encoded, because relative `$ref`s
        // are resolved against it.
        texts.add(&encode_url_component(name), &root.schema).map_err(unusable)?;
        while let Some(SchemaReference { name, group_id, subject, version }) = pending.pop() {
            if !texts.contains(&name) {
                // With Apicurio's API, each reference has its own artifact group.
                let group = if self.group.is_some() {
                    Some(group_id.as_deref().unwrap_or("default"))
                } else {
                    None
                };
                // A referenced version may have been soft-deleted since, and must still be found. A
                // reference to "latest", or its synonym "-1", means the latest version that is not
                // deleted.
                let includes_deleted = !matches!(version.as_str(), "-1" | "latest");
                let client = RegistryClient { group, includes_deleted, ..self };
                let found = client.fetch_schema(&subject, Some(version)).await?;
                texts.add(&name, &found.schema).map_err(unusable)?;
                pending.extend(found.references.unwrap_or_default());
            }
        }

        // Compiling a large schema takes long enough to delay events, so it runs on a blocking
        // thread.
        let compiled = tokio::task::spawn_blocking(move || compile(&texts)).await;
        compiled.unwrap_or_else(|error| Err(error.to_string())).map_err(unusable)
    }

    /// Lists the artifacts of the artifact group, or the unqualified names of the subjects in the
    /// URL's context.
    pub(super) async fn list_subjects(self) -> Result<Vec<String>, Failure> {
        let what = "list of subjects";
        let Some(group) = self.group.map(encode_url_component) else {
            // By default, Apicurio silently lists only its oldest 1,000 subjects.
            let path = if self.endpoint.url.expose().contains("/apis/ccompat/") {
                format!("/subjects?limit={MAX_ARTIFACTS}")
            } else {
                "/subjects".to_owned()
            };
            // Unless the URL selects a context, the registry lists the subjects of all contexts.
            let listed: Vec<String> = self.get_json(&path, what).await?;
            let names = listed.iter().map(|it| relative_to_url(it, self.endpoint.url.expose()));
            let in_context = names.filter(|name| qualifier_of_subject(name).is_none());
            return Ok(in_context.map(str::to_owned).collect());
        };
        let mut subjects = Vec::new();
        loop {
            let path = format!(
                "/groups/{group}/artifacts?orderby=createdOn&limit={ARTIFACTS_PER_PAGE}&offset={}",
                subjects.len()
            );
            let ArtifactPage { artifacts } = self.get_json(&path, what).await?;
            if artifacts.is_empty() || subjects.len() >= MAX_ARTIFACTS {
                return Ok(subjects);
            }
            subjects.extend(artifacts.into_iter().map(|it| it.id));
        }
    }

    async fn get_json<T: DeserializeOwned>(self, path: &str, what: &str) -> Result<T, Failure> {
        serde_json::from_slice(&self.get(path, what).await?).map_err(|_| self.unexpected_answer())
    }

    /// Returns the body of a successful GET request. `what` describes the requested resource in
    /// messages.
    async fn get(self, path: &str, what: &str) -> Result<Bytes, Failure> {
        let answer = Box::pin(self.get_within_rate_limit(path)).await?;
        let address = &self.endpoint.address;
        let status = answer.status();
        let registry = format!("schema registry `{address}`");
        let error_body = serde_json::from_slice::<RegistryErrorBody>(answer.body()).ok();
        let error_code = error_body.map(|body| body.error_code);
        let failure = match (status, error_code) {
            (StatusCode::OK, _) => return Ok(answer.into_body()),
            // Only a 404 with the registry's error body means a missing schema. A wrong base URL
            // gives a plain 404. Karapace reports a denied read as a missing schema too.
            (StatusCode::NOT_FOUND, Some(_)) => Failure::fixable(format!(
                "{registry} has no {what}"
            ))
            .fix("register the schema, correct `subject` or `version`, or grant read access"),
            (StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY, Some(code)) => {
                let message =
                    format!("{registry} rejected the request for {what} with error {code}");
                Failure::fixable(message).fix("correct `subject` or `version`")
            }
            (StatusCode::FORBIDDEN, _) if self.endpoint.credentials.is_some() => {
                Failure::fixable(format!("{registry} denied access to {what}"))
                    .fix("let the registry user describe and read the route's subjects")
            }
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                Failure::fixable(format!("{registry} denied access to {what}"))
                    .fix("`registry: {url: …, username: …, password: …}`")
            }
            _ if !is_temporary(status) => return Err(self.unexpected_answer()),
            _ if status.is_server_error() => {
                Failure::transient(format!("{registry} returned a server error for {what}"))
            }
            _ => Failure::transient(format!("{registry} returned a rate limit error")),
        };
        Err(failure.code(status.as_str()))
    }

    /// Sends a GET request, and repeats it while the registry responds with 429. Waiting here
    /// preserves what the caller has already fetched, whereas a load that started again would
    /// exceed the limit again.
    async fn get_within_rate_limit(self, path: &str) -> Result<Response<Bytes>, Failure> {
        let EndpointConfig { url, address, credentials, tls } = self.endpoint;
        let peer = Peer {
            url: url.expose(),
            name: "the schema registry",
            credentials: credentials.as_ref(),
            tls,
        };

        let deadline = Instant::now() + MAX_RATE_LIMIT_WAIT;
        let mut retries: u32 = 0;
        loop {
            let answer = peer
                .get_unless_throttled(path)
                .await
                .map_err(|error| request_failure(address, error))?;
            let is_overdue = Instant::now() >= deadline;
            let has_timed_out = is_overdue && !self.outlasts_rate_limit;
            if answer.status() != StatusCode::TOO_MANY_REQUESTS || has_timed_out {
                return Ok(answer);
            }

            if retries >= SILENT_RATE_LIMIT_RETRIES {
                log::warn!(
                    "schema registry `{address}` keeps returning rate limit errors; still waiting"
                );
            }
            // The jitter keeps concurrent requests from returning all at once.
            let requested_delay = retry_after(&answer).unwrap_or_default().min(MAX_RETRY_AFTER);
            let retry_at =
                Instant::now() + requested_delay + RATE_LIMIT_BACKOFF.jittered_delay(retries);
            // A 429 shows that the registry is alive, so this wait must neither time the refresh
            // out nor cause a second refresh.
            self.restart_refresh_timeout(retry_at);
            sleep_until(retry_at).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Returns the failure for a response that no registry would send.
    fn unexpected_answer(self) -> Failure {
        let address = &self.endpoint.address;
        match self.is_url_verified {
            true => Failure::transient(format!(
                "schema registry `{address}` returned an unexpected response"
            )),
            false => not_a_registry_failure(address),
        }
    }
}

/// Reads a version as text. Confluent's API sends a number, and Apicurio's a string.
fn number_or_text<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let value = Value::deserialize(deserializer)?;
    Ok(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

#[derive(Deserialize)]
struct RegistryErrorBody {
    error_code: u32,
}

fn not_a_registry_failure(address: &str) -> Failure {
    let message = format!("`{address}` is not a Confluent-compatible schema registry");
    Failure::fixable(message).fix(
        "correct the URL path in `registry`: Apicurio uses `/apis/ccompat/v7`, Confluent uses no \
         path",
    )
}

fn request_failure(address: &str, error: HttpError) -> Failure {
    match error {
        HttpError::Tls(failure) => failure,
        HttpError::Redirect(_) => {
            Failure::fixable(format!("schema registry `{address}`")).cause(error)
        }
        error => Failure::transient(format!("schema registry `{address}`")).cause(error),
    }
}
