//! Percent-encodes and decodes parts of URLs, such as passwords and path segments (RFC 3986,
//! section 2.1).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};

/// The reason why a text cannot be decoded. It never quotes the text, which may be a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PercentError {
    #[error("`%` must be followed by two hexadecimal digits (write a literal `%` as `%25`)")]
    InvalidEscape,
    #[error("a percent-encoded value is not UTF-8")]
    InvalidUtf8,
}

/// Decodes `text`. Unlike in HTML forms, a `+` is not decoded to a space.
pub fn percent_decode(text: &str) -> Result<String, PercentError> {
    // The `percent_encoding` crate accepts a stray `%`. This function rejects it, as libpq does.
    let starts_with_two_hex_digits = |part: &str| {
        part.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split('%').skip(1).all(starts_with_two_hex_digits) {
        return Err(PercentError::InvalidEscape);
    }
    percent_decode_str(text).decode_utf8().map(Into::into).map_err(|_| PercentError::InvalidUtf8)
}

/// Encodes all but the unreserved characters of RFC 3986.
pub fn percent_encode(text: &[u8]) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    percent_encoding::percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_escapes_are_decoded_and_invalid_ones_are_rejected() {
        assert_eq!(percent_decode("a%2Fb%c3%A9+").as_deref(), Ok("a/b\u{e9}+"));
        assert_eq!(percent_decode("%"), Err(PercentError::InvalidEscape));
        assert_eq!(percent_decode("%g0"), Err(PercentError::InvalidEscape));
        assert_eq!(percent_decode("%ff"), Err(PercentError::InvalidUtf8));
    }
}
