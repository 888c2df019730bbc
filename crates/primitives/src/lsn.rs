//! Defines the log sequence number (LSN), which is parsed, displayed and serialized in PostgreSQL's
//! own notation.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A byte position in the WAL (`pg_lsn`), written `16/B374D848`: two hexadecimal halves.
///
/// Source: PostgreSQL manual, "pg_lsn Type".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(u64);

impl Lsn {
    /// `0/0` is PostgreSQL's invalid LSN, and sorts before all others.
    pub const ZERO: Self = Self(0);

    /// Creates the LSN that is `bytes` after the beginning of the WAL.
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    pub const fn as_u64(self) -> u64 {
        self.0
    }

    /// Returns the number of bytes from `earlier` to `self`, or zero if `earlier` is in fact later.
    pub const fn bytes_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Adds `bytes` to the position, saturating at the largest LSN.
    #[must_use]
    pub const fn plus(self, bytes: u64) -> Self {
        Self(self.0.saturating_add(bytes))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

impl FromStr for Lsn {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse_half = |digits: &str| {
            // `from_str_radix` would accept a leading `+`.
            if digits.starts_with('+') {
                return None;
            }
            u32::from_str_radix(digits, 16).ok()
        };
        let halves =
            text.split_once('/').and_then(|(high, low)| parse_half(high).zip(parse_half(low)));
        let (high, low) = halves.ok_or_else(|| {
            format!("`{text}` is not an LSN (two hexadecimal numbers, as in `16/B374D848`)")
        })?;
        Ok(Self(u64::from(high) << 32 | u64::from(low)))
    }
}

impl Serialize for Lsn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Lsn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_lsn_round_trips_through_text() {
        let lsn: Lsn = "16/B374D848".parse().unwrap();
        assert_eq!(lsn.as_u64(), 0x16_B374_D848);
        assert_eq!(lsn.to_string(), "16/B374D848");
        assert_eq!("0/0".parse(), Ok(Lsn::ZERO));
    }

    #[test]
    fn malformed_lsns_are_rejected() {
        for text in ["", "16", "16/", "/1", "+1/2", "1/2/3", "G/0", "123456789/0"] {
            assert!(text.parse::<Lsn>().is_err(), "{text}");
        }
    }
}
