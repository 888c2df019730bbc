//! Predicts whether a topic will reject an event because its timestamp is too far in the past or
//! the future.
//!
//! A rejection by the broker forces the Kafka sink to replace its producers, which all topics
//! share. After such a rejection, the sink therefore reads the topic's limits, and for a short time
//! rejects such events locally.

use std::time::Duration;

use tokio::time::Instant;

use super::settings::{TopicSettings, number};

/// How long the limits are trusted. Afterwards the broker decides again, because an operator may
/// have changed them.
const SETTINGS_MAX_AGE: Duration = Duration::from_secs(10);

/// How far a topic allows a record's timestamp to differ from the current time. `i64::MAX` means no
/// limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimestampLimit {
    max_past_ms: i64,
    max_future_ms: i64,
    /// When the topic's settings were read.
    read_at: Instant,
}

impl TimestampLimit {
    /// Takes the limits from a topic's settings. A setting that could not be read imposes no limit.
    pub(super) fn new(settings: &TopicSettings, now: Instant) -> Self {
        let limit = |name| {
            // Kafka reports `i64::MAX` for "no limit", which must not hide a limit in the older
            // setting below.
            let configured = number(settings, name).filter(|limit| *limit < i64::MAX);
            // Older brokers have one setting for both directions.
            configured.or_else(|| number(settings, "message.timestamp.difference.max.ms"))
        };
        Self {
            max_past_ms: limit("message.timestamp.before.max.ms").unwrap_or(i64::MAX),
            max_future_ms: limit("message.timestamp.after.max.ms").unwrap_or(i64::MAX),
            read_at: now,
        }
    }

    /// Whether the topic would reject a record with this timestamp. `now` is used only to check
    /// that the limits are still trusted; if they are not, the result is false.
    pub(super) fn would_reject(&self, timestamp_ms: i64, wall_clock_ms: i64, now: Instant) -> bool {
        let is_fresh = now.saturating_duration_since(self.read_at) < SETTINGS_MAX_AGE;
        let age_ms = wall_clock_ms.saturating_sub(timestamp_ms);
        is_fresh && (age_ms > self.max_past_ms || age_ms.saturating_neg() > self.max_future_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_beyond_the_limits_are_rejected_while_the_settings_are_fresh() {
        let settings = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let now = Instant::now();
        let unlimited = i64::MAX.to_string();
        let future_limit_only = [
            ("message.timestamp.before.max.ms", &*unlimited),
            ("message.timestamp.after.max.ms", "50"),
        ];
        // Checks five timestamps against a wall clock that reads 1000 ms.
        let rejections = |limit: TimestampLimit, now| {
            [0, 900, 1000, 1050, 1051]
                .map(|timestamp_ms| limit.would_reject(timestamp_ms, 1000, now))
        };

        let limit = TimestampLimit::new(&settings(&future_limit_only), now);
        assert_eq!(rejections(limit, now), [false, false, false, false, true]);
        // Limits that are too old reject nothing, which leaves the decision to the broker.
        assert_eq!(rejections(limit, now + SETTINGS_MAX_AGE), [false; 5], "the broker is asked");

        let both_directions =
            TimestampLimit::new(&settings(&[("message.timestamp.difference.max.ms", "99")]), now);
        assert_eq!(rejections(both_directions, now), [true, true, false, false, false]);
        assert_eq!(rejections(TimestampLimit::new(&settings(&[]), now), now), [false; 5]);
    }
}
