//! Defines the tests' own log sequence number, so that they need none of the product's code.

use std::fmt;
use std::str::FromStr;

/// A byte position in the WAL, written `16/B374D848`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(u64);

impl Lsn {
    pub const ZERO: Self = Self(0);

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

    #[must_use]
    pub const fn plus(self, bytes: u64) -> Self {
        Self(self.0 + bytes)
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
        let invalid = || format!("`{text}` is not an LSN");
        let parse_half = |digits| u32::from_str_radix(digits, 16).map_err(|_| invalid());
        let (high, low) = text.split_once('/').ok_or_else(invalid)?;
        Ok(Self(u64::from(parse_half(high)?) << 32 | u64::from(parse_half(low)?)))
    }
}
