//! Time-based UUIDs in Cassandra's order, and positions in a topic.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::primitives::timestamp::Timestamp;

/// 1970 in a UUID's unit, 100 ns since 1582-10-15 (RFC 9562, section 5.1).
const UNIX_EPOCH: i64 = 0x01B2_1DD2_1381_4000;
const LAST_TICK: i64 = (1 << 60) - 1;
/// Cassandra breaks a tie by comparing the last eight bytes as signed numbers.
const SIGNS: u64 = 0x8080_8080_8080_8080;
const MINUTE: i64 = 60_000_000;

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct Offset {
    ticks: i64,
    rest: u64,
}

/// Everything up to here: all earlier minutes, and this minute's rows up to an offset.
///
/// With minute buckets, a row belongs to the minute of its bucket even if its offset says otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Cursor {
    /// Since 1970.
    pub minute: i64,
    pub after: Offset,
}

/// How the offset column orders UUIDs with the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetOrder {
    TimeUuid,
    /// Compares the last eight bytes as unsigned numbers.
    Uuid,
}

impl OffsetOrder {
    /// Converts between a column's value and the offset that sorts as it does, in either direction.
    pub fn convert(self, offset: Offset) -> Offset {
        match self {
            Self::TimeUuid => offset,
            Self::Uuid => Offset { rest: offset.rest ^ SIGNS, ..offset },
        }
    }
}

impl Offset {
    pub const MIN: Self = Self { ticks: 0, rest: 0 };
    pub const MAX: Self = Self { ticks: LAST_TICK, rest: u64::MAX };

    /// The highest offset that is earlier than `time`.
    pub fn before(time: Timestamp) -> Self {
        let ticks = time.as_micros().saturating_mul(10).saturating_add(UNIX_EPOCH - 1);
        Self { ticks: ticks.clamp(0, LAST_TICK), rest: u64::MAX }
    }

    /// `None` unless it is a time-based UUID.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (time, rest) = bytes.split_first_chunk::<8>()?;
        let time = Some(u64::from_be_bytes(*time)).filter(|time| time & 0xF000 == 0x1000)?;
        let ticks = (time & 0x0FFF) << 48 | (time >> 16 & 0xFFFF) << 32 | time >> 32;
        Some(Self {
            ticks: ticks.cast_signed(),
            rest: u64::from_be_bytes(rest.try_into().ok()?) ^ SIGNS,
        })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        let ticks = self.ticks.cast_unsigned();
        let time = ticks << 32 | (ticks >> 32 & 0xFFFF) << 16 | 0x1000 | ticks >> 48;
        (u128::from(time) << 64 | u128::from(self.rest ^ SIGNS)).to_be_bytes()
    }

    pub fn time(self) -> Timestamp {
        Timestamp::from_micros((self.ticks - UNIX_EPOCH).div_euclid(10))
    }

    /// Since 1970.
    pub fn second(self) -> i64 {
        self.time().as_micros().div_euclid(1_000_000)
    }
}

impl Cursor {
    /// Before all rows of `minute`.
    pub const fn start(minute: i64) -> Self {
        Self { minute, after: Offset::MIN }
    }

    /// After all rows that are earlier than `time`.
    pub fn at(time: Timestamp) -> Self {
        Self { minute: minute_of(time), after: Offset::before(time) }
    }

    /// The cursor as an offset within its minute.
    pub fn offset(self) -> Offset {
        self.after.clamp(minute_start(self.minute), minute_start(self.minute + 1))
    }

    pub fn time(self) -> Timestamp {
        self.offset().time()
    }
}

pub fn minute_of(time: Timestamp) -> i64 {
    time.as_micros().div_euclid(MINUTE)
}

/// The highest offset before `minute`.
pub fn minute_start(minute: i64) -> Offset {
    Offset::before(Timestamp::from_micros(minute.saturating_mul(MINUTE)))
}

/// Ascending offsets that divide a range which is too expensive to read. Its rows are probably in `minute`, or else recent.
pub fn split_points((after, until): (Offset, Offset), minute: Option<i64>) -> Vec<Offset> {
    let eighths = |from: Offset, to: Offset| {
        let [from, to] = [from, to].map(|it| i128::from(it.ticks) << 64 | i128::from(it.rest));
        (1..8).filter_map(move |part| {
            let point = from + (to - from) / 8 * part;
            Some(Offset {
                ticks: (point >> 64).try_into().ok()?,
                rest: (point & i128::from(u64::MAX)).try_into().ok()?,
            })
        })
    };
    let mut points: Vec<_> = match minute {
        Some(minute) => {
            let start = minute_start(minute);
            let end = minute_start(minute + 1);
            [start].into_iter().chain(eighths(start, end)).chain([end]).collect()
        }
        None => [1 << 22, 1 << 18, 1 << 14, 1 << 10, 1 << 6, -1]
            .map(|age| minute_start(minute_of(Timestamp::now()) - age))
            .into(),
    };
    let is_inside = |point: &Offset| after < *point && *point < until;
    points.retain(is_inside);
    if points.is_empty() {
        points.extend(eighths(after, until).filter(is_inside));
    }
    points.dedup();
    points
}

pub fn ago(duration: Duration) -> Timestamp {
    Timestamp::from_micros(Timestamp::now().as_micros().saturating_sub(micros(duration)))
}

pub fn in_future(duration: Duration) -> Timestamp {
    Timestamp::from_micros(Timestamp::now().as_micros().saturating_add(micros(duration)))
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// The usual text of a UUID.
pub fn uuid_text(bytes: [u8; 16]) -> [u8; 36] {
    let digit = |nibble: u8| if nibble < 10 { b'0' + nibble } else { b'a' + nibble - 10 };
    let mut digits = bytes.into_iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]);
    std::array::from_fn(|index| match index {
        8 | 13 | 18 | 23 => b'-',
        _ => digits.next().unwrap_or_default(),
    })
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&uuid_text(self.to_bytes())))
    }
}

impl FromStr for Offset {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = u128::from_str_radix(&text.replace('-', ""), 16).ok();
        let offset = number.and_then(|number| Self::from_bytes(&number.to_be_bytes()));
        let offset = offset.filter(|offset| offset.to_string().eq_ignore_ascii_case(text));
        offset.ok_or_else(|| format!("`{text}` is not a time-based UUID"))
    }
}

impl TryFrom<String> for Offset {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Offset> for String {
    fn from(offset: Offset) -> Self {
        offset.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use scylla::value::CqlTimeuuid;

    use super::*;

    #[test]
    fn the_time_is_that_of_the_standard() {
        // RFC 9562, appendix A.1.
        let offset: Offset = "C232AB00-9414-11EC-B3C8-9F6BDECED846".parse().unwrap();
        assert_eq!(offset.time().to_string(), "2022-02-22T19:22:22.000000Z");
        assert!(Offset::before(offset.time()) < offset);
        assert!("01890a5d-ac96-774b-bcce-b302099a8057".parse::<Offset>().is_err());
    }

    #[test]
    fn a_cursors_offset_stays_within_its_minute() {
        let offset = |after| Cursor { minute: 7, after }.offset();
        assert_eq!([Offset::MIN, Offset::MAX].map(offset), [7, 8].map(minute_start));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn splitting_a_range_ends(minute in proptest::option::of(0..40_000_000_i64), ticks in 1..LAST_TICK) {
            let (row, mut range, mut depth) = (Offset { ticks, rest: 99 }, (Offset::MIN, Offset::MAX), 0);
            while let points = split_points(range, minute) && !points.is_empty() {
                prop_assert!(points.is_sorted() && depth < 50);
                let (before, rest) = points.split_at(points.partition_point(|point| *point < row));
                range = (*before.last().unwrap_or(&range.0), *rest.first().unwrap_or(&range.1));
                depth += 1;
            }
            prop_assert!(range.1.ticks == range.0.ticks && range.1.rest - range.0.rest < 8);
        }

        #[test]
        fn offsets_are_ordered_as_by_the_driver(ticks in 0..LAST_TICK, step in 0..2_i64, rests: [u64; 2]) {
            let [a, b] = [Offset { ticks, rest: rests[0] }, Offset { ticks: ticks + step, rest: rests[1] }];
            let [theirs_a, theirs_b] = [a, b].map(|it| CqlTimeuuid::from_bytes(it.to_bytes()));
            prop_assert_eq!(a.cmp(&b), theirs_a.cmp(&theirs_b));
            prop_assert_eq!(theirs_a.to_string().parse(), Ok(a));
        }
    }
}
