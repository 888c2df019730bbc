//! What the import reports on standard error: its assumptions, and what consumers will see differently.

use std::collections::BTreeSet;
use std::fmt;

use super::difference::DifferenceKind;
use crate::primitives::terminal::escape;

/// Each text is kept once, in the order in which it was recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// Environment variables that the configuration needs.
    variables: Vec<String>,
    assumptions: Vec<String>,
    differences: Vec<String>,
    /// The name of each text that `--strict` refuses.
    names: Vec<(String, DifferenceKind)>,
}

impl Summary {
    /// The names of the ways in which consumers may see other records, except the `accepted` ones.
    pub(crate) fn unaccepted(&self, accepted: &[DifferenceKind]) -> BTreeSet<&'static str> {
        let names = self.names.iter().map(|(_, name)| *name);
        names.filter(|it| !accepted.contains(it)).map(DifferenceKind::name).collect()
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

    pub(super) fn assume_encoding(&mut self, text: String) {
        self.names.push((text.clone(), DifferenceKind::AssumedEncoding));
        self.assume(text);
    }

    pub(super) fn differs(&mut self, name: DifferenceKind, text: String) {
        self.names.push((text.clone(), name));
        add(&mut self.differences, text);
    }

    fn section(&self, out: &mut fmt::Formatter<'_>, title: &str, texts: &[String]) -> fmt::Result {
        if texts.is_empty() {
            return Ok(());
        }
        writeln!(out, "{title}:")?;
        texts.iter().try_for_each(|text| {
            let name = self.names.iter().find(|it| it.0 == *text).filter(|_| out.alternate());
            let name = name.map(|it| format!("[{}] ", it.1.name())).unwrap_or_default();
            writeln!(out, "  - {name}{}", escape(text))
        })
    }
}

/// The alternate form has the names for `--accept`.
impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            writeln!(out, "Environment variables to set: {}", escape(&self.variables.join(", ")))?;
        }
        self.section(out, "Assumptions", &self.assumptions)?;
        if self.differences.is_empty() {
            return writeln!(out, "Differences for consumers: none known");
        }
        self.section(out, "Differences for consumers", &self.differences)
    }
}

fn add(texts: &mut Vec<String>, text: String) {
    if !texts.contains(&text) {
        texts.push(text);
    }
}
