//! Defines the positions that the Cassandra backend uses: the [`Offset`] of a row, and a [`Cursor`]
//! in a topic.
//!
//! An offset is a time-based (version 1) UUID. A *tick* is a UUID's unit of time, 100 ns.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

/// The Unix epoch in ticks since 1582-10-15, where a UUID's time starts (RFC 9562, section 5.1).
const UNIX_EPOCH_TICKS: i64 = 0x01B2_1DD2_1381_4000;
const TICKS_PER_MICRO: i64 = 10;
/// The highest value of a UUID's 60-bit timestamp.
const LAST_TICK: i64 = (1 << 60) - 1;
/// The sign bit of each of eight bytes. A `timeuuid` column breaks a tie by comparing the last
/// eight bytes as signed numbers, and flipping these bits gives a `u64` that sorts in the same way.
const SIGN_BITS: u64 = 0x8080_8080_8080_8080;
const MICROS_PER_MINUTE: i64 = 60_000_000;
/// The version field within the first eight bytes of a UUID.
const VERSION_MASK: u64 = 0xF000;
const VERSION_1: u64 = 0x1000;
/// The ages in minutes at which to split a range whose rows are probably recent. They go from about
/// eight years down to about an hour. The last age, -1, stands for the start of the next minute.
const SPLIT_AGES_MINUTES: [i64; 6] = [1 << 22, 1 << 18, 1 << 14, 1 << 10, 1 << 6, -1];

/// A time-based UUID that sorts as it does in a `timeuuid` column.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct Offset {
    /// The UUID's timestamp.
    ticks: i64,
    /// The UUID's last eight bytes (clock sequence and node), with their [`SIGN_BITS`] flipped.
    rest: u64,
}

/// A position in a topic. It follows all rows of earlier minutes, and the rows of `minute` up to
/// and including `after`.
///
/// If buckets are named after minutes, a row belongs to the minute of its bucket, even if its
/// offset has another time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Cursor {
    pub minute: i64,
    pub after: Offset,
}

/// How the offset column orders UUIDs with the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetOrder {
    /// A `timeuuid` column compares the last eight bytes as signed numbers.
    TimeUuid,
    /// A `uuid` column compares them as unsigned numbers.
    Uuid,
}

impl OffsetOrder {
    /// Converts a UUID from the column to an [`Offset`] that sorts in the column's order. The
    /// conversion is its own inverse, so it also turns such an offset back into the column's
    /// UUID.
    pub fn convert(self, offset: Offset) -> Offset {
        match self {
            Self::TimeUuid => offset,
            Self::Uuid => Offset { rest: offset.rest ^ SIGN_BITS, ..offset },
        }
    }
}

impl Offset {
    pub const MIN: Self = Self { ticks: 0, rest: 0 };
    pub const MAX: Self = Self { ticks: LAST_TICK, rest: u64::MAX };

    /// Returns the highest offset that is earlier than `time`.
    pub fn before(time: Timestamp) -> Self {
        let ticks =
            time.as_micros().saturating_mul(TICKS_PER_MICRO).saturating_add(UNIX_EPOCH_TICKS - 1);
        Self { ticks: ticks.clamp(0, LAST_TICK), rest: u64::MAX }
    }

    /// Decodes a UUID. Returns `None` unless it is time-based.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (time, rest) = bytes.split_first_chunk::<8>()?;
        let time = u64::from_be_bytes(*time);
        if time & VERSION_MASK != VERSION_1 {
            return None;
        }

        // The first eight bytes are `time_low` (32 bits), `time_mid` (16), the version (4) and
        // `time_high` (12).
        let time_low = time >> 32;
        let time_mid = (time >> 16) & 0xFFFF;
        let time_high = time & 0x0FFF;
        let ticks = (time_high << 48) | (time_mid << 32) | time_low;
        Some(Self {
            ticks: ticks.cast_signed(),
            rest: u64::from_be_bytes(rest.try_into().ok()?) ^ SIGN_BITS,
        })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        let ticks = self.ticks.cast_unsigned();
        let time_low = ticks & 0xFFFF_FFFF;
        let time_mid = (ticks >> 32) & 0xFFFF;
        let time_high = ticks >> 48;
        let time = (time_low << 32) | (time_mid << 16) | VERSION_1 | time_high;
        (u128::from(time) << 64 | u128::from(self.rest ^ SIGN_BITS)).to_be_bytes()
    }

    pub fn time(self) -> Timestamp {
        Timestamp::from_micros((self.ticks - UNIX_EPOCH_TICKS).div_euclid(TICKS_PER_MICRO))
    }

    /// Returns the offset's time in seconds since the Unix epoch.
    pub fn second(self) -> i64 {
        self.time().as_micros().div_euclid(1_000_000)
    }
}

impl Cursor {
    /// Returns the cursor before all rows of `minute`.
    pub const fn start(minute: i64) -> Self {
        Self { minute, after: Offset::MIN }
    }

    /// Returns the cursor after all rows that are earlier than `time`.
    pub fn at(time: Timestamp) -> Self {
        Self { minute: minute_of(time), after: Offset::before(time) }
    }

    /// Returns the cursor's offset, clamped to its minute.
    pub fn offset(self) -> Offset {
        self.after.clamp(minute_start(self.minute), minute_start(self.minute + 1))
    }

    pub fn time(self) -> Timestamp {
        self.offset().time()
    }
}

pub fn minute_of(time: Timestamp) -> i64 {
    time.as_micros().div_euclid(MICROS_PER_MINUTE)
}

/// Returns the highest offset before `minute`, which is the exclusive start of that minute's range.
pub fn minute_start(minute: i64) -> Offset {
    Offset::before(Timestamp::from_micros(minute.saturating_mul(MICROS_PER_MINUTE)))
}

/// Returns ascending offsets that divide a range which is too expensive to read, or none if it is
/// too small to divide. The points are densest where the rows probably are: in `likely_minute`, or
/// else in the recent past.
pub fn split_points((after, until): (Offset, Offset), likely_minute: Option<i64>) -> Vec<Offset> {
    // This gives the seven points that divide a range evenly, by treating offsets as 128-bit
    // numbers.
    let eighths = |from: Offset, to: Offset| {
        let [from, to] =
            [from, to].map(|offset| i128::from(offset.ticks) << 64 | i128::from(offset.rest));
        (1..8).filter_map(move |part| {
            let point = from + (to - from) / 8 * part;
            Some(Offset {
                ticks: (point >> 64).try_into().ok()?,
                rest: (point & i128::from(u64::MAX)).try_into().ok()?,
            })
        })
    };

    let mut points: Vec<_> = match likely_minute {
        Some(minute) => {
            let start = minute_start(minute);
            let end = minute_start(minute + 1);
            [start].into_iter().chain(eighths(start, end)).chain([end]).collect()
        }
        None => {
            SPLIT_AGES_MINUTES.map(|age| minute_start(minute_of(Timestamp::now()) - age)).into()
        }
    };

    let is_inside = |point: &Offset| after < *point && *point < until;
    points.retain(is_inside);
    if points.is_empty() {
        points.extend(eighths(after, until).filter(is_inside));
    }
    points.dedup();
    points
}

/// Returns the wall-clock time that lies `duration` before now.
pub fn ago(duration: Duration) -> Timestamp {
    Timestamp::from_micros(Timestamp::now().as_micros().saturating_sub(micros(duration)))
}

pub fn in_future(duration: Duration) -> Timestamp {
    Timestamp::from_micros(Timestamp::now().as_micros().saturating_add(micros(duration)))
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// Formats a UUID as lower-case ASCII, in the form `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx`.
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
        // Formatting the result again rejects text with misplaced hyphens or missing digits.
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
    fn the_time_of_a_uuid_is_decoded_as_in_rfc_9562() {
        // This is the example from appendix A.1.
        let offset: Offset = "C232AB00-9414-11EC-B3C8-9F6BDECED846".parse().unwrap();
        assert_eq!(offset.time().to_string(), "2022-02-22T19:22:22.000000Z");
        assert!(Offset::before(offset.time()) < offset);
        // A version 7 UUID is not an offset.
        assert!("01890a5d-ac96-774b-bcce-b302099a8057".parse::<Offset>().is_err());
    }

    #[test]
    fn a_cursors_offset_stays_within_its_minute() {
        // The extreme offsets are clamped to the bounds of minute 7, which ends where minute 8
        // starts.
        let offset = |after| Cursor { minute: 7, after }.offset();
        assert_eq!([Offset::MIN, Offset::MAX].map(offset), [7, 8].map(minute_start));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn repeated_splitting_narrows_a_range_to_fewer_than_eight_offsets(
            minute in proptest::option::of(0..40_000_000_i64),
            ticks in 1..LAST_TICK,
        ) {
            // Keep splitting the part that contains an arbitrary row. That must end within 50
            // rounds.
            let row = Offset { ticks, rest: 99 };
            let mut range = (Offset::MIN, Offset::MAX);
            let mut depth = 0;
            while let points = split_points(range, minute) && !points.is_empty() {
                prop_assert!(points.is_sorted() && depth < 50);
                let (before, rest) = points.split_at(points.partition_point(|point| *point < row));
                range = (*before.last().unwrap_or(&range.0), *rest.first().unwrap_or(&range.1));
                depth += 1;
            }
            // A split makes eight parts, so only a range of fewer than eight offsets cannot be
            // split.
            prop_assert!(range.1.ticks == range.0.ticks && range.1.rest - range.0.rest < 8);
        }

        #[test]
        fn offsets_are_ordered_as_by_the_driver(ticks in 0..LAST_TICK, step in 0..2_i64, rests: [u64; 2]) {
            // With a step of 0, the times are equal and the last eight bytes decide.
            let a = Offset { ticks, rest: rests[0] };
            let b = Offset { ticks: ticks + step, rest: rests[1] };
            // The reference is the `timeuuid` type of the CQL driver.
            let [driver_a, driver_b] = [a, b].map(|it| CqlTimeuuid::from_bytes(it.to_bytes()));
            prop_assert_eq!(a.cmp(&b), driver_a.cmp(&driver_b));
            prop_assert_eq!(driver_a.to_string().parse(), Ok(a));
        }
    }
}
