//! Defines the place of an event in its stream, which identifies and orders parked events. Its text
//! format is `COMMIT_LSN:ORDINAL`, as in `16/B374D848:3`.

use std::fmt;
use std::str::FromStr;

use pgoutbox_primitives::lsn::Lsn;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Transaction;

/// The location of one event. An event in the WAL has the same place however often it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// The LSN of the commit of the event's transaction. A row that was read from a table has no
    /// known commit, so its source assigns a substitute that keeps the events in order.
    pub commit_lsn: Lsn,
    /// The event's index within its transaction, starting at 0.
    pub ordinal: u32,
}

impl Place {
    /// A place that sorts after that of every event.
    pub const MAX: Self = Self { commit_lsn: Lsn::new(u64::MAX), ordinal: u32::MAX };

    pub fn new(transaction: &Transaction, ordinal: u32) -> Self {
        Self { commit_lsn: transaction.commit_lsn, ordinal }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.commit_lsn, self.ordinal)
    }
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once(':');
        let place = parts.and_then(|(lsn, ordinal)| {
            Some(Self { commit_lsn: lsn.parse().ok()?, ordinal: ordinal.parse().ok()? })
        });
        place.ok_or_else(|| {
            format!("invalid event position `{text}`; expected a value such as `16/B374D848:3`")
        })
    }
}

impl Serialize for Place {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Place {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::lsn::Lsn;

    use super::*;

    #[test]
    fn a_place_round_trips_through_text_and_malformed_text_is_rejected() {
        let place = Place { commit_lsn: Lsn::new(0x16_B374_D848), ordinal: 3 };
        assert_eq!(place.to_string(), "16/B374D848:3");
        assert_eq!("16/B374D848:3".parse(), Ok(place));
        for wrong in ["", "16/B374D848", ":3", "16/B374D848:", "16/B374D848:-1"] {
            assert!(wrong.parse::<Place>().is_err(), "{wrong}");
        }
    }
}
