//! `trace_context`: the W3C trace headers from a column. Anything malformed is omitted, and never fails the event.

use std::borrow::Cow;

use bytes::Bytes;
use indexmap::IndexMap;
use serde_json::value::RawValue;

use super::event::Headers;
use super::row::{Row, ValueSource};
use crate::primitives::span::TraceParent;

/// With the length that the W3C specifications require a system to propagate.
const HEADERS: [(&str, usize); 3] =
    [("traceparent", 512), ("tracestate", MAX_STATE), ("baggage", 8192)];
const MAX_STATE: usize = 512;
const MAX_STATE_ENTRIES: usize = 32;
const LONG_ENTRY: usize = 128;

#[derive(Debug)]
pub(super) struct TraceContext {
    source: ValueSource,
    /// `None` for a header that the route sets itself.
    indexes: [Option<u8>; 3],
}

/// The values of [`HEADERS`].
type Carrier<'a> = [Option<Cow<'a, str>>; 3];

impl TraceContext {
    /// Appends its headers to `names`.
    pub(super) fn bind(source: ValueSource, names: &mut Vec<Box<str>>) -> Self {
        let indexes = HEADERS.map(|(name, _)| {
            let index =
                u8::try_from(names.len()).ok().filter(|_| names.iter().all(|it| **it != *name))?;
            names.push(name.into());
            Some(index)
        });
        Self { source, indexes }
    }

    pub(super) fn add_headers(&self, row: &Row<'_>, headers: &mut Headers) {
        let Ok(Some(stored)) = row.share(&self.source) else { return };
        let Ok(text) = str::from_utf8(&stored) else { return };
        for (index, value) in self.indexes.into_iter().zip(parse(text)) {
            let value = value.map(|value| match value {
                Cow::Borrowed(part) => stored.slice_ref(part.as_bytes()),
                Cow::Owned(text) => Bytes::from(text),
            });
            headers.values.extend(index.zip(value.map(Some)));
        }
    }
}

/// The values of [`HEADERS`] in a bare `traceparent`, a JSON string or object, or Java properties.
fn parse(text: &str) -> Carrier<'_> {
    let text = text.trim();
    let [traceparent, tracestate, baggage] = match text.as_bytes() {
        [b'{', ..] => members(text),
        [b'"', ..] => [serde_json::from_str(text).ok(), None, None],
        [b'0'..=b'9', ..] => [Some(text.into()), None, None],
        _ => {
            let pairs = text.lines().filter_map(|line| line.split_once(['=', ':']));
            carrier(pairs.map(|(name, value)| (name.trim(), unescape(value.trim()))))
        }
    };
    let traceparent = traceparent.filter(|it| TraceParent::parse(it.as_bytes()).is_some());
    let tracestate = tracestate.filter(|_| traceparent.is_some()).and_then(valid_state);
    let mut values = [traceparent, tracestate, baggage];
    for (value, (_, limit)) in values.iter_mut().zip(HEADERS) {
        value.take_if(|it| {
            it.is_empty() || it.len() > limit || !it.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        });
    }
    values
}

fn members(json: &str) -> Carrier<'_> {
    let members: IndexMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    carrier(members.iter().map(|(name, value)| (&**name, serde_json::from_str(value.get()).ok())))
}

/// Header names ignore case, but the exact name prevails.
fn carrier<'n, 'a>(pairs: impl Iterator<Item = (&'n str, Option<Cow<'a, str>>)>) -> Carrier<'a> {
    let mut carrier = Carrier::default();
    for (name, value) in pairs {
        let mut places = carrier.iter_mut().zip(HEADERS);
        let found = places.find(|(place, (it, _))| {
            name == *it || place.is_none() && name.eq_ignore_ascii_case(it)
        });
        if let Some((place, _)) = found {
            *place = value;
        }
    }
    carrier
}

/// `None` if an entry is malformed. A long list loses whole entries, first the long ones, as the specification asks.
fn valid_state(state: Cow<'_, str>) -> Option<Cow<'_, str>> {
    let is_key =
        |it: u8| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@');
    let is_entry = |entry: &&str| {
        entry.split_once('=').is_some_and(|(key, value)| {
            !key.is_empty() && key.bytes().all(is_key) && !value.is_empty() && !value.contains('=')
        })
    };
    let entries =
        state.split(',').map(|it| it.trim_matches([' ', '\t'])).filter(|it| !it.is_empty());
    let mut entries = Vec::from_iter(entries);
    if !entries.iter().all(is_entry) {
        return None;
    } else if state.len() <= MAX_STATE && !state.contains('\t') {
        return Some(state);
    }
    entries.truncate(MAX_STATE_ENTRIES);
    while entries.iter().map(|it| it.len() + 1).sum::<usize>() > MAX_STATE + 1 {
        entries.remove(
            entries.iter().rposition(|it| it.len() > LONG_ENTRY).unwrap_or(entries.len() - 1),
        );
    }
    Some(entries.join(",").into())
}

/// `None` for the escape of a character that no header may contain.
fn unescape(value: &str) -> Option<Cow<'_, str>> {
    if !value.contains('\\') {
        return Some(value.into());
    }
    let mut plain = String::new();
    let mut rest = value.chars();
    while let Some(next) = rest.next() {
        plain.push(if next == '\\' { rest.next().filter(|it| !it.is_alphabetic())? } else { next });
    }
    Some(plain.into())
}

#[cfg(test)]
mod tests {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn each_format_gives_its_valid_headers() {
        let all = [Some(PARENT), Some("a=1"), Some("b=2,c=3")];
        for (text, expected) in [
            ("@", [Some(PARENT), None, None]),
            ("#Mon 09:05\r\nbaggage=b\\=2,c\\=3\r\ntraceparent=@\r\ntracestate=a\\=1\r\n", all),
            (r#"{"traceparent": "@", "tracestate": "a=1", "baggage": "b=2,c=3", "x": 1}"#, all),
            (
                r#"{"traceparent": "@", "tracestate": "a\r\nb", "baggage": "é"}"#,
                [Some(PARENT), None, None],
            ),
            ("traceparent=@x\ntracestate=a=1\nbaggage=b=2", [None, None, Some("b=2")]),
            ("00-00000000000000000000000000000000-b7ad6b7169203331-01", [None; 3]),
            (&format!("baggage=a={}", "b".repeat(9000)), [None; 3]),
            ("{", [None; 3]),
            (r#""@""#, [Some(PARENT), None, None]),
            (
                r#"{"TraceParent": "@", "traceState": "a=1,\tb=2", "baggage": {}}"#,
                [Some(PARENT), Some("a=1,b=2"), None],
            ),
            ("traceparent=@\ntracestate=a=1,nonsense", [Some(PARENT), None, None]),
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
