//! The configuration in force, as YAML: what the file says, and the defaults of what it leaves out.
//!
//! There is no list of keys here. Whoever reads a value notes what it takes: the keys that a map may have,
//! the defaults, and what must not be shown.

use std::cell::RefCell;
use std::collections::HashMap;

use serde::ser::{Serialize, Serializer};

use super::field::{Field, Yaml};

/// What stands for a secret, and for the password in a URL.
const HIDDEN: &str = "***";

/// What readers have noted, each by the path of its field.
#[derive(Default)]
pub(super) struct Notes {
    /// The keys that a map may have, in the order in which they are shown.
    pub(super) keys: RefCell<HashMap<String, Vec<String>>>,
    /// The words that a value may be, for the test of the JSON Schema.
    #[cfg(test)]
    pub(super) choices: RefCell<HashMap<String, Vec<String>>>,
    /// Keys that a map lacks, each with its default as YAML.
    defaults: RefCell<HashMap<String, Vec<(String, &'static str)>>>,
    /// Secrets, each with what may be shown of it.
    secrets: RefCell<HashMap<String, String>>,
    /// The usual spelling of a value that was written in another one.
    spellings: RefCell<HashMap<String, String>>,
}

impl Notes {
    pub(super) fn keys(&self, map: &Field<'_>, keys: &[&str]) {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        self.keys.borrow_mut().insert(map.path.clone(), keys);
    }

    #[cfg(test)]
    pub(super) fn choices<'a>(&self, field: &Field<'_>, words: impl Iterator<Item = &'a str>) {
        self.choices.borrow_mut().insert(field.path.clone(), words.map(str::to_owned).collect());
    }

    pub(super) fn lacking(&self, map: &Field<'_>, key: &str, yaml: &'static str) {
        let mut defaults = self.defaults.borrow_mut();
        let of_map = defaults.entry(map.path.clone()).or_default();
        if of_map.iter().all(|(known, _)| known != key) {
            of_map.push((key.to_owned(), yaml));
        }
    }

    pub(super) fn spelling(&self, field: &Field<'_>, word: &str) {
        self.spellings.borrow_mut().insert(field.path.clone(), word.to_owned());
    }

    /// Hides all of `field`, but for what is `harmless`.
    pub(super) fn secret(&self, field: &Field<'_>, harmless: &str) {
        self.secrets.borrow_mut().insert(field.path.clone(), format!("{harmless}{HIDDEN}"));
    }
}

/// The whole file, after it has been read, as YAML that would be read alike.
pub(super) fn show(root: &Field<'_>) -> String {
    // Only a map whose keys are no texts could fail, and a text takes whatever is written.
    serde_saphyr::to_string(&Shown(root)).unwrap_or_default()
}

struct Shown<'a>(&'a Field<'a>);

impl Serialize for Shown<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(field) = self;
        match &field.yaml {
            Yaml::Scalar { text, .. } => scalar(&shown_text(field, text), serializer),
            Yaml::List(items) => serializer.collect_seq(items.iter().map(Shown)),
            Yaml::Null if !field.expander.notes.keys.borrow().contains_key(&field.path) => {
                serializer.serialize_unit()
            }
            Yaml::Null | Yaml::Map(_) => {
                let entries = entries(field);
                serializer.collect_map(entries.iter().map(|(key, value)| (key, Shown(value))))
            }
        }
    }
}

/// What the map has and what it lacks, in the usual order; names of the user's choice in the file's.
fn entries<'a>(map: &Field<'a>) -> Vec<(String, Field<'a>)> {
    let notes = &map.expander.notes;
    let mut entries = if let Yaml::Map(entries) = &map.yaml { entries.clone() } else { Vec::new() };
    for (key, yaml) in notes.defaults.borrow().get(&map.path).into_iter().flatten() {
        entries.extend(map.default(key, yaml).map(|value| (key.clone(), value)));
    }
    if let Some(keys) = notes.keys.borrow().get(&map.path) {
        entries.sort_by_key(|(key, _)| keys.iter().position(|known| known == key));
    }
    entries
}

/// Numbers and switches without the quotes that a text of their form would need.
fn scalar<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    match (text, text.parse::<u64>()) {
        ("true" | "false", _) => serializer.serialize_bool(text == "true"),
        (_, Ok(number)) if number.to_string() == text => serializer.serialize_u64(number),
        _ => serializer.serialize_str(text),
    }
}

fn shown_text(field: &Field<'_>, written: &str) -> String {
    if let Some(word) = field.expander.notes.spellings.borrow().get(&field.path) {
        return word.clone();
    }
    match field.expander.notes.secrets.borrow().get(&field.path) {
        // It says where the secret is, and nothing of it.
        Some(_) if is_reference(written) => written.to_owned(),
        Some(harmless) => harmless.clone(),
        None => without_password(&field.expander.resolved(written)),
    }
}

/// Whether it is one `${env:NAME}` or `${file:PATH}` and nothing else, not even a default.
fn is_reference(text: &str) -> bool {
    let inner = text.strip_prefix("${").and_then(|text| text.strip_suffix('}'));
    inner.is_some_and(|inner| !inner.contains('}') && !inner.contains(":-"))
}

/// A URL's password ends at the last `@`, whatever is in it. One among `key=value` pairs may end anywhere.
fn without_password(text: &str) -> String {
    // .NET also calls it `Pwd` or `Psw`, and allows spaces in keywords.
    let lower = text.split_whitespace().collect::<String>().to_ascii_lowercase();
    let is_short = |part: &str| part.starts_with("pwd=") || part.starts_with("psw=");
    if lower.contains("password") && lower.contains('=') || lower.split(';').any(is_short) {
        return HIDDEN.to_owned();
    }
    let parts = text.split_once("://").and_then(|(scheme, rest)| {
        let (login, place) = rest.rsplit_once('@')?;
        Some((scheme, login.split_once(':')?.0, place))
    });
    match parts {
        Some((scheme, user, place)) => format!("{scheme}://{user}:{HIDDEN}@{place}"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests;
