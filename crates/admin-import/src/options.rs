//! Holds the options of a Debezium connector or a Kafka Connect worker, for `pgoutbox import`.
//! Whichever file format they come from, they are stored under Kafka Connect's names.

use std::cell::Cell;

use pgoutbox_config::{ConfigError, Location, Scalar};

use super::form::NO_LOCATION;

/// The limit on the options of one connector or worker. Debezium has about 200.
const MAX_OPTIONS: usize = 1_000;

/// The limit on the total size of the values of one connector or worker.
const MAX_BYTES: usize = 256 << 10;

pub(super) const CONNECTOR_CLASS_OPTION: &str = "connector.class";

#[derive(Clone, Debug)]
pub(super) struct Setting {
    /// The name in Kafka Connect, such as `slot.name`.
    pub(super) name: String,
    /// The name in the file, such as `DEBEZIUM_SOURCE_SLOT_NAME`, for error messages.
    pub(super) original_name: String,
    /// The value without surrounding whitespace, which Kafka Connect removes too.
    pub(super) value: String,
    pub(super) location: Location,
    /// Whether the import has looked the option up.
    pub(super) is_read: Cell<bool>,
}

impl Setting {
    /// Creates an option that is not in the file, and so is never reported as unused.
    pub(super) fn implied(name: &str, value: &str) -> Self {
        let name = name.to_owned();
        let value = value.trim().to_owned();
        Self {
            original_name: name.clone(),
            name,
            value,
            location: NO_LOCATION,
            is_read: Cell::new(true),
        }
    }

    /// Creates the option `name` from a value in the file.
    pub(super) fn from_scalar(name: &str, scalar: &Scalar) -> Self {
        Self {
            original_name: scalar.path.clone(),
            location: scalar.location,
            is_read: Cell::new(false),
            ..Self::implied(name, &scalar.text)
        }
    }

    pub(super) fn is_true(&self) -> bool {
        self.value.eq_ignore_ascii_case("true")
    }

    /// Splits the value as a comma-separated list, and omits empty items.
    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// Returns an error at the value's location. `problem` completes a sentence that begins with
    /// the option's name.
    pub(super) fn invalid(&self, problem: &str) -> ConfigError {
        ConfigError::invalid(self.location, format!("`{}` {problem}", self.original_name))
    }

    /// Returns the error for an unknown `name` in the value, which suggests the closest of the
    /// `known` names. `what` is the kind of name, such as `placement`.
    pub(super) fn unknown_name_error(&self, what: &str, name: &str, known: &[&str]) -> ConfigError {
        let what = format!("{what} in `{}`:", self.original_name);
        ConfigError::unknown(self.location, &what, name, known.iter().copied())
    }
}

/// The options of one connector or worker, in the file's order. Each name occurs once.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub(super) settings: Vec<Setting>,
    /// Names that the file has more than once, with different values.
    pub(super) repeated: Vec<String>,
}

impl Options {
    /// Collects `settings`, and fails if they exceed a size limit. If a name is repeated, the last
    /// value wins, as in Java.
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

    /// Returns the option's value, unless it is missing or empty.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.find(name).map(|setting| setting.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Adds the setting, or replaces the one with the same name.
    pub(super) fn set(&mut self, setting: Setting) {
        match self.settings.iter_mut().find(|known| known.name == setting.name) {
            Some(known) => *known = setting,
            None => self.settings.push(setting),
        }
    }

    /// Adds the setting unless one with the same name exists.
    pub(super) fn set_default(&mut self, setting: Setting) {
        if self.find(&setting.name).is_none() {
            self.settings.push(setting);
        }
    }

    /// Returns the sorted names and values, so that two configurations can be compared. The option
    /// called "name" is left out, so connectors that differ only in their names compare equal.
    pub(super) fn comparison_key(&self) -> Vec<(&str, &str)> {
        let settings = self.settings.iter().filter(|setting| setting.name != "name");
        let mut pairs: Vec<_> = settings.map(|it| (it.name.as_str(), it.value.as_str())).collect();
        pairs.sort_unstable();
        pairs
    }
}

/// Returns Kafka Connect's name for an option of Debezium Server.
pub(super) fn without_server_prefix(name: &str) -> &str {
    name.strip_prefix("debezium.source.").or_else(|| name.strip_prefix("debezium.")).unwrap_or(name)
}
