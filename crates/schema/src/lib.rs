//! Encodes payloads as Avro, validates them against JSON Schemas, and keeps the loaded versions of
//! each schema.
//!
//! `config` and `net::registry` supply the schemas, and `routing` applies them to events. Nothing
//! here reads a file or opens a connection.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `violation` | The error for a payload that does not match its schema |
//! | `framing` | How a Kafka record's key or value (a `RecordPart`) carries its schema's ID, and which of Apicurio's IDs (`IdType`) |
//! | `avro`, `json` | Avro encoding and JSON Schema validation |
//! | `absent` | Stand-ins for those two in a build without the feature `schemas`, where compiling a schema always fails |
//! | `version` | The compiled versions to try on an event: a primary one, and up to `MAX_OTHER_VERSIONS` more |
//! | `subject` | The loaded versions of one schema registry subject, and when to ask the registry for new ones |
//! | `subjects` | The subjects of one schema setting of a route, which has either a single subject or one per topic |
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Schema setting | A route's `avro.key`, `avro.value`, `json_schema` or `schema` |
//! | Primary version | The version that is tried first: the one that the configuration *pins* by its number, or else the latest at the first load |
//! | Fallback | An earlier Avro version that is compatible with the latest. It encodes events that applications still write in the earlier format |
//! | Refresh | Asking the registry for new versions of a subject |
//! | Provisional rejection | No loaded version accepts an event, but a newer one may, so the event waits for a refresh |
//! | Encryption hold | The relay cannot encrypt, so a subject whose latest version has an encryption rule rejects every event |
//! | Inconclusive | A validation has reached its work limit, so the payload may in fact be valid |

mod violation;
mod framing;
#[cfg(feature = "schemas")]
mod avro;
#[cfg(feature = "schemas")]
mod json;
#[cfg(not(feature = "schemas"))]
mod absent;
mod version;
mod subject;
mod subjects;
#[cfg(all(feature = "schemas", feature = "internals"))]
pub mod fuzz;

#[cfg(not(feature = "schemas"))]
pub use absent::{AbsentAvro as AvroSchema, AbsentJson as JsonSchema};
#[cfg(feature = "schemas")]
pub use avro::AvroSchema;
pub use framing::{Framing, IdType, RecordPart};
#[cfg(feature = "schemas")]
pub use json::JsonSchema;
pub use subject::{ProvisionalVerdict, Rejection, RejectionCause, Subject};
pub use subjects::Subjects;
pub use version::{MAX_OTHER_VERSIONS, Schema, SchemaVersion, SchemaVersions};
pub use violation::Violation;

/// How deeply arrays and objects may be nested in a payload. The limit prevents a stack overflow.
#[cfg(feature = "schemas")]
const MAX_DEPTH: usize = 64;
/// How many other documents a schema may refer to.
const MAX_REFERENCES: usize = 100;
/// The maximum total size of a schema and its references.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

/// Which members of a JSON object the Avro encoder may skip. Such a member is skipped, instead of
/// making the payload invalid, if the schema has no field that can hold it.
#[derive(Clone, Copy, Debug, Default)]
pub struct OptionalMembers {
    /// Members whose value is `null` may be skipped.
    pub nulls: bool,
    /// Members whose value is `[]` may be skipped.
    pub empty_arrays: bool,
}

/// The source text of a schema and of the documents that it refers to.
#[derive(Clone, Debug, Default)]
pub struct SchemaTexts {
    /// The name and text of each document, beginning with the root schema. Relative `$ref`s
    /// resolve against the names.
    documents: Vec<(String, String)>,
}

impl SchemaTexts {
    /// Adds a document without its byte order mark. The first one is the root schema, and the
    /// others are its references. Fails if there are too many documents, or if they are too
    /// large.
    pub fn add(&mut self, name: &str, text: &str) -> Result<(), String> {
        self.documents.push((name.to_owned(), text.trim_start_matches('\u{feff}').to_owned()));
        // The root schema does not count as a reference.
        if self.documents.len() > MAX_REFERENCES + 1 {
            return Err(format!("it has more than {MAX_REFERENCES} references"));
        }
        if self.documents.iter().map(|(_, text)| text.len()).sum::<usize>() > MAX_SCHEMA_BYTES {
            return Err(format!(
                "it exceeds {} MiB, including its references",
                MAX_SCHEMA_BYTES >> 20
            ));
        }
        Ok(())
    }

    pub fn contains(&self, name: &str) -> bool {
        self.documents.iter().any(|(known, _)| known == name)
    }

    /// Parses every document, and returns it with its name. `preprocess` first turns the text into
    /// strict JSON, for example by removing comments.
    #[cfg(feature = "schemas")]
    fn parse_all(
        &self,
        preprocess: fn(&str) -> String,
    ) -> Result<Vec<(&str, serde_json::Value)>, String> {
        let parse = |name, text| {
            serde_json::from_str(&preprocess(text))
                .map_err(|error| format!("`{name}` is not JSON: {error}"))
        };
        self.documents.iter().map(|(name, text)| Ok((name.as_str(), parse(name, text)?))).collect()
    }
}
