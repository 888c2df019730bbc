//! A routed event that is queued for its sink or in flight.

use super::queues::{QueueId, RetryId};
use crate::outbox::Place;
use crate::primitives::window::Share;
use crate::relay::parked::Refusal;
use crate::relay::resend::ResendTicket;
use crate::routing::RoutedEvent;

#[derive(Debug)]
pub struct Unsettled {
    pub origin: Origin,
    pub place: Place,
    pub event: RoutedEvent,
    /// Its earlier rejections.
    pub refusal: Option<Box<Refusal>>,
    /// The buffer that the event is a part of.
    pub share: Share,
}

/// Where an event came from, which determines what waits for its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From the source. `number` counts in commit order.
    Live {
        number: u64,
    },
    /// From the memory of a blocked key.
    Held {
        number: u64,
        retry: RetryId,
    },
    Stored {
        retry: RetryId,
    },
    /// From a page of an operator's resend.
    Resent(ResendTicket),
    /// From the lookahead. The next session reads it again, whatever its outcome.
    Probe,
}

impl Origin {
    pub fn ticket(self) -> Option<ResendTicket> {
        if let Self::Resent(ticket) = self { Some(ticket) } else { None }
    }

    /// `None` if the confirmed position does not wait for the event.
    pub fn number(self) -> Option<u64> {
        match self {
            Self::Live { number } | Self::Held { number, .. } => Some(number),
            Self::Stored { .. } | Self::Resent { .. } | Self::Probe => None,
        }
    }

    pub fn retry(self) -> Option<RetryId> {
        match self {
            Self::Held { retry, .. } | Self::Stored { retry } => Some(retry),
            Self::Live { .. } | Self::Resent { .. } | Self::Probe => None,
        }
    }
}

impl Unsettled {
    pub fn new(event: RoutedEvent, place: Place, origin: Origin, share: Share) -> Self {
        Self { origin, place, event, refusal: None, share }
    }

    pub fn with_refusal(self, refusal: Option<Refusal>) -> Self {
        Self { refusal: refusal.map(Box::new), ..self }
    }

    pub fn was_rejected(&self) -> bool {
        self.refusal.as_ref().is_some_and(|it| it.attempts > 0)
    }

    /// The queue that it joins if it has to wait.
    pub fn queue(&self) -> QueueId {
        QueueId::new(Some(self.event.sink), self.event.ordering_key, self.place)
    }
}
