//! Replaces `AvroSchema` and `JsonSchema` in a build without the feature `schemas`.
//!
//! Compiling a schema always fails. The types have no values, so their other methods can never be
//! called, and exist only so that callers need no `cfg` attributes. Their signatures copy those of
//! the real types.

use super::{OptionalMembers, SchemaTexts, Violation};

const MISSING_FEATURE_MESSAGE: &str = "this build lacks the Cargo feature `schemas`";

#[derive(Debug, PartialEq, Eq)]
pub enum AbsentAvro {}

#[derive(Debug)]
pub enum AbsentJson {}

impl AbsentAvro {
    pub fn compile(_: &SchemaTexts) -> Result<Self, String> {
        Err(MISSING_FEATURE_MESSAGE.to_owned())
    }

    pub fn warning(&self) -> Option<&str> {
        match *self {}
    }

    pub fn can_read(&self, _writer: &Self) -> bool {
        match *self {}
    }

    pub fn encode_json(
        &self,
        _prefix: &[u8],
        _json: &[u8],
        _: OptionalMembers,
    ) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn encode_text(&self, _prefix: &[u8], _text: &[u8]) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn decode(&self, _data: &[u8]) -> Option<String> {
        match *self {}
    }
}

impl AbsentJson {
    pub fn compile(_: &SchemaTexts, _checks_formats: bool) -> Result<Self, String> {
        Err(MISSING_FEATURE_MESSAGE.to_owned())
    }

    pub fn warning(&self) -> Option<&str> {
        match *self {}
    }

    pub fn validate(&self, _json: &[u8]) -> Result<(), Violation> {
        match *self {}
    }
}
