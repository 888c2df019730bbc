//! Defines one line of a report about a relay or an event. Commands print such lines, and the web
//! UI displays them.

use pgoutbox_primitives::terminal::{escape, truncate_with_ellipsis};
use pgoutbox_relay::status::journal::Tone;
use serde::Serialize;

/// The width of the label column, in characters.
const LABEL_WIDTH: usize = 12;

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

    /// Renders the label and the text, truncated to `columns` characters and without a newline.
    /// `colour` enables ANSI colors.
    pub fn render(&self, colour: bool, columns: usize) -> String {
        let label = self.label.map_or_else(String::new, |label| format!("{label:LABEL_WIDTH$}"));
        // The text can come from rows or servers, and must not be able to move the cursor.
        let text = self.text.replace(['\n', '\t'], " ");
        let text = truncate_with_ellipsis(&escape(&text), columns.saturating_sub(label.len()));

        // These are the ANSI codes for green, yellow and red.
        let ansi_code = match self.tone {
            Tone::Good => 32,
            Tone::Warning => 33,
            Tone::Bad => 31,
            Tone::Plain => 0,
        };
        if colour && ansi_code > 0 {
            format!("{label}\x1b[{ansi_code}m{text}\x1b[0m")
        } else {
            label + &text
        }
    }
}
