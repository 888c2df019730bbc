//! Collects the configuration values that are valid as written but probably mean something else,
//! such as `$NAME` instead of `${env:NAME}`.
//!
//! Such a mistake is visible only before `${…}` is substituted, so it is recorded during parsing,
//! and [`Config::warnings`] reports it later. If the same value turns out to be invalid, there is
//! no warning, and the suggested correction is appended to the error instead.
//!
//! [`Config::warnings`]: super::Config::warnings

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::{ConfigError, ConfigWarning, Location};

/// A value that is valid, but probably not what the user meant.
#[derive(Debug)]
pub(super) struct LikelyMistake {
    pub(super) message: String,
    /// The advice on how to write what was probably meant.
    pub(super) correction: String,
    /// The advice on how to avoid the warning if the text is meant literally. It is `None` if
    /// there is no such advice.
    pub(super) advice_if_literal: Option<String>,
}

/// The likely mistakes in one file, by line and column. A value that YAML aliases reuse is parsed
/// several times, but always has the same location, so it yields only one warning.
#[derive(Debug, Default)]
pub(super) struct LikelyMistakes(RefCell<BTreeMap<Location, LikelyMistake>>);

impl LikelyMistakes {
    pub(super) fn record_warning(&self, location: Location, mistake: LikelyMistake) {
        self.0.borrow_mut().insert(location, mistake);
    }

    /// Withdraws the mistake at `location`, because the text turns out to be intended.
    pub(super) fn withdraw_warning(&self, location: Location) {
        self.0.borrow_mut().remove(&location);
    }

    /// If a mistake is recorded at the error's location, removes it and appends its correction to
    /// the error's message.
    pub(super) fn append_correction(&self, mut error: ConfigError) -> ConfigError {
        if let Some(mistake) = self.0.borrow_mut().remove(&error.location) {
            error.message = format!("{}; {}", error.message, mistake.correction);
        }
        error
    }

    /// Removes all mistakes, and returns them as warnings in the order of the file.
    pub(super) fn take_warnings(&self) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        for (location, mistake) in self.0.take() {
            let fix = match mistake.advice_if_literal {
                Some(literal) => format!("{}; {literal}", mistake.correction),
                None => mistake.correction,
            };
            warnings.push(ConfigWarning { location, message: mistake.message, fix });
        }
        warnings
    }
}
