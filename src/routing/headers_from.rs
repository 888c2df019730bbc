//! `headers_from`: the members of a JSON column, or a column of pairs, as headers.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::event::Headers;
use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};

/// Adds the members of the object that `row` has in `column`, by name; a header that is there already stays.
///
/// A string is its text, `null` is a header without a value, and anything else is its JSON. NULL has no
/// members.
pub(super) fn add(
    row: &Row<'_>,
    column: &ValueSource,
    headers: &mut Headers,
) -> Result<(), Obstacle> {
    let Some(text) = row.text(column)? else { return Ok(()) };
    let obstacle = || Obstacle::NotHeaders(row.name(column));
    let members: Option<BTreeMap<String, &RawValue>> =
        serde_json::from_slice(&text).map_err(|_| obstacle())?;
    let mut members = members.unwrap_or_default();
    members.retain(|name, _| headers.iter().all(|(known, _)| known != name));
    let mut names = headers.names.to_vec();
    for (name, value) in members {
        // No Kafka client can send a zero byte in a name.
        let index = u8::try_from(names.len()).ok().filter(|_| !name.contains('\0'));
        let value = value_of(value.get()).ok_or_else(obstacle)?;
        headers.values.push((index.ok_or_else(obstacle)?, value));
        names.push(name.into());
    }
    headers.names = names.into();
    Ok(())
}

/// Adds the pairs in the column at `column`. A header that is there already stays, unless its index is in `replaced`.
pub(super) fn add_pairs(
    row: &Row<'_>,
    column: usize,
    replaced: &[u8],
    headers: &mut Headers,
) -> Result<(), Obstacle> {
    let mut pairs = row.pairs(column)?;
    if pairs.is_empty() {
        return Ok(());
    }
    let mut names = headers.names.to_vec();
    let is_given = |index: u8| {
        names.get(usize::from(index)).is_some_and(|known| pairs.iter().any(|it| *it.0 == **known))
    };
    headers.values.retain(|(index, _)| !(replaced.contains(index) && is_given(*index)));
    pairs.retain(|(name, _)| headers.iter().all(|(known, _)| known != *name));
    let obstacle =
        || Obstacle::NotHeaders(row.name(&ValueSource::Column { index: column, type_oid: 0 }));
    for (name, value) in pairs {
        let index = u8::try_from(names.len()).ok().filter(|_| !name.contains('\0'));
        headers.values.push((index.ok_or_else(obstacle)?, value.map(|it| row.share_part(it))));
        names.push(name.into());
    }
    headers.names = names.into();
    Ok(())
}

/// `None` for a string that no text can hold.
fn value_of(json: &str) -> Option<Option<Bytes>> {
    match json {
        "null" => Some(None),
        _ if json.starts_with('"') => {
            let text: Cow<'_, str> = serde_json::from_str(json).ok()?;
            Some(Some(Bytes::from(text.into_owned())))
        }
        _ => Some(Some(Bytes::copy_from_slice(json.as_bytes()))),
    }
}
