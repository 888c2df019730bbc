//! When a row says that it was written.

use time::{Date, Month, Time};

use super::{Column, OutboxEvent, Value, types};
use crate::config::TableConfig;
use crate::primitives::timestamp::Timestamp;

const NAME: &str = "created_at";

/// The sessions pin the time zone to UTC and the date style to ISO; a `timestamp` without zone is taken
/// to be UTC.
const TYPES: [u32; 2] = [types::TIMESTAMPTZ, types::TIMESTAMP];

/// Index of the column that says when a row was written.
pub(super) fn column(columns: &[Column]) -> Option<usize> {
    named(columns, NAME)
}

/// `created_at`, or else the column of `retention`, unless the relay itself sets that.
pub fn receipt_column(config: &TableConfig, columns: &[Column]) -> Option<usize> {
    column(columns).or_else(|| {
        let name = config.retention.as_ref()?.column.as_ref()?;
        named(columns, name)
            .filter(|_| config.mark.as_ref().is_none_or(|mark| mark.column != *name))
    })
}

fn named(columns: &[Column], name: &str) -> Option<usize> {
    columns.iter().position(|column| column.name == name && TYPES.contains(&column.type_oid))
}

impl OutboxEvent {
    /// When the row says that it was written, in microseconds since 1970-01-01T00:00:00Z.
    pub fn created_at_micros(&self) -> Option<i64> {
        self.time_in(self.shape.created_at?)
    }

    /// The creation time in the event's receipt.
    pub fn receipt_time(&self) -> Option<Timestamp> {
        self.time_in(self.shape.receipt_time?).map(Timestamp::from_micros)
    }

    fn time_in(&self, column: usize) -> Option<i64> {
        match self.tuple.value(column)? {
            Value::Text(text) => micros(text),
            Value::Null | Value::Unchanged | Value::Omitted(_) => None,
        }
    }
}

/// A time as PostgreSQL prints it, in microseconds since 1970-01-01T00:00:00Z.
///
/// Reads `2026-11-30 09:05:00.00025+00`, also with a `T`, and with or without the fraction and the zone, which
/// is UTC. Anything else (`infinity`, a year of five digits) is not read. It is done for every event, and by hand a
/// tenth of what the crate's parser takes.
pub fn micros(text: &[u8]) -> Option<i64> {
    let text = text.strip_suffix(b"+00").unwrap_or(text);
    let (moment, fraction) = text.split_at_checked(19)?;
    let [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b' ' | b'T', rest @ ..] = moment else {
        return None;
    };
    let [h1, h2, b':', i1, i2, b':', s1, s2] = rest else { return None };
    let year = number(&[*y1, *y2, *y3, *y4])?;
    let month = Month::try_from(u8::try_from(number(&[*m1, *m2])?).ok()?).ok()?;
    let [day, hour, minute, second] =
        [[d1, d2], [h1, h2], [i1, i2], [s1, s2]].map(|[tens, ones]| number(&[*tens, *ones]));
    let micros = match fraction {
        [] => 0,
        [b'.', digits @ ..] if (1..=6).contains(&digits.len()) => {
            number(digits)? * 10_i32.pow(6 - u32::try_from(digits.len()).ok()?)
        }
        _ => return None,
    };
    let byte = |number: Option<i32>| u8::try_from(number?).ok();
    let date = Date::from_calendar_date(year, month, byte(day)?).ok()?;
    let micros = u32::try_from(micros).ok()?;
    let time = Time::from_hms_micro(byte(hour)?, byte(minute)?, byte(second)?, micros).ok()?;
    i64::try_from(date.with_time(time).assume_utc().unix_timestamp_nanos() / 1000).ok()
}

/// Of at most nine digits.
fn number(digits: &[u8]) -> Option<i32> {
    digits.iter().try_fold(0, |number, digit| {
        digit.is_ascii_digit().then(|| number * 10 + i32::from(digit - b'0'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgresqls_own_form_is_read() {
        for (text, expected) in [
            ("1970-01-01 00:00:00+00", Some(0)),
            ("2026-11-30 09:05:00.00025+00", Some(1_796_029_500_000_250)),
            ("2026-11-30 09:05:00.5", Some(1_796_029_500_500_000)),
            ("1969-12-31 23:59:59.999999+00", Some(-1)),
            ("infinity", None),
            ("12026-11-30 09:05:00+00", None),
            ("2026-02-30 09:05:00+00", None),
            ("2026-11-30 09:05:00.1234567", None),
            ("2026-11-30", None),
            ("0044-03-15 12:00:00+00 BC", None),
        ] {
            assert_eq!(micros(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn a_column_of_another_type_is_not_taken() {
        let column_of = |type_oid| [Column { name: NAME.to_owned(), type_oid }];
        assert_eq!(column(&column_of(1184)), Some(0));
        assert_eq!(column(&column_of(25)), None);
    }
}
