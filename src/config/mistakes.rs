//! Collects the configuration values that are valid as written but probably mean something else, such as `$NAME`
//! instead of `${env:NAME}`.
//!
//! Only the parsers of the YAML fields see a value before `${…}` is substituted, so they record these mistakes, and
//! [`Config::warnings`] reports them. If the same value turns out to be invalid, its error gets the correction instead.
//!
//! [`Config::warnings`]: super::Config::warnings

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::{ConfigError, ConfigWarning, Location};

#[derive(Debug)]
pub(super) struct LikelyMistake {
    pub(super) message: String,
    /// The advice on how to write what was probably meant.
    pub(super) correction: String,
    /// The advice on how to avoid the warning if the text is meant literally. It is `None` if there is no such advice.
    pub(super) advice_if_literal: Option<String>,
}

/// The likely mistakes in one file. Each location has at most one, so that a YAML alias does not repeat a warning.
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

    /// If a mistake is recorded at the error's location, removes it and appends its correction to the error's message.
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
