//! Whether a topic is in use. The relay's thread records events here, and the monitor retires a topic that has none.
//! Pure: the time is an argument.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicUsage {
    /// A route names the topic literally, so it is never retired.
    Literal,
    /// The relay has had an event for the topic since the last sample.
    Used,
    Idle {
        since: Instant,
        /// Whether the relay has been asked since then for events that wait in the topic's lanes.
        has_asked_relay: bool,
    },
    /// A lookup has found the topic missing, and no event has come since. It is about to be retired.
    Deleted,
    /// The monitor ignores the topic until its next event.
    Retired,
}

impl TopicUsage {
    /// Records an event. Returns whether the topic was retired, so that the monitor must be told.
    pub(super) fn on_event(&mut self) -> bool {
        let was_retired = *self == Self::Retired;
        if *self != Self::Literal {
            *self = Self::Used;
        }
        was_retired
    }

    /// Takes a sample, and returns for how long the samples have shown no event.
    pub(super) fn sample(&mut self, now: Instant) -> Duration {
        if *self == Self::Used {
            *self = Self::Idle { since: now, has_asked_relay: false };
        }
        match *self {
            Self::Idle { since, .. } => now.saturating_duration_since(since),
            _ => Duration::ZERO,
        }
    }
}
