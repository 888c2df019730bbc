//! A place as text: `16/B374D848:3`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::Place;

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
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn text_and_place_agree_both_ways() {
        let place = Place { commit_lsn: Lsn::new(0x16_B374_D848), ordinal: 3 };
        assert_eq!(place.to_string(), "16/B374D848:3");
        assert_eq!("16/B374D848:3".parse(), Ok(place));
        for wrong in ["", "16/B374D848", ":3", "16/B374D848:", "16/B374D848:-1"] {
            assert!(wrong.parse::<Place>().is_err(), "{wrong}");
        }
    }
}
