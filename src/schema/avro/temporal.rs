//! Dates and times as RFC 3339 text.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Units, in nanoseconds.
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
    /// The number of whole units since 1970 or midnight.
    pub(super) fn parse(self, text: &str, unit: i64) -> Option<i64> {
        let time = match self.completion() {
            ("", "") => OffsetDateTime::parse(text, &Rfc3339),
            (before, after) => OffsetDateTime::parse(&[before, text, after].concat(), &Rfc3339),
        };
        time.ok()?.unix_timestamp_nanos().div_euclid(unit.into()).try_into().ok()
    }

    pub(super) fn format(self, count: i64, unit: i64) -> Option<String> {
        let time =
            OffsetDateTime::from_unix_timestamp_nanos(i128::from(count) * i128::from(unit)).ok()?;
        let (before, after) = self.completion();
        Some(time.format(&Rfc3339).ok()?.strip_prefix(before)?.strip_suffix(after)?.to_owned())
    }

    pub(super) fn holds(self, count: i64, unit: i64) -> bool {
        match self {
            Self::Date => i32::try_from(count).is_ok(),
            Self::Time => (0..DAYS / unit).contains(&count),
            Self::Timestamp | Self::LocalTimestamp => true,
        }
    }

    /// Whether a number has a decimal point or an exponent, and is plausible only as seconds since 1970. As milliseconds, it
    /// would precede March 1973, and as days, follow the year 9999.
    pub(super) fn is_in_seconds(self, number: &str) -> bool {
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

    /// The text before and after a value that makes it a full timestamp.
    fn completion(self) -> (&'static str, &'static str) {
        match self {
            Self::Date => ("", "T00:00:00Z"),
            Self::Time => ("1970-01-01T", "Z"),
            Self::Timestamp => ("", ""),
            Self::LocalTimestamp => ("", "Z"),
        }
    }
}
