//! Typed reading of one value of the file, and of a map whose keys are known.

use std::time::Duration;

use super::expand::Expander;
use super::{ConfigError, Location, Secret, TemplatePart, TemplateText, nearest, yaml};
use crate::primitives::unit::{parse_bytes, parse_duration, show_bytes};

/// Keys of future releases, wherever they will stand: not to be taken for misspelled ones.
const LATER: [&str; 2] = ["delivery", "messages"];

/// One value of the file, and where it stands.
#[derive(Clone)]
pub(super) struct Field<'a> {
    /// The keys that lead to it: `sinks.events.kafka.brokers[0]`.
    pub(super) path: String,
    /// Where its key stands, or the value itself if it has none.
    pub(super) key_location: Location,
    pub(super) location: Location,
    pub(super) yaml: Yaml<'a>,
    pub(super) expander: &'a Expander<'a>,
}

#[derive(Clone)]
pub(super) enum Yaml<'a> {
    /// Nothing, or a bare `null`.
    Null,
    /// A single value of whatever type, as text.
    Scalar {
        text: String,
        /// Where the text begins, if it stands in the file as it is, on one line.
        verbatim: Option<Location>,
    },
    List(Vec<Field<'a>>),
    /// In the file's order.
    Map(Vec<(String, Field<'a>)>),
}

impl<'a> Field<'a> {
    /// An empty value, of which everything is the default.
    pub(super) fn empty(expander: &'a Expander<'a>) -> Self {
        let location = Location { line: 1, column: 1 };
        let path = String::new();
        let yaml = Yaml::Null;
        Self { path, key_location: location, location, yaml, expander }
    }

    /// The value as a map that has only `known` keys; an empty value is an empty map.
    pub(super) fn fields(&self, known: &[&str]) -> Result<Fields<'_>, ConfigError> {
        let fields = self.open()?;
        for (key, value) in fields.entries.iter().filter(|(key, _)| !known.contains(&key.as_str()))
        {
            self.record(match LATER.contains(&key.as_str()) {
                true => ConfigError::invalid(
                    value.key_location,
                    format!("`{key}` is not supported yet"),
                ),
                false => {
                    ConfigError::unknown(value.key_location, "key", key, known.iter().copied())
                }
            })?;
        }
        self.expander.notes.keys(self, known);
        Ok(fields)
    }

    /// The value as a map that has names of the user's choice beside known keys.
    pub(super) fn open(&self) -> Result<Fields<'_>, ConfigError> {
        Ok(Fields { field: self, entries: self.entries()? })
    }

    /// The value as a map whose keys are names of the user's choice.
    pub(super) fn named(&self) -> Result<Vec<(&str, &Field<'a>)>, ConfigError> {
        Ok(self.entries()?.iter().map(|(name, value)| (name.as_str(), value)).collect())
    }

    fn entries(&self) -> Result<&[(String, Field<'a>)], ConfigError> {
        match &self.yaml {
            Yaml::Map(entries) => Ok(entries),
            Yaml::Null => Ok(&[]),
            Yaml::Scalar { .. } | Yaml::List(_) => Err(self.wrong_type("a map")),
        }
    }

    pub(super) fn list(&self) -> Result<&[Field<'a>], ConfigError> {
        match &self.yaml {
            Yaml::List(items) => Ok(items),
            _ => Err(self.wrong_type("a list")),
        }
    }

    /// The items of a list, or the value itself if it is none.
    pub(super) fn one_or_more(&self) -> &[Field<'a>] {
        match &self.yaml {
            Yaml::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    pub(super) fn texts(&self) -> Result<Vec<String>, ConfigError> {
        self.one_or_more().iter().map(Field::text).collect()
    }

    /// The value as text, expanded.
    pub(super) fn text(&self) -> Result<String, ConfigError> {
        self.expander.text(self)
    }

    /// What `parse` makes of the text, or the error that it `must …`.
    pub(super) fn parsed<T>(
        &self,
        must: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, ConfigError> {
        parse(&self.text()?).ok_or_else(|| self.invalid(must))
    }

    /// The text if it is `valid`, or the error that it `must …`.
    pub(super) fn valid_text(
        &self,
        must: &str,
        valid: impl FnOnce(&str) -> bool,
    ) -> Result<String, ConfigError> {
        self.parsed(must, |text| valid(text).then(|| text.to_owned()))
    }

    pub(super) fn filled_text(&self) -> Result<String, ConfigError> {
        self.valid_text("must not be empty", |text| !text.is_empty())
    }

    pub(super) fn secret(&self) -> Result<Secret, ConfigError> {
        self.hidden().text().map(Secret::new)
    }

    /// A secret that `Authorization: Bearer …` can have: a wrong one would only be found when it is sent.
    pub(super) fn bearer_token(&self) -> Result<Secret, ConfigError> {
        let is_visible = |token: &str| token.bytes().all(|byte| byte.is_ascii_graphic());
        let must = "must contain only visible ASCII characters";
        let token = self.hidden().valid_text(must, |it| !it.is_empty() && is_visible(it));
        token.map(Secret::new)
    }

    /// The same value, which `config show` must not show.
    pub(super) fn hidden(&self) -> &Self {
        self.expander.notes.secret(self, "");
        self
    }

    pub(super) fn template(&self) -> Result<TemplateText, ConfigError> {
        let parts = self.expander.template(self)?;
        Ok(TemplateText { parts, location: self.location, ..TemplateText::default() })
    }

    /// The name of a column or a role.
    pub(super) fn column(&self) -> Result<TemplateText, ConfigError> {
        let placeholder = |text: &str| Some(text.strip_prefix("${")?.strip_suffix('}')?.to_owned());
        if let Some(name) = placeholder(self.scalar()?).filter(|name| !name.contains(':')) {
            return Err(
                self.invalid(&format!("takes a column name, not a placeholder: write `{name}`"))
            );
        }
        let is_column = |name: &str| !name.is_empty() && !name.starts_with('@');
        let name = self.valid_text("must be the name of a column", is_column)?;
        let parts = vec![TemplatePart::Placeholder(name, Vec::new())];
        Ok(TemplateText { parts, location: self.location, ..TemplateText::default() })
    }

    /// The text as it was written.
    pub(super) fn scalar(&self) -> Result<&str, ConfigError> {
        match &self.yaml {
            Yaml::Scalar { text, .. } => Ok(text),
            _ => Err(self.wrong_type("a single value")),
        }
    }

    pub(super) fn duration(&self, least: Duration) -> Result<Duration, ConfigError> {
        let must = "must be a duration, as in `30s`, `250ms` or `5m`";
        let duration = self.parsed(must, parse_duration)?;
        if duration < least {
            return Err(self.invalid(&format!("must be at least {least:?}")));
        }
        Ok(duration)
    }

    /// The value as a number of bytes from `least` to `most`.
    pub(super) fn size(&self, least: usize, most: usize) -> Result<usize, ConfigError> {
        let size = self.parsed("must be a size, as in `8MiB` or `16MB`", parse_bytes)?;
        if !(least..=most).contains(&size) {
            let least = show_bytes(least as f64);
            let most = show_bytes(most as f64);
            return Err(self.invalid(&format!("must be from {least} to {most}")));
        }
        Ok(size)
    }

    pub(super) fn count(&self) -> Result<usize, ConfigError> {
        // JSON encoders may write a whole number as `15000.0`.
        let count = |text: &str| {
            text.strip_suffix(".0").unwrap_or(text).parse().ok().filter(|count| *count > 0)
        };
        self.parsed("must be a positive integer", count)
    }

    /// The value as one of a few words. Every spelling of a [`switch`] stands for the others.
    pub(super) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, ConfigError> {
        #[cfg(test)]
        self.expander.notes.choices(self, choices.iter().map(|(word, _)| *word));
        let text = self.text()?;
        let is_meant =
            |word: &str| word == text || switch(word).is_some_and(|it| switch(&text) == Some(it));
        if let Some((word, choice)) = choices.iter().find(|(word, _)| is_meant(word)) {
            if *word != text {
                self.expander.notes.spelling(self, word);
            }
            return Ok(*choice);
        }
        let words = || choices.iter().map(|(word, _)| *word);
        if nearest(&text, words()).is_some() {
            let what = format!("value of `{}`", self.path);
            return Err(ConfigError::unknown(self.location, &what, &text, words()));
        }
        let words: Vec<String> = words().map(|word| format!("`{word}`")).collect();
        let (last, first) = words.split_last().map_or(("", &[][..]), |(last, it)| (last, it));
        Err(self.invalid(&format!("must be {} or {last}", first.join(", "))))
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.yaml, Yaml::Null)
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self.yaml, Yaml::List(_))
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self.yaml, Yaml::Map(_))
    }

    /// The error that this value `must …`, at the value.
    pub(super) fn invalid(&self, must: &str) -> ConfigError {
        ConfigError::invalid(self.location, format!("`{}` {must}", self.path))
    }

    fn wrong_type(&self, expected: &str) -> ConfigError {
        let found = match self.yaml {
            Yaml::Null => "empty",
            Yaml::Scalar { .. } => "a single value",
            Yaml::List(_) => "a list",
            Yaml::Map(_) => "a map",
        };
        let path = if self.path.is_empty() { "the file" } else { &self.path };
        let message = format!("`{path}` must be {expected}, not {found}");
        ConfigError::invalid(self.location, message)
    }

    /// What stands for its missing `key`: `yaml` as in the file, but without a place in it.
    pub(super) fn default(&self, key: &str, yaml: &'static str) -> Result<Field<'a>, ConfigError> {
        let mut value = yaml::parse(yaml, self.expander)?;
        value.set_path(join(&self.path, key));
        (value.location, value.key_location) = Default::default();
        Ok(value)
    }

    /// Moves it, with all that is in it.
    pub(super) fn set_path(&mut self, path: String) {
        match &mut self.yaml {
            Yaml::Null | Yaml::Scalar { .. } => {}
            Yaml::List(items) => {
                let numbered = items.iter_mut().enumerate();
                numbered.for_each(|(index, item)| item.set_path(format!("{path}[{index}]")));
            }
            Yaml::Map(entries) => {
                entries.iter_mut().for_each(|(key, value)| value.set_path(join(&path, key)));
            }
        }
        self.path = path;
    }

    /// Where the byte `offset` of this scalar's text stands, or its beginning if that is not known
    /// (escapes, several lines).
    pub(super) fn location_within(&self, offset: usize) -> Location {
        let Yaml::Scalar { text, verbatim: Some(begin) } = &self.yaml else {
            return self.location;
        };
        let before = text.get(..offset).map_or(0, |before| before.chars().count());
        let column = begin.column.saturating_add(u32::try_from(before).unwrap_or(u32::MAX));
        Location { column, ..*begin }
    }
}

/// A map whose keys have been checked.
pub(super) struct Fields<'a> {
    pub(super) field: &'a Field<'a>,
    entries: &'a [(String, Field<'a>)],
}

impl<'a> Fields<'a> {
    pub(super) fn get(&self, key: &str) -> Option<&'a Field<'a>> {
        self.entries.iter().find(|(known, _)| known == key).map(|(_, value)| value)
    }

    pub(super) fn need(&self, key: &str) -> Result<&'a Field<'a>, ConfigError> {
        self.get(key).ok_or_else(|| {
            let message = format!("`{}` is missing", join(&self.field.path, key));
            ConfigError::invalid(self.field.location, message)
        })
    }

    /// The value of `key`, if it is there, as `read` reads it.
    pub(super) fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&'a Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<Option<T>, ConfigError> {
        self.get(key).map_or(Ok(None), |value| value.recover(read))
    }

    /// A required value. An inspection continues with `substitute` if it is missing or invalid.
    pub(super) fn require<T>(
        &self,
        key: &str,
        substitute: &'static str,
        read: impl Fn(&Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        self.field.recover(|_| self.need(key))?;
        self.read_or(key, substitute, read)
    }

    /// The value of `key`, or what `read` makes of the default: YAML, as the file would have it. So `config show` can
    /// show it, and only what follows from other keys needs another way.
    pub(super) fn read_or<T>(
        &self,
        key: &str,
        default: &'static str,
        read: impl Fn(&Field<'a>) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        if let Some(value) = self.read(key, &read)? {
            return Ok(value);
        }
        self.field.expander.notes.lacking(self.field, key, default);
        read(&self.field.default(key, default)?)
    }
}

/// A boolean of YAML 1.1. Tools such as Helm rewrite one spelling as another.
pub(super) fn switch(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// The path of `key` in the map at `path`.
pub(super) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}
