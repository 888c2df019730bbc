//! Defines the identity and the state of one blocked key.
//!
//! A retry loads, sends and removes one page of the key's stored events:
//!
//! ```text
//! Waiting or Due ─▶ Loading ─▶ Sending ─────────────────▶ Removing ─▶ Waiting, Due or unblocked
//!                      │          └─▶ Recalling ──────────────┘ (or Waiting, if nothing was delivered)
//!                      └─▶ Stale ─▶ Waiting
//! ```
//!
//! [`Queues`](super::Queues) makes the transitions. There can be as many keys as parked events, so
//! these types are small.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use pgoutbox_outbox::Place;
use pgoutbox_routing::SinkIndex;

use super::{GroupId, KeyBackoff, RetryId};

/// Identifies the queue of one ordering key in one sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId {
    /// The sink is `None` for the queue of the key's events that have no route.
    pub sink: Option<SinkIndex>,
    /// The key's hash. It is stored as bytes, because a `u64` would add padding to the struct.
    key: [u8; 8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyState {
    /// The key waits for its own backoff to end, or for its group to choose it for a retry.
    Waiting,
    /// The key is to be retried at once, without a backoff. That happens if an operator has asked
    /// for a retry, or if the key's previous page was delivered. It also happens if the key was
    /// waiting behind an earlier event without a route, and that event is gone, or if its retry had
    /// to be postponed for the size of its page.
    Due,
    /// A page of its stored events is being read.
    Loading(RetryId),
    /// The page's events are queued for the sink or in flight.
    Sending(RetryId),
    /// An event of the page, or an older event of the same key, has failed. The unsent rest of the
    /// page is taken back from the sink, so that it does not overtake that event.
    Recalling(RetryId),
    /// The delivered events of the page are being deleted from the store.
    Removing(RetryId),
    /// Its stored events have changed unexpectedly, and the store must be read again.
    Stale,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BlockedKey {
    pub(super) state: KeyState,
    /// The group that records why the key is blocked.
    pub(super) group: GroupId,
    pub(super) backoff: KeyBackoff,
    /// How many events the key has in the store, including the page that is being retried.
    pub(super) stored_count: u32,
    /// Where the next page starts. It is `Place::MAX` if there is none, and during a load, when
    /// that is not known yet.
    pub(super) next_page_start: Place,
}

impl QueueId {
    /// The queue of the event at `place`. An event without an ordering key gets a queue of its own,
    /// derived from its place.
    pub fn new(sink: Option<SinkIndex>, ordering_key: Option<u64>, place: Place) -> Self {
        let key = ordering_key.unwrap_or_else(|| FixedState::default().hash_one(place));
        Self { sink, key: key.to_be_bytes() }
    }

    /// The hash of the ordering key, or of the place for an event without a key.
    pub fn ordering_key(self) -> u64 {
        u64::from_be_bytes(self.key)
    }

    /// The queue for this key's events that have no route.
    pub(super) fn unrouted(self) -> Self {
        Self { sink: None, ..self }
    }

    /// Whether this is the queue that the event at `place` gets if it has no ordering key.
    pub fn is_keyless(self, place: Place) -> bool {
        let ordering_key = None;
        self == Self::new(self.sink, ordering_key, place)
    }
}

impl BlockedKey {
    /// The running retry of the key's stored events, if there is one.
    pub(super) fn retry(&self) -> Option<RetryId> {
        use KeyState::{Due, Loading, Recalling, Removing, Sending, Stale, Waiting};
        match self.state {
            Loading(id) | Sending(id) | Recalling(id) | Removing(id) => Some(id),
            Waiting | Due | Stale => None,
        }
    }

    /// Where the next page starts, if one is known.
    pub(super) fn next_page(&self) -> Option<Place> {
        if self.next_page_start == Place::MAX { None } else { Some(self.next_page_start) }
    }

    /// Whether more events of this key may be parked now. They may not while its final page is
    /// retried, or while a page that may be the final one is loading. New events wait in memory
    /// instead, and are sent from there. Otherwise, each page of a busy key would be followed
    /// by another, and the key would never be unblocked.
    pub(super) fn accepts_writes(&self) -> bool {
        self.retry().is_none() || self.next_page().is_some()
    }
}
