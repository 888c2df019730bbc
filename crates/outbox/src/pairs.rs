//! Encodes a list of named binary values, such as a row's headers, in one column. The Cassandra
//! source provides such columns, and routing reads them.
//!
//! The encoding is that of a CQL map: the number of pairs, and then each name and value, prefixed
//! with its length. All numbers are big-endian `i32`, and a negative length stands for NULL.

use std::collections::BTreeMap;

use bytes::Buf;

/// A name and its value, which is `None` for NULL.
pub type Pair<'a> = (&'a str, Option<&'a [u8]>);

/// Decodes a column into its pairs. Returns `None` if the encoding is invalid, or if a name is NULL
/// or not UTF-8.
pub fn parse(mut bytes: &[u8]) -> Option<Vec<Pair<'_>>> {
    let mut pairs = Vec::new();
    let pair_count = bytes.try_get_i32().ok()?;
    for _ in 0..pair_count {
        let nullable_name = take_length_prefixed(&mut bytes)?;
        let name = std::str::from_utf8(nullable_name?).ok()?;
        let value = take_length_prefixed(&mut bytes)?;
        pairs.push((name, value));
    }
    bytes.is_empty().then_some(pairs)
}

/// Encodes `pairs` as the value of one column. It is the inverse of [`parse`].
#[cfg(any(test, feature = "cassandra"))]
pub fn encode(pairs: &[Pair<'_>]) -> Vec<u8> {
    use bytes::BufMut;

    let length = |length: usize| i32::try_from(length).unwrap_or(i32::MAX);
    let mut bytes = length(pairs.len()).to_be_bytes().to_vec();
    for part in pairs.iter().flat_map(|(name, value)| [Some(name.as_bytes()), *value]) {
        bytes.put_i32(part.map_or(-1, |part| length(part.len())));
        bytes.put_slice(part.unwrap_or_default());
    }
    bytes
}

/// Converts encoded pairs into a JSON object, and replaces invalid UTF-8 in the values. An invalid
/// encoding gives `{}`.
pub fn to_json(bytes: &[u8]) -> String {
    let pairs = parse(bytes).unwrap_or_default().into_iter();
    let members: BTreeMap<_, _> =
        pairs.map(|(name, value)| (name, value.map(String::from_utf8_lossy))).collect();
    serde_json::to_string(&members).unwrap_or_default()
}

/// Removes one name or value from the front of `bytes`. Returns `Some(None)` for NULL, and `None`
/// if `bytes` is too short.
fn take_length_prefixed<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let Ok(length) = usize::try_from(bytes.try_get_i32().ok()?) else { return Some(None) };
    bytes.split_off(..length).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_encoding_is_parsed() {
        let pairs = [("a", Some(&b"\xff"[..])), ("", None), ("c", Some(b""))];
        let bytes = encode(&pairs);
        assert_eq!(parse(&bytes).unwrap(), pairs);
        assert_eq!(to_json(&bytes), "{\"\":null,\"a\":\"\u{fffd}\",\"c\":\"\"}");
        assert!((0..bytes.len()).all(|length| parse(&bytes[..length]).is_none()));
        // This input announces `i32::MAX` pairs, and contains none.
        assert_eq!(parse(b"\x7f\xff\xff\xff"), None);
    }
}
