//! The order between the queues of one key.
//!
//! An event is always queued under its own sink. It also waits for earlier events of its key that have no sink, and for
//! earlier unreadable logical messages of its prefix. It never waits for another sink (guarantee 6).

use std::collections::HashSet;

use super::queue::ParkingStage;
use super::{Cause, Parking, QueueId};
use crate::outbox::Place;

impl Parking {
    /// A queue other than `from` with an event that must precede the one at `place`, whose route leads to `own`.
    /// `prefix` is the key of the unreadable messages with the event's prefix.
    pub fn predecessor(
        &self,
        from: QueueId,
        own: QueueId,
        prefix: Option<u64>,
        place: Place,
    ) -> Option<QueueId> {
        let keys = [Some(own.key), prefix].into_iter().flatten();
        keys.flat_map(|key| [None, own.sink].map(|sink| QueueId { sink, key }))
            .find(|id| *id != from && self.head(*id).is_some_and(|head| head < place))
    }

    /// What a queue is waiting for.
    pub fn cause(&self, id: QueueId) -> Option<Cause> {
        let obstacle = self.obstacles.all.get(&self.queues.get(&id)?.obstacle)?;
        Some(obstacle.cause.clone())
    }

    /// The first unrouted event with the key of a sink's queue.
    pub(super) fn first_unrouted(&self, id: QueueId) -> Option<Place> {
        id.sink.and_then(|_| self.head(id.unrouted()))
    }

    /// Whether the whole queue waits for an unrouted event that comes after `place`.
    pub(super) fn is_blocked_after(&self, id: QueueId, place: Place) -> bool {
        self.first_unrouted(id).is_some_and(|first| place < first && Some(first) < self.head(id))
    }

    /// Retries the queues that may have waited for events which have left the `advanced` queues.
    pub(super) fn wake_successors(&mut self, advanced: &[QueueId]) {
        let keys: HashSet<u64> =
            advanced.iter().filter(|id| id.sink.is_none()).map(|id| id.key).collect();
        if !keys.is_empty() {
            self.urgent.extend(
                self.queues.keys().filter(|id| id.sink.is_some() && keys.contains(&id.key)),
            );
        }
    }

    /// A lower bound on the places of a queue's events: stored, in memory or being retried.
    fn head(&self, id: QueueId) -> Option<Place> {
        let first = self.queues.get(&id)?.first;
        let Some(awake) = self.awake.get(&id) else { return Some(first) };
        let is_retrying = awake.out > 0 || !matches!(awake.stage, ParkingStage::Rests);
        [awake.first_held(), is_retrying.then_some(awake.from), Some(first)]
            .into_iter()
            .flatten()
            .min()
    }
}
