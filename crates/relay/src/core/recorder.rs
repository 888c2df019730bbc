//! Collects receipts, and holds the confirmed position back until they are stored, so that a crash
//! cannot lose one.
//!
//! The core adds a receipt for each event that is acknowledged or discarded, and calls
//! [`Recorder::advance`] to learn which position it may confirm. A receipt is first *pending*, then
//! part of a write that the store has yet to answer, and finally *recorded*. Its *disposition* is
//! the event's outcome with the details, such as the sink and topic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::{OutboxEvent, Position};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, RouteIndex, RoutedEvent};
use pgoutbox_sink::{ClusterIdentity, RecordOffset};
use tokio::time::Instant;

use super::interface::Now;
use crate::receipt::{
    Disposition, EventIdentity, FinalOutcome, ReceiptBatch, ReceiptKey, Receipts, Via,
};
use crate::store::StoreJob;

/// The longest interval between two writes of receipts. Confirmation waits for these writes, so the
/// interval also bounds how many delivered events are sent again after a crash, and how long
/// marking and `wait` are delayed.
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval once [`MANY_RECEIPTS`] are pending.
const BUSY_WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Most of a write's cost does not depend on its size, so fewer receipts than this wait longer.
const MANY_RECEIPTS: usize = 10;
/// The write interval at the start of a session. It is short, so that a relay in a crash loop still
/// confirms what it has sent. It grows by an eighth with each write.
const INITIAL_WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// This many receipts are written without waiting for the interval.
const EARLY_WRITE_RECEIPTS: usize = 5000;
/// With this many unwritten receipts, the relay stops reading.
const MAX_PENDING_RECEIPTS: usize = 200_000;

/// How the relay has learned that a broker has an event.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) at: Timestamp,
    /// Where Kafka stored the event.
    pub(super) record: Option<RecordOffset>,
    pub(super) via: Option<Via>,
}

#[derive(Debug)]
pub(super) struct Recorder {
    /// Whether the store takes receipts. If not, every settled position may be confirmed
    /// immediately.
    is_enabled: bool,
    pending: Receipts,
    /// The writes that the store has not answered, oldest first, each with the position that may
    /// be confirmed after it.
    writes: VecDeque<(Arc<[ReceiptBatch]>, Position)>,
    /// The position that may be confirmed: every event before it has a stored receipt or is
    /// parked.
    recorded: Position,
    /// When the last write was submitted, or the session began.
    written_at: Instant,
    /// The time from `written_at` to the next write of a few receipts.
    interval: Duration,
    /// The disposition of the latest acknowledged event. It is overwritten in place to avoid
    /// allocations per event.
    disposition_buffer: Disposition,
}

impl Recorder {
    pub(super) fn new(is_enabled: bool, start: Position, now: Instant) -> Self {
        let delivery =
            Disposition::new(FinalOutcome::Delivered, /* by */ None, /* reason */ None);
        Self {
            is_enabled,
            pending: Receipts::default(),
            writes: VecDeque::new(),
            recorded: start,
            written_at: now,
            interval: Duration::ZERO,
            disposition_buffer: delivery,
        }
    }

    /// Adds a receipt for an event, or its dead letter, that a broker has acknowledged. `created`
    /// is the row's creation time, if the caller knows it. `cluster` is the Kafka cluster
    /// that has the event.
    pub(super) fn add_acknowledged(
        &mut self,
        event: &RoutedEvent,
        created: Option<Timestamp>,
        sink: &str,
        cluster: Option<&ClusterIdentity>,
        arrival: Arrival,
    ) {
        if !self.is_enabled {
            return;
        }

        // The receipt omits RabbitMQ's routing key, which can differ for every event, so that
        // events share a disposition.
        let (Destination::Topic(name) | Destination::Exchange { exchange: name, .. }) =
            &event.destination;
        let disposition = &mut self.disposition_buffer;
        disposition.outcome = match event.route {
            RouteIndex::DEAD_LETTER => FinalOutcome::DeadLettered,
            _ => FinalOutcome::Delivered,
        };
        disposition.via = arrival.via;
        sink.clone_into(disposition.sink.get_or_insert_default());
        str::clone_into(name, disposition.destination.get_or_insert_default());
        if disposition.cluster.as_ref() != cluster {
            disposition.cluster = cluster.cloned();
        }

        let created = created.or_else(|| event.event.receipt_time());
        let identity = EventIdentity { shape: &event.event.shape, id: &event.id, created };
        self.pending.add_event(identity, disposition, arrival.at, arrival.record);
    }

    /// Adds a receipt for an event that will not be delivered. `disposition` is called only if
    /// receipts are enabled.
    pub(super) fn add_discarded(
        &mut self,
        event: &OutboxEvent,
        now: Now,
        disposition: impl FnOnce() -> Disposition,
    ) {
        if self.is_enabled {
            let record_offset = None;
            self.pending.add_event(
                EventIdentity::of(event),
                &disposition(),
                now.wall,
                record_offset,
            );
        }
    }

    /// Adds a write of the pending receipts to `jobs` if one is due, and returns the position that
    /// may be confirmed. All events up to `settled` are settled. `is_draining` means that the
    /// session is about to end, so writes do not wait for the interval.
    pub(super) fn advance(
        &mut self,
        settled: Position,
        is_draining: bool,
        now: Instant,
        jobs: &mut Vec<StoreJob>,
    ) -> Position {
        // `Remove` deletes parked events that have been delivered. Their receipts must be written
        // first, or a crash between the two jobs would leave an event with neither a parked
        // row nor a receipt.
        let mut first_removal = jobs.iter().position(|job| matches!(job, StoreJob::Remove(..)));
        if first_removal.is_some() && sabotage::active(Fault::RemoveBeforeReceipt) {
            first_removal = None;
        }

        let is_due = self.writes.is_empty()
            && (is_draining
                || now >= self.next_write()
                || self.pending.count() >= EARLY_WRITE_RECEIPTS);
        if self.pending.count() > 0 && (is_due || first_removal.is_some()) {
            let batches: Arc<[_]> = std::mem::take(&mut self.pending).into_batches().into();
            jobs.insert(
                first_removal.unwrap_or(jobs.len()),
                StoreJob::WriteReceipts(Arc::clone(&batches)),
            );
            self.writes.push_back((batches, settled));
            self.written_at = now;
            let longer = self.interval + self.interval / 8;
            self.interval = longer.clamp(INITIAL_WRITE_INTERVAL, MAX_WRITE_INTERVAL);
        }

        // With no receipt pending, all receipts up to `settled` have been submitted. That position
        // may therefore be confirmed when the newest write is answered, or immediately if
        // no write is outstanding.
        if self.pending.count() == 0 {
            match self.writes.back_mut() {
                Some((_, position)) => *position = settled,
                None => self.recorded = settled,
            }
        }
        if sabotage::active(Fault::ConfirmBeforeReceipt) { settled } else { self.recorded }
    }

    /// Advances the recorded position, because the store has answered the oldest write.
    pub(super) fn on_written(&mut self) {
        if let Some((_, position)) = self.writes.pop_front() {
            self.recorded = position;
        }
    }

    /// Returns when the next write is due, or `None` if no receipt is pending or an earlier write
    /// is unanswered.
    pub(super) fn next_due(&self) -> Option<Instant> {
        (self.pending.count() > 0 && self.writes.is_empty()).then(|| self.next_write())
    }

    fn next_write(&self) -> Instant {
        if self.pending.count() >= MANY_RECEIPTS {
            self.written_at + self.interval.min(BUSY_WRITE_INTERVAL)
        } else {
            self.written_at + self.interval
        }
    }

    /// Whether every receipt is stored.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.count() == 0 && self.writes.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.count() >= MAX_PENDING_RECEIPTS
    }

    /// Returns the receipts that are not known to be stored: those of unanswered writes, and the
    /// pending ones.
    pub(super) fn unrecorded(&self) -> impl Iterator<Item = &ReceiptBatch> {
        self.writes.iter().flat_map(|(batches, _)| &**batches).chain(self.pending.batches())
    }

    /// Counts the unrecorded receipts with this event ID, in the tables that `includes` selects by
    /// schema and name.
    pub(super) fn count_unrecorded(
        &self,
        id: &str,
        includes: impl Fn(&str, &str) -> bool,
    ) -> usize {
        // A `ReceiptKey` without a creation time matches every receipt with that ID.
        let wanted = ReceiptKey::new(id.as_bytes(), /* created */ None);
        let batches = self.unrecorded();
        let batches = batches.filter(|it| includes(&it.schema, &it.table));
        batches.flat_map(|it| ReceiptKey::unpack(&it.keys)).filter(|it| it.matches(wanted)).count()
    }
}

/// Returns the disposition of an event that `route` drops. With `None`, no route matched, and the
/// setting `on_unmatched` dropped it. The text numbers the routes from 1.
pub(super) fn dropped_by(route: Option<RouteIndex>, reason: Option<&str>) -> Disposition {
    let by = route.map_or("`on_unmatched`".to_owned(), |RouteIndex(index)| {
        format!("route {}", u32::from(index) + 1)
    });
    Disposition::new(FinalOutcome::Dropped, Some(by), reason.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds receipts at a steady rate, with a store that answers immediately. Returns the time of
    /// each write in ms.
    fn write_times_ms(receipts_per_second: u64, duration_ms: u64) -> Vec<u64> {
        let start = Instant::now();
        let position = Position::default();
        let is_enabled = true;
        let mut recorder = Recorder::new(is_enabled, position, start);
        // Only the number of receipts matters, so they all have the same arbitrary content.
        let schema_and_table = ("s", "t");
        let created = None;
        let key = ReceiptKey::new(b"1", created);
        let is_draining = false;

        let mut write_times = Vec::new();
        for elapsed_ms in 0..duration_ms {
            let total_at = |ms: u64| (ms * receipts_per_second).div_ceil(1000);
            for _ in total_at(elapsed_ms)..total_at(elapsed_ms + 1) {
                recorder.pending.add_key(
                    schema_and_table,
                    key,
                    created,
                    &recorder.disposition_buffer,
                    Timestamp::from_micros(0),
                );
            }
            let mut jobs = Vec::new();
            let now = start + Duration::from_millis(elapsed_ms);
            recorder.advance(position, is_draining, now, &mut jobs);
            recorder.on_written();
            if !jobs.is_empty() {
                write_times.push(elapsed_ms);
            }
        }
        write_times
    }

    #[test]
    fn writes_are_frequent_only_at_the_start_and_in_a_backlog() {
        // The first two intervals are 20 ms and 22.5 ms.
        assert_eq!(write_times_ms(1000, 50), [0, 20, 43]);
        // In the fifth second, the interval has reached its maximum of 250 ms.
        assert_eq!(write_times_ms(1000, 5000).iter().filter(|at| **at >= 4000).count(), 4);
        // At 1,000 receipts per ms, `EARLY_WRITE_RECEIPTS` triggers a write every 5 ms.
        assert_eq!(write_times_ms(1_000_000, 12), [0, 5, 10]);
    }

    #[test]
    fn a_few_receipts_wait_longer_than_many() {
        let writes_in_second_minute = |receipts_per_second| {
            let write_times = write_times_ms(receipts_per_second, 120_000);
            write_times.iter().filter(|at| **at >= 60_000).count()
        };
        assert_eq!([2, 100].map(writes_in_second_minute), [60, 240]);
    }
}
