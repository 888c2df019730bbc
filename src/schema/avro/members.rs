//! Splits one level of a JSON object. Values stay text, so numbers keep every digit.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::schema::Violation;

/// Distinct names, sorted by length and then by bytes. That is the order of `jsonb`, so sorting usually has nothing to do.
pub(super) struct Members<'a>(pub(super) Vec<(Cow<'a, str>, &'a str)>);

impl<'a> Members<'a> {
    pub(super) fn parse(json: &'a str) -> Result<Self, Violation> {
        if !json.starts_with('{') {
            return Err(Violation::new("must be an object"));
        }
        let Self(mut members) = serde_json::from_str(json).map_err(|_| Violation::not_json())?;
        members.sort_unstable_by(|a, b| (a.0.len(), &a.0).cmp(&(b.0.len(), &b.0)));
        if let Some((repeated, _)) =
            members.iter().zip(members.iter().skip(1)).find(|(a, b)| a.0 == b.0)
        {
            return Err(Violation::new("occurs twice").in_member(&repeated.0));
        }
        Ok(Self(members))
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        let at =
            self.0.binary_search_by(|(it, _)| (it.len(), &**it).cmp(&(name.len(), name))).ok()?;
        self.0.get(at).map(|(_, json)| *json)
    }
}

/// The content of a well-formed JSON string.
pub(super) fn unquote(json: &str) -> Option<Cow<'_, str>> {
    let content = json.strip_prefix('"')?.strip_suffix('"')?;
    if content.contains('\\') { serde_json::from_str(json).ok() } else { Some(content.into()) }
}

#[derive(Deserialize)]
struct MemberName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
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
