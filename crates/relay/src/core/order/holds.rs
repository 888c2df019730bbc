//! Remembers the lanes that wait for an abandoned request.
//!
//! Separate requests keep no order, so a receiver could finish an abandoned one after the next
//! events of its key. Its lane is therefore held until the request is answered. A cancelled request
//! gets no answer, and holds its lane until it would have timed out.

use std::collections::BTreeMap;

use pgoutbox_sink::{DeliveryId, Lane};
use tokio::time::Instant;

/// The held lanes. Each has one hold, because a sink that sends requests has one event in flight
/// per lane.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<Lane, Hold>);

#[derive(Debug)]
struct Hold {
    id: DeliveryId,
    times_out_at: Instant,
    /// Whether the sink has dropped the request. Until then, it reports a timeout itself.
    is_cancelled: bool,
}

impl Hold {
    fn end(&self) -> Option<Instant> {
        self.is_cancelled.then_some(self.times_out_at)
    }
}

impl Holds {
    pub(super) fn add(&mut self, lane: Lane, id: DeliveryId, times_out_at: Instant) {
        self.0.insert(lane, Hold { id, times_out_at, is_cancelled: false });
    }

    pub(super) fn contains(&self, lane: Lane) -> bool {
        self.0.contains_key(&lane)
    }

    /// Removes the hold for this delivery, and returns its lane.
    pub(super) fn remove(&mut self, id: DeliveryId) -> Option<Lane> {
        let (&lane, _) = self.0.iter().find(|(_, hold)| hold.id == id)?;
        self.0.remove(&lane);
        Some(lane)
    }

    pub(super) fn on_requests_cancelled(&mut self) {
        for hold in self.0.values_mut() {
            hold.is_cancelled = true;
        }
    }

    pub(super) fn next_end(&self) -> Option<Instant> {
        self.0.values().filter_map(Hold::end).min()
    }

    /// Removes the holds that are over, and returns their lanes.
    pub(super) fn remove_timed_out(&mut self, now: Instant) -> Vec<Lane> {
        let ended = self.0.extract_if(.., |_, hold| hold.end().is_some_and(|end| end <= now));
        ended.map(|(lane, _)| lane).collect()
    }
}
