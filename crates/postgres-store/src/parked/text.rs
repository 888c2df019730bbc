//! Escapes arbitrary bytes for the text columns of `pgoutbox.parked`, and restores them.
//!
//! A logical message, or a value in a `SQL_ASCII` database, may contain any bytes. A text column
//! accepts neither NUL nor a character that the database's encoding lacks. Such a byte is stored as
//! a backslash and three octal digits, and a backslash is doubled. That is the format which
//! PostgreSQL's `decode(…, 'escape')` reads.

use std::borrow::Cow;
use std::fmt::Write as _;

/// The characters, other than NUL, that a database's text columns are certain to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TextEncoding {
    Unicode,
    /// Only ASCII is safe, because every encoding but UTF-8 lacks some characters.
    Ascii,
}

impl TextEncoding {
    pub(super) fn from_server_encoding(server_encoding: &str) -> Self {
        // `SQL_ASCII` stores any bytes, but the server still checks that the client sends valid
        // UTF-8.
        match server_encoding {
            "UTF8" | "SQL_ASCII" => Self::Unicode,
            _ => Self::Ascii,
        }
    }

    /// Returns `bytes` as text if the database can store them without escaping.
    pub(super) fn verbatim(self, bytes: &[u8]) -> Option<&str> {
        let text = str::from_utf8(bytes).ok()?;
        (!bytes.contains(&0) && (self == Self::Unicode || text.is_ascii())).then_some(text)
    }

    /// Escapes `bytes` so that the database can store them, and [`unescape`] restores them exactly.
    pub(super) fn escape(self, bytes: &[u8]) -> Cow<'_, str> {
        if let Some(text) = self.verbatim(bytes).filter(|text| !text.contains('\\')) {
            return Cow::Borrowed(text);
        }

        // The extra capacity leaves room for a few escapes.
        let mut escaped = String::with_capacity(bytes.len() + 16);
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                let mut buffer = [0; 4];
                let bytes = character.encode_utf8(&mut buffer).as_bytes();
                match self.verbatim(bytes) {
                    Some("\\") => escaped.push_str("\\\\"),
                    Some(text) => escaped.push_str(text),
                    None => push_octal(&mut escaped, bytes),
                }
            }
            push_octal(&mut escaped, chunk.invalid());
        }
        Cow::Owned(escaped)
    }

    /// Returns the stored texts for which [`readable`] gives `text`.
    pub(super) fn stored_forms(self, text: &str) -> Vec<String> {
        let mut forms = vec![self.escape(text.as_bytes()).into_owned()];
        let keeps_escapes = text.contains('\\') && readable(text) == text;
        if keeps_escapes {
            forms.extend(self.verbatim(text.as_bytes()).map(str::to_owned));
        }
        forms
    }

    /// Replaces each character that the database cannot store with `?`. This loses information, so
    /// it is only for descriptions such as a failure's reason, and not for an event's values.
    pub(super) fn replace_unsupported(self, text: &str) -> String {
        let is_supported = |c: char| c != '\0' && (self == Self::Unicode || c.is_ascii());
        text.chars().map(|c| if is_supported(c) { c } else { '?' }).collect()
    }
}

fn push_octal(escaped: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string does not fail.
        write!(escaped, "\\{byte:03o}").unwrap_or_default();
    }
}

/// Restores the bytes that [`TextEncoding::escape`] was given.
pub(super) fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        let (byte, tail) = match (first, tail) {
            (b'\\', [b'\\', tail @ ..]) => (b'\\', tail),
            // Three octal digits, from `\000` to `\377`, encode one byte.
            (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', tail @ ..]) => {
                ((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'), tail)
            }
            _ => (first, tail),
        };
        bytes.push(byte);
        rest = tail;
    }
    bytes
}

/// Returns a stored text as the application wrote it. If that is not UTF-8 or has a NUL, an
/// operator could not type it, so it keeps its escapes.
pub(super) fn readable(stored: &str) -> String {
    match String::from_utf8(unescape(stored)) {
        Ok(text) if !text.contains('\0') => text,
        _ => stored.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_bytes_are_storable_and_round_trip(bytes: Vec<u8>) {
            for encoding in [TextEncoding::Unicode, TextEncoding::Ascii] {
                let escaped = encoding.escape(&bytes);
                prop_assert!(encoding.verbatim(escaped.as_bytes()).is_some());
                prop_assert_eq!(unescape(&escaped), &*bytes);
            }
        }

        #[test]
        fn the_readable_text_selects_the_stored_one(bytes: Vec<u8>, text: String) {
            for encoding in [TextEncoding::Unicode, TextEncoding::Ascii] {
                for original in [bytes.as_slice(), text.as_bytes()] {
                    let stored = encoding.escape(original).into_owned();
                    prop_assert!(encoding.stored_forms(&readable(&stored)).contains(&stored));
                }
            }
        }
    }

    #[test]
    fn only_a_text_that_cannot_be_typed_is_shown_with_escapes() {
        assert_eq!(readable(r"CORP\\alice"), r"CORP\alice");
        assert_eq!(readable(r"M\303\274ller"), "Müller");
        assert_eq!(readable(r"a\\b\377"), r"a\\b\377");
        assert_eq!(readable(r"a\000"), r"a\000");
    }

    #[test]
    fn two_backslashes_do_not_select_a_text_with_one() {
        assert_eq!(TextEncoding::Unicode.stored_forms(r"CORP\\alice"), [r"CORP\\\\alice"]);
    }

    #[test]
    fn only_backslashes_and_unsupported_bytes_are_escaped() {
        assert_eq!(TextEncoding::Unicode.escape("Müller/7".as_bytes()), "Müller/7");
        assert_eq!(TextEncoding::Ascii.escape("Müller/7".as_bytes()), r"M\303\274ller/7");
        assert_eq!(TextEncoding::Unicode.escape(b"a\\b\0\xff"), r"a\\b\000\377");
        assert_eq!(TextEncoding::Ascii.replace_unsupported("…x\0"), "?x?");
    }
}
