//! Collects receipts, and holds the confirmed position back until they are stored (guarantee 16).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::interface::Now;
use crate::outbox::{OutboxEvent, Position};
use crate::primitives::sabotage::{self, Fault};
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::{
    Disposition, EventIdentity, FinalOutcome, ReceiptBatch, ReceiptKey, Receipts,
};
use crate::relay::store::StoreJob;
use crate::routing::{Destination, RouteIndex, RoutedEvent};
use crate::sink::{ClusterIdentity, RecordOffset};

/// The time between two writes. It also bounds the duplicates after a crash.
const INTERVAL: Duration = Duration::from_millis(250);
/// A session starts with this interval, so that a relay in a crash loop confirms the backlog that it sends.
const FIRST_INTERVAL: Duration = Duration::from_millis(20);
/// This many receipts are written without waiting for the interval.
const FULL_BATCH: usize = 5000;
/// With this many unwritten receipts, the relay stops reading.
const MAX_PENDING: usize = 200_000;

#[derive(Debug)]
pub(super) struct Recorder {
    is_enabled: bool,
    pending: Receipts,
    /// The writes that the store has not answered, each with the position that it releases.
    writes: VecDeque<(Arc<[ReceiptBatch]>, Position)>,
    /// Every event before it has a stored receipt or is parked.
    recorded: Position,
    next_write: Instant,
    interval: Duration,
    /// A reused buffer.
    delivery: Disposition,
}

impl Recorder {
    pub(super) fn new(is_enabled: bool, start: Position, now: Instant) -> Self {
        let (pending, writes) = Default::default();
        let delivery = Disposition::new(FinalOutcome::Delivered, None, None);
        Self {
            is_enabled,
            pending,
            writes,
            recorded: start,
            next_write: now,
            interval: FIRST_INTERVAL,
            delivery,
        }
    }

    /// A broker has acknowledged the event, or its dead letter.
    pub(super) fn acknowledged(
        &mut self,
        event: &RoutedEvent,
        created: Option<Timestamp>,
        sink: &str,
        cluster: Option<&ClusterIdentity>,
        record: Option<RecordOffset>,
        at: Timestamp,
    ) {
        if !self.is_enabled {
            return;
        }
        // A routing key can differ for every event.
        let (Destination::Topic(name) | Destination::Exchange { exchange: name, .. }) =
            &event.destination;
        let disposition = &mut self.delivery;
        disposition.outcome = match event.route {
            RouteIndex::DEAD_LETTER => FinalOutcome::DeadLettered,
            _ => FinalOutcome::Delivered,
        };
        sink.clone_into(disposition.sink.get_or_insert_default());
        str::clone_into(name, disposition.destination.get_or_insert_default());
        if disposition.cluster.as_ref() != cluster {
            disposition.cluster = cluster.cloned();
        }
        let created = created.or_else(|| event.event.receipt_time());
        let identity = EventIdentity { shape: &event.event.shape, id: &event.id, created };
        self.pending.add_event(identity, disposition, at, record);
    }

    /// The event will not be delivered.
    pub(super) fn discarded(
        &mut self,
        event: &OutboxEvent,
        now: Now,
        disposition: impl FnOnce() -> Disposition,
    ) {
        if self.is_enabled {
            self.pending.add_event(EventIdentity::of(event), &disposition(), now.wall, None);
        }
    }

    /// Submits the pending receipts if they are due. Everything up to `settled` is settled; returns what may be confirmed.
    pub(super) fn advance(
        &mut self,
        settled: Position,
        is_draining: bool,
        now: Instant,
        jobs: &mut Vec<StoreJob>,
    ) -> Position {
        // A parked row accounts for its event, so the receipt must be stored before the row is removed.
        let removal = jobs.iter().position(|job| matches!(job, StoreJob::Remove(..)));
        let removal = removal.filter(|_| !sabotage::active(Fault::RemoveBeforeReceipt));
        let is_due = self.writes.is_empty()
            && (is_draining || now >= self.next_write || self.pending.count() >= FULL_BATCH);
        if self.pending.count() > 0 && (is_due || removal.is_some()) {
            let batches: Arc<[_]> = std::mem::take(&mut self.pending).into_batches().into();
            jobs.insert(removal.unwrap_or(jobs.len()), StoreJob::Record(Arc::clone(&batches)));
            self.writes.push_back((batches, settled));
            self.next_write = now + self.interval;
            self.interval = (self.interval + self.interval / 8).min(INTERVAL);
        }
        if self.pending.count() == 0 {
            *self.writes.back_mut().map_or(&mut self.recorded, |(_, position)| position) = settled;
        }
        if sabotage::active(Fault::ConfirmBeforeReceipt) { settled } else { self.recorded }
    }

    /// The store has answered the oldest write.
    pub(super) fn on_recorded(&mut self) {
        if let Some((_, position)) = self.writes.pop_front() {
            self.recorded = position;
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        (self.pending.count() > 0 && self.writes.is_empty()).then_some(self.next_write)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.count() == 0 && self.writes.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.count() >= MAX_PENDING
    }

    /// The receipts that may not be stored.
    pub(super) fn unrecorded(&self) -> impl Iterator<Item = &ReceiptBatch> {
        self.writes.iter().flat_map(|(batches, _)| &**batches).chain(self.pending.batches())
    }

    /// How many of them belong to this ID, in the tables that `includes` selects by schema and name.
    pub(super) fn count_unrecorded(
        &self,
        id: &str,
        includes: impl Fn(&str, &str) -> bool,
    ) -> usize {
        let wanted = ReceiptKey::new(id.as_bytes(), None);
        let batches = self.unrecorded();
        let batches = batches.filter(|it| includes(&it.schema, &it.table));
        batches.flat_map(|it| ReceiptKey::unpack(&it.keys)).filter(|it| it.matches(wanted)).count()
    }
}

/// The disposition of an event that a route drops. `None` stands for `on_unmatched`.
pub(super) fn dropped_by(route: Option<RouteIndex>, reason: Option<&str>) -> Disposition {
    let by =
        route.map_or("`on_unmatched`".to_owned(), |it| format!("route {}", u32::from(it.0) + 1));
    Disposition::new(FinalOutcome::Dropped, Some(by), reason.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds at which receipts are written if this many arrive in each.
    fn writes(rate: usize, millis: u64) -> Vec<u64> {
        let start = Instant::now();
        let position = Position::default();
        let mut recorder = Recorder::new(true, position, start);
        let key = ReceiptKey::new(b"1", None);
        Vec::from_iter((0..millis).filter(|at| {
            for _ in 0..rate {
                recorder.pending.add_key(
                    ("s", "t"),
                    key,
                    None,
                    &recorder.delivery,
                    Timestamp::from_micros(0),
                );
            }
            let mut jobs = Vec::new();
            recorder.advance(position, false, start + Duration::from_millis(*at), &mut jobs);
            recorder.on_recorded();
            !jobs.is_empty()
        }))
    }

    #[test]
    fn writes_are_frequent_only_at_the_start_and_in_a_backlog() {
        assert_eq!(writes(1, 50), [0, 20, 43]);
        assert_eq!(writes(1, 5000).iter().filter(|at| **at >= 4000).count(), 4);
        assert_eq!(writes(1000, 12), [0, 5, 10]);
    }
}
