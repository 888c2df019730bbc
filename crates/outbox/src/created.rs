//! Finds the column with a row's creation time, which latency metrics and receipts use, and parses
//! PostgreSQL's timestamps.

use pgoutbox_config::TableConfig;
use pgoutbox_primitives::timestamp::Timestamp;
use time::{Date, Month, Time};

use super::{Column, ColumnBindings, OutboxEvent, Value, types};

const CREATED_AT: &str = "created_at";

/// The types that a creation time can have. The relay's SQL sessions set the time zone to UTC and
/// the date style to ISO. A `timestamp` without a time zone is assumed to be in UTC.
const TIMESTAMP_TYPES: [u32; 2] = [types::TIMESTAMPTZ, types::TIMESTAMP];

/// Returns the index of the column `created_at`, if it exists and is a timestamp.
pub(super) fn created_at_column(columns: &[Column], bindings: &ColumnBindings) -> Option<usize> {
    find_timestamp_column(columns, bindings, CREATED_AT)
}

/// Returns the index of the timestamp column that receipts store to tell rows with the same ID
/// apart.
///
/// That is `created_at`, or else the column by which retention measures a row's age. The status
/// column does not qualify, because the relay itself changes it.
pub fn receipt_time_column(
    config: &TableConfig,
    columns: &[Column],
    bindings: &ColumnBindings,
) -> Option<usize> {
    created_at_column(columns, bindings).or_else(|| {
        let name = config.retention.as_ref()?.column.as_ref()?;
        let index = find_timestamp_column(columns, bindings, name)?;
        // The setting `mark` names the status column.
        let is_status_column = config.mark.as_ref().is_some_and(|status| status.column == *name);
        if is_status_column { None } else { Some(index) }
    })
}

fn find_timestamp_column(
    columns: &[Column],
    bindings: &ColumnBindings,
    name: &str,
) -> Option<usize> {
    let index = bindings.find(columns, name)?.column_index()?;
    TIMESTAMP_TYPES.contains(&columns.get(index)?.type_oid).then_some(index)
}

impl OutboxEvent {
    /// Returns the row's `created_at` in microseconds since the Unix epoch, or `None` if it is
    /// missing or cannot be parsed.
    pub fn created_at_micros(&self) -> Option<i64> {
        self.micros_in_column(self.shape.created_at?)
    }

    /// Returns the creation time that is stored in the event's receipt. See
    /// [`receipt_time_column`].
    pub fn receipt_time(&self) -> Option<Timestamp> {
        self.micros_in_column(self.shape.receipt_time?).map(Timestamp::from_micros)
    }

    /// Parses the timestamp in the column with this index. Returns `None` if the value is missing
    /// or invalid.
    fn micros_in_column(&self, column: usize) -> Option<i64> {
        match self.tuple.value(column)? {
            Value::Text(text) => parse_timestamp_micros(text),
            Value::Null | Value::Unchanged | Value::Omitted(_) => None,
        }
    }
}

/// Parses a timestamp in PostgreSQL's text format into microseconds since the Unix epoch.
///
/// It accepts `2026-11-30 09:05:00.00025+00`, also with a `T` for the space. The fraction and the
/// `+00` are optional. Anything else, such as `infinity` or a five-digit year, gives `None`.
///
/// This runs for every event, and takes a tenth of the time that the parser of the `time` crate
/// needs.
pub fn parse_timestamp_micros(text: &[u8]) -> Option<i64> {
    let text = text.strip_suffix(b"+00").unwrap_or(text);
    // `YYYY-MM-DD HH:MM:SS` has 19 bytes.
    let (date_and_time, fraction) = text.split_at_checked(19)?;
    let [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b' ' | b'T', rest @ ..] = date_and_time else {
        return None;
    };
    let [h1, h2, b':', min1, min2, b':', s1, s2] = rest else { return None };

    let two_digits = |tens: &u8, ones: &u8| u8::try_from(parse_digits(&[*tens, *ones])?).ok();
    let year = parse_digits(&[*y1, *y2, *y3, *y4])?;
    let month = Month::try_from(two_digits(m1, m2)?).ok()?;
    let day = two_digits(d1, d2)?;
    let hour = two_digits(h1, h2)?;
    let minute = two_digits(min1, min2)?;
    let second = two_digits(s1, s2)?;
    let micros = match fraction {
        [] => 0,
        [b'.', digits @ ..] if (1..=6).contains(&digits.len()) => {
            let omitted_zeros = 6 - u32::try_from(digits.len()).ok()?;
            parse_digits(digits)? * 10_i32.pow(omitted_zeros)
        }
        _ => return None,
    };

    let date = Date::from_calendar_date(year, month, day).ok()?;
    let micros = u32::try_from(micros).ok()?;
    let time = Time::from_hms_micro(hour, minute, second, micros).ok()?;
    i64::try_from(date.with_time(time).assume_utc().unix_timestamp_nanos() / 1000).ok()
}

/// Parses ASCII decimal digits. The caller must pass at most nine, because more could overflow.
fn parse_digits(digits: &[u8]) -> Option<i32> {
    digits.iter().try_fold(0, |number, digit| {
        digit.is_ascii_digit().then(|| number * 10 + i32::from(digit - b'0'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_iso_timestamps_are_parsed() {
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
            assert_eq!(parse_timestamp_micros(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn created_at_is_ignored_unless_it_is_a_timestamp() {
        let column_of = |type_oid| [Column { name: CREATED_AT.to_owned(), type_oid }];
        assert_eq!(
            created_at_column(&column_of(types::TIMESTAMPTZ), &ColumnBindings::default()),
            Some(0)
        );
        assert_eq!(created_at_column(&column_of(types::TEXT), &ColumnBindings::default()), None);
    }
}
