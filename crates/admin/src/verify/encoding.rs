//! Recognizes and removes the encodings of Kafka Connect's converters.
//!
//! `pgoutbox verify` and `pgoutbox trace` use this to compare a record with its row, whichever
//! converter wrote it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// The form of a key, value or header, regardless of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WireFormat {
    Null,
    /// The JSON text `null`.
    JsonNull,
    JsonString,
    /// An object or array.
    Json {
        /// Whether there is whitespace outside strings.
        has_spaces: bool,
    },
    /// `{"schema": …, "payload": …}`.
    WithSchema {
        /// Whether the payload is a JSON object.
        is_struct: bool,
    },
    /// Confluent's wire format: a zero byte and a schema ID.
    Registry,
    /// What `StringConverter` prints for a struct.
    JavaStruct,
    /// Any other text or bytes.
    Plain,
}

/// The wrapper that `JsonConverter` writes with `schemas.enable=true`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WithSchema<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    #[serde(borrow)]
    payload: &'a RawValue,
}

impl WireFormat {
    /// Detects the format of a key, value or header. `bytes` is `None` for a null one.
    pub(super) fn detect(bytes: Option<&[u8]>) -> Self {
        let Some(bytes) = bytes else { return Self::Null };
        if let Some(WithSchema { payload, .. }) = parse_schema_wrapper(bytes) {
            return Self::WithSchema { is_struct: payload.get().starts_with('{') };
        }
        match bytes {
            b"null" => Self::JsonNull,
            [0, _, _, _, _, ..] => Self::Registry,
            [b'"', ..] if is_json(bytes) => Self::JsonString,
            [b'{' | b'[', ..] if is_json(bytes) => {
                let compact = with_json_spacing(bytes, b"");
                Self::Json { has_spaces: compact.len() < bytes.len() }
            }
            _ if bytes.starts_with(b"Struct{") => Self::JavaStruct,
            _ => Self::Plain,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::JsonNull => "the JSON text `null`",
            Self::JsonString => "a JSON string",
            Self::Json { has_spaces: true } => "JSON with whitespace",
            Self::Json { has_spaces: false } => "compact JSON",
            Self::WithSchema { is_struct: true } => "a JSON object with a schema",
            Self::WithSchema { is_struct: false } => "a JSON scalar with a schema",
            Self::Registry => "data with a schema registry ID",
            Self::JavaStruct => "Java's `Struct{…}` text",
            Self::Plain => "plain text or bytes",
        }
    }
}

/// Returns the content without `JsonConverter`'s schema wrapper and string quoting. Other bytes are
/// left unchanged.
pub(super) fn strip_json_encoding(bytes: &[u8]) -> Cow<'_, [u8]> {
    let json = strip_schema_wrapper(bytes);
    if json.starts_with(b"\"")
        && let Ok(text) = serde_json::from_slice::<String>(json)
    {
        return Cow::Owned(text.into_bytes());
    }
    Cow::Borrowed(json)
}

/// Returns an event ID in a form that is the same under every converter. It strips encodings until
/// none is left, because the ID itself may look encoded.
pub(crate) fn normalize_id_header(header: &[u8]) -> Cow<'_, [u8]> {
    let mut id = Cow::Borrowed(header);
    loop {
        let inner = strip_json_encoding(&id);
        if inner.len() == id.len() {
            return id;
        }
        id = Cow::Owned(inner.into_owned());
    }
}

/// Returns the members of a JSON object, ignoring a schema wrapper. Returns `None` for anything but
/// an object.
pub(super) fn json_members(bytes: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_slice(strip_schema_wrapper(bytes)).ok()
}

pub(super) fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
}

/// Returns the JSON with `space` after each colon and comma, and no other whitespace outside
/// strings.
pub(super) fn with_json_spacing(json: &[u8], space: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(json.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        if is_in_string || !byte.is_ascii_whitespace() {
            text.push(byte);
        }
        if !is_in_string && matches!(byte, b':' | b',') {
            text.extend_from_slice(space);
        }
        if byte == b'"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text
}

fn strip_schema_wrapper(bytes: &[u8]) -> &[u8] {
    parse_schema_wrapper(bytes).map_or(bytes, |it| it.payload.get().as_bytes())
}

fn parse_schema_wrapper(bytes: &[u8]) -> Option<WithSchema<'_>> {
    if !bytes.starts_with(b"{\"schema\":") {
        return None;
    }
    let wrapper: WithSchema<'_> = serde_json::from_slice(bytes).ok()?;
    // The only JSON value that starts with `n` is `null`.
    let schema_is_object_or_null = wrapper.schema.get().starts_with(['{', 'n']);
    schema_is_object_or_null.then_some(wrapper)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_recognized_and_removed() {
        let scalar = WireFormat::WithSchema { is_struct: false };
        for (text, encoding, content) in [
            ("k1", WireFormat::Plain, "k1"),
            (r#""k"1"#, WireFormat::Plain, r#""k"1"#),
            (r#""k\"1""#, WireFormat::JsonString, r#"k"1"#),
            (r#"{"schema":{"type":"int64"},"payload":41}"#, scalar, "41"),
            (r#"{"schema":{"type":"string"},"payload":"k"}"#, scalar, "k"),
            (r#"{"a":"b c"}"#, WireFormat::Json { has_spaces: false }, r#"{"a":"b c"}"#),
            (r#"{"a": 1}"#, WireFormat::Json { has_spaces: true }, r#"{"a": 1}"#),
            ("\0\0\0\0\x07k", WireFormat::Registry, "\0\0\0\0\x07k"),
        ] {
            assert_eq!(WireFormat::detect(Some(text.as_bytes())), encoding, "{text}");
            assert_eq!(strip_json_encoding(text.as_bytes()), content.as_bytes());
        }
    }

    #[test]
    fn an_id_in_quotes_matches_its_encoded_header() {
        assert_eq!(normalize_id_header(br#""\"a\"""#), normalize_id_header(br#""a""#));
    }

    #[test]
    fn respacing_leaves_strings_alone() {
        let json = br#"{"a\\" :"b:\", c",  "d":[1,2]}"#;
        assert_eq!(with_json_spacing(json, b" "), br#"{"a\\": "b:\", c", "d": [1, 2]}"#);
    }
}
