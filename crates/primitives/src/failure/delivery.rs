//! Classifies a failed delivery in terms that the core can act on for any broker.
//!
//! A sink can give a [`Failure`] a *scope*, which says what is at fault, and a *kind*, which says
//! how the delivery failed. If they are not set, they are derived from the failure's error code and
//! its [`FailureClass`], such as transient or poison. They are also derived for a parked event's
//! failure, because the database stores its class and code, but not its scope or kind.

use std::time::Duration;

use super::{Failure, FailureClass};

/// The error code of an event that has not failed itself, but waits behind an earlier event of its
/// ordering key.
pub const BEHIND_EARLIER_EVENT: &str = "behind";

/// What is at fault for a failed delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureScope {
    /// Only this event is at fault. Its destination may well accept other events.
    Event,
    /// The failure affects one destination, such as a topic.
    Destination,
    /// The failure affects all destinations of the sink.
    Sink,
    /// Either the event or its destination is at fault, and the sink cannot tell which.
    Unknown,
}

/// How a delivery has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The receiver is available, but rejects the event.
    Rejected,
    /// The receiver cannot be reached, or temporarily accepts no events.
    Unavailable,
    /// The receiver is overloaded, or limits the rate.
    Throttled,
    /// No valid response has arrived.
    TimedOut,
}

/// The details that a sink has added to a failure. If the scope or the kind is `None`,
/// `default_scope_and_kind` supplies it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Classification {
    scope: Option<FailureScope>,
    kind: Option<FailureKind>,
    /// Whether the receiver may have the event despite the failure.
    is_in_doubt: bool,
    /// How long the destination has asked the relay to wait, as with HTTP's `Retry-After`.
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

    /// Records that the destination wants no requests for `delay`, and sets the kind to
    /// `Throttled`.
    #[must_use]
    pub fn with_retry_after(mut self, delay: Duration) -> Self {
        self.parts.delivery.retry_after = Some(delay);
        self.with_kind(FailureKind::Throttled)
    }

    pub fn retry_after(&self) -> Option<Duration> {
        self.parts.delivery.retry_after
    }

    /// Records that the receiver may have the event despite the failure.
    #[must_use]
    pub fn in_doubt(mut self) -> Self {
        self.parts.delivery.is_in_doubt = true;
        self
    }

    /// Records that the event was transmitted but got no valid response, so that its delivery is in
    /// doubt. It also sets the error code to `unconfirmed`, which refers to the receiver's
    /// missing answer and not to the source's position.
    #[must_use]
    pub fn unacknowledged(self) -> Self {
        self.code("unconfirmed").with_kind(FailureKind::TimedOut).in_doubt()
    }

    pub fn scope(&self) -> FailureScope {
        self.parts.delivery.scope.unwrap_or_else(|| {
            let (scope, _) = self.default_scope_and_kind();
            scope
        })
    }

    pub fn kind(&self) -> FailureKind {
        self.parts.delivery.kind.unwrap_or_else(|| {
            let (_, kind) = self.default_scope_and_kind();
            kind
        })
    }

    pub fn is_in_doubt(&self) -> bool {
        self.parts.delivery.is_in_doubt
    }

    pub fn is_caused_by_event(&self) -> bool {
        self.scope() == FailureScope::Event
    }

    /// Whether the receiver was unreachable, overloaded or did not answer, as opposed to rejecting
    /// the event.
    pub fn is_unavailability(&self) -> bool {
        self.kind() != FailureKind::Rejected
    }

    fn default_scope_and_kind(&self) -> (FailureScope, FailureKind) {
        match (self.class(), self.error_code()) {
            // A timestamp that Kafka rejects today may be accepted tomorrow. The event is at fault,
            // but is not poison.
            (FailureClass::Poison, _) | (_, Some("INVALID_TIMESTAMP")) => {
                (FailureScope::Event, FailureKind::Rejected)
            }
            // The Kafka sink reports `maybe_too_large` if it only suspects that an event exceeds a
            // size limit. An event that waits behind an earlier one has not failed
            // itself. Neither code shows what is at fault.
            (_, Some("maybe_too_large" | BEHIND_EARLIER_EVENT)) => {
                (FailureScope::Unknown, FailureKind::Rejected)
            }
            (FailureClass::Transient, _) => (FailureScope::Destination, FailureKind::Unavailable),
            _ => (FailureScope::Destination, FailureKind::Rejected),
        }
    }
}
