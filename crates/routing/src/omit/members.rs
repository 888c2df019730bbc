//! Removes members from a JSON text by cutting them out, so that all the rest keeps its exact
//! bytes.
//!
//! serde_json validates the text, and finds the end of each name and value. This module only steps
//! over the punctuation between them. It recurses once per name of a path and never for an array,
//! so no payload can exhaust the stack.

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::value::RawValue;

/// The members to remove from an object, or from every object in an array, at any depth of arrays.
#[derive(Debug, Default)]
pub(super) struct MemberTree {
    /// The names of the members to remove.
    removed: Vec<String>,
    /// The members that stay, but lose some of their own members.
    nested: Vec<(String, MemberTree)>,
    /// Whether it is an error to find a string in place of the object.
    rejects_string: bool,
}

/// Why a text may still contain the members. It has no details, because those could quote the text.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RemovalError {
    NotJson,
    /// The members may be inside a JSON string.
    InString,
}

impl MemberTree {
    /// Adds the member that the names in `path` lead to.
    pub(super) fn insert(&mut self, path: &[String]) {
        match path {
            [] => {}
            [name] => self.removed.push(name.clone()),
            [name, rest @ ..] => {
                let (_, tree) = match self.nested.iter_mut().find(|(listed, _)| listed == name) {
                    Some(listed) => listed,
                    None => self.nested.push_mut((name.clone(), Self::default())),
                };
                tree.insert(rest);
            }
        }
    }

    /// Makes a string at `path` an error, if members are to be removed from the value there.
    pub(super) fn reject_string_at(&mut self, path: &[String]) {
        let Some((name, rest)) = path.split_first() else {
            self.rejects_string = true;
            return;
        };
        if let Some((_, tree)) = self.nested.iter_mut().find(|(listed, _)| listed == name) {
            tree.reject_string_at(rest);
        }
    }

    /// Returns `json` without the members, or `None` if it has none of them. A name that occurs
    /// twice in an object is removed twice, however it is escaped.
    pub(super) fn remove_from(&self, json: &[u8]) -> Result<Option<Vec<u8>>, RemovalError> {
        let json = str::from_utf8(json).map_err(|_| RemovalError::NotJson)?;
        let document: &RawValue = serde_json::from_str(json).map_err(|_| RemovalError::NotJson)?;
        if is_encoded_twice(document.get()) {
            return Err(RemovalError::InString);
        }

        let mut cutter = Cutter { json, position: 0, kept: Vec::new(), copied_until: 0 };
        cutter.visit_value(self)?;
        Ok(cutter.finish())
    }
}

/// Reads through a valid JSON text, and copies all of it except the ranges that it cuts.
struct Cutter<'j> {
    json: &'j str,
    /// The offset of the next byte to read.
    position: usize,
    /// What remains of the text before `copied_until`.
    kept: Vec<u8>,
    /// The end of the last cut, or 0 before the first.
    copied_until: usize,
}

impl<'j> Cutter<'j> {
    /// Reads one value, and cuts the members in `tree` from it.
    fn visit_value(&mut self, tree: &MemberTree) -> Result<(), RemovalError> {
        let mut open_arrays = 0_usize;
        loop {
            match self.skip_separators() {
                Some(b'[') => {
                    self.position += 1;
                    open_arrays += 1;
                }
                Some(b']') => {
                    self.position += 1;
                    open_arrays = open_arrays.saturating_sub(1);
                }
                Some(b'{') => self.visit_object(tree)?,
                Some(b'"') if tree.rejects_string && open_arrays == 0 => {
                    return Err(RemovalError::InString);
                }
                _ => {
                    self.read_value()?;
                }
            }
            if open_arrays == 0 {
                return Ok(());
            }
        }
    }

    /// Reads the object whose opening brace is next, and cuts the members in `tree` from it.
    fn visit_object(&mut self, tree: &MemberTree) -> Result<(), RemovalError> {
        self.position += 1;
        let mut has_kept_member = false;
        loop {
            let previous_end = self.position;
            if self.skip_separators() == Some(b'}') {
                self.position += 1;
                return Ok(());
            }
            let member_start = self.position;
            let name = unquote(self.read_value()?);
            let is_this_member = |listed: &String| Some(listed.as_str()) == name.as_deref();

            if tree.removed.iter().any(is_this_member) {
                self.read_value()?;
                // The member takes one comma with it: the one before it, unless it would be first.
                if has_kept_member {
                    self.cut_from(previous_end);
                } else {
                    self.skip_separators();
                    self.cut_from(member_start);
                }
                continue;
            }

            has_kept_member = true;
            if let Some((_, nested)) = tree.nested.iter().find(|(it, _)| is_this_member(it)) {
                self.visit_value(nested)?;
            } else {
                self.read_value()?;
            }
        }
    }

    /// Reads the next name or whole value, and returns its JSON text.
    fn read_value(&mut self) -> Result<&'j str, RemovalError> {
        self.skip_separators();
        let rest = self.json.get(self.position..).unwrap_or_default();
        let text = match leading_plain_string(rest) {
            Some(text) => text,
            None => <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest))
                .map_err(|_| RemovalError::NotJson)?
                .get(),
        };
        self.position += text.len();
        Ok(text)
    }

    /// Steps over whitespace, commas and colons, and returns the next byte without reading it.
    fn skip_separators(&mut self) -> Option<u8> {
        loop {
            match self.json.as_bytes().get(self.position) {
                Some(b' ' | b'\t' | b'\n' | b'\r' | b',' | b':') => self.position += 1,
                other => return other.copied(),
            }
        }
    }

    /// Leaves out the text from `start` to the current position.
    fn cut_from(&mut self, start: usize) {
        if self.copied_until == 0 {
            self.kept.reserve(self.json.len());
        }
        let preceding = self.json.as_bytes().get(self.copied_until..start);
        self.kept.extend_from_slice(preceding.unwrap_or_default());
        self.copied_until = self.position;
    }

    /// Returns the remaining text, or `None` if nothing was cut.
    fn finish(mut self) -> Option<Vec<u8>> {
        if self.copied_until == 0 {
            return None;
        }
        let rest = self.json.as_bytes().get(self.copied_until..);
        self.kept.extend_from_slice(rest.unwrap_or_default());
        Some(self.kept)
    }
}

/// Returns the string with which `json` starts, including its quotes, if it has no escapes. Nearly
/// all names are such strings, and this is faster than a deserializer for each.
fn leading_plain_string(json: &str) -> Option<&str> {
    let content = json.strip_prefix('"')?;
    let content_bytes = content.bytes().position(|byte| matches!(byte, b'"' | b'\\'))?;
    json.get(..content_bytes + 2).filter(|text| text.ends_with('"'))
}

/// Returns whether `json` is a string that holds the start of an object or array. An application
/// writes that if it serializes a payload which its database driver serializes again.
fn is_encoded_twice(json: &str) -> bool {
    if !json.starts_with('"') {
        return false;
    }
    // Content that cannot be decoded might be anything.
    unquote(json).is_none_or(|content| content.trim_start().starts_with(['{', '[']))
}

/// Returns the content of a JSON string. Returns `None` if it has a lone surrogate, which no
/// configured name can have.
fn unquote(json: &str) -> Option<Cow<'_, str>> {
    let content = json.strip_prefix('"')?.strip_suffix('"')?;
    let has_escapes = content.bytes().any(|byte| byte == b'\\');
    if has_escapes { serde_json::from_str(json).ok() } else { Some(content.into()) }
}
