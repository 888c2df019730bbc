//! What a sink says about a failed delivery, in terms that the core can act on for any broker.
//!
//! A parked event stores only its class and code, so these determine the defaults.

use std::time::Duration;

use super::{Class, Failure};

/// The code of an event that only waits for an earlier one of its key.
pub const BEHIND: &str = "behind";

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureScope {
    /// It says nothing about the event's destination.
    Event,
    Destination,
    Sink,
    /// Either the event or its destination.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The receiver works, and refuses the event.
    Rejected,
    Unavailable,
    /// The receiver is overloaded, or limits the rate.
    Throttled,
    /// No valid response has arrived.
    TimedOut,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Classification {
    scope: Option<FailureScope>,
    kind: Option<FailureKind>,
    is_in_doubt: bool,
    retry_after: Option<Duration>,
}

impl Failure {
    #[must_use]
    pub fn with_scope(mut self, scope: FailureScope) -> Self {
        self.parts.delivery.scope = Some(scope);
        self
    }

    #[must_use]
    pub fn with_kind(mut self, kind: FailureKind) -> Self {
        self.parts.delivery.kind = Some(kind);
        self
    }

    /// The destination wants no requests for this long.
    #[must_use]
    pub fn with_retry_after(mut self, pause: Duration) -> Self {
        self.parts.delivery.retry_after = Some(pause);
        self.with_kind(FailureKind::Throttled)
    }

    pub fn retry_after(&self) -> Option<Duration> {
        self.parts.delivery.retry_after
    }

    /// The receiver may have the event despite the failure.
    #[must_use]
    pub fn in_doubt(mut self) -> Self {
        self.parts.delivery.is_in_doubt = true;
        self
    }

    /// The event was transmitted, and no valid response has arrived.
    #[must_use]
    pub fn unconfirmed(self) -> Self {
        self.code("unconfirmed").with_kind(FailureKind::TimedOut).in_doubt()
    }

    pub fn scope(&self) -> FailureScope {
        self.parts.delivery.scope.unwrap_or_else(|| self.defaults().0)
    }

    pub fn kind(&self) -> FailureKind {
        self.parts.delivery.kind.unwrap_or_else(|| self.defaults().1)
    }

    pub fn is_in_doubt(&self) -> bool {
        self.parts.delivery.is_in_doubt
    }

    pub fn is_of_event(&self) -> bool {
        self.scope() == FailureScope::Event
    }

    /// Whether the destination accepts no events until its broker recovers.
    pub fn is_unavailability(&self) -> bool {
        self.kind() != FailureKind::Rejected
    }

    fn defaults(&self) -> (FailureScope, FailureKind) {
        match (self.class(), self.peer_code()) {
            // A timestamp that Kafka rejects today may pass tomorrow, so it is not poison.
            (Class::Poison, _) | (_, Some("INVALID_TIMESTAMP")) => {
                (FailureScope::Event, FailureKind::Rejected)
            }
            (_, Some("maybe_too_large" | BEHIND)) => (FailureScope::Unknown, FailureKind::Rejected),
            (Class::Transient, _) => (FailureScope::Destination, FailureKind::Unavailable),
            _ => (FailureScope::Destination, FailureKind::Rejected),
        }
    }
}
