//! Which times a topic takes, once it has refused an event for its time.
//!
//! A refusal by the broker costs a producer, which all topics share. So while it is known what the topic's settings
//! exclude, nothing of that goes there. Pure: the time is an argument.

use std::time::Duration;

use tokio::time::Instant;

use super::settings::{TopicSettings, number};

/// How long the settings hold. Then the broker decides about the next event: an operator may have changed them.
const FRESH: Duration = Duration::from_secs(10);

/// How far an event's time may be from now, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeLimit {
    before: i64,
    after: i64,
    read_at: Instant,
}

impl TimeLimit {
    /// What could not be read excludes nothing.
    pub(super) fn new(settings: &TopicSettings, now: Instant) -> Self {
        let limit = |name| {
            let told = number(settings, name).filter(|limit| *limit < i64::MAX);
            // An older name for both.
            told.or_else(|| number(settings, "message.timestamp.difference.max.ms"))
        };
        Self {
            before: limit("message.timestamp.before.max.ms").unwrap_or(i64::MAX),
            after: limit("message.timestamp.after.max.ms").unwrap_or(i64::MAX),
            read_at: now,
        }
    }

    /// Whether an event of this `time` would be refused, where `clock` says the present one.
    pub(super) fn excludes(&self, time: i64, clock: i64, now: Instant) -> bool {
        let is_fresh = now.saturating_duration_since(self.read_at) < FRESH;
        let age = clock.saturating_sub(time);
        is_fresh && (age > self.before || age.saturating_neg() > self.after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_old_or_too_far_ahead_is_not_sent_for_a_while() {
        let settings = |all: &[(&str, &str)]| {
            all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let now = Instant::now();
        let never = i64::MAX.to_string();
        let ahead = [
            ("message.timestamp.before.max.ms", &*never),
            ("message.timestamp.after.max.ms", "50"),
        ];
        let excluded = |limit: TimeLimit, now| {
            [0, 900, 1000, 1050, 1051].map(|time| limit.excludes(time, 1000, now))
        };
        let limit = TimeLimit::new(&settings(&ahead), now);
        assert_eq!(excluded(limit, now), [false, false, false, false, true]);
        assert_eq!(excluded(limit, now + FRESH), [false; 5], "the broker is asked");
        let both = TimeLimit::new(&settings(&[("message.timestamp.difference.max.ms", "99")]), now);
        assert_eq!(excluded(both, now), [true, true, false, false, false]);
        assert_eq!(excluded(TimeLimit::new(&settings(&[]), now), now), [false; 5]);
    }
}
