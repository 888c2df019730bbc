//! A message's time.

use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use crate::config::{TimeUnit, TimestampConfig};
use crate::outbox::{Shape, Transaction, time_micros, types};

/// Where the time is in rows of one shape.
#[derive(Debug)]
pub(super) enum Time {
    Commit,
    /// Not in the row: the broker gives it.
    Broker,
    Column(ValueSource, Option<TimeUnit>),
}

impl Time {
    pub(super) fn bind(config: &TimestampConfig, shape: &Shape) -> Self {
        match config {
            TimestampConfig::Commit => Self::Commit,
            TimestampConfig::Broker => Self::Broker,
            TimestampConfig::Column { column, unit } => {
                let source = column.parts.first().map(|part| ValueSource::of_part(part, shape));
                match source {
                    Some(source @ ValueSource::Column { .. }) => Self::Column(source, *unit),
                    // The row is older than the column.
                    _ => Self::Commit,
                }
            }
        }
    }

    /// In microseconds since 1970; `None` leaves it to the broker. The time of the commit stands in for a NULL
    /// and for what no broker takes: `infinity`, or a time before 1970. To librdkafka, 0 is "now".
    pub(super) fn micros(
        &self,
        row: &Row<'_>,
        transaction: &Transaction,
    ) -> Result<Option<i64>, Obstacle> {
        let time = match self {
            Self::Broker => return Ok(None),
            Self::Commit => None,
            Self::Column(source, unit) => row.text(source)?.and_then(|text| match unit {
                Some(unit) => micros(std::str::from_utf8(&text).ok()?.parse().ok()?, *unit),
                None => time_micros(&text),
            }),
        };
        Ok(Some(time.filter(|time| *time >= 1000).unwrap_or(transaction.commit_time_micros)))
    }
}

fn micros(number: i64, unit: TimeUnit) -> Option<i64> {
    match unit {
        TimeUnit::Seconds => number.checked_mul(1_000_000),
        TimeUnit::Millis => number.checked_mul(1000),
        TimeUnit::Micros => Some(number),
        TimeUnit::Nanos => Some(number / 1000),
    }
}

/// What is wrong with `timestamp: {column: …}` for a table whose column has this type. A type of the
/// database's own may be a domain, and passes.
pub(super) fn check(type_oid: u32, unit: Option<TimeUnit>) -> Result<(), &'static str> {
    const FIRST_OWN: u32 = 16_384;
    match (type_oid, unit) {
        (types::TIMESTAMP | types::TIMESTAMPTZ, None) | (FIRST_OWN.., _) => Ok(()),
        (types::TIMESTAMP | types::TIMESTAMPTZ, Some(_)) => Err("is not numeric: remove `unit`"),
        (types::INT2 | types::INT4 | types::INT8, Some(_)) => Ok(()),
        (types::INT2 | types::INT4 | types::INT8, None) => {
            Err("is numeric: specify its Unix time unit, as in `unit: ms`")
        }
        _ => Err("is not a timestamp: its type must be `timestamptz`, `timestamp` or `bigint`"),
    }
}
