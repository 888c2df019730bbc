//! The options of a connector or worker under Kafka Connect's names.

use std::cell::Cell;

use super::form::NOWHERE;
use crate::config::{ConfigError, Location, Scalar};

/// The most options of one connector or worker. Debezium has about 200.
const MAX_OPTIONS: usize = 1_000;

/// The most bytes in the values of one connector or worker.
const MAX_BYTES: usize = 256 << 10;

pub(super) const CLASS: &str = "connector.class";

/// One option.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    /// As Kafka Connect calls it.
    pub(super) name: String,
    /// As the file calls it.
    pub(super) written: String,
    /// Without blanks around it, which Kafka Connect removes too.
    pub(super) value: String,
    pub(super) location: Location,
    pub(super) is_read: Cell<bool>,
}

impl Setting {
    /// An option that is not in the file, and so is never reported as unused.
    pub(super) fn implied(name: &str, value: &str) -> Self {
        let name = name.to_owned();
        let value = value.trim().to_owned();
        Self { written: name.clone(), name, value, location: NOWHERE, is_read: Cell::new(true) }
    }

    /// The file's value as the option `name`.
    pub(super) fn of(name: &str, scalar: &Scalar) -> Self {
        Self {
            written: scalar.path.clone(),
            location: scalar.location,
            is_read: Cell::new(false),
            ..Self::implied(name, &scalar.text)
        }
    }

    pub(super) fn is_true(&self) -> bool {
        self.value.eq_ignore_ascii_case("true")
    }

    /// The items of a list.
    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// The error that this option `must …`, at its value.
    pub(super) fn invalid(&self, must: &str) -> ConfigError {
        ConfigError::invalid(self.location, format!("`{}` {must}", self.written))
    }

    /// There is no `what` called `name`; one of the `known` may have been meant.
    pub(super) fn unknown(&self, what: &str, name: &str, known: &[&str]) -> ConfigError {
        let what = format!("{what} in `{}`:", self.written);
        ConfigError::unknown(self.location, &what, name, known.iter().copied())
    }
}

/// In the file's order, each name once.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) settings: Vec<Setting>,
    /// Names that the file has more than once, with different values.
    pub(super) repeated: Vec<String>,
}

impl Options {
    /// Of two settings with one name, the last wins, as in Java.
    pub(super) fn of(settings: impl IntoIterator<Item = Setting>) -> Result<Self, ConfigError> {
        let mut options = Self::default();
        let mut bytes = 0_usize;
        for (index, setting) in settings.into_iter().enumerate() {
            bytes = bytes.saturating_add(setting.value.len());
            if index >= MAX_OPTIONS || bytes > MAX_BYTES {
                let message = format!(
                    "a connector or worker has more than {MAX_OPTIONS} options or {} KiB of values",
                    MAX_BYTES >> 10
                );
                return Err(ConfigError::invalid(setting.location, message));
            }
            if options.find(&setting.name).is_some_and(|known| known.value != setting.value) {
                options.repeated.push(setting.name.clone());
            }
            options.set(setting);
        }
        Ok(options)
    }

    pub(super) fn find(&self, name: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.name == name)
    }

    /// The value, unless it is missing or empty.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.find(name).map(|setting| setting.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Adds the setting, or replaces the one of its name.
    pub(super) fn set(&mut self, setting: Setting) {
        match self.settings.iter_mut().find(|known| known.name == setting.name) {
            Some(known) => *known = setting,
            None => self.settings.push(setting),
        }
    }

    /// Adds the setting unless there is one of its name.
    pub(super) fn set_default(&mut self, setting: Setting) {
        if self.find(&setting.name).is_none() {
            self.settings.push(setting);
        }
    }

    /// Names and values in a fixed order, for comparison; without the connector's name.
    pub(super) fn essence(&self) -> Vec<(&str, &str)> {
        let settings = self.settings.iter().filter(|setting| setting.name != "name");
        let mut pairs: Vec<_> = settings.map(|it| (it.name.as_str(), it.value.as_str())).collect();
        pairs.sort_unstable();
        pairs
    }
}

/// Kafka Connect's name for an option of Debezium Server.
pub(super) fn without_server_prefix(name: &str) -> &str {
    name.strip_prefix("debezium.source.").or_else(|| name.strip_prefix("debezium.")).unwrap_or(name)
}
