//! Reads a configuration without its secrets, and continues after errors (`config validate`, `config test`).
//!
//! The parser is the usual one. Where it would stop, [`Field::recover`] records the error and the caller takes a default.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::Path;

use super::expand::Expander;
use super::field::{Field, Yaml};
use super::{Config, ConfigError, Location, text, yaml};

/// Replaces a variable or file that is not available.
const UNSET: &str = "unset";

#[derive(Debug, Default)]
pub struct Inspection {
    /// Has substitutes for invalid and unresolved values, so no relay may run with it.
    pub config: Option<Config>,
    pub errors: Vec<ConfigError>,
    pub unresolved: Vec<Unresolved>,
    /// Of each key, by its path.
    pub locations: HashMap<String, Location>,
}

/// A value that refers to an unavailable variable or file.
#[derive(Debug)]
pub struct Unresolved {
    pub path: String,
    pub location: Location,
    pub reason: String,
}

/// What the parser has skipped so far.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    errors: RefCell<Vec<ConfigError>>,
    unresolved: RefCell<Vec<Unresolved>>,
}

impl Inspection {
    /// Fails only if the file cannot be read.
    pub fn load(file: &Path, shard_flag: Option<u32>) -> Result<Self, ConfigError> {
        Ok(Self::of(&super::read_file(file)?, file, &super::environment(shard_flag)))
    }

    pub fn of(text: &str, file: &Path, env: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut expander =
            Expander::new(env, &text::read_verbatim, file.parent().unwrap_or(file).to_owned());
        expander.recovery = Some(Recovery::default());
        let mut locations = HashMap::new();
        let parsed = yaml::parse(text, &expander).and_then(|root| {
            locate(&root, &mut locations);
            root.recover(super::root::config)
        });
        let (mut errors, unresolved) = expander
            .recovery
            .as_ref()
            .map(|it| (it.errors.take(), it.unresolved.take()))
            .unwrap_or_default();
        let config = parsed.map_err(|error| errors.push(error)).unwrap_or_default();
        errors.retain(|error| unresolved.iter().all(|it| it.location != error.location));
        errors.sort_by_key(|it| it.location);
        errors.dedup_by(|a, b| a.location == b.location && a.message == b.message);
        let errors = errors.into_iter().map(|error| expander.mistakes.explain(error)).collect();
        let likely_mistakes = expander.mistakes.take_warnings();
        Self {
            config: config.map(|it| Config { file: Some(file.to_owned()), likely_mistakes, ..it }),
            errors,
            unresolved,
            locations,
        }
    }
}

impl Field<'_> {
    /// What `read` makes of this value. During an inspection, its error is recorded and the result is `None`.
    pub(super) fn recover<'s, T>(
        &'s self,
        read: impl FnOnce(&'s Self) -> Result<T, ConfigError>,
    ) -> Result<Option<T>, ConfigError> {
        let before = self.error_count();
        match read(self) {
            Ok(value) => Ok(Some(value)),
            // A complaint about the whole map or list probably follows from the part that was skipped.
            Err(error) if error.location == self.location && self.error_count() > before => {
                Ok(None)
            }
            Err(error) => self.record(error).map(|()| None),
        }
    }

    /// Returns the error, unless an inspection records it.
    pub(super) fn record(&self, error: ConfigError) -> Result<(), ConfigError> {
        let Some(recovery) = &self.expander.recovery else { return Err(error) };
        recovery.errors.borrow_mut().push(error);
        Ok(())
    }

    pub(super) fn error_count(&self) -> usize {
        self.expander.recovery.as_ref().map_or(0, |it| it.errors.borrow().len())
    }

    /// Returns `reason` as the error, or a substitute during an inspection.
    pub(super) fn unresolved(&self, reason: String) -> Result<String, String> {
        let Some(recovery) = &self.expander.recovery else { return Err(reason) };
        let mut all = recovery.unresolved.borrow_mut();
        if all.iter().all(|it| it.path != self.path) {
            all.push(Unresolved { path: self.path.clone(), location: self.location, reason });
        }
        Ok(UNSET.to_owned())
    }
}

fn locate(field: &Field<'_>, locations: &mut HashMap<String, Location>) {
    locations.insert(field.path.clone(), field.key_location);
    if let Yaml::Map(entries) = &field.yaml {
        entries.iter().for_each(|(_, value)| locate(value, locations));
    }
}
