//! Implements a route's `trace_context` setting, which copies the W3C headers `traceparent`,
//! `tracestate` and `baggage` from a column into the message. A malformed value is omitted, and
//! never makes the event undeliverable.

use std::borrow::Cow;

use bytes::Bytes;
use indexmap::IndexMap;
use pgoutbox_primitives::span::TraceParent;
use serde_json::value::RawValue;

use super::event::Headers;
use super::row::{Row, ValueSource};

/// Each header's name and maximum length in bytes. The limits cover what the W3C specifications
/// require a system to propagate.
const HEADERS: [(&str, usize); 3] =
    [("traceparent", 512), ("tracestate", MAX_TRACESTATE_BYTES), ("baggage", 8192)];
const MAX_TRACESTATE_BYTES: usize = 512;
const MAX_TRACESTATE_ENTRIES: usize = 32;
/// When a `tracestate` must be shortened, the entries above this length are removed first.
const LONG_ENTRY_BYTES: usize = 128;

/// A route's `trace_context` setting, for the rows of one shape.
#[derive(Debug)]
pub(super) struct TraceContext {
    source: ValueSource,
    /// For each of [`HEADERS`], its index in the route's list of header names. It is `None` if the
    /// route sets that header itself, or if the list already has the 256 names that a `u8` can
    /// index.
    indexes: [Option<u8>; 3],
}

/// The value of each of [`HEADERS`], in that order, or `None` if it is absent.
type TraceHeaderValues<'a> = [Option<Cow<'a, str>>; 3];

impl TraceContext {
    /// Creates the setting for the column `source`, and appends the trace headers to the route's
    /// header `names`.
    pub(super) fn bind(source: ValueSource, names: &mut Vec<Box<str>>) -> Self {
        let indexes = HEADERS.map(|(name, _)| {
            let index = u8::try_from(names.len()).ok()?;
            let is_set_by_route = names.iter().any(|existing| **existing == *name);
            if is_set_by_route {
                return None;
            }
            names.push(name.into());
            Some(index)
        });
        Self { source, indexes }
    }

    /// Adds the valid trace headers of `row` to `headers`.
    pub(super) fn add_headers(&self, row: &Row<'_>, headers: &mut Headers) {
        // A column that is NULL, unreadable or not UTF-8 gives no headers.
        let Ok(Some(stored)) = row.shared_bytes(&self.source) else { return };
        let Ok(text) = str::from_utf8(&stored) else { return };
        for (index, value) in self.indexes.into_iter().zip(parse(text)) {
            let value = value.map(|value| match value {
                Cow::Borrowed(part) => stored.slice_ref(part.as_bytes()),
                Cow::Owned(text) => Bytes::from(text),
            });
            if let Some(index) = index
                && value.is_some()
            {
                headers.values.push((index, value));
            }
        }
    }
}

/// Extracts the valid header values from `text`. It can be a JSON object of headers, a
/// `traceparent` as a JSON string, a bare `traceparent`, or the lines of a `java.util.Properties`.
fn parse(text: &str) -> TraceHeaderValues<'_> {
    let text = text.trim();
    let [traceparent, tracestate, baggage] = match text.as_bytes() {
        [b'{', ..] => parse_json_object(text),
        [b'"', ..] => [serde_json::from_str(text).ok(), None, None],
        // A bare `traceparent` starts with its version, such as `00`.
        [b'0'..=b'9', ..] => [Some(text.into()), None, None],
        _ => {
            let pairs = text.lines().filter_map(|line| line.split_once(['=', ':']));
            select_trace_headers(pairs.map(|(name, value)| (name.trim(), unescape(value.trim()))))
        }
    };

    let traceparent = traceparent.filter(|it| TraceParent::parse(it.as_bytes()).is_some());
    // A `tracestate` has no meaning without a valid `traceparent`.
    let tracestate =
        if traceparent.is_some() { tracestate.and_then(normalize_tracestate) } else { None };

    let mut values = [traceparent, tracestate, baggage];
    let is_printable_ascii = |text: &str| text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    for (value, (_, max_bytes)) in values.iter_mut().zip(HEADERS) {
        if let Some(text) = value.as_deref()
            && (text.is_empty() || text.len() > max_bytes || !is_printable_ascii(text))
        {
            *value = None;
        }
    }
    values
}

/// Extracts the header values from a JSON object. Only members that are strings give a value.
fn parse_json_object(json: &str) -> TraceHeaderValues<'_> {
    let members: IndexMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    select_trace_headers(
        members.iter().map(|(name, value)| (&**name, serde_json::from_str(value.get()).ok())),
    )
}

/// Selects the trace headers from `pairs` of names and values. Names are case-insensitive, but if a
/// header occurs in several spellings, the lowercase one wins.
fn select_trace_headers<'n, 'a>(
    pairs: impl Iterator<Item = (&'n str, Option<Cow<'a, str>>)>,
) -> TraceHeaderValues<'a> {
    let mut selected = TraceHeaderValues::default();
    for (name, value) in pairs {
        for (selected_value, (header_name, _)) in selected.iter_mut().zip(HEADERS) {
            if name == header_name
                || (selected_value.is_none() && name.eq_ignore_ascii_case(header_name))
            {
                *selected_value = value;
                break;
            }
        }
    }
    selected
}

/// Validates a `tracestate`, which is a comma-separated list of `key=value`, and returns `None` if
/// an entry is malformed.
///
/// Tabs around the entries are removed. A list that is too long loses whole entries, as the
/// specification requires: first those over [`LONG_ENTRY_BYTES`], and then any others, in both
/// cases starting from the end.
fn normalize_tracestate(state: Cow<'_, str>) -> Option<Cow<'_, str>> {
    let is_key_byte =
        |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@');
    let is_valid_entry = |entry: &&str| {
        entry.split_once('=').is_some_and(|(key, value)| {
            !key.is_empty()
                && key.bytes().all(is_key_byte)
                && !value.is_empty()
                && !value.contains('=')
        })
    };
    let entries =
        state.split(',').map(|it| it.trim_matches([' ', '\t'])).filter(|it| !it.is_empty());
    let mut entries = Vec::from_iter(entries);
    if !entries.iter().all(is_valid_entry) {
        return None;
    }
    if state.len() <= MAX_TRACESTATE_BYTES && !state.contains('\t') {
        return Some(state);
    }

    entries.truncate(MAX_TRACESTATE_ENTRIES);
    // The sum counts a comma after every entry, which is one more than the joined list has.
    while entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > MAX_TRACESTATE_BYTES + 1 {
        let last_long_entry = entries.iter().rposition(|entry| entry.len() > LONG_ENTRY_BYTES);
        entries.remove(last_long_entry.unwrap_or(entries.len() - 1));
    }
    Some(entries.join(",").into())
}

/// Removes the backslash escapes from a Java property value, so that `\=` becomes `=`. Returns
/// `None` for an escape with a letter, such as `\n` or `\u00e9`, because that stands for a
/// character that no trace header may contain.
fn unescape(value: &str) -> Option<Cow<'_, str>> {
    if !value.contains('\\') {
        return Some(value.into());
    }
    let mut plain = String::new();
    let mut rest = value.chars();
    while let Some(next) = rest.next() {
        if next == '\\' {
            let escaped = rest.next()?;
            if escaped.is_alphabetic() {
                return None;
            }
            plain.push(escaped);
        } else {
            plain.push(next);
        }
    }
    Some(plain.into())
}

#[cfg(test)]
mod tests {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn each_format_gives_its_valid_headers() {
        // In each input, `@` stands for `PARENT`. The expected values are `traceparent`,
        // `tracestate` and `baggage`.
        let all = [Some(PARENT), Some("a=1"), Some("b=2,c=3")];
        for (text, expected) in [
            ("@", [Some(PARENT), None, None]),
            // Java properties, with a comment line and escaped equals signs.
            ("#Mon 09:05\r\nbaggage=b\\=2,c\\=3\r\ntraceparent=@\r\ntracestate=a\\=1\r\n", all),
            (r#"{"traceparent": "@", "tracestate": "a=1", "baggage": "b=2,c=3", "x": 1}"#, all),
            // A line break or a character outside ASCII invalidates only its own header.
            (
                r#"{"traceparent": "@", "tracestate": "a\r\nb", "baggage": "é"}"#,
                [Some(PARENT), None, None],
            ),
            // The trailing `x` invalidates the `traceparent`, and with it the `tracestate`.
            ("traceparent=@x\ntracestate=a=1\nbaggage=b=2", [None, None, Some("b=2")]),
            // A trace ID of all zeros is invalid.
            ("00-00000000000000000000000000000000-b7ad6b7169203331-01", [None; 3]),
            // This exceeds the length limit of `baggage`.
            (&format!("baggage=a={}", "b".repeat(9000)), [None; 3]),
            ("{", [None; 3]),
            (r#""@""#, [Some(PARENT), None, None]),
            (
                r#"{"TraceParent": "@", "traceState": "a=1,\tb=2", "baggage": {}}"#,
                [Some(PARENT), Some("a=1,b=2"), None],
            ),
            ("traceparent=@\ntracestate=a=1,nonsense", [Some(PARENT), None, None]),
            // The `tracestate` is too long, and loses its long entry.
            (
                &format!("traceparent=@\ntracestate=a=1,b={},c=3", "x".repeat(520)),
                [Some(PARENT), Some("a=1,c=3"), None],
            ),
        ] {
            let text = text.replace('@', PARENT);
            assert_eq!(super::parse(&text).each_ref().map(Option::as_deref), expected, "{text}");
        }
    }
}
