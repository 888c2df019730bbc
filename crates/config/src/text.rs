//! Reads a user's file as text, which is UTF-8 unless a byte order mark says that it is UTF-16.
//!
//! It serves configuration files, secret files, and the input of `pgoutbox import`. Reading is
//! bounded, and no error quotes the file's content.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::UTF_8;

/// The size limit of a stream or an imported file, in bytes. A configuration with 2,000 routes has
/// less than 1 MiB.
const MAX_FILE_SIZE: u64 = 8 << 20;

/// Reads and [decodes](decode) a regular file of any size, or up to [`MAX_FILE_SIZE`] from a device
/// or pipe, which reports a size of 0 and may never end.
pub fn read(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    read_up_to(file, size.max(MAX_FILE_SIZE))
}

/// Reads and [decodes](decode) a stream. Fails beyond [`MAX_FILE_SIZE`], so an endless stream is
/// rejected too.
pub fn read_stream(stream: impl Read) -> io::Result<String> {
    read_up_to(stream, MAX_FILE_SIZE)
}

fn read_up_to(stream: impl Read, limit: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    // One extra byte shows whether the stream exceeds the limit.
    let size = stream.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if size as u64 > limit {
        let message = format!("the file exceeds the size limit of {} MiB", MAX_FILE_SIZE >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    decode(&bytes)
}

/// Returns the text without its byte order mark. Any error is of the kind `InvalidData`.
pub(super) fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let error_at = |character: char, problem: &str| {
        let line = 1 + text.chars().take_while(|c| *c != character).filter(|c| *c == '\n').count();
        let message = format!("line {line} {problem}; save the file as UTF-8");
        io::Error::new(ErrorKind::InvalidData, message)
    };

    // ASCII text in UTF-16 is also valid UTF-8, with a NUL beside each character.
    if text.contains('\0') {
        let problem = "has a NUL character, so the file is binary, UTF-32, or UTF-16 without a byte \
                       order mark";
        return Err(error_at('\0', problem));
    }
    if is_malformed {
        let problem = format!("is not in the encoding {}", encoding.name());
        return Err(error_at(char::REPLACEMENT_CHARACTER, &problem));
    }
    // A tool that adds a mark to a marked file leaves two, and the decoder removes only one.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: é\r\n# 🦀\n";

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn utf8_and_text_with_a_byte_order_mark_are_decoded() {
        let marked = format!("\u{feff}{TEXT}");
        let little = utf16(&marked, u16::to_le_bytes);
        let big = utf16(&marked, u16::to_be_bytes);
        for bytes in [TEXT.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode(bytes).unwrap(), TEXT);
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn any_other_encoding_is_named_as_the_cause() {
        let assert_rejected = |bytes: &[u8], cause: &str| {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with(cause), "{error}");
            assert!(error.ends_with("; save the file as UTF-8"), "{error}");
        };
        // These are Latin-1, UTF-16 of odd length, and an unpaired surrogate.
        assert_rejected(b"a=1\nb=\xE9", "line 2 is not in the encoding UTF-8");
        assert_rejected(b"\xFF\xFEa\0\n\0b", "line 2 is not in the encoding UTF-16LE");
        assert_rejected(b"\xFF\xFE\x00\xD8a\0", "line 1 is not in the encoding UTF-16LE");
        // These are UTF-16 without a mark, UTF-32, and text with a NUL.
        assert_rejected(&utf16(TEXT, u16::to_le_bytes), "line 1 has a NUL");
        assert_rejected(b"\xFF\xFE\0\0a\0\0\0", "line 1 has a NUL");
        assert_rejected(b"a: 1\n\0b: 2", "line 2 has a NUL");
    }

    #[test]
    fn only_a_regular_file_may_exceed_the_size_limit() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        io::copy(&mut io::repeat(b'#').take(MAX_FILE_SIZE + 1), &mut file).unwrap();
        assert_eq!(read(file.path()).unwrap().len() as u64, MAX_FILE_SIZE + 1);
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn reading_stops_at_the_size_limit() {
        assert!(read_stream(io::repeat(b'#').take(MAX_FILE_SIZE)).is_ok());
        let mut long = io::repeat(b'#').take(3 * MAX_FILE_SIZE);
        let error = read_stream(&mut long).unwrap_err();
        assert_eq!(error.to_string(), "the file exceeds the size limit of 8 MiB");
        // `limit` is the number of bytes left unread. Of `3 * MAX_FILE_SIZE`, only `MAX_FILE_SIZE +
        // 1` were consumed.
        assert_eq!(long.limit(), 2 * MAX_FILE_SIZE - 1);
    }
}
