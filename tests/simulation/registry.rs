//! Simulates a schema registry with two versions of a JSON Schema. A relay process starts with the
//! first, which accepts only strings. A refresh loads the second, which also accepts numbers.
//!
//! A *refresh* is the relay's request to the registry for new versions. `Subjects` is the
//! production cache of the loaded versions. Here it has a single registry subject, named `payload`.
//!
//! A history can also make a third version the latest. It has an encryption rule, which the relay
//! cannot apply, so no event may use it. Simulated records carry no schema ID that would reveal
//! such a use, so each refresh asks `Subjects` which version an event would get.

use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_schema::{Framing, JsonSchema, Schema, SchemaTexts, SchemaVersion, Subjects};
use tokio::time::Instant;

const ENCRYPTED_ID: u32 = 3;

thread_local! {
    /// The two versions, each built from its schema ID and the JSON types that it accepts.
    static VERSIONS: [SchemaVersion; 2] = [(1, r#""string""#), (2, r#"["string", "number"]"#)].map(|(id, types)| {
        let mut texts = SchemaTexts::default();
        texts.add("payload", &format!(r#"{{"type": {types}}}"#)).unwrap();
        let checks_formats = true;
        let schema = JsonSchema::compile(&texts, checks_formats).unwrap();
        // Without framing, the payload is sent as it is, and not prefixed with the schema's ID.
        SchemaVersion::new(Schema::Json(schema.into()), id, Framing::None)
    });
}

/// Returns a version with an encryption rule, which accepts the same events as the second one.
fn encrypted_version() -> SchemaVersion {
    let schema = VERSIONS.with(|versions| versions[1].schema.clone());
    SchemaVersion {
        encryption_failure: Some(Failure::fixable("encrypted")),
        ..SchemaVersion::new(schema, ENCRYPTED_ID, Framing::None)
    }
}

/// The schema versions that one relay process has loaded.
pub struct LoadedSchema {
    subjects: Arc<Subjects>,
    loaded_at: Instant,
    /// When the pending request to the registry began, if there is one.
    refreshing_since: Option<Instant>,
    /// Whether the registry's latest version is the encrypted one.
    has_encryption_rule: bool,
}

impl LoadedSchema {
    pub fn new(now: Instant) -> Self {
        let first_version = VERSIONS.with(|versions| versions[0].clone());
        let follows_new_versions = true;
        // Enforce encryption rules, which count as loaded at `now`.
        let subjects = Subjects::single("payload", [first_version].into(), follows_new_versions)
            .enforcing_rules(now);
        Self {
            subjects: subjects.into(),
            loaded_at: now,
            refreshing_since: None,
            has_encryption_rule: false,
        }
    }

    /// Changes the registry's latest version, which the process notices at its next refresh.
    pub fn set_encryption_rule(&mut self, has_rule: bool) {
        self.has_encryption_rule = has_rule;
    }

    /// Returns a copy of `config` whose routes validate payloads against these versions.
    pub fn attach(&self, config: &Config) -> Config {
        let mut config = config.clone();
        for schema in config.routes.iter_mut().filter_map(|it| it.json_schema.as_mut()) {
            schema.subjects = Some(Arc::clone(&self.subjects));
        }
        config
    }

    /// Fails the pending refresh, or else begins one if it is due.
    pub fn fail_refresh(&mut self, now: Instant) {
        let Some(started_at) = self.refreshing_since.take() else { return self.refresh(now) };
        let subject = self.subjects.of_topic("");
        self.subjects.end_refresh(&subject, started_at, Err(Failure::fixable("unauthorized")));
    }

    /// Completes the pending refresh, or else begins one if it is due.
    pub fn refresh(&mut self, now: Instant) {
        // All topics share one subject, so the empty topic name finds it, here and below.
        let subject = self.subjects.of_topic("");
        if let Some(started_at) = self.refreshing_since.take() {
            let latest = if self.has_encryption_rule {
                encrypted_version()
            } else {
                VERSIONS.with(|versions| versions[1].clone())
            };
            // An encryption rule in the latest version must hold back every event of the subject.
            self.subjects.update_hold(&subject, started_at, latest.encryption_failure.clone());
            let is_loaded = subject.versions().iter().any(|it| it.id == latest.id);
            let added = if is_loaded { Vec::new() } else { vec![latest] };
            self.subjects.end_refresh(&subject, started_at, Ok(added));

            let selected = self.subjects.try_versions("", |version| Ok(version.id));
            let is_held = selected.is_err();
            assert_eq!(is_held, self.has_encryption_rule, "the hold does not match the rule");
            // The first version rejects a number, so this payload makes `Subjects` try the others.
            let selected = self.subjects.try_versions("", |version| {
                version.json().unwrap().validate(b"2").map(|()| version.id)
            });
            assert_ne!(selected.ok(), Some(ENCRYPTED_ID), "an event got the encrypted version");
        } else if subject.refresh_rank_if_due(self.loaded_at, now).is_some() {
            // `Some` means that a refresh is due. The rank in it is a priority among several
            // subjects, and there is only one here.
            subject.begin_refresh(now);
            self.refreshing_since = Some(now);
        }
    }
}
