//! What a session does with the source's changes: an event goes to its sink, or waits behind another one.

use tokio::time::Instant;
use tracing::error;

use super::{Phase, Session};
use crate::journal::SeenOutcome;
use crate::outbox::OutboxEvent;
use crate::parked::Place;
use crate::relay::outgoing::{Outgoing, Unsettled};
use crate::routing::{Routed, RoutedEvent, SinkIndex};
use crate::sabotage::{self, Fault};
use crate::source::{Batch, Change, Position};
use crate::window::Share;

/// Batches taken in one turn of the loop.
const BATCHES_A_TURN: usize = 8;

impl Session<'_> {
    /// Takes this batch, and a few more that are there already.
    pub(super) fn take_batches(&mut self, batch: Batch) {
        self.take_batch(batch);
        for _ in 1..BATCHES_A_TURN {
            let next = if self.may_read() { self.changes.try_recv().ok() } else { None };
            let Some(batch) = next else { return };
            self.take_batch(batch);
        }
    }

    fn take_batch(&mut self, batch: Batch) {
        for change in batch.changes {
            if self.at_boundary {
                self.has_left_changes = true;
                break;
            }
            self.take(change, &batch.share);
        }
    }

    fn take(&mut self, change: Change, share: &Share) {
        match change {
            Change::Begin(transaction, ordinal) => {
                (self.transaction, self.ordinal) = (transaction, ordinal);
                self.resending.meet(transaction.xid);
                self.marks.begin();
            }
            Change::Event(event) => self.take_event(event, share),
            Change::Commit(position) => {
                self.marks.commit(position);
                self.got_to(position);
                self.at_boundary = !matches!(self.phase, Phase::Running);
            }
            Change::Progress(position) => {
                self.marks.progress(position);
                self.got_to(position);
            }
            Change::Halt(failure) => {
                let fix = failure.known_fix().unwrap_or("");
                error!(%failure, fix, "halted: cannot read the next change");
                self.source_halt = Some(failure);
            }
        }
    }

    /// The stream is whole up to `position`.
    fn got_to(&mut self, position: Position) {
        self.relay.setback.take_if(|setback| setback.left.heard < position.lsn());
        self.parking.got_to(position);
        if sabotage::active(Fault::ConfirmEarly) {
            self.source.confirm(position);
        }
    }

    /// Takes an event of the open transaction; `share` stands for the buffer that it is a part of.
    fn take_event(&mut self, event: OutboxEvent, share: &Share) {
        self.relay.metrics.events_received.inc();
        let place = Place { commit_lsn: self.transaction.commit_lsn, ordinal: self.ordinal };
        self.ordinal += 1;
        match self.relay.router.route(event, &self.transaction) {
            Routed::Deliver(event) if sabotage::IS_POSSIBLE => {
                for event in self.saboteur.instead_of(event) {
                    self.deliver(event, place, share);
                }
            }
            Routed::Deliver(event) => self.deliver(event, place, share),
            Routed::Dropped(event) => {
                self.relay.journal.see(&event, "", SeenOutcome::Dropped, "by its route");
                self.relay.metrics.events_dropped.inc();
                self.pass();
            }
            Routed::Unmatched(event) => {
                self.relay.journal.see(&event, "", SeenOutcome::Dropped, "no route matches it");
                self.relay.metrics.events_unmatched.inc();
                self.pass();
            }
            Routed::Undeliverable(event) => {
                if self.pass_kept(place, event.id.as_bytes()) {
                    return;
                }
                let number = self.marks.event();
                self.undeliverable(event, self.transaction, number, place, share);
            }
        }
    }

    fn deliver(&mut self, event: RoutedEvent, place: Place, share: &Share) {
        if self.pass_kept(place, &event.id) {
            return;
        }
        let number = self.marks.event();
        let waits = self.waits(&event, place, false);
        let (share, tried, refusal, again) = (share.clone(), None, None, None);
        let event = Unsettled { number: Some(number), place, event, tried, refusal, again, share };
        match waits {
            Some(waits) => {
                self.resending.note(&event.event);
                self.join(waits, event, number);
            }
            None => {
                if let Some(event) = self.resending.pass(event) {
                    self.send(event);
                }
            }
        }
    }

    /// Passes an event that the table has already; `false` if it has not.
    fn pass_kept(&mut self, place: Place, id: &[u8]) -> bool {
        if self.parking.kept(place, id).is_none() {
            return false;
        }
        let number = self.marks.event();
        self.settle_kept(number, place, id)
    }

    /// Settles an event that the table has; `false` if it has not.
    pub(super) fn settle_kept(&mut self, number: u64, place: Place, id: &[u8]) -> bool {
        let Some(position) = self.parking.kept(place, id) else { return false };
        self.marks.depends(number, position);
        self.marks.settle(number);
        true
    }

    /// An event that nothing is to be done about.
    fn pass(&mut self) {
        let number = self.marks.event();
        self.marks.settle(number);
    }

    /// Hands an event to its sink.
    pub(super) fn send(&mut self, event: Unsettled) {
        self.outgoing(event.event.sink).push(event, Instant::now());
    }

    #[expect(clippy::indexing_slicing, reason = "the router has its sinks from the same list")]
    pub(super) fn outgoing(&mut self, sink: SinkIndex) -> &mut Outgoing {
        &mut self.relay.outgoing[usize::from(sink.0)]
    }
}
