//! Checks the numbered guarantees of `docs/internals/guarantees.md` during the core's simulation.
//!
//! The `observe_` methods record what the simulated source, store and brokers have seen, as
//! [`EventFacts`]. The `check_` methods judge the relay by those facts, and return a [`Violation`]
//! if it has broken a guarantee.
//!
//! The committed events are in the world's `wal`. `trace` notes a step for debugging.

use std::fmt;
use std::ops::Range;

use pgoutbox_outbox::Position;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_relay::receipt::{FinalOutcome, ReceiptBatch};
use pgoutbox_relay::store::StoreJob;

use crate::actions::{Broker, Kind, MAX_ATTEMPTS, NO_KEY, Setting};
use crate::coverage::{Exemption, Reached};
use crate::fixtures::payload;
use crate::sinks::{Message, Observation, partition_log};
use crate::source::{MAX_BATCH, Stream};
use crate::store::{Log as _, receipt_key};
use crate::world::World;

/// The kinds of violation, for this simulation and for that of PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// A position was confirmed too early, moved backwards, or never came from the source.
    Confirmation,
    /// A parked event was confirmed before its row was durable.
    Durability,
    /// The stored progress is wrong, for example because an unsettled row counts as processed.
    Published,
    /// An unsettled row counts as processed and needs no receipt, so retention may delete it.
    Deleted,
    /// A receipt is missing or false.
    Receipt,
    /// An event was lost, altered or invented, or a scripted expectation was not met.
    Delivery,
    /// An event was delivered while its commit was waiting for a synchronous standby.
    Visibility,
    /// An event overtook an earlier one of its key.
    Order,
    /// A key's last record is not its newest event.
    LastRecord,
    /// A resend lists a key or a table as incomplete without a reason.
    Incomplete,
    /// A dead letter was sent to its original destination.
    DeadLetter,
    /// An event was repeated without a reason.
    Duplicate,
    /// A skipped event was delivered, and the operator was not warned of that.
    Skip,
    /// Resent events arrived out of order.
    Resend,
    /// The core exceeded a limit on its events, buffers or pending jobs.
    Memory,
    /// The relay behaved wrongly while no destination accepted events.
    Outage,
    /// A paused sink got an event, or was reported as drained too early.
    Pause,
    /// Undeliverable events held back the confirmed position.
    Isolation,
    /// A degraded destination delayed other events, or got too many requests.
    Timeliness,
    /// A key gets no delivery for a long time, although its destination accepts events.
    Starvation,
    /// The confirmed position stands still, although events are being delivered.
    Standstill,
    /// The relay did not finish its work after all faults had ended.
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

/// Returns a [`Violation`] of the given [`Check`] unless the condition holds.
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
pub struct EventFacts {
    /// A broker has stored the event in its own topic. A resend or a dead letter does not count.
    pub is_written: bool,
    /// The later events of its key need not wait for it, because it was skipped, or the
    /// configuration lets the relay give up on it.
    pub is_abandoned: bool,
    /// It was dropped by policy, skipped, or sent as a dead letter.
    pub is_disposed: bool,
    pub was_rejected: bool,
    /// How often a sink has rejected it as invalid, not counting resends.
    pub rejections: u32,
    /// A sink has rejected it, possibly during a resend, and its route drops or dead-letters
    /// rejected events. The last record of its key may then be an older event.
    pub is_discarded: bool,
    /// A duplicate is allowed, because the outcome of an attempt was lost, or a skip warned that
    /// it may have been delivered.
    pub may_repeat: bool,
    /// An operator has skipped it, and was not warned that a broker may have it.
    pub is_retracted: bool,
    /// A sink's client had a message of it when it was skipped, which may be a resent one.
    pub was_in_flight_at_skip: bool,
    /// It has been stored as skipped or dead ever since the latest resend was requested.
    pub is_set_aside_during_resend: bool,
    /// The WAL position after the write that put the event into the store of parked events. It is
    /// `None` while the event is not there.
    pub stored_at: Option<Position>,
    /// The event is in the store of parked events, or was there earlier.
    pub was_stored: bool,
}

impl EventFacts {
    pub fn is_settled(&self) -> bool {
        self.is_written || self.is_disposed || self.stored_at.is_some()
    }
}

impl World<'_> {
    /// Commits the application's open transaction, and creates the facts of its events.
    pub fn commit(&mut self) {
        if self.has_setting(Setting::KafkaTails) {
            self.wal.clock_micros = self.now.wall.as_micros();
        }
        self.wal.commit();
        let first = self.facts.len();
        for event in &self.wal.events[first..] {
            // Only two kinds are decided at once: the router rejects an `Oversized` event, and a
            // route drops a `Filtered` one.
            let is_abandoned = match event.kind {
                Kind::Valid
                | Kind::Evolved
                | Kind::Poison
                | Kind::Unsendable
                | Kind::Unmatched
                | Kind::Migrated => false,
                Kind::Oversized => self.abandons_poison(),
                Kind::Filtered => true,
            };
            let is_disposed = event.kind == Kind::Filtered
                || (event.kind == Kind::Oversized && self.has_setting(Setting::Refused("drop")));
            let was_rejected = event.kind == Kind::Oversized;
            self.facts.push(EventFacts {
                is_abandoned,
                is_disposed,
                was_rejected,
                ..EventFacts::default()
            });
        }
        self.observe_routes(first);
        // A new `Migrated` row gets a column hold unless `former_columns` is set.
        self.resolve_columns(first);
    }

    /// Records which events from the ID `first` on have no route.
    pub fn observe_routes(&mut self, first: usize) {
        let drops = self.has_setting(Setting::OnUnmatched("drop"));
        for (event, facts) in self.wal.events.iter().zip(&mut self.facts).skip(first) {
            if self.routing.is_unmatched(event) {
                facts.was_rejected = true;
                if drops {
                    facts.is_abandoned = true;
                    facts.is_disposed = true;
                }
            }
        }
    }

    /// Returns whether the configuration lets a key continue without its poison event.
    fn abandons_poison(&self) -> bool {
        [
            Setting::Refused("drop"),
            Setting::Refused("dead_letter"),
            Setting::DeadLetterTopic,
            Setting::AttemptLimit,
        ]
        .into_iter()
        .any(|it| self.has_setting(it))
    }

    /// Records what a simulated sink has done, and checks each message that a broker has stored.
    pub fn observe_sink(&mut self, observation: Observation) -> Checked {
        // A resend may list a key as incomplete only for a reason, so remember rejections and
        // nacks.
        self.observe_resend_failure(&observation);
        match observation {
            Observation::Reached(situation) => self.coverage.record(situation),
            Observation::Abandoned(id) => {
                // The relay will never learn the outcome of this attempt.
                if let Some(facts) = self.facts.get_mut(id) {
                    facts.may_repeat = true;
                }
            }
            Observation::Overlapped(id) => {
                let detail = format!("event {id} can overtake an unanswered request of its key");
                return Err(Violation { check: Check::Order, detail });
            }
            Observation::RejectedAsPoison(message) => {
                self.trace(("rejected", message.event));
                let has_limit = self.has_setting(Setting::AttemptLimit);
                let drops = self.has_setting(Setting::Refused("drop"));
                let discards = drops
                    || self.has_setting(Setting::Refused("dead_letter"))
                    || self.has_setting(Setting::DeadLetterTopic);
                if let Some(facts) = self.facts.get_mut(message.event) {
                    if discards {
                        facts.is_discarded = true;
                    }
                    if !message.is_resent {
                        facts.was_rejected = true;
                        facts.rejections += 1;
                        // No other failure brings an event closer to `parking.max_attempts`.
                        if discards || (has_limit && facts.rejections >= MAX_ATTEMPTS) {
                            facts.is_abandoned = true;
                        }
                        if drops {
                            facts.is_disposed = true;
                        }
                        self.coverage.record_if(Reached::Discarded, drops);
                    }
                }
            }
            Observation::Found(message, offset) => {
                self.trace(("found", message.event, offset));
                self.coverage.record(Reached::EventFound);
                self.check_found(&message, offset)?;
                self.observe_current_partition(&message);
            }
            Observation::Written(message) => {
                self.trace(&message);
                self.coverage
                    .record_if(Reached::LateRecord, message.is_late() && !message.is_resent);
                self.check_message(&message)?;
                // Check the order of a resent message. Brokers keep every message, but the
                // simulated webhook drops an event that the same resend has already delivered.
                let is_kept = self.check_and_deduplicate(&message)?;
                if is_kept {
                    self.messages.push(message);
                }
            }
        }
        Ok(())
    }

    /// Records what a job has done to the store.
    pub fn observe_job(&mut self, job: &StoreJob) {
        if let StoreJob::ApplyRequest(ParkedRequest::Skip { filter, .. }) = job {
            for id in &filter.ids {
                let facts = &mut self.facts[id.parse::<usize>().unwrap()];
                facts.is_abandoned = true;
                facts.is_disposed = true;
            }
        }
        self.observe_store();

        // For coverage, look for a key that has parked events both with and without a route.
        let parked = || {
            self.store
                .rows
                .values()
                .filter(|row| row.state == ParkedState::Parked && row.key.is_some())
        };
        let is_mixed = parked().any(|row| {
            row.sink.is_none() && parked().any(|other| other.sink.is_some() && other.key == row.key)
        });
        self.coverage.record_if(Reached::UnroutedAndRouted, is_mixed);
        self.coverage.record_if(
            Reached::TableReadParked,
            self.wal.table_read.is_some() && matches!(job, StoreJob::Park(_)),
        );
    }

    /// Records which events the resend that was just requested must leave out.
    pub fn observe_resend_request(&mut self) {
        for (event, facts) in self.wal.events.iter().zip(&mut self.facts) {
            let row = self.store.rows.get(&event.place);
            facts.is_set_aside_during_resend = row.is_some_and(|row| row.state.is_set_aside());
        }
    }

    /// Updates each event's facts from its row in the store.
    pub fn observe_store(&mut self) {
        // The barrier is the WAL position after the latest write. A backfill needs none, and uses
        // zero: it stores its progress after these writes, so a standby with the progress has them.
        let barrier = self.wal.barrier().unwrap_or_default();
        for (event, facts) in self.wal.events.iter().zip(&mut self.facts) {
            let parked_state = self.store.rows.get(&event.place).map(|row| row.state);
            // The event may be delivered again once it is no longer stored as skipped, for example
            // after an operator's retry.
            if parked_state != Some(ParkedState::Skipped) {
                facts.is_retracted = false;
            }
            if !parked_state.is_some_and(ParkedState::is_set_aside) {
                facts.is_set_aside_during_resend = false;
            }
            // The row of a halted event is only a copy for the operator to inspect, and does not
            // settle it.
            let is_stored =
                parked_state.is_some_and(|parked_state| parked_state != ParkedState::Halted);
            if is_stored {
                facts.was_stored = true;
                facts.stored_at.get_or_insert(barrier);
            } else {
                facts.stored_at = None;
            }

            self.coverage.record(match parked_state {
                None => continue,
                Some(ParkedState::Parked) if event.kind == Kind::Unmatched => {
                    Reached::ParkedUnroutable
                }
                Some(ParkedState::Parked) => Reached::Parked,
                Some(ParkedState::Halted) => Reached::HaltedCopy,
                Some(ParkedState::Dead) => Reached::DeadLetterStored,
                Some(ParkedState::Skipped) if self.store.erased.contains(&event.place) => {
                    Reached::Erased
                }
                Some(ParkedState::Skipped) => Reached::Skipped,
            });
        }
    }

    /// Checks that a message that a broker has stored is committed, unaltered, in order and allowed
    /// (guarantees 4 to 7).
    fn check_message(&mut self, message: &Message) -> Checked {
        let id = message.event;
        ensure!(Delivery, id < self.facts.len(), "an event was delivered that was never committed");
        let event = &self.wal.events[id];
        let facts = self.facts[id];
        let is_intact = message.value == payload(event.kind)
            && message.topic.is_none_or(|topic| topic == event.topic)
            && (message.is_resent
                || message.timestamp == Some(event.transaction.commit_time_micros));
        ensure!(
            Delivery,
            !self.routing.has_column_hold(event),
            "event {id} escaped its column hold"
        );
        ensure!(Delivery, is_intact, "event {id} was altered: {message:?}");

        if message.topic.is_none() {
            ensure!(
                Delivery,
                facts.was_rejected,
                "event {id} was dead-lettered without a rejection"
            );
            self.facts[id].is_disposed = true;
            self.coverage.record(Reached::DeadLetterSent);
        } else if message.is_resent {
            self.check_resend_allowed(message)?;
            self.check_backlog(message)?;
        } else {
            if message.follows_eviction {
                // Kafka has unexpectedly lost the producer's sequence numbers, which excuses a
                // reordering.
                self.coverage.exempt(Exemption::ProducerEvicted, 1);
            } else {
                self.check_order(message)?;
            }
            if message.was_frozen {
                // The message was in flight when its relay froze. Its sender could not know
                // what the successor would skip or send, or which partitions the
                // successor would use, so the two checks below are waived.
                self.coverage.exempt(Exemption::InFlightInFrozenRelay, 1);
            } else {
                self.check_new_partition(message)?;
                self.check_delivery_allowed(id)?;
            }
            self.facts[id].is_written = true;
            // `facts` is the copy from before this message.
            self.coverage.record_if(Reached::Duplicate, facts.is_written);
            self.coverage.record_if(Reached::DeliveredFromStore, facts.stored_at.is_some());
        }
        Ok(())
    }

    /// Checks that the partition has the record of a found event at `offset`, which its receipt
    /// will name (guarantees 4 and 16).
    fn check_found(&self, message: &Message, offset: u64) -> Checked {
        let id = message.event;
        ensure!(Resend, !message.is_resent, "resent event {id} was found instead of being sent");
        let log = partition_log(&self.messages, message.lane);
        let is_there = log.get(offset as usize).is_some_and(|it| it.record == message.record);
        ensure!(Delivery, is_there, "event {id} was found at offset {offset}, where it is not");
        Ok(())
    }

    /// Checks that a resent event is neither skipped nor dead. A message that was already in flight
    /// at a skip, or when its relay froze, cannot be taken back.
    fn check_resend_allowed(&self, message: &Message) -> Checked {
        let id = message.event;
        let facts = self.facts[id];
        ensure!(
            Skip,
            !(facts.is_set_aside_during_resend && self.precedes_its_resend(message)),
            "event {id} was resent although it was skipped or dead"
        );
        ensure!(
            Skip,
            !facts.is_retracted || facts.was_in_flight_at_skip || message.was_frozen,
            "event {id} was resent after it was skipped"
        );
        Ok(())
    }

    /// Checks that the event was not skipped or dead-lettered, and that this session repeats it
    /// only for a reason.
    fn check_delivery_allowed(&self, id: usize) -> Checked {
        let facts = self.facts[id];
        ensure!(Skip, !facts.is_retracted, "event {id} arrived after it was skipped");
        let is_dead_letter = self
            .store
            .rows
            .get(&self.wal.events[id].place)
            .is_some_and(|it| it.dead_letter_cause().is_some());
        ensure!(
            DeadLetter,
            !is_dead_letter || facts.may_repeat,
            "dead letter {id} returned to its route"
        );
        ensure!(
            Duplicate,
            facts.may_repeat || !self.is_written_in_session(id),
            "event {id} was sent twice although no attempt was in doubt"
        );
        Ok(())
    }

    /// Checks the relay's reply to a request that skipped the events `ids`. The reply warns that
    /// `in_doubt` of them may have been delivered, which must cover those that were.
    /// `in_flight` lists the events that the sinks' clients still have.
    pub fn check_skip(&mut self, ids: &[usize], in_flight: &[usize], in_doubt: u64) -> Checked {
        self.coverage.record_if(Reached::SkippedInDoubt, in_doubt > 0);
        let written: Vec<_> =
            ids.iter().copied().filter(|id| self.is_written_in_session(*id)).collect();
        ensure!(
            Skip,
            written.len() as u64 <= in_doubt,
            "a skip warned of {in_doubt} events, but a broker has {written:?}"
        );
        for id in ids {
            // The warning covers the events that a broker has or may still get. The operator may
            // retry those, which causes duplicates.
            let is_doubtful = in_doubt > 0 && (written.contains(id) || in_flight.contains(id));
            if is_doubtful {
                self.facts[*id].may_repeat = true;
            }
            self.facts[*id].was_in_flight_at_skip = in_flight.contains(id);
            // Unless a warning covers it, the event must not reach a broker from now on.
            self.facts[*id].is_retracted = in_doubt == 0 || !self.facts[*id].may_repeat;
        }
        Ok(())
    }

    fn is_written_in_session(&self, id: usize) -> bool {
        let messages = &self.messages[self.message_count_at_session_start..];
        messages.iter().any(|it| it.event == id && it.topic.is_some() && !it.is_resent)
    }

    /// Checks that the message has overtaken no earlier event of its key (guarantee 5). Order holds
    /// per topic in Kafka, and across exchanges in RabbitMQ. An abandoned event may be retried
    /// out of order.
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
                let is_rabbitmq = |topic| self.routing.broker(topic) == Some(Broker::RabbitMq);
                // An earlier event without a route or with a column hold could later be routed
                // anywhere, so it holds back its whole key.
                let must_keep_order = other.topic == event.topic
                    || self.routing.is_unmatched(other)
                    || self.routing.has_column_hold(other)
                    || (is_rabbitmq(other.topic) && is_rabbitmq(event.topic));
                ensure!(Order, !must_keep_order, "event {id} overtook event {earlier}");
            }
        }
        Ok(())
    }

    /// Checks that a resent event does not arrive before an earlier one of its key that the relay
    /// has yet to process.
    fn check_backlog(&self, message: &Message) -> Checked {
        let id = message.event;
        // A resend normally starts only once the rows that existed at its request are confirmed,
        // which is what ensures this order. The check therefore covers only such rows, and only in
        // the latest resend. It is waived under `ResendDuringBacklog`, which omits that wait.
        if message.key == NO_KEY
            || !self.precedes_its_resend(message)
            || self.has_setting(Setting::ResendDuringBacklog)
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

    /// Checks the order of a duplicate (guarantee 5). After partitions were added, it can be new to
    /// its partition, and must then not follow a later event of its key there.
    fn check_new_partition(&self, message: &Message) -> Checked {
        let id = message.event;
        let event = &self.wal.events[id];
        if event.key == NO_KEY || self.facts[id].is_abandoned {
            return Ok(());
        }
        let is_partitioned = self.conditions.partitions > 1
            && self.routing.broker(event.topic) == Some(Broker::Kafka);
        if self.facts[id].is_written && is_partitioned {
            let ids_in_partition = || {
                self.messages
                    .iter()
                    .filter(|stored| {
                        stored.lane == message.lane && stored.topic.is_some() && !stored.is_resent
                    })
                    .map(|stored| stored.event)
            };
            let is_newer = |other: usize| {
                other > id
                    && self.wal.events[other].key == event.key
                    && !self.facts[other].is_abandoned
            };
            let is_already_in_partition = ids_in_partition().any(|other| other == id);
            ensure!(
                Order,
                is_already_in_partition || !ids_in_partition().any(is_newer),
                "event {id} reached a new partition after a later event"
            );
        }
        Ok(())
    }

    /// Checks that the confirmed position advances only past events that are settled durably
    /// (guarantees 1 and 3).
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
            // The relay knows that a write is durable once the stream has passed it, or the store
            // has reported it as durable.
            let durable = stream.received().max(stream.reported_durable);
            let is_durable = facts.is_written
                || facts.is_disposed
                || facts.stored_at.is_none_or(|stored_at| stored_at <= durable);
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

    /// Checks that a confirmed event has a receipt or a parked row, if receipts are enabled
    /// (guarantee 16).
    fn check_accounted(&self, id: usize) -> Checked {
        ensure!(
            Receipt,
            !self.has_setting(Setting::Receipts)
                || self.facts[id].stored_at.is_some()
                || self.store.has_receipt(id),
            "event {id} is confirmed, but has neither a receipt nor a parked row"
        );
        Ok(())
    }

    /// Checks that each receipt states what has really happened to its event.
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

    /// Checks after a store job that no confirmed event was lost, and that only abandoned ones are
    /// dead (guarantees 4 and 6).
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
                self.store.rows.get(&event.place).is_some_and(|row| row.state == ParkedState::Dead);
            ensure!(
                Delivery,
                !is_dead || facts.is_abandoned,
                "event {id} was marked dead without enough rejections of its own"
            );
        }
        Ok(())
    }

    /// Checks that the window bounds the core's memory (guarantee 9).
    ///
    /// `held` is the core's own count of all its events in memory. Up to `extra` of them are
    /// outside the window, because they come from the store, a resend or the lookahead. `read_ids`
    /// are the events that the core has read, without those of the lookahead.
    pub fn check_memory(&self, read_ids: Range<usize>, held: usize, extra: usize) -> Checked {
        // The source's last batch, of up to `MAX_BATCH` changes, may exceed the window.
        let limit = self.config.source.limits().window_events + MAX_BATCH;
        ensure!(Memory, held < limit + extra, "the core holds {held} events");
        if read_ids.len() >= limit {
            let unsettled = self.facts[read_ids].iter().filter(|it| !it.is_settled()).count();
            ensure!(Memory, unsettled < limit, "the core has read {unsettled} unsettled events");
        }
        Ok(())
    }
}
