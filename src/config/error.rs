//! What is wrong with a configuration, where, and which known name was meant by a misspelled one.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};

use super::Location;
use crate::primitives::failure::Failure;

/// So many names are not too many for one message.
const FEW: usize = 4;

/// What other tools call our keys, without separators.
const SYNONYMS: [(&str, &str); 5] = [
    ("bootstrapservers", "brokers"),
    ("servers", "brokers"),
    ("queue", "routing_key"),
    ("dsn", "url"),
    ("uri", "url"),
];

/// One mistake in a configuration: `pgoutbox.yaml:7:5: unknown key `slotname`, did you mean `slot`?`.
///
/// The text never shows a value that may be a secret, and no line of the file.
#[derive(Debug)]
pub struct ConfigError {
    file: Option<PathBuf>,
    /// Zeros if it has no place of its own.
    pub location: Location,
    pub message: String,
}

impl ConfigError {
    pub(crate) fn invalid(location: Location, message: impl Into<String>) -> Self {
        Self { file: None, location, message: message.into() }
    }

    /// There is no `what` called `name`; one of the `known` names may have been meant. If none is like it, a
    /// few are all named: the value may stand at a wrong level.
    pub(crate) fn unknown<'a>(
        location: Location,
        what: &str,
        name: &str,
        known: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let known: Vec<&str> = known.into_iter().collect();
        let synonym = SYNONYMS
            .into_iter()
            .find(|(theirs, ours)| simplified(name) == *theirs && known.contains(ours));
        let meant =
            match synonym.map(|(_, ours)| ours).or_else(|| nearest(name, known.iter().copied())) {
                None if (1..=FEW).contains(&known.len()) => {
                    format!(", expected one of: `{}`", known.join("`, `"))
                }
                nearest => did_you_mean(nearest),
            };
        Self::invalid(location, format!("unknown {what} `{name}`{meant}"))
    }

    /// For a mistake in a text that begins on `line` of its file.
    #[must_use]
    pub(crate) fn below(self, line: u32) -> Self {
        Self { location: self.location.below(line), ..self }
    }

    #[must_use]
    pub(crate) fn in_file(mut self, file: Option<&Path>) -> Self {
        self.file = file.map(Path::to_owned);
        self
    }
}

/// `file:line:column: message`, as far as the place is known.
impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location { line, column } = self.location;
        if let Some(file) = &self.file {
            write!(f, "{}:", file.display())?;
        }
        if line > 0 {
            write!(f, "{line}:{column}:")?;
        }
        if self.file.is_some() || line > 0 {
            f.write_str(" ")?;
        }
        f.write_str(&self.message)
    }
}

impl Error for ConfigError {}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::configuration(error.to_string())
    }
}

/// The candidate most like `name`, unless none is like it.
pub(crate) fn nearest<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let name = simplified(name);
    let score = |candidate: &'a str| Some((similarity(&name, &simplified(candidate))?, candidate));
    candidates
        .into_iter()
        .filter_map(score)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, candidate)| candidate)
}

/// The end of a message about an unknown name.
pub(crate) fn did_you_mean(nearest: Option<&str>) -> String {
    nearest.map_or_else(String::new, |nearest| format!(", did you mean `{nearest}`?"))
}

/// Case and separators are what people mistake most: `windowBytes`, `order-by`.
fn simplified(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// From 0 to 1; `None` for names that only happen to share some letters (`aggregate_id` is not what
/// `aggregate_type` was meant to be).
fn similarity(a: &str, b: &str) -> Option<f64> {
    let extends = a.len().min(b.len()) >= 3 && (a.starts_with(b) || b.starts_with(a));
    let mistyped = strsim::normalized_damerau_levenshtein(a, b) >= 0.7;
    (extends || mistyped).then(|| strsim::jaro_winkler(a, b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_alike_name_wins() {
        let known = ["slot", "publication", "tables", "max_event_size"];
        assert_eq!(nearest("slotname", known), Some("slot"));
        assert_eq!(nearest("table", known), Some("tables"));
        assert_eq!(nearest("maxEventSize", known), Some("max_event_size"));
        assert_eq!(nearest("pubication", known), Some("publication"));
    }

    #[test]
    fn a_name_like_none_has_no_nearest() {
        assert_eq!(nearest("xyz", ["slot", "publication"]), None);
        assert_eq!(nearest("", ["slot"]), None);
        assert_eq!(nearest("aggregate_type", ["aggregate_id"]), None);
    }
}
