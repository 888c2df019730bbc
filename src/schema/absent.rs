//! Replaces both kinds of schema in a build without the feature `schemas`.

use super::{SchemaTexts, Violation};

#[derive(Debug, PartialEq, Eq)]
pub enum Absent {}

impl Absent {
    pub fn compile(_: &SchemaTexts) -> Result<Self, String> {
        Err("this build lacks the Cargo feature `schemas`".to_owned())
    }

    pub fn encode_json(&self, _: &[u8], _: &[u8]) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn encode_text(&self, _: &[u8], _: &[u8]) -> Result<Vec<u8>, Violation> {
        match *self {}
    }

    pub fn decode(&self, _: &[u8]) -> Option<String> {
        match *self {}
    }

    pub fn validate(&self, _: &[u8]) -> Result<(), Violation> {
        match *self {}
    }
}
