//! Fetches and compiles the versions of a registry subject that a route may use, at startup and at
//! each refresh.

use pgoutbox_config::{AvroConfig, JsonSchemaConfig, RouteConfig, SchemaConfig};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use pgoutbox_schema::{
    AvroSchema, Framing, IdType, JsonSchema, MAX_OTHER_VERSIONS, Schema, SchemaVersion, Subject,
    Subjects,
};
use tokio::time::Instant;

use super::client::{RegisteredSchema, RegistryClient};

/// How many versions before the latest are compared with a local file.
const MAX_VERSIONS_COMPARED_WITH_FILE: usize = 20;

/// Selects the latest version of a subject.
const LATEST: Option<u32> = None;

/// Fetches versions for one schema setting of a route: `avro.key`, `avro.value`, `json_schema` or
/// `schema`.
#[derive(Clone, Copy)]
pub(super) struct VersionSource<'a> {
    pub(super) client: RegistryClient<'a>,
    kind: SchemaKind<'a>,
    /// The version that the configuration pins. `None` selects the latest.
    version: Option<u32>,
}

#[derive(Clone, Copy)]
enum SchemaKind<'a> {
    Avro(&'a AvroConfig),
    Json(&'a JsonSchemaConfig),
    /// The setting `schema`, which only prefixes payloads with an ID.
    Prefix(&'a SchemaConfig),
}

impl<'a> VersionSource<'a> {
    /// Returns the source for an Avro setting, or `None` if the setting has no registry.
    pub(super) fn avro(config: &'a AvroConfig) -> Option<Self> {
        let client = RegistryClient::new(config.registry.as_ref()?, config.id_type);
        Some(Self { client, kind: SchemaKind::Avro(config), version: config.version })
    }

    /// Returns the source for a `json_schema` setting, or `None` if the setting has no registry.
    pub(super) fn json(config: &'a JsonSchemaConfig) -> Option<Self> {
        let (registry, _subject, version) = config.registered.as_ref()?;
        // Apicurio has two kinds of schema ID. A record carries no ID for a JSON Schema, so the
        // kind is not configurable here.
        let client = RegistryClient::new(registry, IdType::Global);
        Some(Self { client, kind: SchemaKind::Json(config), version: *version })
    }

    /// Returns the source for a `schema` setting, whose payloads get the ID of `version`.
    pub(super) fn prefix(config: &'a SchemaConfig, version: Option<u32>) -> Self {
        let client = RegistryClient::confluent(&config.registry);
        Self { client, kind: SchemaKind::Prefix(config), version }
    }

    /// Returns the source and the loaded subjects of each schema setting of `route` that uses a
    /// registry.
    pub(super) fn all_of_route(
        route: &'a RouteConfig,
    ) -> impl Iterator<Item = (Self, &'a Subjects)> {
        let json = route
            .json_schema
            .iter()
            .filter_map(|config| Self::json(config).zip(config.subjects.as_deref()));
        let avro = route
            .avro
            .iter()
            .filter_map(|config| Self::avro(config).zip(config.subjects.as_deref()));
        let prefix = route.schema.iter().filter_map(|config| {
            let subjects = config.subjects.as_deref()?;
            Some((Self::prefix(config, config.version), subjects))
        });
        json.chain(avro).chain(prefix)
    }

    /// Returns a source that treats unexpected responses as an outage, because the URL is known to
    /// be a registry's.
    pub(super) fn with_verified_url(self) -> Self {
        Self { client: self.client.with_verified_url(), ..self }
    }

    /// Returns a source that restarts the refresh timeout of `subject` whenever it has fetched a
    /// version.
    pub(super) fn reporting_progress_to(self, subject: &'a Subject) -> Self {
        Self { client: self.client.reporting_progress_to(subject), ..self }
    }

    /// Returns whether a running relay also uses the versions that are registered after its start.
    pub(super) fn follows_new_versions(self) -> bool {
        match self.kind {
            SchemaKind::Avro(config) => config.loads_new_versions(),
            SchemaKind::Json(_) => self.version.is_none(),
            SchemaKind::Prefix(_) => false,
        }
    }

    /// Returns whether an encryption rule would hold the route's events. That is never so for
    /// `json_schema`, which writes no schema ID.
    pub(super) fn enforces_encryption_rules(self) -> bool {
        match self.kind {
            SchemaKind::Avro(config) => config.enforces_encryption_rules(),
            SchemaKind::Json(_) => false,
            SchemaKind::Prefix(config) => !config.ignores_encryption_rules,
        }
    }

    /// Returns the reason to hold events, if `found` has an encryption rule that the route
    /// enforces.
    fn encryption_failure(self, subject: &str, found: &RegisteredSchema) -> Option<Failure> {
        if !self.enforces_encryption_rules() {
            return None;
        }
        let rule = found.rule_set.as_ref()?.encryption_rule()?;
        let version = &found.version;
        let setting = if let SchemaKind::Avro(_) = self.kind { "avro" } else { "schema" };
        let message = format!(
            "version {version} of subject `{subject}` has the encryption rule `{rule}`, which the relay cannot apply, so events are held"
        );
        let fix = format!(
            "register a version without that rule; or to send them without encrypting, set `ignore_encryption_rules: true` in the route's `{setting}`"
        );
        Some(Failure::fixable(message).fix(fix))
    }

    /// Returns the names of the rules of `found` that only cause a warning.
    fn unapplied_rules(self, found: &RegisteredSchema) -> Vec<String> {
        let Some(rules) = &found.rule_set else { return Vec::new() };
        let mut names = Vec::from_iter(rules.other_write_rules().map(str::to_owned));
        // A route that writes no schema ID does not enforce encryption rules, so it gets a warning
        // instead.
        let warns_of_encryption = match self.kind {
            SchemaKind::Avro(config) => {
                config.framing == Framing::None && !config.ignores_encryption_rules
            }
            SchemaKind::Json(_) => true,
            SchemaKind::Prefix(_) => false,
        };
        if warns_of_encryption {
            names.extend(rules.encryption_rule().map(str::to_owned));
        }
        names
    }

    /// Loads a subject for the first time. Returns the primary version, followed by its fallbacks
    /// if `with_fallbacks` is set and the route follows new versions.
    pub(super) async fn fetch_initial_versions(
        self,
        subject: &str,
        with_fallbacks: bool,
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let mut primary = self.fetch(subject, self.version).await?;
        primary.initial_hold = if self.version.is_some() && self.enforces_encryption_rules() {
            self.fetch_hold_of_pinned(subject).await?
        } else {
            primary.encryption_failure.clone()
        };

        let SchemaKind::Avro(config) = self.kind else { return Ok(vec![primary]) };
        if let Some(file) = &config.file {
            return Ok(vec![self.find_version_matching_file(file, config, primary).await?]);
        }
        let fallbacks = if with_fallbacks && self.follows_new_versions() {
            self.fetch_fallbacks(&primary).await?
        } else {
            Vec::new()
        };
        Ok([vec![primary], fallbacks].concat())
    }

    /// Returns the reason to hold a pinned version's events, if the latest version has an
    /// encryption rule.
    ///
    /// If the registry user may read only the pinned version, this returns `None`, so that the
    /// relay can start. That version's own rules still apply.
    async fn fetch_hold_of_pinned(self, subject: &str) -> Result<Option<Failure>, Failure> {
        match self.client.fetch_schema(subject, LATEST).await {
            Ok(latest) => Ok(self.encryption_failure(subject, &latest)),
            Err(failure) if matches!(failure.error_code(), Some("401" | "403" | "404")) => {
                log::warn!(subject, %failure, "cannot check the latest version for encryption rules");
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Fetches the versions that were registered after the `known` ones, newest first.
    ///
    /// Unless `known` is empty, this first calls `update_hold` with the reason to hold the events,
    /// or with `None` if there is none. An encryption rule thus takes effect even if its version is
    /// unusable, or if a later request fails.
    pub(super) async fn fetch_new_versions(
        self,
        subject: &str,
        known: &[SchemaVersion],
        update_hold: impl FnOnce(Option<Failure>),
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let Some(primary) = known.first() else {
            let with_fallbacks = true;
            return self.fetch_initial_versions(subject, with_fallbacks).await;
        };
        let (subject, latest) = match self.fetch_latest_in_context(subject, &primary.context).await
        {
            // With the setting `shared`, a topic whose subject does not exist (404) borrows the
            // versions of another topic's subject, `primary.subject`. New versions are
            // fetched from that other subject until the topic's own is registered.
            Err(failure) if primary.subject != subject && failure.error_code() == Some("404") => (
                &*primary.subject,
                self.fetch_latest_in_context(&primary.subject, &primary.context).await?,
            ),
            // Redpanda answers 403 even for a missing subject, so the topic may or may not have its
            // own. A rule of the borrowed subject therefore still sets a hold. If that subject has
            // no rule, an existing hold stays, because the unreadable subject may have one.
            Err(failure) if primary.subject != subject && failure.error_code() == Some("403") => {
                let shared =
                    self.fetch_latest_in_context(&primary.subject, &primary.context).await?;
                if let Some(hold) = self.encryption_failure(&primary.subject, &shared) {
                    update_hold(Some(hold));
                }
                return Err(failure);
            }
            latest => (subject, latest?),
        };
        update_hold(self.encryption_failure(subject, &latest));

        let is_known = |id| known.iter().any(|version| version.id == id);
        if !self.follows_new_versions() || is_known(latest.id) {
            return Ok(Vec::new());
        }

        let known_numbers = known
            .iter()
            .filter(|version| version.subject == subject)
            .filter_map(|version| version.number.parse().ok());
        let latest = self.compile(subject, latest).await?;
        let newest_known = known_numbers.max().unwrap_or(0);
        // The registry's latest version can be older than a known version only if the known one was
        // deleted.
        let newest_was_deleted =
            latest.number.parse().is_ok_and(|number: u32| number < newest_known);
        let mut others = if newest_was_deleted {
            // Fetch the fallbacks again, because the new latest version may be compatible with
            // other versions than the deleted one was.
            self.fetch_fallbacks(&latest).await?
        } else {
            self.fetch_between(&latest, newest_known).await?
        };
        others.retain(|it| !is_known(it.id));
        Ok([vec![latest], others].concat())
    }

    /// Fetches the latest version of `subject`. If the registry finds it outside `context`, the
    /// subject counts as missing, because the schema IDs of different contexts are unrelated.
    async fn fetch_latest_in_context(
        self,
        subject: &str,
        context: &str,
    ) -> Result<RegisteredSchema, Failure> {
        let latest = self.client.fetch_schema(subject, LATEST).await?;
        if latest.context != context {
            let message = format!("subject `{subject}` is now in another schema context");
            return Err(Failure::fixable(message)
                .fix("register the subject in its former context, or reload the relay")
                .code("404"));
        }
        Ok(latest)
    }

    /// Fetches the earlier versions with which `latest` is backward or forward compatible. A JSON
    /// Schema has no fallbacks.
    ///
    /// Forward compatibility is enough, because producers are then upgraded before consumers. So
    /// while the application still writes an earlier format, its consumers can still read that
    /// format.
    async fn fetch_fallbacks(self, latest: &SchemaVersion) -> Result<Vec<SchemaVersion>, Failure> {
        let Some(newest) = latest.avro() else { return Ok(Vec::new()) };
        // Version numbers begin at 1, so the bound 0 excludes none.
        let mut versions = self.with_verified_url().fetch_between(latest, 0).await?;
        let is_compatible =
            |earlier: &AvroSchema| newest.can_read(earlier) || earlier.can_read(newest);
        versions.retain(|version| version.avro().is_some_and(is_compatible));
        for version in &mut versions {
            version.is_fallback = true;
        }
        Ok(versions)
    }

    /// Fetches the versions strictly between the number `after` and `newest`, newest first. It
    /// tries at most [`MAX_OTHER_VERSIONS`] numbers, and skips the versions that are deleted or
    /// unusable.
    async fn fetch_between(
        self,
        newest: &SchemaVersion,
        after: u32,
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let mut versions = Vec::new();
        // Apicurio allows versions that are not numbers, in which case the range is empty.
        let newest_number: u32 = newest.number.parse().unwrap_or(0);
        let numbers = after.saturating_add(1)..newest_number;
        for number in numbers.rev().take(MAX_OTHER_VERSIONS) {
            if let Some(version) = self.fetch_if_usable(newest, number).await? {
                versions.push(version);
            }
        }
        Ok(versions)
    }

    /// Finds the registered version that equals the local schema `file`, beginning with
    /// `candidate`, which is the pinned or latest version.
    ///
    /// Unless the version is pinned, earlier versions are searched too. Without that search,
    /// registering a newer version would prevent the next start of a relay whose file is unchanged.
    async fn find_version_matching_file(
        self,
        file: &AvroSchema,
        config: &AvroConfig,
        candidate: SchemaVersion,
    ) -> Result<SchemaVersion, Failure> {
        if candidate.avro() == Some(file) {
            return Ok(candidate);
        }

        if self.version.is_none()
            && let Ok(latest_number) = candidate.number.parse::<u32>()
        {
            for number in (1..latest_number).rev().take(MAX_VERSIONS_COMPARED_WITH_FILE) {
                let earlier = self.fetch_if_usable(&candidate, number).await?;
                if let Some(earlier) = earlier
                    && earlier.avro() == Some(file)
                {
                    return Ok(SchemaVersion { initial_hold: candidate.initial_hold, ..earlier });
                }
            }
        }

        let part = config.part.name();
        let subject = candidate.subject;
        Err(Failure::fixable(format!(
            "`avro.{part}.file` differs from the schema of subject `{subject}`"
        ))
        .fix("register the file, and set `version` to its version"))
    }

    /// Fetches version `number` of the subject of `newer`. Returns `None` after any failure that is
    /// not transient, as when that version was deleted or does not compile, and if the registry
    /// substitutes a version from another context.
    async fn fetch_if_usable(
        self,
        newer: &SchemaVersion,
        number: u32,
    ) -> Result<Option<SchemaVersion>, Failure> {
        match self.fetch(&newer.subject, Some(number)).await {
            Err(failure) if failure.class() == FailureClass::Transient => Err(failure),
            fetched => Ok(fetched.ok().filter(|version| version.context == newer.context)),
        }
    }

    /// Fetches and compiles a version, or the latest one if `number` is `None`.
    async fn fetch(self, subject: &str, number: Option<u32>) -> Result<SchemaVersion, Failure> {
        Box::pin(async {
            self.compile(subject, self.client.fetch_schema(subject, number).await?).await
        })
        .await
    }

    /// Compiles a fetched schema with its references. Fails if its type is not the one that the
    /// route expects.
    async fn compile(
        self,
        subject: &str,
        found: RegisteredSchema,
    ) -> Result<SchemaVersion, Failure> {
        self.client.restart_refresh_timeout(Instant::now());

        let id = found.id;
        let context = found.context.clone();
        let number = found.version.clone();
        let encryption_failure = self.encryption_failure(subject, &found);
        let unapplied_rules = self.unapplied_rules(&found);
        let (schema, framing) = match (self.kind, found.kind.as_deref().unwrap_or("AVRO")) {
            (SchemaKind::Avro(config), "AVRO") => {
                let schema = self.client.compile(subject, found, AvroSchema::compile).await?;
                (Schema::Avro(schema.into()), config.framing)
            }
            (SchemaKind::Json(config), "JSON") => {
                let checks_formats = config.checks_formats;
                let compile = move |texts: &_| JsonSchema::compile(texts, checks_formats);
                let schema = self.client.compile(subject, found, compile).await?;
                (Schema::Json(schema.into()), Framing::None)
            }
            (SchemaKind::Prefix(_), _) => (Schema::Opaque, Framing::None),
            (kind, actual) => {
                let wanted = if let SchemaKind::Avro(_) = kind { "AVRO" } else { "JSON" };
                let message =
                    format!("subject `{subject}` has the schema type {actual}, not {wanted}");
                return Err(Failure::fixable(message).fix("correct `subject`"));
            }
        };
        Ok(SchemaVersion {
            subject: subject.to_owned(),
            context,
            number,
            encryption_failure,
            unapplied_rules,
            ..SchemaVersion::new(schema, id, framing)
        })
    }
}
