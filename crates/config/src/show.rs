//! Renders the effective configuration as YAML for `config show`, with defaults added and secrets
//! redacted.
//!
//! This module has no list of settings. While the parsers read the file, they record in
//! [`Annotations`] which keys each map allows, which defaults they used, and which values are
//! secret.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use ring::digest::{SHA256, digest};
use serde::ser::{Serialize, Serializer};

use super::field::{Field, Yaml};

/// The text that replaces a secret, or the password in a URL.
const REDACTED: &str = "***";

/// The paths of the settings that may differ between the instances of one relay.
const PER_INSTANCE_PATHS: &[&str] = &["http", "alerts.labels"];

/// What the parsers have recorded about the fields. Each map is keyed by a field's path, such as
/// `source.postgres`.
#[derive(Default)]
pub(super) struct Annotations {
    /// The keys that a map may have, in the order in which they are shown.
    pub(super) keys: RefCell<HashMap<String, Vec<String>>>,
    /// The allowed values of an enumerated setting, which a test compares with the JSON Schema.
    #[cfg(test)]
    pub(super) choices: RefCell<HashMap<String, Vec<String>>>,
    /// The keys that the file omits from a map, each with its default as YAML.
    defaults: RefCell<HashMap<String, Vec<(String, &'static str)>>>,
    /// The redacted text to print for a secret.
    secrets: RefCell<HashMap<String, String>>,
    /// The canonical spelling of a boolean that was written differently, such as `true` for `YES`.
    spellings: RefCell<HashMap<String, String>>,
    /// The fields whose value is the path of a file.
    file_paths: RefCell<HashSet<String>>,
}

impl Annotations {
    pub(super) fn record_allowed_keys(&self, map: &Field<'_>, keys: &[&str]) {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        self.keys.borrow_mut().insert(map.path.clone(), keys);
    }

    #[cfg(test)]
    pub(super) fn record_choices<'a>(
        &self,
        field: &Field<'_>,
        words: impl Iterator<Item = &'a str>,
    ) {
        self.choices.borrow_mut().insert(field.path.clone(), words.map(str::to_owned).collect());
    }

    /// Records that `map` omits `key`, whose default is `yaml`. If a key is read twice, the first
    /// default is kept.
    pub(super) fn record_default(&self, map: &Field<'_>, key: &str, yaml: &'static str) {
        let mut defaults = self.defaults.borrow_mut();
        let map_defaults = defaults.entry(map.path.clone()).or_default();
        if map_defaults.iter().all(|(known, _)| known != key) {
            map_defaults.push((key.to_owned(), yaml));
        }
    }

    pub(super) fn record_canonical_spelling(&self, field: &Field<'_>, word: &str) {
        self.spellings.borrow_mut().insert(field.path.clone(), word.to_owned());
    }

    pub(super) fn record_file_path(&self, field: &Field<'_>) {
        self.file_paths.borrow_mut().insert(field.path.clone());
    }

    /// Records that `field` is a secret, which is printed as `visible_prefix` followed by
    /// [`REDACTED`].
    pub(super) fn record_secret(&self, field: &Field<'_>, visible_prefix: &str) {
        self.secrets.borrow_mut().insert(field.path.clone(), format!("{visible_prefix}{REDACTED}"));
    }
}

/// Renders the file as YAML that parses to the same configuration, apart from the secrets. The
/// parsers must have read `root` first.
pub(super) fn render_redacted_yaml(root: &Field<'_>) -> String {
    render_without(root, /* omitted_paths */ &[])
}

/// Hashes what [`render_redacted_yaml`] shows, apart from [`PER_INSTANCE_PATHS`]. Returns the first
/// 8 bytes of the hash in hexadecimal.
pub(super) fn digest_shared_settings(root: &Field<'_>) -> String {
    let hash = digest(&SHA256, render_without(root, PER_INSTANCE_PATHS).as_bytes());
    let (start, _) = hash.as_ref().split_at(8);
    hex::encode(start)
}

fn render_without(root: &Field<'_>, omitted_paths: &'static [&'static str]) -> String {
    // Serialization cannot fail, because all map keys are strings and the output goes to a
    // `String`.
    serde_saphyr::to_string(&RedactedField { field: root, omitted_paths }).unwrap_or_default()
}

/// Serializes a field with its defaults added and its secrets redacted.
struct RedactedField<'a> {
    field: &'a Field<'a>,
    /// The paths of the map entries to leave out.
    omitted_paths: &'static [&'static str],
}

impl Serialize for RedactedField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { field, omitted_paths } = *self;
        match &field.yaml {
            Yaml::Scalar { text, .. } => {
                serialize_scalar(&rebase_paths(field, display_text(field, text)), serializer)
            }
            Yaml::List(items) => {
                let items = items.iter().map(|field| RedactedField { field, omitted_paths });
                serializer.collect_seq(items)
            }
            // A key without a value is printed as `null`. The exception is an empty section, for
            // which a parser has recorded the allowed keys. The next arm prints such a
            // section as a map of its defaults.
            Yaml::Blank | Yaml::Null
                if !field.context.annotations.keys.borrow().contains_key(&field.path) =>
            {
                serializer.serialize_unit()
            }
            Yaml::Blank | Yaml::Null | Yaml::Map(_) => {
                let mut entries = entries_with_defaults(field);
                entries.retain(|(_, value)| !omitted_paths.contains(&value.path.as_str()));
                let entries = entries
                    .iter()
                    .map(|(key, field)| (key, RedactedField { field, omitted_paths }));
                serializer.collect_map(entries)
            }
        }
    }
}

/// Returns the entries of `map` and the defaults of its omitted keys, in the order in which the
/// parser lists the keys. User-defined keys keep their order in the file.
fn entries_with_defaults<'a>(map: &Field<'a>) -> Vec<(String, Field<'a>)> {
    let annotations = &map.context.annotations;
    let mut entries = if let Yaml::Map(entries) = &map.yaml { entries.clone() } else { Vec::new() };
    for (key, yaml) in annotations.defaults.borrow().get(&map.path).into_iter().flatten() {
        if let Ok(value) = map.default_field(key, yaml) {
            entries.push((key.clone(), value));
        }
    }
    if let Some(keys) = annotations.keys.borrow().get(&map.path) {
        entries.sort_by_key(|(key, _)| keys.iter().position(|known| known == key));
    }
    entries
}

/// Serializes integers and booleans with their own types, because as strings they would be printed
/// in quotes.
fn serialize_scalar<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    match (text, text.parse::<u64>()) {
        ("true" | "false", _) => serializer.serialize_bool(text == "true"),
        // A text such as `007` must stay a string to keep its form.
        (_, Ok(number)) if number.to_string() == text => serializer.serialize_u64(number),
        _ => serializer.serialize_str(text),
    }
}

/// Returns the text to print for a scalar, where `written` is its unexpanded text in the file.
fn display_text(field: &Field<'_>, written: &str) -> String {
    if let Some(word) = field.context.annotations.spellings.borrow().get(&field.path) {
        return word.clone();
    }
    match field.context.annotations.secrets.borrow().get(&field.path) {
        // A reference only says where the secret is stored, so it is safe to print.
        Some(_) if is_reference(written) => written.to_owned(),
        Some(redacted) => redacted.clone(),
        None => redact_password(&field.context.expand_for_display(written)),
    }
}

/// Rewrites the relative paths in `text`, which shows `field`, if that comes from a base in another
/// directory. They then name the same files when the output replaces the relay's own file.
fn rebase_paths(field: &Field<'_>, text: String) -> String {
    let directory = field.directory();
    let prefix = directory.strip_prefix(&field.context.base_dir).unwrap_or(directory);
    let prefix = prefix.strip_prefix(".").unwrap_or(prefix);
    if prefix.as_os_str().is_empty() {
        return text;
    }
    // Joining leaves an absolute path as it is.
    let rebase = |path: &str| prefix.join(path).to_string_lossy().into_owned();
    let is_path = field.context.annotations.file_paths.borrow().contains(&field.path);
    if is_path && !text.starts_with("${") {
        return rebase(&text);
    }
    let mut pieces = text.split("${file:");
    let start = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(start, |shown, rest| format!("{shown}${{file:{}", rebase(rest)))
}

/// Whether `text` is exactly one `${env:NAME}` or `${file:PATH}`, without a `:-default`, which
/// could be a secret.
fn is_reference(text: &str) -> bool {
    let inner = text.strip_prefix("${").and_then(|text| text.strip_suffix('}'));
    inner.is_some_and(|inner| !inner.contains('}') && !inner.contains(":-"))
}

/// Redacts the password if `text` is a connection string. In a URL, the password ends at the last
/// `@`. Among `key=value` pairs, its end is not certain, so the whole text is redacted.
fn redact_password(text: &str) -> String {
    // Connection strings in .NET's format, `Host=db;Password=…`, may also call the password `Pwd`
    // or `Psw`, and have spaces in keywords.
    let normalized = text.split_whitespace().collect::<String>().to_ascii_lowercase();
    let has_password_key = normalized.contains("password") && normalized.contains('=');
    let has_abbreviated_key = |pair: &str| pair.starts_with("pwd=") || pair.starts_with("psw=");
    if has_password_key || normalized.split(';').any(has_abbreviated_key) {
        return REDACTED.to_owned();
    }

    if let Some((scheme, rest)) = text.split_once("://")
        && let Some((userinfo, address)) = rest.rsplit_once('@')
        && let Some((user, _password)) = userinfo.split_once(':')
    {
        return format!("{scheme}://{user}:{REDACTED}@{address}");
    }
    text.to_owned()
}

#[cfg(test)]
mod tests;
