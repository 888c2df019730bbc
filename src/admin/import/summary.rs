//! What the import reports on standard error: its assumptions, and what consumers will see differently.

use std::fmt;

use crate::primitives::terminal::escape;

/// Each text is kept once, in the order in which it was recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    assumptions: Vec<String>,
    differences: Vec<String>,
}

impl Summary {
    pub(super) fn assume(&mut self, text: String) {
        add(&mut self.assumptions, text);
    }

    pub(super) fn differs(&mut self, text: String) {
        add(&mut self.differences, text);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        section(out, "Assumptions", &self.assumptions)?;
        if self.differences.is_empty() {
            return writeln!(out, "Differences for consumers: none known");
        }
        section(out, "Differences for consumers", &self.differences)
    }
}

fn add(texts: &mut Vec<String>, text: String) {
    if !texts.contains(&text) {
        texts.push(text);
    }
}

fn section(out: &mut fmt::Formatter<'_>, title: &str, texts: &[String]) -> fmt::Result {
    if texts.is_empty() {
        return Ok(());
    }
    writeln!(out, "{title}:")?;
    texts.iter().try_for_each(|text| writeln!(out, "  - {}", escape(text)))
}
