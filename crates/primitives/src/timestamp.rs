//! Defines the wall-clock timestamp of messages, JSON output and stored state. It is in UTC, has
//! microsecond precision, and is written in RFC 3339 format.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// A point in time: microseconds since 1970-01-01T00:00:00Z.
///
/// `Display` and JSON give `2026-01-02T03:04:05.000006Z`. The fraction always has six digits, so
/// that the strings sort chronologically. A time outside the years -9999 to 9999 is written as its
/// number of microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(i64);

impl Timestamp {
    pub const fn from_micros(micros: i64) -> Self {
        Self(micros)
    }

    pub fn now() -> Self {
        SystemTime::now().into()
    }

    pub const fn as_micros(self) -> i64 {
        self.0
    }

    #[must_use]
    pub const fn plus_micros(self, micros: i64) -> Self {
        Self(self.0.saturating_add(micros))
    }

    /// Returns the seconds from `earlier` to `self`. The result is zero if `earlier` is in fact
    /// later, which can happen when the clocks of two machines differ.
    pub fn seconds_since(self, earlier: Self) -> f64 {
        let micros = u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0);
        Duration::from_micros(micros).as_secs_f64()
    }

    /// Formats the time as `10:41 UTC`, or as `2026-01-02 10:41 UTC` if its date is not that of
    /// `now`.
    pub fn format_to_minute(self, now: Self) -> String {
        let time = self.to_string();
        let now = now.to_string();
        let Some((day, time_of_day)) = time.split_once('T') else { return time };
        let hour_and_minute = time_of_day.get(..5).unwrap_or(time_of_day);
        let is_today = now.split_once('T').is_some_and(|(today, _)| today == day);
        if is_today {
            format!("{hour_and_minute} UTC")
        } else {
            format!("{day} {hour_and_minute} UTC")
        }
    }

    /// Formats the time in UTC as `2026-01-02 10:41`, which options such as `--since` accept.
    pub fn format_with_date(self) -> String {
        self.to_string().get(..16).unwrap_or_default().replace('T', " ")
    }

    /// Formats the time of day, as in `10:41:07 UTC`.
    pub fn format_time_of_day(self) -> String {
        // `HH:MM:SS` follows the 11 bytes of `YYYY-MM-DDT`.
        format!("{} UTC", self.to_string().get(11..19).unwrap_or_default())
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        // Some sinks read the clock for every event, so this avoids the calendar arithmetic of
        // `OffsetDateTime`. That type would also panic on a time beyond its range, such as a
        // `SystemTime` that was read from PostgreSQL's `infinity`.
        let saturate = |micros: u128| i64::try_from(micros).unwrap_or(i64::MAX);
        match time.duration_since(UNIX_EPOCH) {
            Ok(after_epoch) => Self(saturate(after_epoch.as_micros())),
            Err(before_epoch) => Self(-saturate(before_epoch.duration().as_micros())),
        }
    }
}

impl From<OffsetDateTime> for Timestamp {
    fn from(time: OffsetDateTime) -> Self {
        let micros = time.unix_timestamp_nanos().div_euclid(1000);
        Self(i64::try_from(micros).unwrap_or(i64::MAX))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(time) = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * 1000) else {
            return self.0.fmt(f);
        };
        let (year, month, day) = time.to_calendar_date();
        let month = u8::from(month);
        let (hour, minute, second, micros) = time.to_hms_micro();
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        OffsetDateTime::parse(&text, &Rfc3339).map(Self::from).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_displayed_as(micros: i64, text: &str) {
        assert_eq!(Timestamp::from_micros(micros).to_string(), text);
    }

    #[test]
    fn a_timestamp_round_trips_through_json() {
        for micros in [-1, 1_767_323_045_000_006] {
            let time = Timestamp::from_micros(micros);
            let json = serde_json::to_string(&time).unwrap();
            assert_eq!(serde_json::from_str::<Timestamp>(&json).unwrap(), time);
        }
    }

    #[test]
    fn the_fraction_always_has_six_digits() {
        assert_displayed_as(0, "1970-01-01T00:00:00.000000Z");
        assert_displayed_as(1_767_323_045_000_006, "2026-01-02T03:04:05.000006Z");
        assert_displayed_as(-1, "1969-12-31T23:59:59.999999Z");
    }

    #[test]
    fn the_short_format_includes_the_date_unless_it_is_today() {
        let shown = |micros, now| {
            Timestamp::from_micros(micros).format_to_minute(Timestamp::from_micros(now))
        };
        let morning = 1_767_323_045_000_006;
        let one_hour = 3_600_000_000;
        let one_day = 86_400_000_000;
        assert_eq!(shown(morning, morning + one_hour), "03:04 UTC");
        assert_eq!(shown(morning, morning + one_day), "2026-01-02 03:04 UTC");
        assert_eq!(shown(i64::MAX, 0), "9223372036854775807");
    }

    #[test]
    fn a_time_out_of_range_is_displayed_as_microseconds() {
        assert_displayed_as(i64::MAX, "9223372036854775807");
    }

    #[test]
    fn an_age_is_never_negative() {
        let early = Timestamp::from_micros(1_000_000);
        let late = Timestamp::from_micros(3_500_000);
        assert!((late.seconds_since(early) - 2.5).abs() < f64::EPSILON);
        assert!(early.seconds_since(late).abs() < f64::EPSILON);
    }

    #[test]
    fn a_system_time_converts_to_microseconds_and_saturates() {
        let offset = Duration::from_micros(7);
        assert_eq!(Timestamp::from(UNIX_EPOCH + offset), Timestamp::from_micros(7));
        assert_eq!(Timestamp::from(UNIX_EPOCH - offset), Timestamp::from_micros(-7));

        let too_far = Duration::from_micros(u64::MAX);
        assert_eq!(Timestamp::from(UNIX_EPOCH + too_far), Timestamp::from_micros(i64::MAX));
        assert_eq!(Timestamp::from(UNIX_EPOCH - too_far), Timestamp::from_micros(-i64::MAX));
    }

    #[test]
    fn an_offset_date_time_converts_to_microseconds() {
        let time = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(1500);
        assert_eq!(Timestamp::from(time), Timestamp::from_micros(1_500_000));
    }
}
