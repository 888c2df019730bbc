//! Bytes as texts that the database can hold, and back.
//!
//! A logical message may hold any bytes, a value of a `SQL_ASCII` database too, and a text takes neither a NUL nor what its
//! encoding lacks. Such bytes are written as `decode(…, 'escape')` reads them.

use std::borrow::Cow;
use std::fmt::Write as _;

/// What the texts of a database can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TextColumn {
    Unicode,
    /// All encodings but UTF-8 lack some characters.
    Ascii,
}

impl TextColumn {
    pub(super) fn of(server_encoding: &str) -> Self {
        // `SQL_ASCII` takes any bytes, and the client's UTF-8 is checked all the same.
        match server_encoding {
            "UTF8" | "SQL_ASCII" => Self::Unicode,
            _ => Self::Ascii,
        }
    }

    /// `bytes` as they are, if the column takes them.
    pub(super) fn take(self, bytes: &[u8]) -> Option<&str> {
        let text = str::from_utf8(bytes).ok()?;
        (!bytes.contains(&0) && (self == Self::Unicode || text.is_ascii())).then_some(text)
    }

    /// Never the same text for different bytes.
    pub(super) fn escape(self, bytes: &[u8]) -> Cow<'_, str> {
        if let Some(text) = self.take(bytes).filter(|text| !text.contains('\\')) {
            return Cow::Borrowed(text);
        }
        let mut escaped = String::with_capacity(bytes.len() + 16);
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                let mut buffer = [0; 4];
                let bytes = character.encode_utf8(&mut buffer).as_bytes();
                match self.take(bytes) {
                    Some("\\") => escaped.push_str("\\\\"),
                    Some(text) => escaped.push_str(text),
                    None => push_octal(&mut escaped, bytes),
                }
            }
            push_octal(&mut escaped, chunk.invalid());
        }
        Cow::Owned(escaped)
    }

    /// For people only: what the column does not take becomes a question mark.
    pub(super) fn readable(self, text: &str) -> String {
        let taken = |c: char| c != '\0' && (self == Self::Unicode || c.is_ascii());
        text.chars().map(|c| if taken(c) { c } else { '?' }).collect()
    }
}

fn push_octal(escaped: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string does not fail.
        write!(escaped, "\\{byte:03o}").unwrap_or_default();
    }
}

/// What was escaped.
pub(super) fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        let (byte, tail) = match (first, tail) {
            (b'\\', [b'\\', tail @ ..]) => (b'\\', tail),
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_is_escaped_comes_back(bytes: Vec<u8>) {
            for column in [TextColumn::Unicode, TextColumn::Ascii] {
                let escaped = column.escape(&bytes);
                prop_assert!(column.take(escaped.as_bytes()).is_some());
                prop_assert_eq!(unescape(&escaped), &*bytes);
            }
        }
    }

    #[test]
    fn ordinary_texts_stay_as_they_are() {
        assert_eq!(TextColumn::Unicode.escape("Müller/7".as_bytes()), "Müller/7");
        assert_eq!(TextColumn::Ascii.escape("Müller/7".as_bytes()), r"M\303\274ller/7");
        assert_eq!(TextColumn::Unicode.escape(b"a\\b\0\xff"), r"a\\b\000\377");
        assert_eq!(TextColumn::Ascii.readable("…x\0"), "?x?");
    }
}
