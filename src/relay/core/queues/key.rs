//! One blocked key. There can be as many as there are parked events, so these types are small.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::{GroupId, KeyBackoff, RetryId};
use crate::outbox::Place;
use crate::routing::SinkIndex;

/// One ordering key in one sink. Without a sink: the key's events that have no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId {
    pub sink: Option<SinkIndex>,
    /// Bytes need no padding.
    key: [u8; 8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyState {
    /// Waits for its own backoff, or for its turn to probe for its group.
    Waiting,
    /// Is retried without backoff, because an operator has acted, or it or the queue before it has advanced.
    Due,
    /// A page of its stored events is being read.
    Loading(RetryId),
    /// The page is with the sink.
    Sending(RetryId),
    /// An event of the page, or an earlier one, has failed. The rest is taken back from the sink.
    Recalling(RetryId),
    /// The delivered events of the page are being deleted from the store.
    Removing(RetryId),
    /// Its stored events have changed unexpectedly, and the store must be read again.
    Stale,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BlockedKey {
    pub(super) state: KeyState,
    /// Has the cause.
    pub(super) group: GroupId,
    pub(super) backoff: KeyBackoff,
    /// Its events in the store, including the page being retried.
    pub(super) stored: u32,
    /// Where the next page starts; `Place::MAX` if there is none.
    pub(super) next_stored: Place,
}

impl QueueId {
    /// An event without an ordering key has a queue of its own.
    pub fn new(sink: Option<SinkIndex>, ordering_key: Option<u64>, place: Place) -> Self {
        let key = ordering_key.unwrap_or_else(|| FixedState::default().hash_one(place));
        Self { sink, key: key.to_be_bytes() }
    }

    pub fn ordering_key(self) -> u64 {
        u64::from_be_bytes(self.key)
    }

    /// The queue for this key's events that have no route.
    pub(super) fn unrouted(self) -> Self {
        Self { sink: None, ..self }
    }

    /// Whether it is the own queue of a keyless event at `place`.
    pub fn is_keyless(self, place: Place) -> bool {
        self == Self::new(self.sink, None, place)
    }
}

impl BlockedKey {
    pub(super) fn retry(&self) -> Option<RetryId> {
        use KeyState::{Due, Loading, Recalling, Removing, Sending, Stale, Waiting};
        match self.state {
            Loading(id) | Sending(id) | Recalling(id) | Removing(id) => Some(id),
            Waiting | Due | Stale => None,
        }
    }

    pub(super) fn next_page(&self) -> Option<Place> {
        Some(self.next_stored).filter(|it| *it != Place::MAX)
    }

    /// No events are added during a load or behind the last page, or a busy key would never drain.
    pub(super) fn accepts_writes(&self) -> bool {
        self.retry().is_none() || self.next_page().is_some()
    }
}
