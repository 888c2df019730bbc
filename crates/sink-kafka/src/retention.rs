//! Chooses a record's timestamp, so that Kafka does not expire the record on arrival.
//!
//! Kafka counts a topic's retention from the records' timestamps, and not from their arrival. An
//! event of a backfill, a resend or a long outage could therefore be deleted before anyone has read
//! it. Such an event is *late*: its record gets the send time, and carries the event's own time in
//! [`ORIGINAL_TIMESTAMP_HEADER`]. A timestamp that the route has chosen is never late.
//!
//! The time is replaced when the event is sent, and not when it is read or routed. That also covers
//! parked events, and keeps the value of a redelivered event the same. All times are in
//! milliseconds since the Unix epoch.

use std::io::{Cursor, Write as _};
use std::time::Duration;

use pgoutbox_routing::RoutedEvent;

use super::settings::{TopicSettings, number};

/// The header in which a late event's record has the timestamp that the send time has replaced, as
/// a decimal number.
pub const ORIGINAL_TIMESTAMP_HEADER: &str = "pgoutbox-timestamp";

/// The age at which an event is late, if its topic's retention is unknown.
const MAX_AGE_IF_UNKNOWN_MS: i64 = 30 * 60_000;

/// How far ahead a commit time may be, so that ordinary clock skew does not give a duplicate
/// another timestamp.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// The length of `i64::MIN` in decimal.
const MAX_DECIMAL_LENGTH: usize = 20;

/// How long a topic keeps a record after the record's timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// The topic's settings could not be read.
    #[default]
    Unknown,
    Millis(i64),
    /// The topic deletes no record because of its age.
    Unlimited,
}

impl Retention {
    /// Takes the retention from a topic's `settings`. Nothing changes if they lack it, as they do
    /// after a failed request.
    pub(super) fn update(&mut self, settings: &TopicSettings) {
        let Some(retention_ms) = number(settings, "retention.ms") else { return };
        let is_only_compacted = settings.get("cleanup.policy").is_some_and(|it| it == "compact");
        let is_unlimited = retention_ms < 0 || is_only_compacted;
        *self = if is_unlimited { Self::Unlimited } else { Self::Millis(retention_ms) };
    }

    /// Returns how long a record may wait in a producer before its timestamp must be chosen again.
    /// A record that was almost late when it was sent then still arrives with a quarter of the
    /// retention left.
    pub(super) fn max_wait(self) -> Duration {
        Duration::from_millis(self.max_age_ms().unsigned_abs() / 2)
    }

    /// Returns the age above which an event is late.
    fn max_age_ms(self) -> i64 {
        match self {
            Self::Unknown => MAX_AGE_IF_UNKNOWN_MS,
            Self::Millis(retention_ms) => retention_ms / 2,
            Self::Unlimited => i64::MAX,
        }
    }
}

/// The time with which an event is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordTime {
    /// The record's timestamp. With `None`, librdkafka uses the current time.
    pub timestamp_ms: Option<i64>,
    /// The value of [`ORIGINAL_TIMESTAMP_HEADER`], if the event is late.
    original: Option<DecimalText>,
}

impl RecordTime {
    /// Chooses the time for sending `event` at `now_ms` to a topic with this `retention`.
    pub fn choose(event: &RoutedEvent, retention: Retention, now_ms: i64) -> Self {
        let Some(micros) = event.timestamp_micros else {
            return Self { timestamp_ms: None, original: None };
        };
        let event_ms = micros.div_euclid(1000);
        let age_ms = now_ms.saturating_sub(event_ms);

        let is_late = event.has_default_timestamp && age_ms > retention.max_age_ms();
        if is_late {
            return Self { timestamp_ms: Some(now_ms), original: Some(DecimalText::new(event_ms)) };
        }

        // For a row that was read from its table, the creation time stands in for the commit time.
        // It is hours ahead if the column holds local time east of UTC, and Kafka 4 rejects such a
        // record by default.
        let is_commit_time = micros == event.transaction.commit_time_micros;
        let is_future_commit = is_commit_time && age_ms < -MAX_CLOCK_SKEW_MS;
        let timestamp_ms = if is_future_commit { now_ms } else { event_ms };
        Self { timestamp_ms: Some(timestamp_ms), original: None }
    }

    /// Returns the name and value of the header that follows the event's own, if the event is late.
    pub(super) fn header(&self) -> Option<(&'static str, &[u8])> {
        let original = self.original.as_ref()?;
        Some((ORIGINAL_TIMESTAMP_HEADER, original.as_bytes()))
    }
}

/// Parses a value of [`ORIGINAL_TIMESTAMP_HEADER`]. A time that cannot be converted to microseconds
/// is invalid.
pub(super) fn parse_original_timestamp(value: &[u8]) -> Option<i64> {
    let millis: i64 = str::from_utf8(value).ok()?.parse().ok()?;
    millis.checked_mul(1000).is_some().then_some(millis)
}

/// A number as text, which needs no allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DecimalText {
    buffer: [u8; MAX_DECIMAL_LENGTH],
    length: u8,
}

impl DecimalText {
    fn new(number: i64) -> Self {
        let mut cursor = Cursor::new([0; MAX_DECIMAL_LENGTH]);
        // The write cannot fail, because the buffer fits every number.
        write!(cursor, "{number}").ok();
        let length = u8::try_from(cursor.position()).unwrap_or_default();
        Self { buffer: cursor.into_inner(), length }
    }

    fn as_bytes(&self) -> &[u8] {
        self.buffer.get(..usize::from(self.length)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_limit_is_half_of_the_retention_that_was_last_read() {
        let mut retention = Retention::default();
        let mut max_age_after = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            retention.update(&pairs.collect());
            retention.max_age_ms()
        };
        let with_policy = |policy| [("retention.ms", "600"), ("cleanup.policy", policy)];

        assert_eq!(max_age_after(&[]), 30 * 60_000);
        assert_eq!(max_age_after(&[("retention.ms", "1000")]), 500);
        assert_eq!(max_age_after(&[]), 500, "a failed request must change nothing");
        assert_eq!(max_age_after(&[("retention.ms", "-1")]), i64::MAX);
        assert_eq!(max_age_after(&with_policy("compact,delete")), 300);
        assert_eq!(max_age_after(&with_policy("compact")), i64::MAX);
    }

    #[test]
    fn every_number_fits_into_the_header() {
        for number in [i64::MIN, -1, 0, 1_796_029_500_000, i64::MAX] {
            assert_eq!(DecimalText::new(number).as_bytes(), number.to_string().as_bytes());
        }
    }
}
