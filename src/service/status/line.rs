//! One thing that is said about a relay or an event, for a terminal as for the page.

use serde::Serialize;

use crate::relay::report::journal::Tone;

/// One line with a label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StatusLine {
    /// What it is about; `None` if the text begins where labels do.
    pub label: Option<&'static str>,
    pub text: String,
    pub tone: Tone,
}

impl StatusLine {
    pub fn new(label: &'static str, text: impl Into<String>) -> Self {
        Self { label: Some(label), ..Self::whole(text) }
    }

    /// A line without a label.
    pub fn whole(text: impl Into<String>) -> Self {
        Self { label: None, text: text.into(), tone: Tone::Plain }
    }

    #[must_use]
    pub fn tone(mut self, tone: Tone) -> Self {
        self.tone = tone;
        self
    }
}
