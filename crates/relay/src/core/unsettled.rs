//! Defines [`Unsettled`], a routed event that is queued for its sink or in flight. The core's parts
//! pass it to each other, and its [`Origin`] tells them what to do with its outcome.

use pgoutbox_outbox::Place;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::RoutedEvent;

use super::queues::{QueueId, RetryId};
use crate::parked::Refusal;
use crate::resend::ResendTicket;

#[derive(Debug)]
pub struct Unsettled {
    pub origin: Origin,
    pub place: Place,
    pub event: RoutedEvent,
    /// The record of the event's earlier rejections, if it has one.
    pub refusal: Option<Box<Refusal>>,
    /// The window space of the buffer that the source read the event into. The events of one
    /// buffer share this reservation, so the space stays reserved while any of them is in
    /// memory.
    pub share: WindowReservation,
}

/// Where an event came from, which determines what waits for its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The event comes directly from the source. `number` is its sequence number in commit order.
    Live { number: u64 },
    /// The event was held in memory, and is now being retried. It keeps the `number` that it had as
    /// a live event.
    Held { number: u64, retry: RetryId },
    /// The event is parked, and was loaded from the store for a retry.
    Stored { retry: RetryId },
    /// The event belongs to an operator's resend. `is_redirected` is set if it goes to another
    /// destination than that of its route.
    Resent { ticket: ResendTicket, is_redirected: bool },
    /// The event is a lookahead probe. Its position is never confirmed in this session, so the next
    /// session reads it again, whatever its outcome.
    LookaheadProbe,
}

impl Origin {
    /// Returns the ticket of a resent event, or `None` for any other event.
    pub fn ticket(self) -> Option<ResendTicket> {
        if let Self::Resent { ticket, .. } = self { Some(ticket) } else { None }
    }

    /// Returns the event's sequence number, or `None` if the confirmed position does not wait for
    /// the event.
    pub fn number(self) -> Option<u64> {
        match self {
            Self::Live { number } | Self::Held { number, .. } => Some(number),
            Self::Stored { .. } | Self::Resent { .. } | Self::LookaheadProbe => None,
        }
    }

    /// Returns the retry of held or parked events that this event is part of, if any.
    pub fn retry(self) -> Option<RetryId> {
        match self {
            Self::Held { retry, .. } | Self::Stored { retry } => Some(retry),
            Self::Live { .. } | Self::Resent { .. } | Self::LookaheadProbe => None,
        }
    }
}

impl Unsettled {
    pub fn new(event: RoutedEvent, place: Place, origin: Origin, share: WindowReservation) -> Self {
        Self { origin, place, event, refusal: None, share }
    }

    pub fn with_refusal(self, refusal: Option<Refusal>) -> Self {
        Self { refusal: refusal.map(Box::new), ..self }
    }

    /// Whether an earlier attempt to deliver the event has failed. A `refusal` alone does not prove
    /// that: with zero attempts, it only records why the event had to wait, for example for its
    /// schema to be reloaded.
    pub fn was_rejected(&self) -> bool {
        self.refusal.as_ref().is_some_and(|it| it.attempts > 0)
    }

    /// Returns the parking queue that the event joins if it has to wait: that of its sink and
    /// ordering key. An event without an ordering key has a queue of its own, which its place
    /// identifies.
    pub fn queue(&self) -> QueueId {
        QueueId::new(Some(self.event.sink), self.event.ordering_key, self.place)
    }
}
