//! What the import reports on standard error: its assumptions, and what consumers will see differently.

use std::collections::BTreeSet;
use std::fmt;

use crate::primitives::terminal::escape;

/// Each text is kept once, in the order in which it was recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// Environment variables that the configuration needs.
    variables: Vec<String>,
    assumptions: Vec<String>,
    differences: Vec<String>,
    pub(super) assumes_encoding: bool,
}

impl Summary {
    /// Whether consumers are known to see the same records.
    pub(crate) fn is_exact(&self) -> bool {
        self.differences.is_empty() && !self.assumes_encoding
    }

    /// Records the variables without a default in `yaml`.
    pub(super) fn require_variables(&mut self, yaml: &str) {
        let lines = yaml.lines().filter(|line| !line.trim_start().starts_with('#'));
        let references = lines.flat_map(|line| line.split("${env:").skip(1));
        let names = references.filter_map(|rest| Some(rest.split_once('}')?.0));
        let names: BTreeSet<&str> = names.filter(|name| !name.contains(':')).collect();
        self.variables = names.into_iter().map(str::to_owned).collect();
    }

    pub(super) fn assume(&mut self, text: String) {
        add(&mut self.assumptions, text);
    }

    pub(super) fn differs(&mut self, text: String) {
        add(&mut self.differences, text);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            writeln!(out, "Environment variables to set: {}", escape(&self.variables.join(", ")))?;
        }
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
