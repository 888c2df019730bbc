//! One version of a schema, and the order in which a subject's versions are tried.

use std::sync::Arc;

use bytes::Bytes;

use super::{AvroSchema, Framing, JsonSchema};

/// The most versions besides a subject's first.
pub const MAX_OTHER_VERSIONS: usize = 5;

#[derive(Clone, Debug)]
pub enum Schema {
    Avro(Arc<AvroSchema>),
    Json(Arc<JsonSchema>),
}

#[derive(Clone, Debug)]
pub struct SchemaVersion {
    pub schema: Schema,
    /// The subject and the version number. Both are empty for a file.
    pub subject: String,
    pub number: String,
    pub id: u32,
    /// The ID in the route's framing.
    pub prefix: Bytes,
    pub headers: Option<[Bytes; 2]>,
    /// It was already superseded when its subject was first loaded.
    pub is_fallback: bool,
}

/// The version that was the latest when the subject was first loaded, and then the others, newest first. A new version therefore
/// never changes the encoding of an event that the first one accepts.
pub type SchemaVersions = Arc<[SchemaVersion]>;

impl SchemaVersion {
    pub fn new(schema: Schema, id: u32, framing: Framing) -> Self {
        let prefix = framing.prefix(id);
        let headers = framing.header_values(id);
        let (subject, number) = Default::default();
        Self { schema, subject, number, id, prefix, headers, is_fallback: false }
    }

    pub fn avro(&self) -> Option<&AvroSchema> {
        if let Schema::Avro(schema) = &self.schema { Some(schema) } else { None }
    }

    pub fn json(&self) -> Option<&JsonSchema> {
        if let Schema::Json(schema) = &self.schema { Some(schema) } else { None }
    }
}

/// `added` are newest first.
pub(super) fn with_added(known: &[SchemaVersion], added: Vec<SchemaVersion>) -> SchemaVersions {
    let first = known.first().cloned();
    let others = known.iter().skip(1).cloned();
    let added = added.into_iter().filter(|new| known.iter().all(|it| it.id != new.id));
    first.into_iter().chain(added).chain(others).take(1 + MAX_OTHER_VERSIONS).collect()
}

pub(super) fn newest_index(versions: &[SchemaVersion]) -> usize {
    versions.get(1).is_some_and(|it| !it.is_fallback).into()
}
