//! Splits a JSON object or array into its top-level members or items for the Avro encoder.
//! Values stay JSON text, so numbers keep every digit.

use std::borrow::Cow;
use std::{fmt, iter};

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::Violation;

/// The members of an object, as pairs of a unique name and the JSON text of its value.
///
/// They are sorted by the name's length and then by its bytes. PostgreSQL's `jsonb` has the same
/// order, so most payloads are already sorted.
pub(super) struct Members<'a>(pub(super) Vec<(Cow<'a, str>, &'a str)>);

impl<'a> Members<'a> {
    /// Splits `json`. Fails if it is not a valid object, or if a name occurs twice.
    pub(super) fn parse(json: &'a str) -> Result<Self, Violation> {
        if !json.starts_with('{') {
            return Err(Violation::new("must be an object"));
        }
        let Self(mut members) = serde_json::from_str(json).map_err(|_| Violation::not_json())?;
        members.sort_unstable_by(|(left, _), (right, _)| sort_key(left).cmp(&sort_key(right)));
        for neighbors in members.windows(2) {
            if let [(name, _), (next_name, _)] = neighbors
                && name == next_name
            {
                return Err(Violation::new("occurs twice").in_member(name));
            }
        }
        Ok(Self(members))
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the JSON text of the member with this name.
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        let index =
            self.0.binary_search_by(|(other, _)| sort_key(other).cmp(&sort_key(name))).ok()?;
        self.0.get(index).map(|(_, json)| *json)
    }
}

fn sort_key(name: &str) -> (usize, &str) {
    (name.len(), name)
}

/// Returns the number of items of the array `json`, and the JSON text of each. The items are found
/// one at a time, because a list of them could be many times larger than the payload.
pub(super) fn split_array(json: &str) -> Result<(usize, impl Iterator<Item = &str>), Violation> {
    // This checks the syntax. `IgnoredAny` has no size, so the list takes no memory.
    let ignored: Vec<IgnoredAny> =
        serde_json::from_str(json).map_err(|_| Violation::new("must be an array"))?;
    let mut rest = json.trim_ascii_start().strip_prefix('[').unwrap_or_default();
    let items = iter::from_fn(move || {
        rest = rest.trim_start_matches([',', ' ', '\t', '\r', '\n']);
        let item = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest)).ok()?;
        rest = rest.get(item.get().len()..)?;
        Some(item.get())
    });
    Ok((ignored.len(), items.take(ignored.len())))
}

/// Returns the unescaped content of `json`, which must be well-formed, or `None` if it is not a
/// string.
pub(super) fn unquote(json: &str) -> Option<Cow<'_, str>> {
    let content = json.strip_prefix('"')?.strip_suffix('"')?;
    if content.contains('\\') { serde_json::from_str(json).ok() } else { Some(content.into()) }
}

/// A name that borrows from the input unless it has escapes. Serde would always copy a bare `Cow`.
#[derive(Deserialize)]
struct MemberName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An empty list, with room for a typical object, serves as the visitor that collects the
        // members.
        deserializer.deserialize_map(Self(Vec::with_capacity(8)))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((MemberName(name), value)) = map.next_entry::<_, &RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(self)
    }
}
