//! A routed event that is queued for its sink or in flight.

use super::queues::{QueueId, Tried};
use crate::outbox::Place;
use crate::primitives::window::Share;
use crate::relay::parked::Refusal;
use crate::routing::RoutedEvent;

/// An event until it is settled.
#[derive(Debug)]
pub struct Unsettled {
    /// Its number in commit order; `None` if the position does not wait for it: it is stored, resent or a probe.
    pub number: Option<u64>,
    pub place: Place,
    pub event: RoutedEvent,
    /// It waited before: was refused, or behind one that was.
    pub tried: Option<Tried>,
    /// How it was refused then.
    pub refusal: Option<Box<Refusal>>,
    /// The page that it is sent again with, because an operator wants it.
    pub again: Option<u32>,
    /// The buffer that the event is a part of.
    pub share: Share,
}

impl Unsettled {
    /// An event on its first attempt.
    pub fn new(event: RoutedEvent, place: Place, number: Option<u64>, share: Share) -> Self {
        Self { number, place, event, tried: None, refusal: None, again: None, share }
    }

    /// The same event as a retry from a waiting queue.
    pub fn retry(self, tried: Tried, refusal: Option<Refusal>) -> Self {
        Self { tried: Some(tried), refusal: refusal.map(Box::new), ..self }
    }

    /// Whether the lookahead sent it. The next session reads it again, whatever its outcome.
    pub fn is_probe(&self) -> bool {
        self.number.is_none() && self.tried.is_none() && self.again.is_none()
    }

    /// The queue that it is in if it has to wait.
    pub fn queue(&self) -> QueueId {
        let Self { event, place, .. } = self;
        QueueId::new(Some(event.sink), event.ordering_key, *place)
    }
}
