//! `trace_context`: the W3C trace headers from a column. Anything malformed is omitted, and never fails the event.

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;

use super::event::Headers;
use super::row::{Row, ValueSource};
use crate::primitives::span::TraceParent;

/// With the length that the W3C specifications require a system to propagate.
const HEADERS: [(&str, usize); 3] = [("traceparent", 512), ("tracestate", 512), ("baggage", 8192)];

#[derive(Debug)]
pub(super) struct TraceContext {
    source: ValueSource,
    /// `None` for a header that the route sets itself.
    indexes: [Option<u8>; 3],
}

#[derive(Default, Deserialize)]
struct Carrier<'a> {
    traceparent: Option<Cow<'a, str>>,
    tracestate: Option<Cow<'a, str>>,
    baggage: Option<Cow<'a, str>>,
}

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

/// The values of [`HEADERS`] in a bare `traceparent`, a JSON object or Java properties.
fn parse(text: &str) -> [Option<Cow<'_, str>>; 3] {
    let text = text.trim();
    let Carrier { traceparent, tracestate, baggage } = match text.as_bytes() {
        [b'{', ..] => serde_json::from_str(text).unwrap_or_default(),
        [b'0'..=b'9', ..] => Carrier { traceparent: Some(text.into()), ..Carrier::default() },
        _ => properties(text),
    };
    let traceparent = traceparent.filter(|it| TraceParent::parse(it.as_bytes()).is_some());
    let tracestate = tracestate.filter(|_| traceparent.is_some());
    let mut values = [traceparent, tracestate, baggage];
    for (value, (_, limit)) in values.iter_mut().zip(HEADERS) {
        value.take_if(|it| {
            it.is_empty() || it.len() > limit || !it.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        });
    }
    values
}

fn properties(text: &str) -> Carrier<'_> {
    let mut carrier = Carrier::default();
    for (name, value) in text.lines().filter_map(|line| line.split_once(['=', ':'])) {
        match name.trim() {
            "traceparent" => carrier.traceparent = unescape(value.trim()),
            "tracestate" => carrier.tracestate = unescape(value.trim()),
            "baggage" => carrier.baggage = unescape(value.trim()),
            _ => {}
        }
    }
    carrier
}

/// `None` for the escape of a character that no header may contain.
fn unescape(value: &str) -> Option<Cow<'_, str>> {
    if !value.contains('\\') {
        return Some(value.into());
    }
    let (mut plain, mut rest) = (String::new(), value.chars());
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
        ] {
            let text = text.replace('@', PARENT);
            assert_eq!(super::parse(&text).each_ref().map(Option::as_deref), expected, "{text}");
        }
    }
}
