//! Replaces both kinds of schema in a build without the feature `schemas`.

use super::{OptionalMembers, SchemaTexts, Violation};

const MISSING: &str = "this build lacks the Cargo feature `schemas`";

#[derive(Debug, PartialEq, Eq)]
pub enum AbsentAvro {}

#[derive(Debug)]
pub enum AbsentJson {}

impl AbsentAvro {
    pub fn compile(_: &SchemaTexts) -> Result<Self, String> {
        Err(MISSING.to_owned())
    }

    pub fn can_read(&self, _: &Self) -> bool {
        match *self {}
    }

    pub fn encode_json(
        &self,
        _: &[u8],
        _: &[u8],
        _: OptionalMembers,
    ) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn encode_text(&self, _: &[u8], _: &[u8]) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn decode(&self, _: &[u8]) -> Option<String> {
        match *self {}
    }
}

impl AbsentJson {
    pub fn compile(_: &SchemaTexts, _: bool) -> Result<Self, String> {
        Err(MISSING.to_owned())
    }

    pub fn validate(&self, _: &[u8]) -> Result<(), Violation> {
        match *self {}
    }
}
