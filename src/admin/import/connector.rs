//! A connector's options, whatever form its file has.

use std::cell::{Cell, RefCell};

use serde::de::IgnoredAny;

use super::properties;
use super::summary::Summary;
use crate::config::{ConfigError, Location, Scalar, scalars};

/// Where the options are in a file: Strimzi's KafkaConnector, a connector with its name, Debezium Server,
/// and the options alone.
const PLACES: [&str; 4] = ["spec.config.", "config.", "debezium.source.", ""];

const CLASS: &str = "connector.class";

/// One option as the file has it.
#[derive(Debug)]
pub(super) struct Setting {
    /// As Kafka Connect calls it.
    pub(super) name: String,
    /// As the file calls it.
    written: String,
    pub(super) value: String,
    location: Location,
    is_read: Cell<bool>,
}

impl Setting {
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

#[derive(Debug)]
pub(super) struct DebeziumConnector {
    settings: Vec<Setting>,
    summary: RefCell<Summary>,
}

impl DebeziumConnector {
    pub(super) fn parse(text: &str) -> Result<Self, ConfigError> {
        let scalars = match properties::is_properties(text) {
            true => properties::parse(text),
            false => document(text)?,
        };
        let is_at = |place: &&&str| scalars.iter().any(|it| it.path == format!("{place}{CLASS}"));
        // Strimzi has the class beside the options.
        let is_strimzi = scalars.iter().any(|it| it.path == "spec.class");
        let place = if is_strimzi { PLACES.first() } else { PLACES.iter().find(is_at) };
        let Some(place) = place else {
            let message = format!("`{CLASS}` is missing: this is not a Debezium configuration");
            return Err(ConfigError::invalid(Location { line: 1, column: 1 }, message));
        };
        let settings = scalars.into_iter().filter_map(|scalar| setting(scalar, place)).collect();
        Ok(Self { settings, summary: RefCell::default() })
    }

    /// Records an assumption that the import made, as full sentences.
    pub(super) fn assume(&self, text: String) {
        self.summary.borrow_mut().assume(text);
    }

    /// Records something that consumers will see differently, as full sentences.
    pub(super) fn differs(&self, text: String) {
        self.summary.borrow_mut().differs(text);
    }

    /// The assumptions and differences recorded so far.
    pub(super) fn summary(&self) -> Summary {
        self.summary.borrow().clone()
    }

    /// The option, unless it is missing or empty; it counts as read from now on.
    pub(super) fn get(&self, name: &str) -> Option<&Setting> {
        let setting = self.settings.iter().find(|setting| setting.name == name)?;
        setting.is_read.set(true);
        Some(setting).filter(|setting| !setting.value.trim().is_empty())
    }

    /// The first of these that is there: an option and its old names.
    pub(super) fn first(&self, names: &[&str]) -> Option<&Setting> {
        let found: Vec<&Setting> = names.iter().filter_map(|name| self.get(name)).collect();
        found.first().copied()
    }

    /// The options that begin with `prefix`, each with the rest of its name; they count as read.
    pub(super) fn below(&self, prefix: &str) -> Vec<(&str, &Setting)> {
        let below = |setting: &'_ &Setting| setting.name.starts_with(prefix);
        let found = self.settings.iter().filter(below);
        found
            .map(|setting| {
                setting.is_read.set(true);
                (setting.name.strip_prefix(prefix).unwrap_or_default(), setting)
            })
            .collect()
    }

    /// The names of all options that nothing has read.
    pub(super) fn unread(&self) -> Vec<&str> {
        let unread = self.settings.iter().filter(|setting| !setting.is_read.get());
        unread.map(|setting| setting.name.as_str()).collect()
    }
}

/// YAML and JSON are read alike; but what is wrong with JSON is said as of JSON.
fn document(text: &str) -> Result<Vec<Scalar>, ConfigError> {
    if text.trim_start().starts_with('{')
        && let Err(error) = serde_json::from_str::<IgnoredAny>(text)
    {
        let number = |number| u32::try_from(number).unwrap_or(u32::MAX);
        let location = Location { line: number(error.line()), column: number(error.column()) };
        let message = error.to_string();
        let reason = message.split(" at line ").next().unwrap_or_default();
        return Err(ConfigError::invalid(location, format!("not valid JSON: {reason}")));
    }
    scalars(text)
}

/// `None` for what is beside the options: the tasks of a connector, Kubernetes' labels.
fn setting(scalar: Scalar, place: &str) -> Option<Setting> {
    let Scalar { path, text, location } = scalar;
    let name = match (path.strip_prefix(place), path.as_str()) {
        (Some(name), _) => name,
        (None, "name" | "metadata.name") => "name",
        (None, "spec.class") => CLASS,
        (None, path) if place.starts_with("debezium") => {
            path.strip_prefix("debezium.").unwrap_or(path)
        }
        (None, _) => return None,
    };
    let (name, is_read) = (name.to_owned(), Cell::new(false));
    Some(Setting { name, written: path, value: text, location, is_read })
}
