//! Converts between RFC 3339 text and Avro's logical types for dates and times.
//!
//! Avro stores a `count` of units, such as days or milliseconds, since 1970, or since midnight for
//! a time of day.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

// Each constant is the length of a unit in nanoseconds, as the `unit_nanos` parameters expect it.
pub(super) const NANOS: i64 = 1;
pub(super) const MICROS: i64 = 1000;
pub(super) const MILLIS: i64 = 1000 * MICROS;
pub(super) const DAYS: i64 = 86_400_000 * MILLIS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Temporal {
    Date,
    Time,
    Timestamp,
    LocalTimestamp,
}

impl Temporal {
    /// Parses `text` into a count of units, rounding down. Returns `None` if it is invalid or out
    /// of range.
    pub(super) fn parse(self, text: &str, unit_nanos: i64) -> Option<i64> {
        // The parser accepts only full timestamps, so any other type is first completed to one.
        let time = match self.timestamp_affixes() {
            ("", "") => OffsetDateTime::parse(text, &Rfc3339),
            (before, after) => OffsetDateTime::parse(&[before, text, after].concat(), &Rfc3339),
        };
        let nanos = time.ok()?.unix_timestamp_nanos();
        nanos.div_euclid(unit_nanos.into()).try_into().ok()
    }

    /// Formats a count of units as text. Returns `None` if RFC 3339 cannot express the value.
    pub(super) fn format(self, count: i64, unit_nanos: i64) -> Option<String> {
        let time =
            OffsetDateTime::from_unix_timestamp_nanos(i128::from(count) * i128::from(unit_nanos))
                .ok()?;
        let (before, after) = self.timestamp_affixes();
        let timestamp = time.format(&Rfc3339).ok()?;
        Some(timestamp.strip_prefix(before)?.strip_suffix(after)?.to_owned())
    }

    /// Returns whether `count` is valid for this type: a date is an `int`, and a time of day is
    /// less than a day.
    pub(super) fn is_in_range(self, count: i64, unit_nanos: i64) -> bool {
        match self {
            Self::Date => i32::try_from(count).is_ok(),
            Self::Time => (0..DAYS / unit_nanos).contains(&count),
            Self::Timestamp | Self::LocalTimestamp => true,
        }
    }

    /// Returns whether `number` has a decimal point or an exponent, and is plausible only as
    /// seconds since 1970. Some JSON libraries write times in that form, which would silently
    /// be misread in the type's own unit.
    pub(super) fn looks_like_epoch_seconds(self, number: &str) -> bool {
        // These are the magnitudes that make sense as seconds, but not in the type's unit. As
        // seconds, 1e11 is beyond the year 5000. A timestamp below 1e11 milliseconds would
        // precede March 1973, and a date of 3e6 days or more would follow the year 9999.
        let range = match self {
            Self::Date => 3e6..1e11,
            Self::Time => return false,
            Self::Timestamp | Self::LocalTimestamp => 1.0..1e11,
        };
        number.contains(['.', 'e', 'E'])
            && number.parse().is_ok_and(|it: f64| range.contains(&it.abs()))
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Date => "date",
            Self::Time => "time of day",
            Self::Timestamp => "timestamp with a UTC offset",
            Self::LocalTimestamp => "timestamp without a UTC offset",
        }
    }

    /// Returns the prefix and suffix that extend a value of this type to a full RFC 3339 timestamp.
    fn timestamp_affixes(self) -> (&'static str, &'static str) {
        match self {
            Self::Date => ("", "T00:00:00Z"),
            Self::Time => ("1970-01-01T", "Z"),
            Self::Timestamp => ("", ""),
            Self::LocalTimestamp => ("", "Z"),
        }
    }
}
