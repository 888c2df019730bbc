//! Named binary values in one column, such as a row's headers.
//!
//! The encoding is that of a CQL map: a count, then each name and value after its length. All numbers are big-endian `i32`,
//! and a negative length is NULL.

use std::collections::BTreeMap;

use bytes::Buf;

pub type Pair<'a> = (&'a str, Option<&'a [u8]>);

/// `None` if the encoding is invalid or a name is not UTF-8.
pub fn parse(mut bytes: &[u8]) -> Option<Vec<Pair<'_>>> {
    let mut pairs = Vec::new();
    for _ in 0..bytes.try_get_i32().ok()? {
        pairs.push((std::str::from_utf8(take(&mut bytes)??).ok()?, take(&mut bytes)?));
    }
    bytes.is_empty().then_some(pairs)
}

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

/// A JSON object, in which invalid UTF-8 is replaced.
pub fn to_json(bytes: &[u8]) -> String {
    let pairs = parse(bytes).unwrap_or_default().into_iter();
    let members: BTreeMap<_, _> =
        pairs.map(|(name, value)| (name, value.map(String::from_utf8_lossy))).collect();
    serde_json::to_string(&members).unwrap_or_default()
}

fn take<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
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
        assert_eq!(parse(b"\x7f\xff\xff\xff"), None);
    }
}
