//! Tracks whether a Kafka topic is in use. The relay's thread records each event here. The monitor
//! samples the state, and retires a topic that stays idle.
//!
//! ```text
//!  Used ── sample ──▶ Idle ── timeout ──▶ Retired
//!    │                  │                    ▲
//!    └── found missing ─┴─────▶ Deleted ─────┘
//! ```
//!
//! An event returns every state except `Literal` to `Used`.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicUsage {
    /// A route names the topic without placeholders, so it is never retired.
    Literal,
    /// The topic has been in use since the monitor last called [`Self::sample`].
    Used,
    /// The topic has had no event since the sample at `since`.
    Idle {
        since: Instant,
        /// Whether the monitor has announced the topic's lanes during this idle period. A topic
        /// that accepts no events looks idle even if events wait for it in the relay. The
        /// announcement makes the relay offer them again, which makes the topic `Used`.
        has_asked_relay: bool,
    },
    /// A lookup has found the topic missing, and no event has arrived since. It is about to be
    /// retired.
    Deleted,
    /// The monitor ignores the topic until its next event.
    Retired,
}

impl TopicUsage {
    /// Records an event. Returns whether the topic was retired, in which case the caller must
    /// notify the monitor.
    pub(super) fn on_event(&mut self) -> bool {
        let was_retired = *self == Self::Retired;
        if *self != Self::Literal {
            *self = Self::Used;
        }
        was_retired
    }

    /// Returns how long the topic has been `Idle`, or zero in any other state. A topic that is
    /// `Used` becomes `Idle` as of `now`.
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
