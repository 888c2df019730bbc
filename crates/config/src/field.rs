//! Provides the typed accessors with which the parser of every section reads the configuration
//! file.
//!
//! A [`Field`] is one YAML value, and [`Fields`] looks up the entries of a map. Errors name the
//! value's path and location. The accessors also record the keys, defaults and secrets that `config
//! show` needs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgoutbox_primitives::unit::{MAX_DURATION, at_most, parse_bytes, parse_duration, show_bytes};

use super::expand::ParseContext;
use super::{ConfigError, Location, Secret, TemplatePart, TemplateText, most_similar, yaml};

// These units, in bytes, are for the limits of `Field::bytes_between`.
pub(super) const KIB: usize = 1 << 10;
pub(super) const MIB: usize = 1 << 20;
pub(super) const PIB: usize = 1 << 50;
pub(super) const EIB: usize = 1 << 60;

/// The keys that are reserved for future releases. If such a key appears in a map that does not
/// allow it, the error says that it is not supported yet, instead of suggesting another spelling.
const RESERVED_KEYS: [&str; 2] = ["delivery", "messages"];

/// One YAML value of the file, with its location.
#[derive(Clone)]
pub(super) struct Field<'a> {
    /// The keys that lead to the value, such as `sinks.events.kafka.brokers[0]`.
    pub(super) path: String,
    /// The location of the value's key, or of the value itself if it has no key.
    pub(super) key_location: Location,
    pub(super) location: Location,
    pub(super) yaml: Yaml<'a>,
    /// The state that all fields of the file share, including the environment for `${env:…}`.
    pub(super) context: &'a ParseContext<'a>,
}

/// The content of a [`Field`].
#[derive(Clone)]
pub(super) enum Yaml<'a> {
    /// A value that was left out, as in `key:` with nothing after it.
    Blank,
    /// An unquoted `null` or `~`.
    Null,
    /// A string, number or boolean, as text.
    Scalar {
        text: String,
        /// The location of the text's first character. It is `None` if the text has escapes or
        /// spans several lines.
        text_start: Option<Location>,
    },
    List(Vec<Field<'a>>),
    /// The entries of a map, in file order.
    Map(Vec<(String, Field<'a>)>),
}

impl<'a> Field<'a> {
    /// Returns the root of an empty file, in which every setting has its default.
    pub(super) fn empty(context: &'a ParseContext<'a>) -> Self {
        let location = Location::new(1, 1);
        let path = String::new();
        let yaml = Yaml::Blank;
        Self { path, key_location: location, location, yaml, context }
    }

    /// Reads the value as a map, and rejects any key that is not `known`. An empty value is an
    /// empty map.
    pub(super) fn map_with_keys(&self, known: &[&str]) -> Result<Fields<'_>, ConfigError> {
        let fields = self.map_with_any_keys()?;
        for (key, value) in fields.entries.iter().filter(|(key, _)| !known.contains(&key.as_str()))
        {
            let error = if RESERVED_KEYS.contains(&key.as_str()) {
                ConfigError::invalid(value.key_location, format!("`{key}` is not supported yet"))
            } else {
                ConfigError::unknown(value.key_location, "key", key, known.iter().copied())
            };
            // An inspection records the error and continues with the next key.
            self.fail_or_record(error)?;
        }
        self.context.annotations.record_allowed_keys(self, known);
        Ok(fields)
    }

    /// Reads the value as a map without checking its keys, for maps that mix known keys with
    /// user-defined names.
    pub(super) fn map_with_any_keys(&self) -> Result<Fields<'_>, ConfigError> {
        Ok(Fields { field: self, entries: self.entries()? })
    }

    /// Returns the entries of a map whose keys are user-defined names, in file order.
    pub(super) fn map_entries(&self) -> Result<Vec<(&str, &Field<'a>)>, ConfigError> {
        Ok(self.entries()?.iter().map(|(name, value)| (name.as_str(), value)).collect())
    }

    /// Returns the value of `key`, or `None` if this is not a map with that key.
    pub(super) fn entry(&self, key: &str) -> Option<&Field<'a>> {
        self.entries().ok()?.iter().find(|(known, _)| known == key).map(|(_, value)| value)
    }

    pub(super) fn remove_entry(&mut self, key: &str) {
        if let Yaml::Map(entries) = &mut self.yaml {
            entries.retain(|(known, _)| known != key);
        }
    }

    fn entries(&self) -> Result<&[(String, Field<'a>)], ConfigError> {
        match &self.yaml {
            Yaml::Map(entries) => Ok(entries),
            Yaml::Blank | Yaml::Null => Ok(&[]),
            Yaml::Scalar { .. } | Yaml::List(_) => Err(self.wrong_type("a map")),
        }
    }

    pub(super) fn list(&self) -> Result<&[Field<'a>], ConfigError> {
        match &self.yaml {
            Yaml::List(items) => Ok(items),
            _ => Err(self.wrong_type("a list")),
        }
    }

    /// Returns the items of a list. Any other value counts as a list of one item.
    pub(super) fn one_or_more(&self) -> &[Field<'a>] {
        match &self.yaml {
            Yaml::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    /// Reads a single string or a list of strings.
    pub(super) fn texts(&self) -> Result<Vec<String>, ConfigError> {
        self.one_or_more().iter().map(Field::text).collect()
    }

    /// Reads the value as a string, with `${env:…}` and `${file:…}` expanded.
    pub(super) fn text(&self) -> Result<String, ConfigError> {
        self.context.expand_text(self)
    }

    /// Converts the expanded text with `parse`. If that returns `None`, the error states
    /// `requirement`.
    pub(super) fn parse_text<T>(
        &self,
        requirement: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, ConfigError> {
        parse(&self.text()?).ok_or_else(|| self.invalid(requirement))
    }

    /// Returns the expanded text if `is_valid` accepts it. Otherwise, the error states
    /// `requirement`.
    pub(super) fn valid_text(
        &self,
        requirement: &str,
        is_valid: impl FnOnce(&str) -> bool,
    ) -> Result<String, ConfigError> {
        self.parse_text(requirement, |text| is_valid(text).then(|| text.to_owned()))
    }

    pub(super) fn non_empty_text(&self) -> Result<String, ConfigError> {
        self.valid_text("must not be empty", |text| !text.is_empty())
    }

    /// Returns the directory of the file that has this value.
    pub(super) fn directory(&self) -> &Path {
        let shared_index = self.location.file.checked_sub(1);
        let shared = shared_index.and_then(|index| self.context.shared_dirs.get(index));
        shared.unwrap_or(&self.context.base_dir)
    }

    /// Resolves `path`, which is this value's expanded text, against [`Field::directory`].
    pub(super) fn resolve_path(&self, path: &str) -> PathBuf {
        self.context.annotations.record_file_path(self);
        self.directory().join(path)
    }

    pub(super) fn secret(&self) -> Result<Secret, ConfigError> {
        self.treat_as_secret().text().map(Secret::new)
    }

    /// Reads a secret for the header `Authorization: Bearer …`. It is validated here, because an
    /// invalid character would otherwise be noticed only when a request is sent.
    pub(super) fn bearer_token(&self) -> Result<Secret, ConfigError> {
        let is_visible = |token: &str| token.bytes().all(|byte| byte.is_ascii_graphic());
        let requirement = "must contain only visible ASCII characters";
        let token = self
            .treat_as_secret()
            .valid_text(requirement, |text| !text.is_empty() && is_visible(text));
        token.map(Secret::new)
    }

    /// Records that `config show` must redact this value, and returns the field for chaining.
    pub(super) fn treat_as_secret(&self) -> &Self {
        // `config show` can print the harmless beginning of a secret. Here it must print none.
        let visible_prefix = "";
        self.context.annotations.record_secret(self, visible_prefix);
        self
    }

    pub(super) fn template(&self) -> Result<TemplateText, ConfigError> {
        let parts = self.context.expand_template(self)?;
        Ok(TemplateText { parts, location: self.location, ..TemplateText::default() })
    }

    /// Reads the bare name of a column or role, and returns a template that has only the
    /// placeholder for it.
    pub(super) fn column_template(&self) -> Result<TemplateText, ConfigError> {
        // `${name}` is a mistake here, but `${env:…}` and `${file:…}`, which have a colon, may
        // supply the name.
        if let Some(rest) = self.unexpanded_text()?.strip_prefix("${")
            && let Some(name) = rest.strip_suffix('}')
            && !name.contains(':')
        {
            return Err(
                self.invalid(&format!("takes a column name, not a placeholder: write `{name}`"))
            );
        }
        // Names such as `@table` refer to an event's metadata instead of a column.
        let is_column = |name: &str| !name.is_empty() && !name.starts_with('@');
        let name = self.valid_text("must be the name of a column", is_column)?;
        let filters = Vec::new();
        let parts = vec![TemplatePart::Placeholder(name, filters)];
        Ok(TemplateText { parts, location: self.location, ..TemplateText::default() })
    }

    /// Returns the text of a scalar as it was written, without expanding anything.
    pub(super) fn unexpanded_text(&self) -> Result<&str, ConfigError> {
        match &self.yaml {
            Yaml::Scalar { text, .. } => Ok(text),
            _ => Err(self.wrong_type("a single value")),
        }
    }

    pub(super) fn duration_at_least(&self, min: Duration) -> Result<Duration, ConfigError> {
        self.duration_between(min, MAX_DURATION)
    }

    /// Reads a duration from `min` to `max` inclusive.
    pub(super) fn duration_between(
        &self,
        min: Duration,
        max: Duration,
    ) -> Result<Duration, ConfigError> {
        let requirement = "must be a duration, as in `30s`, `250ms` or `5m`";
        let duration = self.parse_text(requirement, parse_duration)?;
        if duration < min {
            return Err(self.invalid(&format!("must be at least {min:?}")));
        }
        at_most(duration, max).map_err(|requirement| self.invalid(&requirement))
    }

    /// Reads a size such as `8MiB` as a number of bytes, from `min` to `max` inclusive.
    pub(super) fn bytes_between(&self, min: usize, max: usize) -> Result<usize, ConfigError> {
        let size = self.parse_text("must be a size, as in `8MiB` or `16MB`", parse_bytes)?;
        if !(min..=max).contains(&size) {
            let min = show_bytes(min as f64);
            let max = show_bytes(max as f64);
            return Err(self.invalid(&format!("must be from {min} to {max}")));
        }
        Ok(size)
    }

    pub(super) fn positive_integer(&self) -> Result<usize, ConfigError> {
        // JSON encoders may write a whole number as `15000.0`.
        let count = |text: &str| {
            text.strip_suffix(".0").unwrap_or(text).parse().ok().filter(|count| *count > 0)
        };
        self.parse_text("must be a positive integer", count)
    }

    /// Returns the value that `choices` pairs with the field's text. All spellings of a boolean are
    /// equivalent, so `yes` selects the choice `true` or `on`.
    pub(super) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, ConfigError> {
        // A test compares the recorded choices with those in the configuration's JSON Schema.
        #[cfg(test)]
        self.context.annotations.record_choices(self, choices.iter().map(|(word, _)| *word));
        let text = self.text()?;
        let boolean = parse_boolean(&text);
        let is_selected =
            |word: &str| word == text || (boolean.is_some() && parse_boolean(word) == boolean);
        if let Some((word, choice)) = choices.iter().find(|(word, _)| is_selected(word)) {
            // `config show` prints the choice's own spelling, such as `true` for `YES`.
            if *word != text {
                self.context.annotations.record_canonical_spelling(self, word);
            }
            return Ok(*choice);
        }

        // The error suggests a similar choice if there is one, and otherwise lists all choices.
        let words = || choices.iter().map(|(word, _)| *word);
        if most_similar(&text, words()).is_some() {
            let what = format!("value of `{}`", self.path);
            return Err(ConfigError::unknown(self.location, &what, &text, words()));
        }
        let mut quoted: Vec<String> = words().map(|word| format!("`{word}`")).collect();
        let last = quoted.pop().unwrap_or_default();
        Err(self.invalid(&format!("must be {} or {last}", quoted.join(", "))))
    }

    /// Returns whether the value is `null`, for a setting that `null` switches off.
    ///
    /// Fails for a blank, although YAML reads that as `null` too. A tool that generates the file
    /// leaves a blank where one of its variables is unset, and that must switch nothing off.
    pub(super) fn is_null(&self) -> Result<bool, ConfigError> {
        match self.yaml {
            Yaml::Blank => Err(self.blank_error()),
            Yaml::Null => Ok(true),
            Yaml::Scalar { .. } | Yaml::List(_) | Yaml::Map(_) => Ok(false),
        }
    }

    /// Returns the error for a blank in a setting that accepts `null`.
    pub(super) fn blank_error(&self) -> ConfigError {
        self.invalid("is blank: give it a value, remove it, or write `null` if there is to be none")
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.yaml, Yaml::List(_))
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self.yaml, Yaml::Map(_))
    }

    /// Returns an error at this value. The message is its path followed by `requirement`, such as
    /// "must not be empty".
    pub(super) fn invalid(&self, requirement: &str) -> ConfigError {
        ConfigError::invalid(self.location, format!("`{}` {requirement}", self.path))
    }

    fn wrong_type(&self, expected: &str) -> ConfigError {
        let found = match self.yaml {
            Yaml::Blank | Yaml::Null => "empty",
            Yaml::Scalar { .. } => "a single value",
            Yaml::List(_) => "a list",
            Yaml::Map(_) => "a map",
        };
        let path = if self.path.is_empty() { "the file" } else { &self.path };
        let message = format!("`{path}` must be {expected}, not {found}");
        ConfigError::invalid(self.location, message)
    }

    /// Parses `yaml` as the default value of `key` in this map. The result has the key's path, but
    /// no location.
    pub(super) fn default_field(
        &self,
        key: &str,
        yaml: &'static str,
    ) -> Result<Field<'a>, ConfigError> {
        let mut value = yaml::parse(yaml, self.context)?;
        value.set_path(join_path(&self.path, key));
        value.location = Location::default();
        value.key_location = Location::default();
        Ok(value)
    }

    /// Sets the path of this value, and updates the paths of all values nested in it.
    pub(super) fn set_path(&mut self, path: String) {
        match &mut self.yaml {
            Yaml::Blank | Yaml::Null | Yaml::Scalar { .. } => {}
            Yaml::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    item.set_path(format!("{path}[{index}]"));
                }
            }
            Yaml::Map(entries) => {
                for (key, value) in entries {
                    value.set_path(join_path(&path, key));
                }
            }
        }
        self.path = path;
    }

    /// Returns the location of the byte at `offset` in this scalar's text. If the text has escapes
    /// or spans several lines, it returns the location of the whole value.
    pub(super) fn location_within(&self, offset: usize) -> Location {
        let Yaml::Scalar { text, text_start: Some(begin) } = &self.yaml else {
            return self.location;
        };
        let preceding_chars = text.get(..offset).map_or(0, |prefix| prefix.chars().count());
        let column =
            begin.column.saturating_add(u32::try_from(preceding_chars).unwrap_or(u32::MAX));
        Location { column, ..*begin }
    }
}

/// The entries of a YAML map, for lookup by key.
pub(super) struct Fields<'a> {
    /// The map itself, at which errors about the whole map are reported.
    pub(super) field: &'a Field<'a>,
    entries: &'a [(String, Field<'a>)],
}

impl<'a> Fields<'a> {
    pub(super) fn get(&self, key: &str) -> Option<&'a Field<'a>> {
        self.entries.iter().find(|(known, _)| known == key).map(|(_, value)| value)
    }

    /// Returns the field of a required key. Unlike [`Fields::require`], it fails even during an
    /// inspection.
    pub(super) fn need(&self, key: &str) -> Result<&'a Field<'a>, ConfigError> {
        self.get(key).ok_or_else(|| self.missing(key))
    }

    /// Returns the error for a required key that is absent.
    pub(super) fn missing(&self, key: &str) -> ConfigError {
        let message = format!("`{}` is missing", join_path(&self.field.path, key));
        ConfigError::invalid(self.field.location, message)
    }

    /// Parses the value of an optional key with `read`. Returns `None` if the key is absent. If the
    /// value is invalid, an inspection records the error and also gets `None`.
    pub(super) fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&'a Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<Option<T>, ConfigError> {
        self.get(key).map_or(Ok(None), |value| value.read_or_record_error(read))
    }

    /// Parses the value of a required key with `read`, and fails if it is missing or invalid. An
    /// inspection records that error instead, and continues as if the value were the YAML text
    /// `substitute`.
    pub(super) fn require<T>(
        &self,
        key: &str,
        substitute: &'static str,
        read: impl Fn(&Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        // This only checks that the key is present. If it is not, only an inspection gets past this
        // line.
        self.field.read_or_record_error(|_| self.need(key))?;
        self.read_or(key, substitute, read)
    }

    /// Parses the value of `key` with `read`, or parses `default` if the key is absent.
    ///
    /// The default is YAML, so that `config show` can print it. Use this method for every default
    /// that does not depend on other keys.
    pub(super) fn read_or<T>(
        &self,
        key: &str,
        default: &'static str,
        read: impl Fn(&Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        if let Some(value) = self.read(key, &read)? {
            return Ok(value);
        }
        self.field.context.annotations.record_default(self.field, key, default);
        read(&self.field.default_field(key, default)?)
    }
}

/// Parses a boolean in the spellings of YAML 1.1. All are accepted, because tools such as Helm
/// rewrite one as another.
pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Returns the path of `key` in the map at `path`.
pub(super) fn join_path(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}
