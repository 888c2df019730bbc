//! Fetches and compiles the versions of a subject that a route may use.

use tokio::time::Instant;

use super::client::{RegisteredSchema, RegistryClient};
use crate::config::{AvroConfig, JsonSchemaConfig, RouteConfig};
use crate::primitives::failure::{Class, Failure};
use crate::schema::{
    AvroSchema, Framing, IdType, JsonSchema, MAX_OTHER_VERSIONS, Schema, SchemaVersion, Subject,
    Subjects,
};

/// How many versions before the latest are compared with a local file.
const EARLIER_VERSIONS: usize = 20;

/// A registry, and what one key, value or payload of a route needs from it.
#[derive(Clone, Copy)]
pub(super) struct VersionSource<'a> {
    pub(super) client: RegistryClient<'a>,
    kind: SchemaKind<'a>,
    /// `None` is the latest.
    version: Option<u32>,
    /// It is told of each response.
    refreshed: Option<&'a Subject>,
}

#[derive(Clone, Copy)]
enum SchemaKind<'a> {
    Avro(&'a AvroConfig),
    Json(&'a JsonSchemaConfig),
}

impl<'a> VersionSource<'a> {
    pub(super) fn avro(config: &'a AvroConfig) -> Option<Self> {
        let client = RegistryClient::new(config.registry.as_ref()?, config.id_type);
        Some(Self {
            client,
            kind: SchemaKind::Avro(config),
            version: config.version,
            refreshed: None,
        })
    }

    pub(super) fn json(config: &'a JsonSchemaConfig) -> Option<Self> {
        let (registry, _, version) = config.registered.as_ref()?;
        let client = RegistryClient::new(registry, IdType::Global);
        Some(Self { client, kind: SchemaKind::Json(config), version: *version, refreshed: None })
    }

    /// Those of a route whose schemas are loaded.
    pub(super) fn loaded(route: &'a RouteConfig) -> impl Iterator<Item = (Self, &'a Subjects)> {
        let json =
            route.json_schema.iter().filter_map(|it| Self::json(it).zip(it.subjects.as_deref()));
        json.chain(route.avro.iter().filter_map(|it| Self::avro(it).zip(it.subjects.as_deref())))
    }

    pub(super) fn proven(self) -> Self {
        Self { client: self.client.proven(), ..self }
    }

    pub(super) fn reporting_to(self, subject: &'a Subject) -> Self {
        Self { refreshed: Some(subject), ..self }
    }

    pub(super) fn gains_versions(self) -> bool {
        match self.kind {
            SchemaKind::Avro(config) => config.gains_versions(),
            SchemaKind::Json(_) => self.version.is_none(),
        }
    }

    /// The configured version, and then its fallbacks if they are wanted.
    pub(super) async fn first_versions(
        self,
        subject: &str,
        with_fallbacks: bool,
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let first = self.fetch(subject, self.version).await?;
        let SchemaKind::Avro(config) = self.kind else { return Ok(vec![first]) };
        if let Some(file) = &config.file {
            return Ok(vec![self.find_file(file, config, first).await?]);
        }
        let fallbacks = match with_fallbacks && self.gains_versions() {
            true => self.fallbacks(&first).await?,
            false => Vec::new(),
        };
        Ok([vec![first], fallbacks].concat())
    }

    /// The versions that were registered after the `known` ones, newest first.
    pub(super) async fn new_versions(
        self,
        subject: &str,
        known: &[SchemaVersion],
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let Some(first) = known.first() else { return self.first_versions(subject, true).await };
        let (subject, latest) = match self.client.schema(subject, None::<u32>).await {
            // A topic that shares another's schema follows that subject until it has its own.
            Err(failure) if first.subject != subject && failure.peer_code() == Some("404") => {
                (&*first.subject, self.client.schema(&first.subject, None::<u32>).await?)
            }
            latest => (subject, latest?),
        };
        let is_known = |id| known.iter().any(|it| it.id == id);
        if is_known(latest.id) {
            return Ok(Vec::new());
        }
        let numbers =
            known.iter().filter(|it| it.subject == subject).filter_map(|it| it.number.parse().ok());
        let latest = self.compile(subject, latest).await?;
        let newest_known = numbers.max().unwrap_or(0);
        let mut others = match latest.number.parse().is_ok_and(|it: u32| it < newest_known) {
            // A later version was deleted, and may have excluded these.
            true => self.fallbacks(&latest).await?,
            false => self.before(&latest, newest_known).await?,
        };
        others.retain(|it| !is_known(it.id));
        Ok([vec![latest], others].concat())
    }

    /// The versions before `latest` that it can read. Only Avro has any.
    async fn fallbacks(self, latest: &SchemaVersion) -> Result<Vec<SchemaVersion>, Failure> {
        let Some(reader) = latest.avro() else { return Ok(Vec::new()) };
        let mut versions = self.proven().before(latest, 0).await?;
        versions.retain(|it| it.avro().is_some_and(|writer| reader.can_read(writer)));
        versions.iter_mut().for_each(|it| it.is_fallback = true);
        Ok(versions)
    }

    /// The usable ones of the last versions between the number `after` and `newest`.
    async fn before(
        self,
        newest: &SchemaVersion,
        after: u32,
    ) -> Result<Vec<SchemaVersion>, Failure> {
        let mut versions = Vec::new();
        for number in (after.saturating_add(1)..newest.number.parse().unwrap_or(0))
            .rev()
            .take(MAX_OTHER_VERSIONS)
        {
            versions.extend(self.fetch_if_usable(&newest.subject, number).await?);
        }
        Ok(versions)
    }

    /// Registering a newer version must not prevent the next start.
    async fn find_file(
        self,
        file: &AvroSchema,
        config: &AvroConfig,
        first: SchemaVersion,
    ) -> Result<SchemaVersion, Failure> {
        if first.avro() == Some(file) {
            return Ok(first);
        }
        let latest = first.number.parse().ok().filter(|_| self.version.is_none());
        for number in (1..latest.unwrap_or(0)).rev().take(EARLIER_VERSIONS) {
            let earlier = self.fetch_if_usable(&first.subject, number).await?;
            if let Some(found) = earlier.filter(|it| it.avro() == Some(file)) {
                return Ok(found);
            }
        }
        let part = config.part.name();
        let subject = first.subject;
        Err(Failure::fixable(format!(
            "`avro.{part}.file` differs from the schema of subject `{subject}`"
        ))
        .fix("register the file, and set `version` to its version"))
    }

    /// `None` if it was deleted, or does not compile.
    async fn fetch_if_usable(
        self,
        subject: &str,
        number: u32,
    ) -> Result<Option<SchemaVersion>, Failure> {
        match self.fetch(subject, Some(number)).await {
            Err(failure) if failure.class() == Class::Transient => Err(failure),
            fetched => Ok(fetched.ok()),
        }
    }

    async fn fetch(self, subject: &str, number: Option<u32>) -> Result<SchemaVersion, Failure> {
        Box::pin(async { self.compile(subject, self.client.schema(subject, number).await?).await })
            .await
    }

    async fn compile(
        self,
        subject: &str,
        found: RegisteredSchema,
    ) -> Result<SchemaVersion, Failure> {
        self.refreshed.inspect(|it| it.on_progress(Instant::now()));
        let id = found.id;
        let number = found.version.clone();
        let (schema, framing) = match (self.kind, found.kind.as_deref().unwrap_or("AVRO")) {
            (SchemaKind::Avro(config), "AVRO") => {
                let schema = self.client.compile(subject, found, AvroSchema::compile).await?;
                (Schema::Avro(schema.into()), config.framing)
            }
            (SchemaKind::Json(config), "JSON") => {
                let checks_formats = config.checks_formats;
                let compile = move |texts: &_| JsonSchema::compile(texts, checks_formats);
                (
                    Schema::Json(self.client.compile(subject, found, compile).await?.into()),
                    Framing::None,
                )
            }
            (kind, actual) => {
                let wanted = if let SchemaKind::Avro(_) = kind { "AVRO" } else { "JSON" };
                let message =
                    format!("subject `{subject}` has the schema type {actual}, not {wanted}");
                return Err(Failure::fixable(message).fix("correct `subject`"));
            }
        };
        Ok(SchemaVersion {
            subject: subject.to_owned(),
            number,
            ..SchemaVersion::new(schema, id, framing)
        })
    }
}
