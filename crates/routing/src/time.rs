//! Implements a route's `timestamp` setting, which takes a message's timestamp from the commit or
//! from a column, or leaves it to the broker.

use pgoutbox_config::{TimeUnit, TimestampConfig};
use pgoutbox_outbox::{Shape, Transaction, time_micros, types};

use super::error::RoutingError;
use super::row::{Row, ValueSource};

/// The earliest timestamp that is taken from a column, 1 ms after the Unix epoch. Brokers do not
/// accept negative timestamps, and librdkafka replaces 0 ms with the current time.
const MIN_TIMESTAMP_MICROS: i64 = 1000;

/// Where the message timestamp comes from, for the rows of one shape.
#[derive(Debug)]
pub(super) enum TimestampSource {
    Commit,
    /// The relay sets no timestamp, and the broker assigns one.
    Broker,
    /// A column with the Unix time in this unit, or a timestamp column if there is no unit.
    Column(ValueSource, Option<TimeUnit>),
}

impl TimestampSource {
    /// Resolves the column that `config` names, if any, in `shape`.
    pub(super) fn bind(config: &TimestampConfig, shape: &Shape) -> Self {
        match config {
            TimestampConfig::Auto | TimestampConfig::Commit => Self::Commit,
            TimestampConfig::Broker => Self::Broker,
            TimestampConfig::Column { column, unit } => {
                let source =
                    column.parts.first().map(|part| ValueSource::from_template_part(part, shape));
                match source {
                    Some(source @ ValueSource::Column { .. }) => Self::Column(source, *unit),
                    // The shape lacks the column, because its rows were written before the column
                    // was added.
                    _ => Self::Commit,
                }
            }
        }
    }

    /// Returns the timestamp in microseconds since the Unix epoch, or `None` to leave it to the
    /// broker.
    ///
    /// The commit time replaces a column value that is NULL, too early, or cannot be parsed, such
    /// as `infinity`.
    pub(super) fn timestamp_micros(
        &self,
        row: &Row<'_>,
        transaction: &Transaction,
    ) -> Result<Option<i64>, RoutingError> {
        let column_micros = match self {
            Self::Broker => return Ok(None),
            Self::Commit => None,
            Self::Column(source, unit) => row.text(source)?.and_then(|text| match unit {
                Some(unit) => {
                    let unix_time = std::str::from_utf8(&text).ok()?.parse().ok()?;
                    to_micros(unix_time, *unit)
                }
                // Without a unit, parse the text as a PostgreSQL timestamp.
                None => time_micros(&text),
            }),
        };
        let valid_micros = column_micros.filter(|time| *time >= MIN_TIMESTAMP_MICROS);
        Ok(Some(valid_micros.unwrap_or(transaction.commit_time_micros)))
    }
}

/// Converts `number` from `unit` to microseconds. Returns `None` on overflow.
fn to_micros(number: i64, unit: TimeUnit) -> Option<i64> {
    match unit {
        TimeUnit::Seconds => number.checked_mul(1_000_000),
        TimeUnit::Millis => number.checked_mul(1000),
        TimeUnit::Micros => Some(number),
        TimeUnit::Nanos => Some(number / 1000),
    }
}

/// Checks that a column of this type can provide timestamps with the configured `unit`. The error
/// is the rest of a sentence that begins with the column's name. A user-defined type always passes,
/// because it may be a domain over a suitable type.
pub(super) fn check_column_type(type_oid: u32, unit: Option<TimeUnit>) -> Result<(), &'static str> {
    const FIRST_USER_DEFINED_OID: u32 = 16_384;
    match (type_oid, unit) {
        (types::TIMESTAMP | types::TIMESTAMPTZ, None) | (FIRST_USER_DEFINED_OID.., _) => Ok(()),
        (types::TIMESTAMP | types::TIMESTAMPTZ, Some(_)) => Err("is not numeric: remove `unit`"),
        (types::INT2 | types::INT4 | types::INT8, Some(_)) => Ok(()),
        (types::INT2 | types::INT4 | types::INT8, None) => {
            Err("is numeric: specify its Unix time unit, as in `unit: ms`")
        }
        _ => Err("is not a timestamp: its type must be `timestamptz`, `timestamp` or `bigint`"),
    }
}
