//! Parses `source.cassandra.buckets`, and converts between times and bucket names for the Cassandra
//! backend.
//!
//! The application derives a row's bucket from the minute of the write, or picks it from a fixed
//! pool, and the relay must generate the same names to find the rows. Minutes are counted from the
//! Unix epoch. A *pattern* is a `strftime` format such as `%Y-%m-%dT%H:%M`.

use std::fmt::Write as _;

use time::{Date, Month, OffsetDateTime};

use super::ConfigError;
use super::field::Field;

/// The letters that may follow `%` in a pattern, from year to minute, each with its width in
/// digits.
const PATTERN_FIELDS: [(char, usize); 5] = [('Y', 4), ('m', 2), ('d', 2), ('H', 2), ('M', 2)];
/// The formats that name a bucket by its Unix time, each with the number of its units in a minute.
const EPOCH_FORMATS: [(&str, i64); 3] =
    [("epoch_minutes", 1), ("epoch_seconds", 60), ("epoch_millis", 60_000)];
const MAX_POOL_BUCKETS: usize = 256;
const MAX_UTC_OFFSET_HOURS: u8 = 18;
/// The arbitrary minute whose bucket name represents a format in [`Buckets::signature`]. It must
/// not change, because signatures are stored.
const SIGNATURE_MINUTE: i64 = 17_000_000;

/// How the application chooses the bucket of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Buckets {
    /// Each minute has its own bucket.
    Minutes(MinuteFormat),
    /// A writer picks any of these names.
    Pool(Vec<String>),
}

/// Converts between a minute, counted from 1970, and the name of its bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MinuteFormat {
    /// The name is the Unix time at the start of the minute. The value is the units per minute,
    /// such as 60 for seconds.
    Epoch(i64),
    /// The name is the local time, formatted with `pattern`. `zone` is the offset in minutes east
    /// of UTC.
    Pattern { pattern: String, zone: i64 },
}

impl Buckets {
    /// Returns the names of the buckets that can have rows of this minute.
    pub fn names(&self, minute: i64) -> Vec<String> {
        match self {
            Self::Minutes(format) => vec![format.bucket_name(minute)],
            Self::Pool(names) => names.clone(),
        }
    }

    /// Returns a text that identifies the naming scheme. The backend stores it to detect a change
    /// of the scheme.
    pub fn signature(&self) -> String {
        match self {
            Self::Minutes(format) => format!("minutes {}", format.bucket_name(SIGNATURE_MINUTE)),
            Self::Pool(names) => format!("pool {}", names.join(" ")),
        }
    }
}

impl MinuteFormat {
    pub fn bucket_name(&self, minute: i64) -> String {
        let (pattern, zone) = match self {
            Self::Epoch(units_per_minute) => {
                return minute.saturating_mul(*units_per_minute).to_string();
            }
            Self::Pattern { pattern, zone } => (pattern, zone),
        };

        let time = OffsetDateTime::from_unix_timestamp((minute + zone).saturating_mul(60));
        let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
        let [month, day, hour, minute] =
            [time.month().into(), time.day(), time.hour(), time.minute()].map(i32::from);
        // The values are in the order of `PATTERN_FIELDS`.
        let values = [time.year(), month, day, hour, minute];

        let mut name = String::new();
        for (field, literal) in split_pattern(pattern) {
            if let Some(index) = field
                && let Some(value) = values.get(index)
                && let Some((_, width)) = PATTERN_FIELDS.get(index)
            {
                write!(name, "{value:0width$}").ok();
            }
            name.push_str(literal);
        }
        name
    }

    /// Returns the minute whose bucket is `name`, or `None` if this format never produces exactly
    /// that name.
    pub fn minute_of(&self, name: &str) -> Option<i64> {
        let minute = match self {
            Self::Epoch(units_per_minute) => name.parse::<i64>().ok()? / units_per_minute,
            Self::Pattern { pattern, zone } => parse_local_minute(pattern, name)? - zone,
        };
        // The parsing above tolerates trailing text and times within a minute. Formatting the
        // result again rejects such names.
        (self.bucket_name(minute) == name).then_some(minute)
    }
}

/// Splits a pattern at each `%`. Each item is a field, as an index into [`PATTERN_FIELDS`], and the
/// literal text after it. The field is `None` for the text before the first `%`, and for an unknown
/// letter.
fn split_pattern(pattern: &str) -> impl Iterator<Item = (Option<usize>, &str)> {
    pattern.split('%').enumerate().map(|(number, part)| {
        let follows_percent = number > 0;
        let field = PATTERN_FIELDS
            .iter()
            .position(|(letter, _)| follows_percent && part.starts_with(*letter));
        let literal = match field {
            // Skip the field's letter.
            Some(_) => part.get(1..).unwrap_or_default(),
            None => part,
        };
        (field, literal)
    })
}

/// Parses a bucket name with `pattern`, and returns its minute as if the time zone were UTC.
fn parse_local_minute(pattern: &str, mut name: &str) -> Option<i64> {
    let mut values = [0_u16; PATTERN_FIELDS.len()];
    for (field, literal) in split_pattern(pattern) {
        if let Some(index) = field {
            let (_, width) = PATTERN_FIELDS.get(index)?;
            let (digits, rest) = name.split_at_checked(*width)?;
            *values.get_mut(index)? = digits.parse().ok()?;
            name = rest;
        }
        name = name.strip_prefix(literal)?;
    }

    let [year, month, day, hour, minute] = values;
    let to_u8 = |value: u16| u8::try_from(value).ok();
    let month = Month::try_from(to_u8(month)?).ok()?;
    let date = Date::from_calendar_date(year.into(), month, to_u8(day)?).ok()?;
    let time = date.with_hms(to_u8(hour)?, to_u8(minute)?, 0).ok()?;
    Some(time.assume_utc().unix_timestamp() / 60)
}

pub(super) fn parse_buckets(field: &Field<'_>) -> Result<Buckets, ConfigError> {
    let fields = field.map_with_keys(&["minutes", "time_zone", "pool"])?;
    if let Some(names) = fields.get("pool") {
        return match fields.get("minutes").or(fields.get("time_zone")) {
            Some(other) => Err(other.invalid("cannot be combined with `pool`")),
            None => parse_pool(names),
        };
    }

    let requirement = "must be `epoch_minutes`, `epoch_seconds`, `epoch_millis`, or a pattern with each of \
                `%Y`, `%m`, `%d`, `%H` and `%M` once";
    let find_epoch_format = |text: &str| EPOCH_FORMATS.into_iter().find(|(name, _)| *name == text);
    let pattern = fields.read_or("minutes", "'%Y-%m-%dT%H:%M'", |field| {
        field.valid_text(requirement, |text| {
            find_epoch_format(text).is_some() || is_valid_pattern(text)
        })
    })?;
    Ok(Buckets::Minutes(match (find_epoch_format(&pattern), fields.get("time_zone")) {
        (Some(_), Some(zone)) => return Err(zone.invalid("applies only to a pattern")),
        (Some((_, units_per_minute)), None) => MinuteFormat::Epoch(units_per_minute),
        (None, _) => MinuteFormat::Pattern {
            pattern,
            zone: fields.read_or("time_zone", "UTC", parse_utc_offset)?,
        },
    }))
}

/// Whether `text` has each of the [`PATTERN_FIELDS`] exactly once, and no other `%`.
fn is_valid_pattern(text: &str) -> bool {
    // The first item is the text before any `%`.
    let mut fields: Vec<_> = split_pattern(text).skip(1).map(|(field, _)| field).collect();
    fields.sort_unstable();
    let each_field_once = (0..PATTERN_FIELDS.len()).map(Some);
    fields.into_iter().eq(each_field_once)
}

/// Parses `time_zone` as minutes east of UTC. Only fixed offsets are allowed, because with daylight
/// saving time, two minutes would share a bucket name.
fn parse_utc_offset(field: &Field<'_>) -> Result<i64, ConfigError> {
    field.parse_text("must be `UTC` or a fixed offset, as in `+03:00`", |text| {
        if text == "UTC" {
            return Some(0);
        }
        let (sign, rest) = text.split_at_checked(1)?;
        let (hours, minutes) = rest.split_once(':')?;
        let hours = hours.parse::<u8>().ok()?;
        let minutes = minutes.parse::<u8>().ok()?;
        let sign: i64 = match sign {
            "+" => 1,
            "-" => -1,
            _ => return None,
        };
        if hours > MAX_UTC_OFFSET_HOURS || minutes >= 60 {
            return None;
        }
        Some(sign * (i64::from(hours) * 60 + i64::from(minutes)))
    })
}

fn parse_pool(field: &Field<'_>) -> Result<Buckets, ConfigError> {
    let mut names = field.list()?.iter().map(Field::text).collect::<Result<Vec<_>, _>>()?;
    names.sort_unstable();
    names.dedup();
    if !(1..=MAX_POOL_BUCKETS).contains(&names.len()) {
        return Err(field.invalid(&format!("must list 1 to {MAX_POOL_BUCKETS} bucket names")));
    }
    Ok(Buckets::Pool(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This is 2026-01-02 03:04 UTC.
    const MINUTE: i64 = 1_767_323_040 / 60;

    fn pattern(pattern: &str, zone: i64) -> MinuteFormat {
        assert!(is_valid_pattern(pattern));
        MinuteFormat::Pattern { pattern: pattern.to_owned(), zone }
    }

    #[test]
    fn a_minute_round_trips_through_its_bucket_name() {
        for (format, name) in [
            (pattern("%Y-%m-%dT%H:%M", 0), "2026-01-02T03:04"),
            // The time zone is UTC-03:30.
            (pattern("b%d%m%Y %H%Mé", -210), "b01012026 2334é"),
            (MinuteFormat::Epoch(60_000), "1767323040000"),
        ] {
            assert_eq!(
                (&*format.bucket_name(MINUTE), format.minute_of(name)),
                (name, Some(MINUTE))
            );
        }
    }

    #[test]
    fn malformed_bucket_names_have_no_minute() {
        // The names are empty, too short, too long, in month 13, and with a sign in the month.
        for name in ["", "2026010203", "20260102030405", "202613020304", "2026+1020304"] {
            assert_eq!(pattern("%Y%m%d%H%M", 0).minute_of(name), None, "{name}");
        }
        // This time is one second past a full minute.
        assert_eq!(MinuteFormat::Epoch(60).minute_of("1767323041"), None);
    }

    #[test]
    fn a_pattern_has_each_field_once() {
        for wrong in ["", "%Y%m%d%H", "%Y%m%d%H%M%S", "%Y%m%d%H%M%M", "%Y%m%d%H%M%", "yyyyMMddHHmm"]
        {
            assert!(!is_valid_pattern(wrong), "{wrong}");
        }
    }
}
