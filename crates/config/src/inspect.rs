//! Implements the inspection of a configuration. It uses the ordinary parser: where that would
//! otherwise stop, [`Field::read_or_record_error`] records the error, and the caller continues.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::PathBuf;

use super::field::{Field, Yaml};
use super::{Config, ConfigError, ConfigFile, Location, text};

/// The text that replaces an unavailable variable or file.
const UNRESOLVED_SUBSTITUTE: &str = "unset";

/// The result of an inspection.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The configuration, unless an error ended the parsing. It has substitutes, so no relay may
    /// run with it.
    pub config: Option<Config>,
    pub errors: Vec<ConfigError>,
    pub unresolved: Vec<Unresolved>,
    /// The location of each key outside lists, by its dotted path, such as `source.postgres.url`.
    pub locations: HashMap<String, Location>,
    /// The paths of the inspected files, which [`Location::file`] indexes.
    pub file_paths: Vec<PathBuf>,
}

/// A value that refers to an unavailable variable or file.
#[derive(Debug)]
pub struct Unresolved {
    /// The dotted path of the value's key.
    pub path: String,
    pub location: Location,
    pub reason: String,
}

/// The errors and unresolved values that an inspection has found so far.
#[derive(Debug, Default)]
pub(super) struct InspectionLog {
    errors: RefCell<Vec<ConfigError>>,
    unresolved: RefCell<Vec<Unresolved>>,
}

impl Inspection {
    /// Inspects `text`, which is the content of `file`. `env` looks up environment variables.
    #[cfg(any(test, feature = "internals"))]
    pub fn from_text(
        text: &str,
        file: &std::path::Path,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Self {
        let mut texts = ConfigFile::from_text(file.to_owned(), text.to_owned());
        match texts.read_bases(&text::read) {
            Ok(()) => Self::of(&texts, env),
            Err(error) => {
                Self { errors: vec![error], file_paths: texts.paths(), ..Self::default() }
            }
        }
    }

    pub(super) fn of(file: &ConfigFile, env: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut context = file.context(env, &text::read);
        context.inspection_log = Some(InspectionLog::default());
        let mut locations = HashMap::new();
        let parsed = file.settings(&context).and_then(|root| {
            collect_key_locations(&root, &mut locations);
            root.read_or_record_error(|root| file.parse_settings(root))
        });

        let (mut errors, unresolved) = match &context.inspection_log {
            Some(log) => (log.errors.take(), log.unresolved.take()),
            None => (Vec::new(), Vec::new()),
        };
        let config = match parsed {
            Ok(config) => config,
            Err(error) => {
                errors.push(error);
                None
            }
        };

        // An error at an unresolved value is about its substitute, not about what the user wrote.
        errors.retain(|error| unresolved.iter().all(|value| value.location != error.location));
        errors.sort_by_key(|it| it.location);
        errors.dedup_by(|a, b| a.location == b.location && a.message == b.message);
        // The correction of a likely mistake is appended to any error at the same value. The other
        // mistakes become warnings.
        let file_paths = file.paths();
        let complete = |error| context.mistakes.append_correction(error).in_files(&file_paths);
        let errors = errors.into_iter().map(complete).collect();
        let likely_mistakes = context.mistakes.take_warnings();
        let config = config.map(|config| Config { likely_mistakes, ..config });
        Self { config, errors, unresolved, locations, file_paths }
    }
}

impl Field<'_> {
    /// Parses this value with `read`. During an inspection, an error is recorded and the result is
    /// `Ok(None)`. Otherwise, the error is returned.
    pub(super) fn read_or_record_error<'s, T>(
        &'s self,
        read: impl FnOnce(&'s Self) -> Result<T, ConfigError>,
    ) -> Result<Option<T>, ConfigError> {
        let errors_before = self.recorded_error_count();
        match read(self) {
            Ok(value) => Ok(Some(value)),
            // The error is about this whole map or list, and `read` has already recorded an error
            // in one of its entries. The error about the whole is probably just a
            // consequence, so it is dropped.
            Err(error)
                if error.location == self.location
                    && self.recorded_error_count() > errors_before =>
            {
                Ok(None)
            }
            Err(error) => self.fail_or_record(error).map(|()| None),
        }
    }

    /// Records `error` during an inspection, so that parsing continues. Otherwise, it returns the
    /// error.
    pub(super) fn fail_or_record(&self, error: ConfigError) -> Result<(), ConfigError> {
        let Some(log) = &self.context.inspection_log else { return Err(error) };
        log.errors.borrow_mut().push(error);
        Ok(())
    }

    /// Returns the number of errors that have been recorded for the whole file. It is 0 outside an
    /// inspection.
    pub(super) fn recorded_error_count(&self) -> usize {
        self.context.inspection_log.as_ref().map_or(0, |log| log.errors.borrow().len())
    }

    /// Handles a variable or file in this value that is unavailable for `reason`. An inspection
    /// records that once per value, and gets a substitute text. Otherwise, `reason` is returned
    /// as the error.
    pub(super) fn fail_or_substitute(&self, reason: String) -> Result<String, String> {
        let Some(log) = &self.context.inspection_log else { return Err(reason) };
        let mut recorded = log.unresolved.borrow_mut();
        if recorded.iter().all(|it| it.path != self.path) {
            recorded.push(Unresolved { path: self.path.clone(), location: self.location, reason });
        }
        Ok(UNRESOLVED_SUBSTITUTE.to_owned())
    }
}

fn collect_key_locations(field: &Field<'_>, locations: &mut HashMap<String, Location>) {
    locations.insert(field.path.clone(), field.key_location);
    if let Yaml::Map(entries) = &field.yaml {
        for (_, value) in entries {
            collect_key_locations(value, locations);
        }
    }
}
