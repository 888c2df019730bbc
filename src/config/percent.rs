//! Percent-encoding in URLs (RFC 3986, section 2.1).

use crate::unit::parse_hex;

/// What is wrong with an encoded text, without any part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PercentError {
    #[error("`%` must be followed by two hexadecimal digits (write a literal `%` as `%25`)")]
    Digits,
    #[error("a percent-encoded value is not UTF-8")]
    Utf8,
}

/// Decodes `text`; a `+` stays one.
pub(crate) fn percent_decode(text: &str) -> Result<String, PercentError> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.as_bytes().split_first_chunk().ok_or(PercentError::Digits)?;
        bytes.push(parse_hex(*digits).ok_or(PercentError::Digits)?);
        bytes.extend_from_slice(rest);
    }
    String::from_utf8(bytes).map_err(|_| PercentError::Utf8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_digits_stand_for_goes_in() {
        assert_eq!(percent_decode("a%2Fb%c3%A9+").as_deref(), Ok("a/b\u{e9}+"));
        assert_eq!(percent_decode("%"), Err(PercentError::Digits));
        assert_eq!(percent_decode("%g0"), Err(PercentError::Digits));
        assert_eq!(percent_decode("%ff"), Err(PercentError::Utf8));
    }
}
