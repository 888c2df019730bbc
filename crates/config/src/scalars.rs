//! Parses the YAML and JSON files of other tools, such as Kubernetes manifests and Compose files,
//! for `admin::import`.
//!
//! A document becomes a [`Tree`], which can be searched by path or flattened into a list of
//! scalars. References such as `${env:…}` are not expanded.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use super::expand::ParseContext;
use super::field::{Field, Yaml, join_path};
use super::{ConfigError, Location, yaml};

/// YAML's merge key, which Compose files use. `<<: *defaults` copies the entries of the map
/// `defaults` into the surrounding map.
const MERGE_KEY: &str = "<<";

/// A scalar value of a document, with its path and location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scalar {
    /// The keys that lead to it, joined by dots: `spec.config.slot.name`.
    pub path: String,
    /// The value as it was written.
    pub text: String,
    pub location: Location,
}

/// A YAML value with its location and all nested values.
#[derive(Debug)]
pub struct Tree {
    pub location: Location,
    pub content: TreeContent,
}

#[derive(Debug)]
pub enum TreeContent {
    Null,
    Text(String),
    List(Vec<Tree>),
    /// The entries of a map, in file order. A key can occur more than once.
    Map(Vec<(String, Tree)>),
}

/// Parses all documents in `text`. Unlike in a pgoutbox configuration, YAML tags and duplicate keys
/// are allowed.
///
/// `text` may be an excerpt of a larger file. `first_line` is the number of the line on which it
/// begins there, so that locations can refer to the whole file.
pub fn parse_documents(text: &str, first_line: u32) -> Result<Vec<Tree>, ConfigError> {
    let no_files = |_: &Path| Err(io::ErrorKind::NotFound.into());
    let no_env = |_: &str| None;
    let base_dir = PathBuf::new();
    let context = ParseContext::new(&no_env, &no_files, base_dir);
    let fields =
        yaml::parse_foreign(text, &context).map_err(|error| error.shifted_to_line(first_line))?;
    Ok(fields.into_iter().map(|field| Tree::from_field(field, first_line)).collect())
}

/// Returns every scalar in `text`, for tests. Like a pgoutbox configuration, the text must be a
/// single document without tags or duplicate keys.
#[cfg(any(test, feature = "internals"))]
pub fn scalars(text: &str) -> Result<Vec<Scalar>, ConfigError> {
    let no_files = |_: &Path| Err(io::ErrorKind::NotFound.into());
    let no_env = |_: &str| None;
    let base_dir = PathBuf::new();
    let context = ParseContext::new(&no_env, &no_files, base_dir);
    let first_line = 1;
    Ok(Tree::from_field(yaml::parse(text, &context)?, first_line).scalars())
}

impl Tree {
    /// Converts a parsed value, resolves its merge keys, and shifts its locations so that the text
    /// begins on `first_line`.
    fn from_field(field: Field<'_>, first_line: u32) -> Self {
        let content = match field.yaml {
            Yaml::Blank | Yaml::Null => TreeContent::Null,
            Yaml::Scalar { text, .. } => TreeContent::Text(text),
            Yaml::List(items) => TreeContent::List(
                items.into_iter().map(|item| Self::from_field(item, first_line)).collect(),
            ),
            Yaml::Map(entries) => {
                let entries = entries
                    .into_iter()
                    .map(|(key, value)| (key, Self::from_field(value, first_line)));
                TreeContent::Map(resolve_merge_keys(entries.collect()))
            }
        };
        Self { location: field.location.shifted_to_line(first_line), content }
    }

    /// Returns the value at the dotted `path`. A key may itself contain dots, so `a.b` finds both
    /// `{a: {b: 1}}` and `{a.b: 1}`. If several entries match, the last one wins.
    pub fn at(&self, path: &str) -> Option<&Self> {
        let TreeContent::Map(entries) = &self.content else { return None };
        entries.iter().rev().find_map(|(key, value)| {
            let rest = path.strip_prefix(key.as_str())?;
            if rest.is_empty() {
                return Some(value);
            }
            value.at(rest.strip_prefix('.')?)
        })
    }

    pub fn text(&self) -> Option<&str> {
        match &self.content {
            TreeContent::Text(text) => Some(text),
            TreeContent::Null | TreeContent::List(_) | TreeContent::Map(_) => None,
        }
    }

    pub fn text_at(&self, path: &str) -> Option<&str> {
        self.at(path)?.text()
    }

    /// Returns the number of values in this tree, including its root.
    pub fn node_count(&self) -> usize {
        match &self.content {
            TreeContent::Null | TreeContent::Text(_) => 1,
            TreeContent::List(items) => 1 + items.iter().map(Self::node_count).sum::<usize>(),
            TreeContent::Map(entries) => {
                1 + entries.iter().map(|(_, value)| value.node_count()).sum::<usize>()
            }
        }
    }

    /// Returns the total length of all keys and scalars in this tree.
    pub fn text_bytes(&self) -> usize {
        match &self.content {
            TreeContent::Null | TreeContent::Text(_) => self.text().map_or(0, str::len),
            TreeContent::List(items) => items.iter().map(Self::text_bytes).sum(),
            TreeContent::Map(entries) => {
                entries.iter().map(|(key, value)| key.len() + value.text_bytes()).sum()
            }
        }
    }

    /// Returns every scalar in file order, with paths relative to this tree. `null` becomes an
    /// empty string.
    pub fn scalars(&self) -> Vec<Scalar> {
        let mut found = Vec::new();
        self.collect_scalars(String::new(), &mut found);
        found
    }

    /// Appends the scalars of this tree, whose own path is `path`, to `found`.
    fn collect_scalars(&self, path: String, found: &mut Vec<Scalar>) {
        match &self.content {
            TreeContent::Null | TreeContent::Text(_) => {
                let text = self.text().unwrap_or_default().to_owned();
                found.push(Scalar { path, text, location: self.location });
            }
            TreeContent::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    item.collect_scalars(format!("{path}[{index}]"), found);
                }
            }
            TreeContent::Map(entries) => {
                for (key, value) in entries {
                    value.collect_scalars(join_path(&path, key), found);
                }
            }
        }
    }
}

/// Replaces each `<<` among the `entries` of a map with the entries of the map, or list of maps,
/// that it refers to. The map's own keys take precedence over merged ones, and earlier merged keys
/// over later ones.
fn resolve_merge_keys(mut entries: Vec<(String, Tree)>) -> Vec<(String, Tree)> {
    // A `<<` whose value is a scalar has nothing to merge, and stays an ordinary entry.
    let is_merge = |(key, value): &mut (String, Tree)| key == MERGE_KEY && value.text().is_none();
    let mut sources = Vec::new();
    for (_, source) in entries.extract_if(.., is_merge) {
        match source.content {
            TreeContent::List(items) => sources.extend(items.into_iter().map(|item| item.content)),
            content => sources.push(content),
        }
    }
    if sources.is_empty() {
        return entries;
    }

    let mut keys: HashSet<String> = entries.iter().map(|(key, _)| key.clone()).collect();
    for source in sources {
        let TreeContent::Map(source_entries) = source else { continue };
        for (key, value) in source_entries {
            let is_new = keys.insert(key.clone());
            if is_new {
                entries.push((key, value));
            }
        }
    }
    entries
}
