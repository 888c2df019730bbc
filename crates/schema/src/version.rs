//! Defines one compiled version of a schema, and the order in which a registry subject's versions
//! are tried on an event.
//!
//! The primary version always stays first, so a new version never changes the encoding of an event
//! that the primary version accepts.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_primitives::failure::Failure;

use super::{AvroSchema, Framing, JsonSchema};

/// How many versions a subject keeps besides its primary version.
pub const MAX_OTHER_VERSIONS: usize = 5;

#[derive(Clone, Debug)]
pub enum Schema {
    Avro(Arc<AvroSchema>),
    Json(Arc<JsonSchema>),
    /// A schema that is not compiled, because the application encodes the payloads.
    Opaque,
}

#[derive(Clone, Debug)]
pub struct SchemaVersion {
    pub schema: Schema,
    /// The name of the registry subject. It is empty for a schema from a local file.
    pub subject: String,
    /// The registry's schema context, such as `:.prod:`, within which the ID is unique. It is
    /// empty if none is named.
    pub context: String,
    /// The version number within the subject. It is empty for a schema from a local file.
    pub number: String,
    /// The schema ID, by which consumers fetch the schema.
    pub id: u32,
    /// The bytes that precede the encoded data and carry the ID. They are empty if the ID is in a
    /// header or not sent.
    pub prefix: Bytes,
    /// The values of the ID header and the encoding header, if the route sends the ID in record
    /// headers.
    pub headers: Option<[Bytes; 2]>,
    /// Whether this version is a fallback, which is older than the primary version.
    pub is_fallback: bool,
    /// Why no event may carry this version's ID, if it has an encryption rule that the route does
    /// not ignore.
    pub encryption_failure: Option<Failure>,
    /// The encryption hold that the subject starts with: the `encryption_failure` of its latest
    /// version at the first load. It is set only on the primary version.
    pub initial_hold: Option<Failure>,
    /// The names of the version's rules that the relay does not apply, and that only cause a
    /// warning.
    pub unapplied_rules: Vec<String>,
}

/// A subject's versions in the order in which they are tried: the primary version, and then the
/// others, newest first.
pub type SchemaVersions = Arc<[SchemaVersion]>;

impl Schema {
    /// Returns a warning if the schema needs unusually much memory.
    pub fn warning(&self) -> Option<&str> {
        match self {
            Self::Avro(schema) => schema.warning(),
            Self::Json(schema) => schema.warning(),
            Self::Opaque => None,
        }
    }
}

impl SchemaVersion {
    /// Creates a version without a subject and number. `framing` says how records carry the `id`.
    pub fn new(schema: Schema, id: u32, framing: Framing) -> Self {
        let prefix = framing.prefix(id);
        let headers = framing.header_values(id);
        Self {
            schema,
            subject: String::new(),
            context: String::new(),
            number: String::new(),
            id,
            prefix,
            headers,
            is_fallback: false,
            encryption_failure: None,
            initial_hold: None,
            unapplied_rules: Vec::new(),
        }
    }

    pub fn avro(&self) -> Option<&AvroSchema> {
        if let Schema::Avro(schema) = &self.schema { Some(schema) } else { None }
    }

    pub fn json(&self) -> Option<&JsonSchema> {
        if let Schema::Json(schema) = &self.schema { Some(schema) } else { None }
    }
}

/// Inserts `added`, which must be newest first, after the primary version. It skips IDs that are
/// already known, and drops the oldest versions beyond the limit.
pub(super) fn merge_versions(known: &[SchemaVersion], added: Vec<SchemaVersion>) -> SchemaVersions {
    let primary = known.first().cloned();
    let others = known.iter().skip(1).cloned();
    let added = added.into_iter().filter(|new| known.iter().all(|old| old.id != new.id));
    primary.into_iter().chain(added).chain(others).take(1 + MAX_OTHER_VERSIONS).collect()
}

/// Returns the index of the newest version. The versions after the primary one are sorted newest
/// first, so only the first two entries are candidates. The second is newer than the primary
/// version unless it is a fallback.
pub(super) fn newest_index(versions: &[SchemaVersion]) -> usize {
    match versions.get(1) {
        Some(second) if !second.is_fallback => 1,
        _ => 0,
    }
}
