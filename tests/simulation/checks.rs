//! The guarantees of `docs/internals/guarantees.md`, judged by what the source, store and brokers saw.

use std::fmt;
use std::ops::Range;

use pgoutbox::internals::outbox::Position;
use pgoutbox::internals::parked::Fate;
use pgoutbox::internals::relay::{FinalOutcome, ParkedRequest, ReceiptBatch, StoreJob};

use crate::actions::{Broker, Kind, NO_KEY, Setting};
use crate::coverage::{Exemption, Reached};
use crate::fixtures::payload;
use crate::sinks::{Message, Observation};
use crate::source::{MAX_BATCH, Stream};
use crate::store::{Log as _, receipt_key};
use crate::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Confirmation,
    Durability,
    Published,
    /// An unsent row counts as published, and precedes the receipt horizon.
    Deleted,
    Receipt,
    Delivery,
    Order,
    LastRecord,
    /// A resend lists a key or a table as incomplete without a reason.
    Incomplete,
    DeadLetter,
    Duplicate,
    Skip,
    Resend,
    Memory,
    Outage,
    Isolation,
    Timeliness,
    /// A key gets no delivery for a long time, although its destination accepts events.
    Starvation,
    /// The confirmed position stands still, although events are being delivered.
    Standstill,
    Drain,
    Panic,
}

#[derive(Debug)]
pub struct Violation {
    pub check: Check,
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.check, self.detail)
    }
}

pub type Checked<T = ()> = Result<T, Violation>;

macro_rules! ensure {
    ($check:ident, $holds:expr, $($detail:tt)*) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::checks::Violation { check: $crate::checks::Check::$check, detail: format!($($detail)*) });
        }
    };
}
pub(crate) use ensure;

/// What has happened to one event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Its own topic has it. A resend does not count.
    pub is_written: bool,
    /// Its key may continue without it.
    pub is_abandoned: bool,
    /// It was dropped by policy, skipped, or sent as a dead letter.
    pub is_disposed: bool,
    pub was_rejected: bool,
    /// Its route has discarded it during a resend, so it does not count as the newest of its key.
    pub is_discarded: bool,
    /// The outcome of an attempt was lost, or a skip has warned of one.
    pub may_repeat: bool,
    /// An operator has skipped it, and was not warned that a broker may have it.
    pub is_retracted: bool,
    /// It was in flight in a relay that was superseded.
    pub may_be_late: bool,
    /// The WAL position after the write that stored it, while the row exists.
    pub stored_at: Option<Position>,
    /// The store has had it at some time.
    pub was_stored: bool,
}

impl Facts {
    pub fn is_settled(&self) -> bool {
        self.is_written || self.is_disposed || self.stored_at.is_some()
    }
}

impl World<'_> {
    pub fn commit(&mut self) {
        self.wal.commit();
        let first = self.facts.len();
        for event in &self.wal.events[first..] {
            let (is_abandoned, is_disposed) = match event.kind {
                Kind::Valid | Kind::Evolved | Kind::Poison | Kind::Unsendable | Kind::Unmatched => {
                    (false, false)
                }
                Kind::Oversized => (self.abandons_poison(), self.has(Setting::Refused("drop"))),
                Kind::Filtered => (true, true),
            };
            let was_rejected = event.kind == Kind::Oversized;
            self.facts.push(Facts { is_abandoned, is_disposed, was_rejected, ..Facts::default() });
        }
        self.observe_routes(first);
    }

    /// Records which events from the ID `first` on have no route.
    pub fn observe_routes(&mut self, first: usize) {
        let drops = self.has(Setting::OnUnmatched("drop"));
        for (event, facts) in self.wal.events.iter().zip(&mut self.facts).skip(first) {
            if self.routing.is_unmatched(event) {
                facts.was_rejected = true;
                facts.is_abandoned |= drops;
                facts.is_disposed |= drops;
            }
        }
    }

    fn abandons_poison(&self) -> bool {
        [
            Setting::Refused("drop"),
            Setting::Refused("dead_letter"),
            Setting::DeadLetterTopic,
            Setting::AttemptLimit,
        ]
        .into_iter()
        .any(|it| self.has(it))
    }

    pub fn observe_sink(&mut self, observation: Observation) -> Checked {
        self.observe_resend_failure(&observation);
        match observation {
            Observation::Reached(situation) => self.coverage.mark(situation),
            Observation::Abandoned(id) => {
                self.facts.get_mut(id).into_iter().for_each(|facts| facts.may_repeat = true);
            }
            Observation::RejectedAsPoison(message) => {
                self.trace(("rejected", message.event));
                let abandons = self.abandons_poison();
                let drops = self.has(Setting::Refused("drop"));
                let discards = drops
                    || self.has(Setting::Refused("dead_letter"))
                    || self.has(Setting::DeadLetterTopic);
                self.facts
                    .get_mut(message.event)
                    .into_iter()
                    .for_each(|it| it.is_discarded |= discards);
                if let Some(facts) =
                    self.facts.get_mut(message.event).filter(|_| !message.is_resent)
                {
                    facts.was_rejected = true;
                    facts.is_abandoned |= abandons;
                    facts.is_disposed |= drops;
                    self.coverage.mark_if(Reached::Discarded, drops);
                }
            }
            Observation::Written(message) => {
                self.trace(&message);
                self.check_message(&message)?;
                if self.is_processed(&message)? {
                    self.messages.push(message);
                }
            }
        }
        Ok(())
    }

    /// Records what a job has done to the store.
    pub fn observe_job(&mut self, job: &StoreJob) {
        if let StoreJob::Ask(ParkedRequest::Skip { filter, .. }) = job {
            for id in &filter.ids {
                let facts = &mut self.facts[id.parse::<usize>().unwrap()];
                facts.is_abandoned = true;
                facts.is_disposed = true;
            }
        }
        self.observe_store();
        let parked =
            || self.store.rows.values().filter(|row| row.fate == Fate::Parked && row.key.is_some());
        let is_mixed = parked().any(|row| {
            row.sink.is_none() && parked().any(|it| it.sink.is_some() && it.key == row.key)
        });
        self.coverage.mark_if(Reached::UnroutedAndRouted, is_mixed);
        self.coverage.mark_if(
            Reached::TableReadParked,
            self.wal.table_read.is_some() && matches!(job, StoreJob::Park(_)),
        );
    }

    pub fn observe_store(&mut self) {
        let barrier = self.wal.barrier().unwrap_or_default();
        for (event, facts) in self.wal.events.iter().zip(&mut self.facts) {
            let fate = self.store.rows.get(&event.place).map(|row| row.fate);
            facts.is_retracted &= fate == Some(Fate::Skipped);
            let is_stored = fate.is_some_and(|fate| fate != Fate::Halted);
            if is_stored {
                facts.was_stored = true;
            }
            facts.stored_at = is_stored.then_some(facts.stored_at.unwrap_or(barrier));
            self.coverage.mark(match fate {
                None => continue,
                Some(Fate::Parked) if event.kind == Kind::Unmatched => Reached::ParkedUnroutable,
                Some(Fate::Parked) => Reached::Parked,
                Some(Fate::Halted) => Reached::HaltedCopy,
                Some(Fate::Dead) => Reached::DeadLetterStored,
                Some(Fate::Skipped) => Reached::Skipped,
            });
        }
    }

    /// Guarantees 4, 6 and 7.
    fn check_message(&mut self, message: &Message) -> Checked {
        let id = message.event;
        ensure!(Delivery, id < self.facts.len(), "an event was delivered that was never committed");
        let event = &self.wal.events[id];
        let facts = self.facts[id];
        let is_intact = message.value == payload(event.kind)
            && message.topic.is_none_or(|topic| topic == event.topic)
            && (message.is_resent
                || message.timestamp == Some(event.transaction.commit_time_micros));
        ensure!(Delivery, is_intact, "event {id} was altered: {message:?}");
        if message.topic.is_none() {
            ensure!(
                Delivery,
                facts.was_rejected,
                "event {id} was dead-lettered without a rejection"
            );
            self.facts[id].is_disposed = true;
            self.coverage.mark(Reached::DeadLetterSent);
        } else if message.is_resent {
            self.check_backlog(message)?;
        } else {
            if message.follows_eviction {
                self.coverage.exempt(Exemption::ProducerEvicted, 1);
            } else {
                self.check_order(message)?;
            }
            if message.is_superseded {
                // Its relay could not know what the successor would skip or send, or which partitions it would use.
                self.coverage.exempt(Exemption::InFlightAtTakeover, 1);
            } else {
                self.check_new_partition(message)?;
                self.check_wanted(id)?;
            }
            self.facts[id].is_written = true;
            self.coverage.mark_if(Reached::Duplicate, facts.is_written);
            self.coverage.mark_if(Reached::DeliveredFromStore, facts.stored_at.is_some());
        }
        Ok(())
    }

    /// A skipped event does not arrive, and within a session an event is repeated only for a reason.
    fn check_wanted(&self, id: usize) -> Checked {
        let facts = self.facts[id];
        ensure!(Skip, !facts.is_retracted, "event {id} arrived after it was skipped");
        let is_letter =
            self.store.rows.get(&self.wal.events[id].place).is_some_and(|it| it.letter().is_some());
        ensure!(
            DeadLetter,
            !is_letter || facts.may_repeat,
            "dead letter {id} returned to its route"
        );
        ensure!(
            Duplicate,
            facts.may_repeat || !self.is_written_in_session(id),
            "event {id} was sent twice although no attempt was in doubt"
        );
        Ok(())
    }

    /// When the relay has answered a request that skipped these stored events. The clients still have `in_flight`.
    pub fn check_skip(&mut self, ids: &[usize], in_flight: &[usize], in_doubt: u64) -> Checked {
        self.coverage.mark_if(Reached::SkippedInDoubt, in_doubt > 0);
        let written: Vec<_> =
            ids.iter().copied().filter(|id| self.is_written_in_session(*id)).collect();
        ensure!(
            Skip,
            written.len() as u64 <= in_doubt,
            "a skip warned of {in_doubt} events, but a broker has {written:?}"
        );
        for id in ids {
            // The operator was warned of such an event, and may still retry it.
            let is_doubtful = in_doubt > 0 && (written.contains(id) || in_flight.contains(id));
            self.facts[*id].may_repeat |= is_doubtful;
            self.facts[*id].is_retracted = in_doubt == 0 || !self.facts[*id].may_repeat;
        }
        Ok(())
    }

    fn is_written_in_session(&self, id: usize) -> bool {
        let messages = &self.messages[self.earlier_messages..];
        messages.iter().any(|it| it.event == id && it.topic.is_some() && !it.is_resent)
    }

    /// Guarantee 5: per topic in Kafka, and across exchanges in RabbitMQ. An abandoned event may be retried out of order.
    fn check_order(&self, message: &Message) -> Checked {
        let id = message.event;
        let event = &self.wal.events[id];
        if event.key == NO_KEY || self.facts[id].is_abandoned {
            return Ok(());
        }
        for (earlier, (other, facts)) in
            self.wal.events.iter().zip(&self.facts).enumerate().take(id)
        {
            if other.key == event.key && !facts.is_written && !facts.is_abandoned {
                let is_ordered = other.topic == event.topic
                    || self.routing.is_unmatched(other)
                    || [other.topic, event.topic].map(|it| self.routing.broker(it))
                        == [Some(Broker::RabbitMq); 2];
                ensure!(Order, !is_ordered, "event {id} overtook event {earlier}");
            }
        }
        Ok(())
    }

    /// A resent event does not arrive before an earlier one of its key that the relay has yet to process.
    fn check_backlog(&self, message: &Message) -> Checked {
        let id = message.event;
        if message.key == NO_KEY
            || !self.precedes_its_resend(message)
            || self.has(Setting::ResendDuringBacklog)
        {
            return Ok(());
        }
        for earlier in (0..id).filter(|earlier| self.wal.events[*earlier].key == message.key) {
            let facts = self.facts[earlier];
            let was_processed = facts.is_settled() || facts.was_stored;
            ensure!(
                Order,
                was_processed
                    || self.wal.events[earlier].topic != self.wal.events[id].topic
                    || self.messages.iter().any(|it| it.event == earlier),
                "resent event {id} overtook the undelivered event {earlier}"
            );
        }
        Ok(())
    }

    /// Guarantee 5 for a duplicate, which can be a first occurrence in its partition.
    fn check_new_partition(&self, message: &Message) -> Checked {
        let id = message.event;
        let event = &self.wal.events[id];
        if event.key == NO_KEY || self.facts[id].is_abandoned {
            return Ok(());
        }
        let is_partitioned = self.conditions.partitions > 1
            && self.routing.broker(event.topic) == Some(Broker::Kafka);
        if self.facts[id].is_written && is_partitioned {
            let ids = || {
                self.messages
                    .iter()
                    .filter(|it| it.lane == message.lane && it.topic.is_some() && !it.is_resent)
                    .map(|it| it.event)
            };
            let is_newer = |other: usize| {
                other > id
                    && self.wal.events[other].key == event.key
                    && !self.facts[other].is_abandoned
            };
            ensure!(
                Order,
                ids().any(|other| other == id) || !ids().any(is_newer),
                "event {id} reached a new partition after a later event"
            );
        }
        Ok(())
    }

    /// Guarantees 1 and 3, when a session's confirmed position changes.
    pub fn check_confirmation(&mut self, stream: &Stream, from: Position, to: Position) -> Checked {
        ensure!(Confirmation, to > from, "the position moved back from {from} to {to}");
        ensure!(Confirmation, stream.positions.contains(&to), "the source never sent {to}");
        let end = self.wal.events_before(to);
        for (id, facts) in self.facts.iter().enumerate().take(end).skip(self.confirmed_events) {
            ensure!(
                Confirmation,
                facts.is_settled(),
                "event {id} was confirmed before it was settled"
            );
            let durable = stream.received().max(stream.reported_durable);
            let is_durable =
                facts.is_written || facts.is_disposed || facts.stored_at <= Some(durable);
            ensure!(
                Durability,
                is_durable,
                "event {id} was confirmed before its row was known to be durable"
            );
        }
        (self.confirmed_events..end).try_for_each(|id| self.check_accounted(id))?;
        self.confirmed_events = self.confirmed_events.max(end);
        Ok(())
    }

    /// Guarantee 16, for a confirmed event.
    fn check_accounted(&self, id: usize) -> Checked {
        ensure!(
            Receipt,
            !self.has(Setting::Receipts)
                || self.facts[id].stored_at.is_some()
                || self.store.has_receipt(id),
            "event {id} is confirmed, but has neither a receipt nor a parked row"
        );
        Ok(())
    }

    /// A receipt states what has happened.
    pub fn check_receipts(&self, batches: &[ReceiptBatch]) -> Checked {
        for receipt in batches.iter().flat_map(ReceiptBatch::receipts) {
            let Some(id) = (0..self.facts.len()).find(|id| receipt_key(*id) == receipt.key) else {
                continue;
            };
            let is_true = match receipt.disposition.outcome {
                FinalOutcome::Delivered => {
                    self.messages.iter().any(|it| it.event == id && it.topic.is_some())
                }
                _ => self.facts[id].is_abandoned,
            };
            ensure!(Receipt, is_true, "event {id} has the false receipt {:?}", receipt.disposition);
        }
        Ok(())
    }

    /// Guarantees 4 and 6, when the store changes.
    pub fn check_store(&self) -> Checked {
        for (id, (event, facts)) in self.wal.events.iter().zip(&self.facts).enumerate() {
            ensure!(
                Delivery,
                id >= self.confirmed_events || facts.is_settled(),
                "event {id} was deleted undelivered"
            );
            if id < self.confirmed_events {
                self.check_accounted(id)?;
            }
            let is_dead =
                self.store.rows.get(&event.place).is_some_and(|row| row.fate == Fate::Dead);
            ensure!(
                Delivery,
                !is_dead || facts.is_abandoned,
                "event {id} was marked dead without a rejection"
            );
        }
        Ok(())
    }

    /// Guarantee 9. `held` is the core's own count; `extra` of those events may come from the store, a resend or the
    /// lookahead. `taken` are the IDs of the events that it has read, without those that the lookahead passed over.
    pub fn check_memory(&self, taken: Range<usize>, held: usize, extra: usize) -> Checked {
        let limit = self.config.source.limits().window_events + MAX_BATCH;
        ensure!(Memory, held < limit + extra, "the core holds {held} events");
        if taken.len() >= limit {
            let unsettled = self.facts[taken].iter().filter(|it| !it.is_settled()).count();
            ensure!(Memory, unsettled < limit, "the core has read {unsettled} unsettled events");
        }
        Ok(())
    }
}
