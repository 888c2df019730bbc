//! Replaces the relay's driver in the core's simulation: turns actions into inputs of the core, and
//! checks every step.
//!
//! The `observe_` methods record what has happened in `world.facts`, which the checks read. An
//! action's `nth` selects one of its candidates, such as the messages in flight.
//!
//! The submodules run the actions that are scenarios with their own checks: an outage of all
//! destinations (`outage`), a catch-up in which no key may starve (`progress`), and a degraded
//! destination that must not delay the others (`timeliness`). `pause` pauses and resumes sinks,
//! `takeover` lets another process take the stream, and `tails` runs the reads of Kafka's
//! partitions.

mod outage;
mod pause;
mod progress;
mod tails;
mod takeover;
mod timeliness;

use std::iter;
use std::mem::discriminant;
use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::backend::Storage;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::core::{Core, Effects, Input, Pipeline, SessionEnd, TICK_INTERVAL};
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_relay::resend::ResendOrder;
use pgoutbox_relay::source::{Batch, Health, RetainedLog};
use pgoutbox_relay::status::state::BudgetState;
use pgoutbox_relay::store::{StoreAnswer, StoreJob};
use pgoutbox_sink::Pace;

use crate::actions::{Action, Broker, Execution, Kind, Setting};
use crate::checks::{Check, Checked, Violation, ensure};
use crate::coverage::{Exemption, Reached};
use crate::fixtures::nth_wrapping;
use crate::registry::LoadedSchema;
use crate::resender::{MAX_RESEND_STEPS, Resender};
use crate::sinks::{Client, Conditions, MAX_PARTITIONS, SharedClient};
use crate::source::{MAX_BATCH, Stream, WAL_BUDGET};
use crate::store;
use crate::worker::Worker;
use crate::world::World;

/// How many steps a new resend takes before the next action.
const INITIAL_RESEND_STEPS: usize = 6;

/// What follows the end of a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The source was lost, and the next session resumes at this position.
    Reconnect(Position),
    /// The next session starts at the slot's position.
    Reopen,
    /// The process ends.
    Process,
    /// The drain is complete, which ends the simulation.
    Drained,
}

pub struct Session<'a, 'h> {
    /// The state that outlives the session.
    pub world: &'a mut World<'h>,
    pub resender: Resender,
    core: Core<'a>,
    effects: Effects,
    /// The simulated sink clients, indexed by `Broker`. The field `0` of each is the mutex around
    /// it.
    clients: &'a [SharedClient; 2],
    /// The schema versions that this process has loaded from the simulated registry.
    schema: &'a mut LoadedSchema,
    window: Window,
    /// This session's reader of the simulated WAL. Its `events` are the range of the IDs that it
    /// has read.
    stream: Stream,
    /// The store jobs that wait to be executed, and the answers that wait for the core.
    store_worker: Worker,
    /// An upper bound on the events in the core that came from the store, a resend or the
    /// lookahead. The memory check allows them in addition to the window.
    extra_events: usize,
    /// The ID after the last event that the core has read, not counting those of the lookahead.
    read_until: usize,
    /// Whether the operator's last request was a skip.
    is_skipping: bool,
    /// An action that ends the session without the core's decision, such as a crash, sets this.
    exit: Option<Exit>,
}

impl<'a, 'h> Session<'a, 'h> {
    pub fn open(
        world: &'a mut World<'h>,
        pipeline: &'a mut Pipeline,
        clients: &'a [SharedClient; 2],
        schema: &'a mut LoadedSchema,
        start: Position,
    ) -> Self {
        // Take over the store. `lease` identifies this session as its owner, and `content` tells
        // the core what is already parked.
        let (lease, mut content) = world.store.open(start, &mut world.wal);
        content.takes_receipts = world.has_setting(Setting::Receipts);
        if world.has_setting(Setting::KafkaTails) && world.wal.table_read.is_none() {
            content.start.candidate_commits = start..world.wal.end();
        }
        Self {
            window: pipeline.window().clone(),
            core: Core::new(pipeline, start, Storage::Ready(content), world.now),
            effects: Effects { confirm: start, ..Effects::default() },
            stream: world.wal.stream(start),
            store_worker: Worker::new(lease),
            resender: Resender::new(world),
            world,
            clients,
            schema,
            extra_events: 0,
            read_until: 0,
            is_skipping: false,
            exit: None,
        }
    }

    /// Applies actions until the session ends. Fails if a check is violated, or if the drain takes
    /// too long.
    pub fn run(mut self) -> Checked<Exit> {
        // Tell the core which sinks are paused.
        self.pass_pauses();
        // The resender's first step gives the core the incomplete keys.
        self.run_resender(1)?;
        while let Some(action) = self.world.next_action() {
            self.apply(action)?;
            // Record the current faults, which could justify that a running resend leaves a key
            // incomplete.
            self.world.observe_resend_obstacles(&self.stream.events, self.effects.confirm);
            if let Some(exit) = self.exit {
                return Ok(exit);
            } else if let Some(end) = self.effects.end.take() {
                return self.finish(&end);
            } else if self.has_finished_table_read() {
                self.world.wal.end_table_read();
                return Ok(Exit::Reopen);
            } else if self.world.is_healed() && self.unfinished_work().is_none() {
                ensure!(Memory, self.window.reserved_bytes() == 0, "an idle core holds a buffer");
                self.run_resender(MAX_RESEND_STEPS)?;
                self.world.check_last_records()?;
                return Ok(Exit::Drained);
            }
        }
        Err(Violation {
            check: Check::Drain,
            detail: self.unfinished_work().unwrap_or("sessions keep ending").to_owned(),
        })
    }

    /// Passes one input to the core, carries out the effects, and checks the confirmed position and
    /// the memory limit.
    pub fn step(&mut self, input: Input<'_>) -> Checked {
        if self.effects.end.is_some() {
            return Ok(());
        }

        self.extra_events += match &input {
            Input::Store(StoreAnswer::Loaded(Ok(pages))) => {
                pages.iter().map(|page| page.events.len()).sum()
            }
            Input::Resend(ResendOrder::Send(page)) => page.events.len(),
            Input::Batches(_) if self.core.is_looking_ahead() => MAX_BATCH,
            _ => 0,
        };
        // `finish` passes final batches after `run` has cleared `effects.end`. They only advance
        // the position, so the core keeps none of their events.
        let is_final = matches!(input, Input::FinalBatch(_));
        let before = self.effects.confirm;

        self.core.step(self.world.now, input, &mut self.effects);
        self.core.check_invariants();
        self.check_pauses()?;
        self.check_repeats()?;
        self.observe_sinks()?;
        for job in std::mem::take(&mut self.effects.store_jobs) {
            self.submit(job)?;
        }

        // After a takeover the old connection is closed, so its confirmations go nowhere.
        if self.effects.confirm != before && self.is_owner() {
            self.world.trace(("confirm", self.effects.confirm));
            self.world.check_confirmation(&self.stream, before, self.effects.confirm)?;
        }

        let held = self.core.unsettled();
        // The extra events are among those in the core, so their bound falls as events settle.
        self.extra_events = self.extra_events.min(held);
        self.world.coverage.record_if(
            Reached::WindowFull,
            held >= self.world.config.source.limits().window_events,
        );
        if self.core.is_looking_ahead() {
            self.world.coverage.record(Reached::Lookahead);
        } else if !is_final {
            self.read_until = self.stream.events.end;
        }
        self.world.check_memory(self.stream.events.start..self.read_until, held, self.extra_events)
    }

    fn apply(&mut self, action: Action) -> Checked {
        let lost = || Failure::transient("connection lost");
        match action {
            // An evolved event needs the schema's second version, which only a registry provides.
            Action::Insert(_, _, Kind::Evolved) if !self.world.has_setting(Setting::Registry) => {}
            Action::Insert(key, topic, kind) => self.world.wal.uncommitted.push((key, topic, kind)),
            Action::Commit => self.world.commit(),
            Action::Read(limit) => _ = self.read(limit)?,
            Action::SavePosition => self.save_position(),
            Action::Wait(millis) => self.wait(Duration::from_millis(millis))?,
            Action::Run => {
                self.apply(Action::RunSource)?;
                Broker::ALL.into_iter().try_for_each(|broker| self.run_sink(broker))?;
                self.run_store()?;
            }
            Action::RunSource => {
                self.world.commit();
                while self.read(MAX_BATCH)? {}
            }
            Action::RunSink(broker) => self.run_sink(broker)?,
            Action::RunStore => self.run_store()?,
            // A write makes a message in flight reach the broker, which stores or rejects it. Its
            // acknowledgement is a separate action.
            Action::Write(broker, nth) => self.with_client(broker, |it| it.write(nth))?,
            Action::Ack(broker, nth) => self.with_client(broker, |it| it.ack(nth))?,
            // The broker receives every message in flight, but the core hears only of one
            // acknowledgement.
            Action::AckOnly(broker, nth) => {
                self.with_client(broker, |client| {
                    // Index 0 selects the oldest message that is not written yet.
                    for _ in 0..client.in_flight() {
                        client.write(0);
                    }
                    client.ack(nth);
                })?;
                self.take_updates()?;
            }
            Action::Nack(nth) => self.with_client(Broker::RabbitMq, |it| it.nack(nth))?,
            Action::FailBatch(nth, error) => {
                self.with_client(Broker::Kafka, |it| it.fail_batch(nth, error))?;
            }
            // Later Kafka records get timestamps this far in the past, which can make the broker
            // forget their producer.
            Action::Backdate(minutes) => {
                self.change_conditions(|it| it.record_age_minutes = minutes);
            }
            // The broker unexpectedly forgets the idempotent producer's sequence numbers.
            Action::EvictProducer => self.with_client(Broker::Kafka, Client::evict_producer)?,
            Action::ReadTail(nth) => self.read_tail(nth),
            Action::FailReads(fault) => self.change_conditions(|it| it.tail_fault = Some(fault)),
            Action::AllowReads => self.change_conditions(|it| it.tail_fault = None),
            Action::ShortenRetention(is_short) => {
                self.change_conditions(|it| it.has_short_retention = is_short);
            }
            Action::Updates => self.take_updates()?,
            Action::ResetConnection(broker) => {
                // The messages in flight are lost, and the relay must send them again.
                self.with_client(broker, |it| it.reset(Pace::Normal))?;
            }
            Action::BrokerDown(broker) => {
                self.change_conditions(|it| it.is_down[broker as usize] = true);
            }
            Action::BrokerUp(broker) => {
                self.change_conditions(|it| it.is_down[broker as usize] = false);
            }
            Action::Deny(topic) => self.change_conditions(|it| it.is_denied[topic] = true),
            Action::Unavailable(topic) => {
                self.change_conditions(|it| it.is_unavailable[topic] = true);
            }
            Action::Allow(topic) => {
                self.change_conditions(|conditions| {
                    conditions.is_denied[topic] = false;
                    conditions.is_unavailable[topic] = false;
                });
                self.change_conditions(|it| it.degraded[topic] = None);
            }
            Action::Degrade(topic, how) => {
                self.change_conditions(|it| it.degraded[topic] = Some(how));
            }
            // This degrades the topic under load, and checks that the events of other topics stay
            // timely.
            Action::Isolate(topic, how) => self.check_isolation(topic, how)?,
            Action::Outage(broker, events) => {
                // `broker` itself stays up, but its topics become unavailable, and the other broker
                // goes down.
                let is_broker_down = false;
                self.run_outage(broker, events, is_broker_down)?;
            }
            // This outage continues until the retained WAL exceeds the budget.
            Action::LongOutage(broker, events, is_broker_down) => {
                self.run_long_outage(broker, events, is_broker_down)?;
            }
            Action::OtherWal(bytes) => self.world.wal.write_unrelated(bytes),
            Action::ExpectConfirmed => self.expect_confirmed()?,
            Action::ExpectSteadyCatchUp => self.expect_steady_catch_up()?,
            Action::ExpectRecords(ids) => self.expect_records(ids)?,
            Action::ExpectStored(count) => {
                let stored = self.world.store.rows.len();
                ensure!(Delivery, stored == count, "{stored} rows are stored instead of {count}");
            }
            Action::ExpectState(expected) => {
                let state = self.effects.status.as_ref().map(|status| status.state.name());
                ensure!(Delivery, state == Some(expected), "in state {state:?}, not {expected}");
            }
            Action::ExpectInFlight(broker, count) => {
                let in_flight = self.clients[broker as usize].0.lock().in_flight();
                ensure!(Delivery, in_flight == count, "{in_flight} in flight instead of {count}");
            }
            Action::AcceptPoison(accepts) => {
                self.change_conditions(|it| it.accepts_poison = accepts);
            }
            Action::AddPartition => {
                self.change_conditions(|it| it.partitions = MAX_PARTITIONS.min(it.partitions + 1));
            }
            Action::SetEncryptionRule(has_rule) => self.schema.set_encryption_rule(has_rule),
            Action::RefreshSchema => self.schema.refresh(self.world.now.instant),
            Action::FailSchemaRefresh => self.schema.fail_refresh(self.world.now.instant),
            Action::Execute(execution) => self.execute_store_job(execution)?,
            Action::Answer => self.pass_store_answer()?,
            Action::ReportDurable => {
                let position = self.world.wal.durable_position();
                self.store_worker.answers.extend(position.map(StoreAnswer::Durable));
            }
            Action::Pause(broker) => self.set_paused(broker, true)?,
            Action::Resume(broker) => self.set_paused(broker, false)?,
            Action::Refresh => self.request(Some(ParkedRequest::Refresh))?,
            Action::RetryAll => self.request(Some(store::retry_all()))?,
            Action::Retry(nth) => {
                self.request(self.nth_rejected_or_stored_event(nth).map(|id| store::retry(&[id])))?;
            }
            Action::Skip(nth) => {
                self.request(self.nth_rejected_or_stored_event(nth).map(|id| store::skip(&[id])))?;
            }
            Action::Erase(nth) => {
                self.request(self.nth_rejected_or_stored_event(nth).map(|id| store::erase(&[id])))?;
            }
            Action::SkipUndeliverable => self.request(self.skip_undeliverable())?,
            Action::Resend(key) if !self.world.resend.is_open() => {
                self.request_resend(key);
                self.run_resender(INITIAL_RESEND_STEPS)?;
            }
            // While a resend is running, `key` serves only as a random number from 0 to 4, which
            // advances the resend by 1 to 9 steps.
            Action::Resend(key) => self.run_resender(1 + 2 * usize::from(key))?,
            Action::CancelResend => self.cancel_resend(),
            Action::FailResendQuery => self.resender.fails_next_query = true,
            Action::DeleteRow(nth) => {
                // `nth` counts backwards from the newest visible row.
                let id = self.world.wal.visible_events().checked_sub(nth + 1);
                if self.world.resend.is_open() {
                    self.world.resend.deleted.extend(id);
                }
            }
            Action::LoseStandby => self.world.wal.lose_standby(),
            Action::RestoreStandby => self.world.wal.restore_standby(),
            Action::LoseSource if self.core.is_connected() => {
                self.step(Input::SourceEnded(lost()))?;
            }
            Action::Disconnect if self.core.is_connected() => {
                self.step(Input::Disconnect(lost()))?;
            }
            Action::Stop if self.core.accepts_stop() => self.step(Input::Stop)?,
            Action::MakeWay if self.core.is_running() => {
                self.step(Input::MakeWay("a standby is better".to_owned()))?;
            }
            Action::LoseSource | Action::Disconnect | Action::Stop | Action::MakeWay => {}
            Action::Crash => {
                self.world
                    .coverage
                    .record_if(Reached::CrashWithPendingJob, !self.store_worker.jobs.is_empty());
                self.exit = Some(Exit::Process);
            }
            Action::Takeover => self.freeze_and_take_over()?,
            Action::Supersede(loss) => self.supersede(loss)?,
            // A superseded process would resume with its old routes, but the checks know only one
            // configuration.
            Action::Reconfigure(_) if self.world.superseded_processes > 0 => {}
            Action::Reconfigure(edit) => {
                self.world.reconfigure(edit);
                self.exit = Some(Exit::Process);
            }
            Action::ReadTable(limit) => {
                self.world.begin_table_read(limit);
                self.exit = Some(Exit::Reopen);
            }
            Action::Heal => self.heal()?,
        }
        Ok(())
    }

    /// Ends all faults. The relay then continues its resend, or loses its source if it is
    /// superseded.
    fn heal(&mut self) -> Checked {
        self.world.commit();
        self.world.wal.restore_standby();
        self.schema.set_encryption_rule(false);
        // Each call either begins or completes a refresh of the schemas. Three calls complete a
        // pending one, and then run a new one.
        for _ in 0..3 {
            self.schema.refresh(self.world.now.instant);
        }
        self.change_conditions(|conditions| {
            // Keep the conditions that describe the setup rather than a fault: how Kafka is modeled
            // and configured, whether its client has a deliberate bug
            // (`sends_withdrawn_messages`), and whether RabbitMQ's client stands in for the HTTP
            // sink (`is_webhook`).
            *conditions = Conditions {
                accepts_poison: true,
                has_kafka_batches: conditions.has_kafka_batches,
                producer_expiry_minutes: conditions.producer_expiry_minutes,
                record_age_minutes: conditions.record_age_minutes,
                sends_withdrawn_messages: conditions.sends_withdrawn_messages,
                is_webhook: conditions.is_webhook,
                has_request_batches: conditions.has_request_batches,
                partitions: conditions.partitions,
                ..Conditions::default()
            }
        });
        for broker in Broker::ALL {
            self.set_paused(broker, false)?;
        }
        if self.is_owner() {
            self.run_resender(MAX_RESEND_STEPS)
        } else {
            self.apply(Action::LoseSource)
        }
    }

    /// Returns why the drain is not complete, or `None` if it is.
    fn unfinished_work(&self) -> Option<&'static str> {
        let reasons = [
            (self.core.unsettled() > 0, "events remain in memory"),
            (self.world.store.rows.values().any(store::is_waiting), "events remain parked"),
            (self.effects.confirm < self.world.wal.end(), "the position does not advance"),
            (!self.core.accepts_request(), "a request is unanswered"),
            (!self.store_worker.jobs.is_empty(), "the store is never idle"),
            (self.world.resend.is_open(), "a resend is unfinished"),
            (!self.core.is_running(), "the session does not end"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Ends the session as the core has decided, and confirms the final position if the source is
    /// still connected.
    fn finish(&mut self, end: &SessionEnd) -> Checked<Exit> {
        let (settled, unrecorded_receipts) = self.core.resume_point();
        if matches!(end, SessionEnd::SourceLost(_)) {
            self.world
                .coverage
                .record_if(Reached::CarriedReceipts, !unrecorded_receipts.is_empty());
            self.world.store.record_receipts(&unrecorded_receipts);
            // The next session starts at `settled`, and reads nothing before it again, so it is
            // checked like a confirmed position.
            if self.is_owner() && settled != self.effects.confirm {
                self.world.check_confirmation(&self.stream, self.effects.confirm, settled)?;
            }
        }

        // A superseded relay cannot rely on its own position, and resumes at the slot's.
        let resume = if self.is_owner() { settled } else { self.world.wal.slot };
        let (situation, exit) = match end {
            SessionEnd::SourceLost(_) => (Reached::Reconnect, Exit::Reconnect(resume)),
            SessionEnd::Stopped | SessionEnd::MadeWay => (Reached::CleanStop, Exit::Process),
            // The core needs a new session before it uses a topic's added partitions, so coverage
            // counts a reopen as that situation.
            SessionEnd::Reopen => (Reached::NewPartition, Exit::Reopen),
            SessionEnd::Exit(failure) => panic!("exited without `on_halt: exit`: {failure}"),
        };
        self.world.coverage.record(situation);

        if self.core.is_connected() {
            // Like the real driver, keep passing positions to the core while it can still confirm
            // them: all its events are settled, or it waits for its parked events to
            // become durable.
            while (self.core.is_idle() || self.core.awaits_barrier())
                && let Some(batch) = self.next_batch(MAX_BATCH)
            {
                self.step(Input::FinalBatch(batch))?;
            }
            self.save_position();
        }
        if matches!(end, SessionEnd::MadeWay) && self.is_owner() {
            return self.stand_by_after_making_way();
        }
        Ok(exit)
    }

    fn has_finished_table_read(&self) -> bool {
        let wal = &self.world.wal;
        wal.table_read.is_some() && self.is_owner() && self.effects.confirm == wal.source_end()
    }

    pub fn is_running(&self) -> bool {
        self.core.is_running()
    }

    /// Returns whether this session still owns the stream, and so is not superseded.
    pub fn is_owner(&self) -> bool {
        self.world.store.is_held_by(self.store_worker.lease)
    }

    fn save_position(&mut self) {
        if self.is_owner() && self.core.is_connected() {
            self.world.wal.slot = self.effects.confirm;
        }
    }

    /// Reads up to `limit` changes, if there are any and the window has room. Sizes are not
    /// modeled, so a batch reserves one byte.
    fn next_batch(&mut self, limit: usize) -> Option<Batch> {
        if !self.is_owner() || self.stream.received() == self.world.wal.source_end() {
            return None;
        }
        Some(Batch {
            share: self.window.try_reserve(1)?,
            changes: self.stream.read(&self.world.wal, limit),
        })
    }

    /// Offers the core a batch of up to `limit` changes, and returns whether it took one.
    fn read(&mut self, limit: usize) -> Checked<bool> {
        if self.effects.end.is_none()
            && self.core.accepts_batch()
            && let Some(batch) = self.next_batch(limit)
        {
            self.step(Input::Batches(&mut iter::once(batch)))?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Advances the clock, and fires the core's timer and its periodic tick if they are due.
    fn wait(&mut self, duration: Duration) -> Checked {
        self.world.wait(duration);
        for client in self.clients {
            client.0.lock().wait(duration);
        }
        if self.effects.wake_at.is_some_and(|at| at <= self.world.now.instant) {
            self.step(Input::Wake)?;
        }
        if duration >= TICK_INTERVAL {
            let wal = &self.world.wal;
            // The tick tells the core whether a table read has reached its end, or else how far the
            // WAL has grown.
            let is_exhausted =
                wal.table_read.is_some() && self.stream.received() == wal.source_end();
            let limits_age = self.world.has_setting(Setting::MaxOutage);
            let log = wal.table_read.is_none().then(|| RetainedLog {
                end: wal.end(),
                budget: if limits_age { u64::MAX } else { WAL_BUDGET },
                max_outage: limits_age.then_some(Duration::from_secs(40)),
            });
            self.step(Input::Tick(Health { is_exhausted, log, ..Health::default() }))?;

            // In both states the WAL budget is exceeded. `Capped` means that the store is full.
            self.world
                .coverage
                .record_if(Reached::WalPressure, self.budget_state() == BudgetState::Parking);
            self.world
                .coverage
                .record_if(Reached::ParkingCapped, self.budget_state() == BudgetState::Capped);
            let mut sinks = self.effects.status.iter().flat_map(|it| &it.sinks);
            // Only breakers that a hanging destination has opened count. The simulated sinks report
            // those timeouts as "no response".
            let is_open = sinks.any(|sink| {
                sink.open_breakers.iter().any(|breaker| breaker.reason.contains("no response"))
            });
            self.world.coverage.record_if(Reached::BreakerOpen, is_open);
        }
        Ok(())
    }

    /// Changes how the brokers behave, and updates the clients.
    fn change_conditions(&mut self, change: impl FnOnce(&mut Conditions)) {
        change(&mut self.world.conditions);
        for client in self.clients {
            client.0.lock().update(self.world.conditions);
        }
    }

    /// Applies `act` to the broker's client, and checks the messages that the broker has stored as
    /// a result.
    fn with_client(&mut self, broker: Broker, act: impl FnOnce(&mut Client)) -> Checked {
        let mut client = self.clients[broker as usize].0.lock();
        act(&mut client);
        client.poll();
        drop(client);
        self.observe_sinks()
    }

    /// Lets the broker answer its reads, and write and acknowledge the messages in flight, oldest
    /// first. Then gives the core the updates.
    fn run_sink(&mut self, broker: Broker) -> Checked {
        if broker == Broker::Kafka {
            self.read_all_tails();
        }
        self.with_client(broker, |client| {
            let oldest = 0;
            for _ in 0..client.in_flight() {
                client.write(oldest);
                client.ack(oldest);
            }
        })?;
        self.take_updates()
    }

    fn take_updates(&mut self) -> Checked {
        if self.clients.iter().any(|client| client.0.lock().has_updates()) {
            self.step(Input::SinkUpdates)?;
        }
        Ok(())
    }

    fn observe_sinks(&mut self) -> Checked {
        let before = self.world.messages.len();
        for client in self.clients {
            for observation in client.0.lock().observations.drain(..) {
                self.world.observe_sink(observation)?;
            }
        }
        let is_stale = self.world.messages.len() > before && !self.is_owner();
        self.world.coverage.record_if(Reached::WriteAfterTakeover, is_stale);
        Ok(())
    }

    /// Queues a store job, and checks that the core limits its pending jobs of that kind.
    fn submit(&mut self, job: StoreJob) -> Checked {
        let id = |place: &Place| self.event_id_at(place);
        // `name` and `ids` only describe the job, in the trace and in the message of a violation.
        let (name, ids): (_, Vec<usize>) = match &job {
            StoreJob::Park(events) => {
                ("park", events.iter().map(|event| id(&event.place)).collect())
            }
            StoreJob::Load(places, _) => ("load", places.iter().map(id).collect()),
            StoreJob::Remove(places, _) => ("remove", places.iter().map(id).collect()),
            StoreJob::RecordRejection(place, _) => ("refuse", vec![id(place)]),
            StoreJob::ApplyRequest(_) => ("ask", Vec::new()),
            StoreJob::WriteReceipts(batches) => {
                self.world.check_receipts(batches)?;
                ("record", Vec::new())
            }
        };
        self.world.trace((name, ids));

        let pending = self
            .store_worker
            .jobs
            .iter()
            .filter(|other| discriminant(*other) == discriminant(&job));
        // Only one job of each kind may be pending, with two exceptions. `RecordRejection` jobs are
        // not limited. `WriteReceipts` may have two: before the core
        // removes delivered events from the store, it submits their receipts, even if an earlier
        // write of receipts is still pending.
        let max_pending = if matches!(job, StoreJob::WriteReceipts(_)) { 2 } else { 1 };
        let is_within_limit = pending.count() < max_pending;
        ensure!(
            Memory,
            is_within_limit || matches!(job, StoreJob::RecordRejection(..)),
            "too many `{name}` jobs are pending"
        );

        self.world.coverage.record_if(
            Reached::Retried,
            matches!(job, StoreJob::ApplyRequest(ParkedRequest::Retry(_))),
        );
        self.store_worker.jobs.push_back(job);
        Ok(())
    }

    /// Runs the oldest pending store job, if any. `execution` says whether it succeeds, fails,
    /// succeeds in part or loses its answer.
    fn execute_store_job(&mut self, execution: Execution) -> Checked {
        if self.store_worker.jobs.is_empty() {
            return Ok(());
        }
        self.store_worker.execute(execution, self.world);
        self.world.check_store()
    }

    /// Gives the core the store's next answer. If that completes a skip, checks the reply to the
    /// operator.
    fn pass_store_answer(&mut self) -> Checked {
        let Some(answer) = self.store_worker.answers.pop_front() else { return Ok(()) };
        self.world.coverage.record_if(Reached::Fenced, matches!(answer, StoreAnswer::Fenced(_)));
        if let StoreAnswer::Durable(position) = answer {
            self.stream.reported_durable = position;
            let is_ahead = self.core.awaits_barrier() && position > self.stream.received();
            self.world.coverage.record_if(Reached::DurableAheadOfStream, is_ahead);
        }

        let affected = match &answer {
            StoreAnswer::RequestApplied(Ok((places, _))) => {
                places.iter().map(|it| self.event_id_at(it)).collect()
            }
            _ => Vec::new(),
        };
        let in_flight: Vec<_> =
            self.clients.iter().flat_map(|it| it.0.lock().events_in_flight()).collect();

        self.effects.reply = None;
        self.step(Input::Store(answer))?;
        match self.effects.reply.take() {
            // A superseded relay does not know what its successor has done with these events.
            Some(Ok(_)) if self.is_skipping && !self.is_owner() => {
                self.world.coverage.exempt(Exemption::SkipAnsweredAfterTakeover, affected.len());
                Ok(())
            }
            Some(Ok(reply)) if self.is_skipping => {
                // `in_doubt` is the number of skipped events that, as the reply warns, a broker may
                // have received.
                self.world.check_skip(&affected, &in_flight, reply.in_doubt)
            }
            _ => Ok(()),
        }
    }

    fn event_id_at(&self, place: &Place) -> usize {
        self.world.wal.events.partition_point(|event| event.place < *place)
    }

    fn run_store(&mut self) -> Checked {
        (0..self.store_worker.jobs.len())
            .try_for_each(|_| self.execute_store_job(Execution::Complete))?;
        (0..self.store_worker.answers.len()).try_for_each(|_| self.pass_store_answer())
    }

    /// Passes an operator's request to the core, if there is one and the core accepts requests.
    fn request(&mut self, request: Option<ParkedRequest>) -> Checked {
        let Some(request) = request else { return Ok(()) };
        if !self.core.accepts_request() {
            return Ok(());
        }
        self.is_skipping = matches!(request, ParkedRequest::Skip { .. });
        self.step(Input::Request(request))
    }

    /// Returns the ID of one of the events that an operator can know from the log or from `parked
    /// list`.
    fn nth_rejected_or_stored_event(&self, nth: usize) -> Option<usize> {
        let World { wal, store, facts, .. } = &*self.world;
        let is_rejected_or_stored = |id: &usize| {
            facts[*id].was_rejected && !facts[*id].is_settled()
                || store.rows.contains_key(&wal.events[*id].place)
        };
        nth_wrapping((0..self.stream.events.end).filter(is_rejected_or_stored), nth)
    }

    /// Builds a request to skip the events that would keep the drain from ending: the unroutable
    /// ones, and dead letters that fill a small store. Returns `None` if there are none. Even
    /// an empty request would make the core reread the store, which could revive a core that is
    /// stuck, and so hide a bug.
    fn skip_undeliverable(&self) -> Option<ParkedRequest> {
        let World { wal, store, .. } = &*self.world;
        let needs_skip = |id: &usize| {
            let event = &wal.events[*id];
            let is_unroutable = event.kind == Kind::Oversized
                || self.world.routing.is_unmatched(event)
                || self.world.routing.has_column_hold(event);
            match store.rows.get(&event.place).map(|row| row.state) {
                Some(ParkedState::Skipped) => false,
                Some(ParkedState::Dead) => self.world.has_setting(Setting::SmallStore),
                Some(ParkedState::Parked | ParkedState::Halted) => is_unroutable,
                // An event that is not stored can only be waiting if the confirmed position has not
                // passed it.
                None => is_unroutable && event.place >= self.effects.confirm.next_row_place(),
            }
        };
        let ids: Vec<usize> = (0..wal.events.len()).filter(needs_skip).collect();
        (!ids.is_empty()).then(|| store::skip(&ids))
    }
}
