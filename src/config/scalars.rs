//! A YAML or JSON file that is not a configuration of ours, as a tree or a flat list of texts.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use super::expand::Expander;
use super::field::{Field, Yaml, join};
use super::{ConfigError, Location, yaml};

/// The key whose maps are merged into the map around it, as Compose files use it.
const MERGE: &str = "<<";

/// One single value of a file, and where it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scalar {
    /// The keys that lead to it, joined by dots: `spec.config.slot.name`.
    pub(crate) path: String,
    /// As it was written, nothing expanded.
    pub(crate) text: String,
    pub(crate) location: Location,
}

/// A value of a file, with all that is in it.
#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) location: Location,
    pub(crate) branch: Branch,
}

#[derive(Debug)]
pub(crate) enum Branch {
    Null,
    Text(String),
    List(Vec<Tree>),
    /// In the file's order; a key can occur more than once.
    Map(Vec<(String, Tree)>),
}

/// All documents of `text`, which begins on `line` of its file.
pub(crate) fn documents(text: &str, line: u32) -> Result<Vec<Tree>, ConfigError> {
    let nothing = |_: &Path| Err(io::ErrorKind::NotFound.into());
    let expander = Expander::new(&|_| None, &nothing, PathBuf::new());
    let fields = yaml::parse_foreign(text, &expander).map_err(|error| error.below(line))?;
    Ok(fields.into_iter().map(|field| Tree::of(field, line)).collect())
}

/// Every single value of `text`, which must be YAML by the rules for our own files.
#[cfg(any(test, feature = "internals"))]
pub(crate) fn scalars(text: &str) -> Result<Vec<Scalar>, ConfigError> {
    let nothing = |_: &Path| Err(io::ErrorKind::NotFound.into());
    let expander = Expander::new(&|_| None, &nothing, PathBuf::new());
    Ok(Tree::of(yaml::parse(text, &expander)?, 1).scalars())
}

impl Tree {
    fn of(field: Field<'_>, line: u32) -> Self {
        let branch = match field.yaml {
            Yaml::Null => Branch::Null,
            Yaml::Scalar { text, .. } => Branch::Text(text),
            Yaml::List(items) => {
                Branch::List(items.into_iter().map(|it| Self::of(it, line)).collect())
            }
            Yaml::Map(entries) => {
                let entries = entries.into_iter().map(|(key, value)| (key, Self::of(value, line)));
                Branch::Map(merged(entries.collect()))
            }
        };
        Self { location: field.location.below(line), branch }
    }

    /// The value at `path`, whose dots can be within keys or between them. The last of equal keys counts.
    pub(crate) fn at(&self, path: &str) -> Option<&Self> {
        let Branch::Map(entries) = &self.branch else { return None };
        entries.iter().rev().find_map(|(key, value)| match path.strip_prefix(key.as_str())? {
            "" => Some(value),
            rest => value.at(rest.strip_prefix('.')?),
        })
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match &self.branch {
            Branch::Text(text) => Some(text),
            Branch::Null | Branch::List(_) | Branch::Map(_) => None,
        }
    }

    pub(crate) fn text_at(&self, path: &str) -> Option<&str> {
        self.at(path)?.text()
    }

    /// The number of values in it, itself included.
    pub(crate) fn size(&self) -> usize {
        match &self.branch {
            Branch::Null | Branch::Text(_) => 1,
            Branch::List(items) => 1 + items.iter().map(Self::size).sum::<usize>(),
            Branch::Map(entries) => 1 + entries.iter().map(|(_, it)| it.size()).sum::<usize>(),
        }
    }

    /// The bytes of its keys and texts.
    pub(crate) fn bytes(&self) -> usize {
        match &self.branch {
            Branch::Null | Branch::Text(_) => self.text().map_or(0, str::len),
            Branch::List(items) => items.iter().map(Self::bytes).sum(),
            Branch::Map(entries) => entries.iter().map(|(key, it)| key.len() + it.bytes()).sum(),
        }
    }

    /// Every single value in its order, with paths that begin here; `null` is an empty text.
    pub(crate) fn scalars(&self) -> Vec<Scalar> {
        let mut found = Vec::new();
        self.collect(String::new(), &mut found);
        found
    }

    fn collect(&self, path: String, found: &mut Vec<Scalar>) {
        match &self.branch {
            Branch::Null | Branch::Text(_) => {
                let text = self.text().unwrap_or_default().to_owned();
                found.push(Scalar { path, text, location: self.location });
            }
            Branch::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    item.collect(format!("{path}[{index}]"), found);
                }
            }
            Branch::Map(entries) => {
                entries.iter().for_each(|(key, value)| value.collect(join(&path, key), found));
            }
        }
    }
}

/// A map's own keys take precedence over merged ones, and earlier merged ones over later.
fn merged(mut entries: Vec<(String, Tree)>) -> Vec<(String, Tree)> {
    let is_merge = |(key, value): &mut (String, Tree)| key == MERGE && value.text().is_none();
    let mut sources = Vec::new();
    for (_, source) in entries.extract_if(.., is_merge) {
        match source.branch {
            Branch::List(items) => sources.extend(items.into_iter().map(|item| item.branch)),
            branch => sources.push(branch),
        }
    }
    if sources.is_empty() {
        return entries;
    }
    let mut keys: HashSet<String> = entries.iter().map(|(key, _)| key.clone()).collect();
    for source in sources {
        if let Branch::Map(more) = source {
            entries.extend(more.into_iter().filter(|(key, _)| keys.insert(key.clone())));
        }
    }
    entries
}
