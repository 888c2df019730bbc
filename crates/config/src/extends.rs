//! Implements `extends`, with which a file inherits the settings of another one, its *base*.
//!
//! Each file is parsed into its own tree, and the trees are merged: maps key by key, while any
//! other value replaces the inherited one. Every value keeps the [`Location`] in its own file, so
//! that errors and relative paths refer to that file.

use std::io;
use std::path::{Path, PathBuf};

use super::expand::ParseContext;
use super::field::{Field, Yaml};
use super::file::FileText;
use super::{ConfigError, Location, yaml};

/// Reads the base of `own`, the base of that file and so on, and appends them to `bases`.
///
/// A file that is not valid YAML ends the chain without an error, because [`merge`] reports it.
pub(super) fn read_bases(
    own: &FileText,
    bases: &mut Vec<FileText>,
    read: &dyn Fn(&Path) -> io::Result<String>,
) -> Result<(), ConfigError> {
    let mut visited = vec![identity(&own.path)];
    loop {
        let file = bases.last().unwrap_or(own);
        let Some((written, location)) = find_base(&file.text, bases.len())? else { return Ok(()) };
        // Links are not resolved, because Kubernetes replaces the directory that they point to.
        let path = file.directory().join(&written);
        let invalid = |problem: String| {
            ConfigError::invalid(location, format!("`extends` names `{written}`, which {problem}"))
        };

        if visited.contains(&identity(&path)) {
            return Err(invalid("forms a cycle: a file cannot extend itself".to_owned()));
        }
        visited.push(identity(&path));
        let text = read(&path).map_err(|error| invalid(format!("cannot be read: {error}")))?;
        bases.push(FileText { path, text });
    }
}

/// Returns a path that is the same for every spelling of the file's path.
fn identity(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns the value of `extends` in `text` with its location. `file` is the text's
/// [`Location::file`].
fn find_base(text: &str, file: usize) -> Result<Option<(String, Location)>, ConfigError> {
    // Nothing is expanded here, so the context needs no environment.
    let context = ParseContext::new(&|_| None, &super::text::read, PathBuf::new());
    let Ok(root) = yaml::parse_file(text, file, &context) else { return Ok(None) };
    let Some(field) = root.entry("extends") else { return Ok(None) };
    match field.unexpanded_text() {
        // The chain must not depend on the environment, which a command may not share with its
        // relay.
        Ok(path) if path.contains("${") => Err(field.invalid("must be a path without `${…}`")),
        Ok(path) if !path.is_empty() => Ok(Some((path.to_owned(), field.location))),
        _ => Err(field.invalid("must be the path of one file, which may extend another")),
    }
}

/// Parses `own` and its `bases`, and returns their merged settings without `extends`.
pub(super) fn merge<'a>(
    own: &'a FileText,
    bases: &'a [FileText],
    context: &'a ParseContext<'a>,
) -> Result<Field<'a>, ConfigError> {
    let mut trees = Vec::new();
    for (index, file) in std::iter::once(own).chain(bases).enumerate() {
        let mut tree = yaml::parse_file(&file.text, index, context)?;
        // A base that is not a map would be replaced unnoticed.
        tree.map_with_any_keys()?;
        tree.remove_entry("extends");
        trees.push(tree);
    }
    Ok(trees.into_iter().rev().reduce(override_with).unwrap_or_else(|| Field::empty(context)))
}

/// Returns the value of a key that is `inherited` from a base, and that a file sets to `own`.
fn override_with<'a>(inherited: Field<'a>, own: Field<'a>) -> Field<'a> {
    let Yaml::Map(mut entries) = inherited.yaml else { return own };
    let own_entries = match own.yaml {
        Yaml::Map(own_entries) => own_entries,
        // A section whose lines are all commented out is an empty map, and switches nothing off.
        Yaml::Blank => Vec::new(),
        Yaml::Null | Yaml::Scalar { .. } | Yaml::List(_) => return own,
    };
    for (key, value) in own_entries {
        match entries.iter().position(|(known, _)| *known == key) {
            Some(index) => {
                let (_, inherited) = entries.remove(index);
                entries.insert(index, (key, override_with(inherited, value)));
            }
            None => entries.push((key, value)),
        }
    }
    Field { yaml: Yaml::Map(entries), ..own }
}

#[cfg(test)]
pub(super) mod tests;
