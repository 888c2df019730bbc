//! Collects the summary of `pgoutbox import`, which is printed on standard error.

use std::collections::BTreeSet;
use std::fmt;

use pgoutbox_primitives::terminal::escape;

use super::difference::DifferenceKind;

/// The report of one import. Each sentence is printed once, in the order in which it was recorded.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Environment variables that the configuration needs.
    variables: Vec<String>,
    assumptions: Vec<String>,
    differences: Vec<String>,
    /// The differences and encoding assumptions, each with its kind. They fail `--strict` unless
    /// `--accept` names that kind.
    strict_violations: Vec<(String, DifferenceKind)>,
}

impl Summary {
    /// Returns the names of the recorded kinds of differences, except the `accepted` ones.
    pub fn unaccepted(&self, accepted: &[DifferenceKind]) -> BTreeSet<&'static str> {
        let kinds = self.strict_violations.iter().map(|(_, kind)| *kind);
        kinds.filter(|kind| !accepted.contains(kind)).map(DifferenceKind::name).collect()
    }

    /// Records the environment variables that the generated `yaml` refers to without a default.
    pub(super) fn record_required_variables(&mut self, yaml: &str) {
        let lines = yaml.lines().filter(|line| !line.trim_start().starts_with('#'));
        let references = lines.flat_map(|line| line.split("${env:").skip(1));
        let names = references.filter_map(|rest| Some(rest.split_once('}')?.0));
        // A colon begins a default, as in `${env:NAME:-default}`.
        let names: BTreeSet<&str> = names.filter(|name| !name.contains(':')).collect();
        self.variables = names.into_iter().map(str::to_owned).collect();
    }

    pub(super) fn record_assumption(&mut self, text: String) {
        push_unique(&mut self.assumptions, text);
    }

    /// Records an assumption on which the format of the records depends. Unlike other assumptions,
    /// it fails `--strict`.
    pub(super) fn record_encoding_assumption(&mut self, text: String) {
        self.strict_violations.push((text.clone(), DifferenceKind::AssumedEncoding));
        self.record_assumption(text);
    }

    pub(super) fn record_difference(&mut self, kind: DifferenceKind, text: String) {
        self.strict_violations.push((text.clone(), kind));
        push_unique(&mut self.differences, text);
    }

    fn write_section(
        &self,
        out: &mut fmt::Formatter<'_>,
        title: &str,
        texts: &[String],
    ) -> fmt::Result {
        if texts.is_empty() {
            return Ok(());
        }
        writeln!(out, "{title}:")?;
        for text in texts {
            let violation = self.strict_violations.iter().find(|(recorded, _)| recorded == text);
            let label = match violation {
                Some((_, kind)) if out.alternate() => format!("[{}] ", kind.name()),
                _ => String::new(),
            };
            writeln!(out, "  - {label}{}", escape(text))?;
        }
        Ok(())
    }
}

/// The alternate format, `{:#}`, labels each difference with the name that `--accept` takes.
impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            writeln!(out, "Environment variables to set: {}", escape(&self.variables.join(", ")))?;
        }
        self.write_section(out, "Assumptions", &self.assumptions)?;
        if self.differences.is_empty() {
            return writeln!(out, "Differences for consumers: none known");
        }
        self.write_section(out, "Differences for consumers", &self.differences)
    }
}

fn push_unique(texts: &mut Vec<String>, text: String) {
    if !texts.contains(&text) {
        texts.push(text);
    }
}
