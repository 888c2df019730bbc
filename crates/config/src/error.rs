//! Defines [`ConfigError`], with which the configuration parsers report a mistake and its location,
//! and finds the "did you mean" suggestions for misspelled names.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};

use pgoutbox_primitives::failure::Failure;

use super::Location;

/// If an unknown name resembles no valid one, the error lists all valid names, provided there are
/// at most this many.
const MAX_LISTED_NAMES: usize = 4;

/// Two names are similar if one is a prefix of the other, like `slot` and `slotname`, and that
/// prefix is at least this long.
const MIN_PREFIX_BYTES: usize = 3;

/// The normalized Damerau-Levenshtein similarity from which one name counts as a typo of another.
const MIN_TYPO_SIMILARITY: f64 = 0.7;

/// Pairs of a key that other tools use, in [`normalized`] form, and the pgoutbox key to suggest for
/// it.
const SYNONYMS: [(&str, &str); 4] =
    [("bootstrapservers", "brokers"), ("servers", "brokers"), ("dsn", "url"), ("uri", "url")];

/// One mistake in a configuration, as in
/// ``pgoutbox.yaml:7:5: unknown key `slotname`, did you mean `slot`?``.
///
/// The text never quotes a line of the file, or a value that may be a secret.
#[derive(Debug)]
pub struct ConfigError {
    file: Option<PathBuf>,
    /// The position of the mistake. Its line and column are 0 if the mistake is not at one
    /// position in the file.
    pub location: Location,
    pub message: String,
}

impl ConfigError {
    pub fn invalid(location: Location, message: impl Into<String>) -> Self {
        Self { file: None, location, message: message.into() }
    }

    /// Returns an error that is about a whole file or directory.
    pub(super) fn about_file(path: &Path, message: impl Into<String>) -> Self {
        Self::invalid(Location::default(), message).in_file(Some(path))
    }

    /// Returns the error for an unknown `name`, where `kind` says what it should name, such as
    /// "key" or "sink".
    ///
    /// The message suggests the most similar of the `known` names. If none is similar and there are
    /// only a few, it lists them all, because the key may be at the wrong level of nesting.
    pub fn unknown<'a>(
        location: Location,
        kind: &str,
        name: &str,
        known: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let known: Vec<&str> = known.into_iter().collect();
        let synonym = SYNONYMS
            .into_iter()
            .find(|(theirs, ours)| normalized(name) == *theirs && known.contains(ours));
        let best_match = match synonym {
            Some((_, ours)) => Some(ours),
            None => most_similar(name, known.iter().copied()),
        };
        let suggestion = if best_match.is_none() && (1..=MAX_LISTED_NAMES).contains(&known.len()) {
            format!(", expected one of: `{}`", known.join("`, `"))
        } else {
            did_you_mean(best_match)
        };
        Self::invalid(location, format!("unknown {kind} `{name}`{suggestion}"))
    }

    /// Appends a reason or a fix to the message.
    #[must_use]
    pub fn explained(self, explanation: &str) -> Self {
        Self { message: format!("{}: {explanation}", self.message), ..self }
    }

    /// Makes the location relative to the whole file, if only an excerpt that begins on `line` was
    /// parsed.
    #[must_use]
    pub fn shifted_to_line(self, line: u32) -> Self {
        Self { location: self.location.shifted_to_line(line), ..self }
    }

    /// Sets the file that the message names, unless the mistake is in a file that this one only
    /// inherits from.
    #[must_use]
    pub fn in_file(mut self, file: Option<&Path>) -> Self {
        if self.location.is_in_own_file() {
            self.file = file.map(Path::to_owned);
        }
        self
    }

    /// Names the one of `paths` that has the mistake. They are a configuration's
    /// [`file_paths`](super::Config::file_paths).
    #[must_use]
    pub fn in_files(self, paths: &[PathBuf]) -> Self {
        let file = paths.get(self.location.file).filter(|path| !path.as_os_str().is_empty());
        Self { file: file.cloned(), ..self }
    }
}

/// Writes `file:line:column: message`, without the parts of the location that are unknown.
impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location { line, column, .. } = self.location;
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

/// Returns the candidate that is most similar to `name`, or `None` if none is similar enough to
/// suggest.
pub fn most_similar<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let name = normalized(name);
    let score = |candidate: &'a str| Some((similarity(&name, &normalized(candidate))?, candidate));
    candidates
        .into_iter()
        .filter_map(score)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, candidate)| candidate)
}

/// Returns the suggestion to append to a message about an unknown name, or an empty string if there
/// is none.
pub fn did_you_mean(suggestion: Option<&str>) -> String {
    suggestion.map_or_else(String::new, |suggestion| format!(", did you mean `{suggestion}`?"))
}

/// Lowercases `name` and removes its separators, where most mistakes are, as in `windowBytes` or
/// `order-by`.
fn normalized(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Scores the similarity of two names from 0 to 1. Returns `None` unless one is a prefix or a
/// likely typo of the other, so that `aggregate_id` is not suggested for `aggregate_type`.
fn similarity(a: &str, b: &str) -> Option<f64> {
    let is_prefix =
        a.len().min(b.len()) >= MIN_PREFIX_BYTES && (a.starts_with(b) || b.starts_with(a));
    let is_typo = strsim::normalized_damerau_levenshtein(a, b) >= MIN_TYPO_SIMILARITY;
    // The score only ranks the candidates that qualify. Jaro-Winkler favors those that begin with
    // the same letters.
    (is_prefix || is_typo).then(|| strsim::jaro_winkler(a, b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_similar_name_is_suggested() {
        let known = ["slot", "publication", "tables", "max_event_size"];
        assert_eq!(most_similar("slotname", known), Some("slot"));
        assert_eq!(most_similar("table", known), Some("tables"));
        assert_eq!(most_similar("maxEventSize", known), Some("max_event_size"));
        assert_eq!(most_similar("pubication", known), Some("publication"));
    }

    #[test]
    fn dissimilar_names_are_not_suggested() {
        assert_eq!(most_similar("xyz", ["slot", "publication"]), None);
        assert_eq!(most_similar("", ["slot"]), None);
        assert_eq!(most_similar("aggregate_type", ["aggregate_id"]), None);
    }
}
