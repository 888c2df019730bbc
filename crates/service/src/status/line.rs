//! Defines one line of a report about a relay or an event. Commands print such lines, and the web
//! UI displays them.

use serde::Serialize;

use crate::relay::status::journal::Tone;

/// A line with two columns: a short label, such as `lag`, and its text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StatusLine {
    /// The subject of the line. An empty label leaves its column blank, whereas with `None` the
    /// text starts at the margin.
    pub label: Option<&'static str>,
    pub text: String,
    pub tone: Tone,
}

impl StatusLine {
    pub fn new(label: &'static str, text: impl Into<String>) -> Self {
        Self { label: Some(label), ..Self::unlabeled(text) }
    }

    /// Creates a line whose text starts at the left margin.
    pub fn unlabeled(text: impl Into<String>) -> Self {
        Self { label: None, text: text.into(), tone: Tone::Plain }
    }

    #[must_use]
    pub fn with_tone(mut self, tone: Tone) -> Self {
        self.tone = tone;
        self
    }
}
