//! Implements a route's `headers_from` setting, which takes additional headers from a column of the
//! row.
//!
//! The column holds a JSON object or [pairs](crate). The events of a route share one list
//! of names in their [`Headers`], so an event that gets more headers needs its own copy of it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use pgoutbox_config::Filter;
use serde_json::value::RawValue;

use super::error::RoutingError;
use super::event::Headers;
use super::filter;
use super::row::{Row, ValueSource};

/// Adds a header for each member of the JSON object in `column`, sorted by name. Existing headers
/// are not overwritten, and a NULL column adds nothing. The column's filters apply to each value.
pub(super) fn add_json_members(
    row: &Row<'_>,
    column: &ValueSource,
    headers: &mut Headers,
) -> Result<(), RoutingError> {
    let (column, filters) = match column {
        ValueSource::Filtered(column, filters) => (&**column, filters.as_slice()),
        _ => (column, &[][..]),
    };
    let Some(text) = row.text(column)? else { return Ok(()) };
    let invalid_headers = || RoutingError::InvalidHeaders(row.source_name(column));
    // The JSON value `null` is accepted too, and counts as an empty object.
    let members: Option<BTreeMap<String, &RawValue>> = match serde_json::from_slice(&text) {
        Ok(members) => members,
        // PHP encodes an empty map as an empty array.
        Err(_) if serde_json::from_slice::<[(); 0]>(&text).is_ok() => return Ok(()),
        Err(_) => return Err(invalid_headers()),
    };
    let mut members = members.unwrap_or_default();
    members.retain(|name, _| headers.iter().all(|(existing_name, _)| existing_name != name));

    let mut names = headers.names.to_vec();
    for (name, value) in members {
        let index = next_header_index(&names, &name).ok_or_else(invalid_headers)?;
        let mut value = header_value(value.get()).ok_or_else(invalid_headers)?;
        if let Some(value) = &mut value {
            for filter in filters {
                *value = filtered(value, *filter).ok_or_else(|| {
                    RoutingError::InvalidFilterInput(row.source_name(column), filter.name())
                })?;
            }
        }
        headers.values.push((index, value));
        names.push(name.into());
    }
    headers.names = names.into();
    Ok(())
}

/// Adds a header for each pair in the column with the index `column`.
///
/// If a header of the same name exists, the pair is ignored, unless that header is `replaceable`.
/// That list has indexes into `headers.names`. With it, a route lets the row override the headers
/// that the relay adds by default.
pub(super) fn add_pairs(
    row: &Row<'_>,
    column: usize,
    replaceable: &[u8],
    headers: &mut Headers,
) -> Result<(), RoutingError> {
    let mut pairs = row.pairs(column)?;
    if pairs.is_empty() {
        return Ok(());
    }

    let mut names = headers.names.to_vec();
    let is_in_pairs = |index: u8| {
        let Some(existing_name) = names.get(usize::from(index)) else { return false };
        pairs.iter().any(|(name, _)| **name == **existing_name)
    };
    // Remove the headers that the pairs replace, and then the pairs that collide with a remaining
    // header.
    headers.values.retain(|(index, _)| !(replaceable.contains(index) && is_in_pairs(*index)));
    pairs.retain(|(name, _)| headers.iter().all(|(existing_name, _)| existing_name != *name));

    // The error needs only the column's name, so the type OID is irrelevant.
    let invalid_headers = || {
        RoutingError::InvalidHeaders(
            row.source_name(&ValueSource::Column { index: column, type_oid: 0 }),
        )
    };
    for (name, value) in pairs {
        let index = next_header_index(&names, name).ok_or_else(invalid_headers)?;
        headers.values.push((index, value.map(|it| row.slice_ref(it))));
        names.push(name.into());
    }
    headers.names = names.into();
    Ok(())
}

/// Returns the index that `name` gets when it is appended to `names`. Returns `None` if that index
/// does not fit into a `u8`, or if the name contains a zero byte, which no Kafka client can send.
fn next_header_index(names: &[Box<str>], name: &str) -> Option<u8> {
    if name.contains('\0') {
        return None;
    }
    u8::try_from(names.len()).ok()
}

/// Converts a JSON value into a header value. A string is unescaped, `null` gives `Some(None)`, and
/// any other value keeps its JSON text. Returns `None` for a string that is not valid Unicode, such
/// as a lone surrogate.
fn header_value(json: &str) -> Option<Option<Bytes>> {
    match json {
        "null" => Some(None),
        _ if json.starts_with('"') => {
            let text: Cow<'_, str> = serde_json::from_str(json).ok()?;
            Some(Some(Bytes::from(text.into_owned())))
        }
        _ => Some(Some(Bytes::copy_from_slice(json.as_bytes()))),
    }
}

/// Returns `None` if `value` is not valid input for `filter`.
fn filtered(value: &[u8], filter: Filter) -> Option<Bytes> {
    let mut buffer = value.to_vec();
    let start = 0;
    filter::apply(filter, &mut buffer, start)?;
    Some(Bytes::from(buffer))
}
