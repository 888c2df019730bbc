//! Reads a user's file as text, in the encodings that editors and shells write.
//!
//! It serves configuration files, the secrets that they reference, and the input of `pgoutbox
//! import`. Reading is bounded, and no error quotes the file's content.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size limit of a stream or an imported file, in bytes. A configuration with 2,000 routes has
/// less than 1 MiB.
pub(crate) const MAX_FILE_SIZE: u64 = 8 << 20;

/// Why a file cannot be used as text. No variant shows its content.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TextError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the file exceeds the size limit of {} MiB", MAX_FILE_SIZE >> 20)]
    TooLarge,
    #[error("line {line} is not valid {encoding}; save the file as UTF-8")]
    Invalid { encoding: &'static str, line: usize },
    #[error("the file is encoded as UTF-32; save it as UTF-8")]
    Utf32,
    #[error("line {line} contains a NUL character, so this is not a text file")]
    Binary { line: usize },
}

/// Reads a file, and decodes it with [`decode`].
pub(crate) fn read(path: &Path) -> Result<String, TextError> {
    decode(&read_file(File::open(path)?)?)
}

/// Reads a UTF-8 file without changing any byte, which is necessary for secrets.
pub(super) fn read_verbatim(path: &Path) -> io::Result<String> {
    let text = read_file(File::open(path)?).and_then(|bytes| decode_utf8(&bytes));
    text.map_err(io::Error::other)
}

/// Reads a file or stream to its end. Fails beyond [`MAX_FILE_SIZE`], so an endless stream is
/// rejected too.
pub(crate) fn read_bytes(stream: impl Read) -> Result<Vec<u8>, TextError> {
    read_up_to(stream, MAX_FILE_SIZE)
}

/// Reads a regular file of any size, or up to [`MAX_FILE_SIZE`] from a device or pipe, which
/// reports a size of 0 and may never end.
fn read_file(file: File) -> Result<Vec<u8>, TextError> {
    let size = file.metadata()?.len();
    read_up_to(file, size.max(MAX_FILE_SIZE))
}

fn read_up_to(stream: impl Read, limit: u64) -> Result<Vec<u8>, TextError> {
    let mut bytes = Vec::new();
    // One extra byte shows whether the stream exceeds the limit.
    let size = stream.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if size as u64 > limit { Err(TextError::TooLarge) } else { Ok(bytes) }
}

/// Decodes UTF-8 or UTF-16, and removes a byte order mark.
///
/// Without the mark, UTF-16 is recognized as in YAML 1.2, section 5.2: the first character must be
/// ASCII.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, TextError> {
    // Each pattern is a byte order mark, or an ASCII character with the zero bytes that the
    // encoding pads it with.
    let text = match bytes {
        [0xFF, 0xFE, 0, 0, ..]
        | [0, 0, 0xFE, 0xFF, ..]
        | [0, 0, 0, 1..=0x7F, ..]
        | [1..=0x7F, 0, 0, 0, ..] => Err(TextError::Utf32),
        [0xFF, 0xFE, ..] | [1..=0x7F, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xFE, 0xFF, ..] | [0, 1..=0x7F, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => decode_utf8(bytes),
    }?;
    reject_nul(text.trim_start_matches('\u{feff}').to_owned())
}

/// Like [`decode`], but reads a file that is not Unicode as Latin-1, the encoding of Java's
/// properties files.
pub(crate) fn decode_or_latin1(bytes: &[u8]) -> Result<String, TextError> {
    let has_utf8_byte_order_mark = bytes.starts_with(b"\xEF\xBB\xBF");
    match decode(bytes) {
        Err(TextError::Invalid { encoding: "UTF-8", .. }) if !has_utf8_byte_order_mark => {
            reject_nul(bytes.iter().copied().map(char::from).collect())
        }
        decoded => decoded,
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<String, TextError> {
    str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
        TextError::Invalid { encoding: "UTF-8", line: last_line(valid) }
    })
}

/// Decodes UTF-16 in the byte order that `to_code_unit` implements.
fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let invalid =
        |valid: &str| TextError::Invalid { encoding: "UTF-16", line: last_line(valid.as_bytes()) };
    let (units, odd_byte) = bytes.as_chunks();
    let mut text = String::with_capacity(units.len());
    for character in char::decode_utf16(units.iter().copied().map(to_code_unit)) {
        text.push(character.map_err(|_| invalid(&text))?);
    }
    if odd_byte.is_empty() { Ok(text) } else { Err(invalid(&text)) }
}

/// Fails if `text` contains NUL, because a parser might take it for the end of the file and ignore
/// the rest.
fn reject_nul(text: String) -> Result<String, TextError> {
    match text.split_once('\0') {
        Some((before, _)) => Err(TextError::Binary { line: last_line(before.as_bytes()) }),
        None => Ok(text),
    }
}

/// Returns the one-based number of the line in which `bytes` end.
fn last_line(bytes: &[u8]) -> usize {
    bytes.split(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: é\r\n# 🦀\n";

    fn error(result: Result<String, TextError>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn unicode_is_decoded_with_and_without_a_byte_order_mark() {
        for text in [TEXT.to_owned(), format!("\u{feff}{TEXT}")] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), TEXT);
                assert_eq!(decode_or_latin1(bytes).unwrap(), TEXT);
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn latin1_is_read_only_on_request() {
        assert_eq!(decode_or_latin1(b"a=1\nb=\xE9").unwrap(), "a=1\nb=é");
        assert!(error(decode(b"a=1\nb=\xE9")).starts_with("line 2 is not valid UTF-8"));
        // A UTF-8 byte order mark rules out Latin-1.
        assert!(error(decode_or_latin1(b"\xEF\xBB\xBFb=\xE9")).contains("not valid UTF-8"));
    }

    #[test]
    fn undecodable_content_is_rejected_with_its_cause() {
        // The inputs are UTF-16 of odd length, an unpaired surrogate, UTF-32, text with a NUL, and
        // a gzip header.
        assert!(error(decode(b"\xFF\xFEa\0\n\0b")).starts_with("line 2 is not valid UTF-16"));
        assert!(error(decode(b"\xFF\xFE\x00\xD8a\0")).starts_with("line 1 is not valid UTF-16"));
        assert!(error(decode(b"\xFF\xFE\0\0a\0\0\0")).contains("UTF-32"));
        assert!(error(decode(b"a: 1\n\0b: 2")).starts_with("line 2 contains a NUL"));
        assert!(error(decode_or_latin1(b"\x1F\x8B\x08\0")).contains("not a text file"));
    }

    #[test]
    fn only_a_regular_file_may_exceed_the_size_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_FILE_SIZE + 1).unwrap();
        assert_eq!(read_verbatim(file.path()).unwrap().len() as u64, MAX_FILE_SIZE + 1);
        assert!(error(read(Path::new("/dev/zero"))).contains("size limit"));
    }

    #[test]
    fn reading_stops_at_the_size_limit() {
        assert!(read_bytes(io::repeat(b'#').take(MAX_FILE_SIZE)).is_ok());
        let mut long = io::repeat(b'#').take(3 * MAX_FILE_SIZE);
        let error = read_bytes(&mut long).unwrap_err();
        assert_eq!(error.to_string(), "the file exceeds the size limit of 8 MiB");
        // `limit` is the number of bytes left unread. Of `3 * MAX_FILE_SIZE`, only `MAX_FILE_SIZE +
        // 1` were consumed.
        assert_eq!(long.limit(), 2 * MAX_FILE_SIZE - 1);
    }
}
