//! Avro encoding, JSON Schema validation, and the loaded versions of schemas. Nothing here reads a file or opens a connection.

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

/// The most nested arrays and objects in a payload. It bounds the stack.
#[cfg(feature = "schemas")]
const MAX_DEPTH: usize = 64;
const MAX_REFERENCES: usize = 100;
const MAX_BYTES: usize = 1 << 20;

/// The members that Avro encoding omits unless the schema has a place for them.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(not(feature = "schemas"), expect(dead_code, reason = "only the encoder reads them"))]
pub struct OptionalMembers {
    pub nulls: bool,
    pub empty_arrays: bool,
}

/// The text of a schema, and of all that it may refer to.
#[derive(Clone, Debug, Default)]
pub struct SchemaTexts {
    /// Names and texts, beginning with the schema's own. Relative `$ref`s resolve against the names.
    documents: Vec<(String, String)>,
}

impl SchemaTexts {
    /// Fails at the size limits.
    pub fn add(&mut self, name: &str, text: &str) -> Result<(), String> {
        self.documents.push((name.to_owned(), text.trim_start_matches('\u{feff}').to_owned()));
        if self.documents.len() > MAX_REFERENCES + 1 {
            return Err(format!("it has more than {MAX_REFERENCES} references"));
        }
        if self.documents.iter().map(|(_, text)| text.len()).sum::<usize>() > MAX_BYTES {
            return Err(format!("it exceeds {} MiB, including its references", MAX_BYTES >> 20));
        }
        Ok(())
    }

    pub fn contains(&self, name: &str) -> bool {
        self.documents.iter().any(|(known, _)| known == name)
    }

    #[cfg(feature = "schemas")]
    fn parsed(
        &self,
        to_json: fn(&str) -> String,
    ) -> Result<Vec<(&str, serde_json::Value)>, String> {
        let parse = |name, text| {
            serde_json::from_str(&to_json(text))
                .map_err(|error| format!("`{name}` is not JSON: {error}"))
        };
        self.documents.iter().map(|(name, text)| Ok((name.as_str(), parse(name, text)?))).collect()
    }
}
