//! `source.cassandra.buckets`: how a writer names the bucket of a row.

use std::fmt::Write as _;

use time::{Date, Month, OffsetDateTime};

use super::ConfigError;
use super::field::Field;

/// The fields of a pattern, with their widths in digits.
const FIELDS: [(char, usize); 5] = [('Y', 4), ('m', 2), ('d', 2), ('H', 2), ('M', 2)];
const EPOCHS: [(&str, i64); 3] =
    [("epoch_minutes", 1), ("epoch_seconds", 60), ("epoch_millis", 60_000)];
const MAX_POOL: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Buckets {
    Minutes(MinuteFormat),
    /// A writer picks any of these names.
    Pool(Vec<String>),
}

/// Converts between a minute, counted from 1970, and the name of its bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MinuteFormat {
    /// The minute times this factor.
    Epoch(i64),
    /// `zone` is in minutes east of UTC.
    Pattern { pattern: String, zone: i64 },
}

impl Buckets {
    /// The buckets that can have rows of this minute.
    pub fn names(&self, minute: i64) -> Vec<String> {
        match self {
            Self::Minutes(format) => vec![format.name(minute)],
            Self::Pool(names) => names.clone(),
        }
    }

    /// Changes whenever the names do. It is stored.
    pub fn signature(&self) -> String {
        match self {
            Self::Minutes(format) => format!("minutes {}", format.name(17_000_000)),
            Self::Pool(names) => format!("pool {}", names.join(" ")),
        }
    }
}

impl MinuteFormat {
    pub fn name(&self, minute: i64) -> String {
        let (pattern, zone) = match self {
            Self::Epoch(factor) => return minute.saturating_mul(*factor).to_string(),
            Self::Pattern { pattern, zone } => (pattern, zone),
        };
        let time = OffsetDateTime::from_unix_timestamp((minute + zone).saturating_mul(60));
        let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
        let [month, day, hour, minute] =
            [time.month().into(), time.day(), time.hour(), time.minute()].map(i32::from);
        let values = [time.year(), month, day, hour, minute];
        let mut name = String::new();
        for (field, literal) in parts(pattern) {
            let value = field.and_then(|index| values.get(index).zip(FIELDS.get(index)));
            if let Some((value, (_, width))) = value {
                write!(name, "{value:0width$}").ok();
            }
            name.push_str(literal);
        }
        name
    }

    /// `None` unless [`MinuteFormat::name`] returns `name` for some minute.
    pub fn minute(&self, name: &str) -> Option<i64> {
        let minute = match self {
            Self::Epoch(factor) => name.parse::<i64>().ok()? / factor,
            Self::Pattern { pattern, zone } => parse(pattern, name)? - zone,
        };
        (self.name(minute) == name).then_some(minute)
    }
}

/// Each field of the pattern, as an index of [`FIELDS`], with the text after it. `None` is the start or an unknown field.
fn parts(pattern: &str) -> impl Iterator<Item = (Option<usize>, &str)> {
    pattern.split('%').enumerate().map(|(number, part)| {
        let field = FIELDS.iter().position(|(letter, _)| number > 0 && part.starts_with(*letter));
        (field, part.get(usize::from(field.is_some())..).unwrap_or_default())
    })
}

fn parse(pattern: &str, mut name: &str) -> Option<i64> {
    let mut values = [0_u16; 5];
    for (field, literal) in parts(pattern) {
        if let Some(index) = field {
            let (digits, rest) = name.split_at_checked(FIELDS.get(index)?.1)?;
            *values.get_mut(index)? = digits.parse().ok()?;
            name = rest;
        }
        name = name.strip_prefix(literal)?;
    }
    let [_, month, day, hour, minute] = values.map(|value| u8::try_from(value).ok());
    let date = Date::from_calendar_date(values[0].into(), Month::try_from(month?).ok()?, day?);
    Some(date.ok()?.with_hms(hour?, minute?, 0).ok()?.assume_utc().unix_timestamp() / 60)
}

pub(super) fn buckets(field: &Field<'_>) -> Result<Buckets, ConfigError> {
    let fields = field.fields(&["minutes", "time_zone", "pool"])?;
    if let Some(names) = fields.get("pool") {
        return match fields.get("minutes").or(fields.get("time_zone")) {
            Some(other) => Err(other.invalid("cannot be combined with `pool`")),
            None => pool(names),
        };
    }
    let must = "must be `epoch_minutes`, `epoch_seconds`, `epoch_millis`, or a pattern with each of \
                `%Y`, `%m`, `%d`, `%H` and `%M` once";
    let epoch = |text: &str| EPOCHS.into_iter().find(|(name, _)| *name == text);
    let pattern = fields.read_or("minutes", "'%Y-%m-%dT%H:%M'", |field| {
        field.valid_text(must, |text| epoch(text).is_some() || is_pattern(text))
    })?;
    Ok(Buckets::Minutes(match (epoch(&pattern), fields.get("time_zone")) {
        (Some(_), Some(zone)) => return Err(zone.invalid("applies only to a pattern")),
        (Some((_, factor)), None) => MinuteFormat::Epoch(factor),
        (None, _) => {
            MinuteFormat::Pattern { pattern, zone: fields.read_or("time_zone", "UTC", zone)? }
        }
    }))
}

fn is_pattern(text: &str) -> bool {
    let mut fields: Vec<_> = parts(text).skip(1).map(|(field, _)| field).collect();
    fields.sort_unstable();
    fields.into_iter().eq((0..FIELDS.len()).map(Some))
}

/// Only fixed offsets: with daylight saving time, two minutes share a name.
fn zone(field: &Field<'_>) -> Result<i64, ConfigError> {
    field.parsed("must be `UTC` or a fixed offset, as in `+03:00`", |text| {
        if text == "UTC" {
            return Some(0);
        }
        let (sign, rest) = text.split_at_checked(1)?;
        let (hours, minutes) = rest.split_once(':')?;
        let hours = hours.parse::<u8>().ok()?;
        let minutes = minutes.parse::<u8>().ok()?;
        let sign = [("+", 1), ("-", -1)].into_iter().find(|(it, _)| *it == sign)?.1;
        (hours <= 18 && minutes < 60).then(|| sign * (i64::from(hours) * 60 + i64::from(minutes)))
    })
}

fn pool(field: &Field<'_>) -> Result<Buckets, ConfigError> {
    let mut names = field.list()?.iter().map(Field::text).collect::<Result<Vec<_>, _>>()?;
    names.sort_unstable();
    names.dedup();
    if !(1..=MAX_POOL).contains(&names.len()) {
        return Err(field.invalid(&format!("must list 1 to {MAX_POOL} bucket names")));
    }
    Ok(Buckets::Pool(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 1_767_323_040 / 60;

    fn pattern(pattern: &str, zone: i64) -> MinuteFormat {
        assert!(is_pattern(pattern));
        MinuteFormat::Pattern { pattern: pattern.to_owned(), zone }
    }

    #[test]
    fn a_name_identifies_its_minute() {
        for (format, name) in [
            (pattern("%Y-%m-%dT%H:%M", 0), "2026-01-02T03:04"),
            (pattern("b%d%m%Y %H%Mé", -210), "b01012026 2334é"),
            (MinuteFormat::Epoch(60_000), "1767323040000"),
        ] {
            assert_eq!((&*format.name(MINUTE), format.minute(name)), (name, Some(MINUTE)));
        }
    }

    #[test]
    fn other_names_have_no_minute() {
        for name in ["", "2026010203", "20260102030405", "202613020304", "2026+1020304"] {
            assert_eq!(pattern("%Y%m%d%H%M", 0).minute(name), None, "{name}");
        }
        assert_eq!(MinuteFormat::Epoch(60).minute("1767323041"), None);
    }

    #[test]
    fn a_pattern_has_each_field_once() {
        for wrong in ["", "%Y%m%d%H", "%Y%m%d%H%M%S", "%Y%m%d%H%M%M", "%Y%m%d%H%M%", "yyyyMMddHHmm"]
        {
            assert!(!is_pattern(wrong), "{wrong}");
        }
    }
}
