//! The schema of one process, and the registry that has its second version.

use std::sync::Arc;

use pgoutbox::internals::config::Config;
use pgoutbox::internals::schema::{
    Framing, JsonSchema, Schema, SchemaTexts, SchemaVersion, Subjects,
};
use tokio::time::Instant;

thread_local! {
    static VERSIONS: [SchemaVersion; 2] = [(1, r#""string""#), (2, r#"["string", "number"]"#)].map(|(id, types)| {
        let mut texts = SchemaTexts::default();
        texts.add("payload", &format!(r#"{{"type": {types}}}"#)).unwrap();
        SchemaVersion::new(Schema::Json(JsonSchema::compile(&texts, true).unwrap().into()), id, Framing::None)
    });
}

pub struct LoadedSchema {
    subjects: Arc<Subjects>,
    loaded_at: Instant,
    refreshing_since: Option<Instant>,
}

impl LoadedSchema {
    pub fn new(now: Instant) -> Self {
        let subjects =
            Subjects::single("payload", [VERSIONS.with(|it| it[0].clone())].into(), true);
        Self { subjects: subjects.into(), loaded_at: now, refreshing_since: None }
    }

    pub fn attach(&self, config: &Config) -> Config {
        let mut config = config.clone();
        for schema in config.routes.iter_mut().filter_map(|it| it.json_schema.as_mut()) {
            schema.subjects = Some(Arc::clone(&self.subjects));
        }
        config
    }

    pub fn refresh(&mut self, now: Instant) {
        let subject = self.subjects.of_topic("");
        if let Some(started_at) = self.refreshing_since.take() {
            let added = VERSIONS.with(|it| it[subject.versions().len()..].to_vec());
            self.subjects.end_refresh(&subject, started_at, Ok(added));
        } else if subject.refresh_rank(self.loaded_at, now).is_some() {
            subject.begin_refresh(now);
            self.refreshing_since = Some(now);
        }
    }
}
