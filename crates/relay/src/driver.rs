//! Runs one session: turns channels and timers into inputs of the core, and carries out its
//! effects.
//!
//! The supervisor creates a [`Driver`] for each stream that it opens. Every delivery decision is
//! left to the core. `handover` empties the sinks' clients before another instance gets the stream.
//! `ticker` omits the ticks of a session in which nothing happens.

pub(super) mod handover;
#[cfg(test)]
mod tests;
mod ticker;

use std::iter;
use std::time::Duration;

use pgoutbox_config::SinkConfig;
use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout};

use self::handover::{REOPEN_PATIENCE, recall_and_wait, recall_if_slow};
use self::ticker::Ticker;
use super::backend::{SettledProgress, Stream};
use super::control::{PendingRequest, RequestReceiver};
use super::core::{Core, Effects, Input, Now, Pipeline, SessionEnd};
use super::instances::{InstanceChannel, MadeWay};
use super::pause::{PauseChannel, Pauses};
use super::resend::Resender;
use super::source::{Batch, Source};
use super::status::liveness::Liveness;
use super::status::publisher::Publisher;
use super::stop::{StopRequest, StopSignal};
use super::store::{Store, StoreAnswer};

/// How long a server that is shutting down may keep streaming before the relay disconnects.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// How long a stopping relay waits for the source's final position, and for its last store writes
/// to be durable.
const FINAL_POSITION_TIMEOUT: Duration = Duration::from_millis(500);
/// The most batches that one step of the core takes before the sinks' updates are handled again.
const BATCHES_PER_STEP: usize = 8;

/// The channels of a relay that outlive a session.
#[derive(Debug)]
pub(super) struct RelayChannels<'a> {
    /// Every sink notifies this when it puts an update into its mailbox.
    pub(super) sink_updates: &'a Notify,
    /// Operators' requests, such as to retry or skip parked events.
    pub(super) requests: &'a mut RequestReceiver,
    pub(super) stop: &'a mut StopSignal,
    pub(super) publisher: &'a Publisher,
    /// The heartbeat that the liveness probe checks.
    pub(super) liveness: &'a Liveness,
    pub(super) pause_channel: &'a PauseChannel,
    pub(super) instances: &'a InstanceChannel,
}

/// How a session has ended, which tells the supervisor what to do next. `S` is the backend's
/// source.
#[derive(Debug)]
pub(super) enum SessionOutcome<S> {
    /// The relay was asked to stop.
    Stopped,
    /// The session has closed cleanly, so that a better standby takes over.
    MadeWay,
    /// The session has closed cleanly, and the next one must start immediately.
    Reopen,
    /// The source has failed. It is returned so that the backend can decide where the next session
    /// resumes. `settled` has the position up to which all events are settled, and the receipts
    /// that must be stored before a session may start there.
    SourceLost { source: S, failure: Failure, settled: SettledProgress },
    /// The relay must exit with this failure.
    Exit(Failure),
}

#[derive(Debug)]
pub(super) struct Driver<'a, S> {
    core: Core<'a>,
    /// What the core's last step asks the driver to do. The value is reused for every step.
    effects: Effects,
    channels: RelayChannels<'a>,
    /// The configured sinks, to which the pauses are matched.
    sinks: &'a [(String, SinkConfig)],
    /// The backend's pauses. They are polled on each tick, so that they add no cost to an event.
    pauses: watch::Receiver<Pauses>,
    /// The revision of the pauses that were last passed to the core. Each change by an operator
    /// raises it.
    pause_revision: u64,
    source: S,
    batches: mpsc::Receiver<Batch>,
    /// This is `None` if the backend cannot park events.
    store: Option<Store>,
    /// The task that runs resends. It is `None` if the backend has none, and once the session
    /// drains.
    resender: Option<Resender>,
    /// The operator's request that the core is serving, if there is one.
    pending_request: Option<Box<PendingRequest>>,
    /// Whether the last published status shows nothing that waits or could expire.
    is_status_quiet: bool,
}

impl<'a, S: Source> Driver<'a, S> {
    /// `pipeline` has the parts of the core that outlive a session, such as the sinks, the router
    /// and the window.
    pub(super) fn new(
        pipeline: &'a mut Pipeline,
        sinks: &'a [(String, SinkConfig)],
        channels: RelayChannels<'a>,
        stream: Stream<S>,
    ) -> Self {
        // `store` runs the jobs on parked events. `storage` says whether parking is possible, and
        // what is already stored.
        let Stream { source, batches, start, store, storage, resender } = stream;
        let core = Core::new(pipeline, start, storage, Now::read());
        Self {
            core,
            effects: Effects::default(),
            sinks,
            pauses: channels.pause_channel.subscribe(),
            pause_revision: 0,
            channels,
            source,
            batches,
            store,
            resender,
            pending_request: None,
            is_status_quiet: false,
        }
    }

    /// Runs the session to its end. The source is then closed, or returned in the outcome if it has
    /// failed.
    pub(super) async fn run(mut self) -> SessionOutcome<S> {
        self.apply_pauses();
        let end = self.run_core().await;
        // Only a running session can vouch that the paused sinks are drained.
        self.channels.pause_channel.set_drained_revision(None);

        let end = match end {
            SessionEnd::Stopped => SessionOutcome::Stopped,
            SessionEnd::MadeWay => SessionOutcome::MadeWay,
            SessionEnd::Reopen => SessionOutcome::Reopen,
            SessionEnd::SourceLost(failure) => {
                let (position, unrecorded) = self.core.resume_point();
                let settled = SettledProgress { position, unstored_receipts: unrecorded };
                return SessionOutcome::SourceLost { source: self.source, failure, settled };
            }
            SessionEnd::Exit(failure) => {
                recall_and_wait(self.core.dispatch()).await;
                drop(self.batches);
                self.source.abort().await;
                return SessionOutcome::Exit(failure);
            }
        };
        self.finish(&end).await;
        end
    }

    /// Feeds the core with inputs until it ends the session.
    async fn run_core(&mut self) -> SessionEnd {
        let mut ticker = Ticker::new();
        let retry_queries = self.channels.requests.retry_query_signal();
        let RelayChannels { instances, publisher, .. } = self.channels;
        loop {
            sabotage::panic_if_requested("relay_driver");
            let wake_at = self.effects.wake_at;
            let is_suspended = ticker.is_suspended();
            // The branches are in order of priority: inputs that free memory come before those that
            // take it. `is_connected` means that the session has not lost its source.
            // The core accepts a stop only once, requests one at a time, and batches
            // only while it wants more events and has room for them.
            tokio::select! {
                biased;
                () = self.channels.sink_updates.notified() => self.step(Input::SinkUpdates),
                Some(answer) = async { self.store.as_mut()?.next_answer().await } => self.step(Input::Store(answer)),
                Some(order) = async { self.resender.as_mut()?.next_order().await } => self.step(Input::Resend(order)),
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => self.step(Input::Wake),
                () = self.channels.stop.requested(), if self.core.accepts_stop() => self.step(Input::Stop),
                failure = self.source.wait_for_server_shutdown(SHUTDOWN_GRACE), if self.core.is_connected() => {
                    warn!("the server is shutting down; closing the connection");
                    self.step(Input::Disconnect(failure));
                }
                Some(pending) = self.channels.requests.recv(), if self.core.accepts_request() => {
                    let request = pending.request.clone();
                    self.pending_request = Some(Box::new(pending));
                    self.step(Input::Request(request));
                }
                () = ticker.tick() => {
                    self.tick().await;
                    if self.is_status_quiet && self.core.is_quiet() && self.effects.end.is_none() {
                        ticker.suspend();
                        continue;
                    }
                }
                batch = self.batches.recv(), if self.core.accepts_batch() => match batch {
                    Some(batch) => self.step_with_batches(batch).await,
                    None => self.source_ended().await,
                },
                () = wait_for_news(&self.source, &self.pauses, &retry_queries, instances, publisher), if is_suspended => {}
            }
            ticker.resume();
            if let Some(end) = self.effects.end.take() {
                return end;
            }
        }
    }

    /// Passes the backend's current pauses to the core.
    fn apply_pauses(&mut self) {
        let pauses = self.pauses.borrow_and_update().clone();
        self.pause_revision = pauses.revision;
        self.core.set_pauses(&pauses.paused_sinks(self.sinks));
    }

    /// Updates the liveness heartbeat, passes the pauses and the source's health to the core, and
    /// checks whether a standby should take over, and whether the source has ended.
    async fn tick(&mut self) {
        let health = self.source.health();
        // The heartbeat also covers the source's reader thread, whose loop count stops rising if it
        // is stuck.
        self.channels.liveness.beat_if_reader_advanced(health.reader_iterations);
        if self.pauses.has_changed().unwrap_or(false) {
            self.apply_pauses();
        }
        self.step(Input::Tick(health));
        self.make_way_if_worse();
        // Answer the pending questions about when certain parked events are retried next.
        self.channels.requests.answer_retry_queries(|places| self.core.retry_times(places));
        // Announce the revision of the pauses once the paused sinks have nothing in flight. The
        // step has already published the status, so a `pause` or `resume` command that sees its
        // revision here also finds its change in the status.
        let drained_revision = self.core.are_paused_sinks_drained().then_some(self.pause_revision);
        self.channels.pause_channel.set_drained_revision(drained_revision);

        // A failed source closes the batch channel. `run_core` does not poll that channel while the
        // window is full, so it is checked here too. Any batches that are left in it for
        // lack of room are read again by the next session.
        let has_more = !self.batches.is_empty() && self.core.accepts_batch();
        if self.batches.is_closed()
            && !has_more
            && self.core.is_connected()
            && self.effects.end.is_none()
        {
            self.source_ended().await;
        }
    }

    /// Begins to stop the session if a standby can deliver to a sink that is down here.
    fn make_way_if_worse(&mut self) {
        if !self.core.is_running() || self.effects.end.is_some() {
            return;
        }
        let instances = self.channels.instances;
        let Some(unshared_fault) = instances.reason_to_make_way() else { return };

        let reason = format!("making way for a standby: {}", unshared_fault.describe());
        let fault = unshared_fault.fault;
        warn!(failure = fault.error, "{reason}");
        instances.set_made_way(Some(MadeWay { at: Timestamp::now(), sink: fault.id.sink }));
        self.step(Input::MakeWay(reason));
    }

    /// Passes `first`, and further batches that are already waiting, to the core in one step.
    async fn step_with_batches(&mut self, first: Batch) {
        let ready = iter::from_fn(|| self.batches.try_recv().ok());
        let mut batches = iter::once(first).chain(ready).take(BATCHES_PER_STEP);
        // This repeats `Self::step`, which cannot be called while `batches` borrows a field of
        // `self`.
        self.core.set_owned_until(self.source.owned_until());
        self.core.step(Now::read(), Input::Batches(&mut batches), &mut self.effects);
        self.apply_effects();
        // This task also handles the process's signals. During a backlog, a batch is always ready,
        // so the loop must yield for a signal to be noticed.
        if !self.batches.is_empty() {
            yield_now().await;
        }
    }

    async fn source_ended(&mut self) {
        let failure = self.source.ended().await;
        self.step(Input::SourceEnded(failure));
    }

    /// Passes one input to the core, and carries out the effects.
    fn step(&mut self, input: Input<'_>) {
        // The core must send nothing after this deadline, because another instance may own the
        // stream by then.
        self.core.set_owned_until(self.source.owned_until());
        self.core.step(Now::read(), input, &mut self.effects);
        self.apply_effects();
    }

    fn apply_effects(&mut self) {
        let effects = &mut self.effects;
        self.source.confirm(effects.confirm);
        if let Some(store) = &self.store {
            let submitted = effects.store_jobs.drain(..).try_for_each(|job| store.submit(job));
            if let Err(failure) = submitted {
                // This step ends the session, so any jobs that it adds need not run.
                self.core.step(Now::read(), Input::Disconnect(failure), effects);
            }
        }

        if let Some(reply) = effects.reply.take()
            && let Some(pending) = self.pending_request.take()
        {
            if let Ok(answer) = &reply {
                let journal = self.channels.publisher.journal();
                pending.request.log_outcome(*answer, pending.client.as_deref(), journal);
            }
            // The request may have timed out.
            drop(pending.answer.send(reply));
        }

        // The core sets this if an operator may have submitted a resend, which the resender must
        // then look for.
        let must_wake_resender = std::mem::take(&mut effects.wake_resender);
        if must_wake_resender && let Some(resender) = &self.resender {
            resender.wake();
        }
        if !self.core.is_running() {
            // The session is draining. Dropping the handle ends the resender's task, and the next
            // session resumes the resend.
            self.resender = None;
        }

        if let Some(snapshot) = effects.status.take() {
            self.is_status_quiet = snapshot.is_quiet();
            self.channels.instances.observe_sinks(&snapshot.sinks, &snapshot.paused);
            self.channels.publisher.update(|status| snapshot.apply_to(status));
        }
    }

    /// Confirms the final position, closes the source, and logs what will be redelivered.
    async fn finish(mut self, outcome: &SessionOutcome<S>) {
        let reopens = matches!(outcome, SessionOutcome::Reopen);
        // `Health::gap` is set if the stream may be missing events, for example because the
        // publication omits a table.
        let has_gap = self.source.health().coverage_gap.is_some();
        // This is how many events a restart would read again.
        let redeliveries = self.core.redeliveries();
        // The core is idle if every event that the source has sent is settled, and none was left
        // for the next session.
        let is_idle = self.core.is_idle();

        // Only a session that reopens still has events in the sinks' clients. It must not keep them
        // while the database hangs, because a standby may take over meanwhile.
        let patience_ends = Instant::now() + sabotage::reopen_limit(REOPEN_PATIENCE);
        let deadline =
            self.source.owned_until().map_or(patience_ends, |it| it.instant.min(patience_ends));

        // `Source::close` only prepares the stop, and `Source::finish` below disconnects. `close`
        // returns the last position that the source will still send. If there is none, the
        // default of zero leaves no position to wait for.
        let closing = Box::pin(self.source.close());
        let final_position =
            recall_if_slow(closing, deadline, self.core.dispatch()).await.unwrap_or_default();
        drop(timeout(FINAL_POSITION_TIMEOUT, self.confirm_up_to(final_position)).await);
        drop(self.batches);

        // After a stop, a reload or making way, other clients continue the stream.
        if !reopens || self.channels.stop.request().is_some() {
            recall_and_wait(self.core.dispatch()).await;
        }

        // If this process opens the next session, keep a standby from taking over in between. The
        // standby might have another configuration, and it would not know which events of a
        // backfill the stream will repeat.
        let keeps_stream = match self.channels.stop.request() {
            _ if matches!(outcome, SessionOutcome::MadeWay) => false,
            Some(request) => request == StopRequest::KeepStream,
            None => reopens,
        };
        if keeps_stream {
            let keeping = Box::pin(self.source.keep_for_next_session());
            if !recall_if_slow(keeping, deadline, self.core.dispatch()).await {
                recall_and_wait(self.core.dispatch()).await;
            }
            // If the process exits before that session begins, it may then release the lease.
            self.channels.instances.set_kept_lease(true);
        }

        let confirmed = self.effects.confirm;
        let finishing = Box::pin(self.source.finish());
        let finished = recall_if_slow(finishing, deadline, self.core.dispatch()).await;
        match finished {
            Ok(()) if reopens => {
                info!(%confirmed, redeliveries, "starting a new session");
            }
            Ok(()) if self.core.in_transaction() => {
                warn!(%confirmed, "stopped within a transaction; its events will be redelivered");
            }
            Ok(()) if has_gap => {
                warn!(
                    "stopped with a gap in the publication; events since the gap will be redelivered"
                );
            }
            Ok(()) if redeliveries == 0 && self.core.awaits_barrier() => {
                warn!(%confirmed, "stopped before the last parked events were confirmed; later events will be redelivered");
            }
            Ok(()) if is_idle => info!(%confirmed, "stopped, everything confirmed"),
            Ok(()) if redeliveries == 0 => {
                info!(%confirmed, "stopped, everything confirmed that was read; later events remain for the next start");
            }
            Ok(()) => {
                warn!(%confirmed, redeliveries, "stopped; unacknowledged events will be redelivered");
            }
            Err(failure) => {
                warn!(%failure, "the last confirmed position may not have reached the server");
            }
        }
    }

    /// Confirms as much as possible after the session has ended. It waits for the source to send
    /// its `last` position, and for the last parked events to be durable on the standbys, which
    /// is their barrier.
    async fn confirm_up_to(&mut self, last: Position) {
        // Waiting for `last` is useful only if the core is idle, because any unsettled event holds
        // the position back. `FinalBatch` lets the core see the positions in a batch
        // although it no longer delivers events.
        while (self.effects.confirm < last && self.core.is_idle()) || self.core.awaits_barrier() {
            let awaits_barrier = self.core.awaits_barrier();
            tokio::select! {
                Some(batch) = self.batches.recv() => self.step(Input::FinalBatch(batch)),
                Some(answer) = async { self.store.as_mut()?.next_answer().await }, if awaits_barrier => {
                    if let StoreAnswer::Durable(_) = answer {
                        self.step(Input::Store(answer));
                    }
                }
                else => return,
            }
        }
    }
}

/// Waits until a tick may have work that no input of the core announces. Safe to cancel.
async fn wait_for_news(
    source: &impl Source,
    pauses: &watch::Receiver<Pauses>,
    retry_queries: &Notify,
    instances: &InstanceChannel,
    publisher: &Publisher,
) {
    // The driver's own receiver must still show the change to the tick.
    let mut pauses = pauses.clone();
    tokio::select! {
        () = source.wait_for_health_change() => {}
        _ = pauses.changed() => {}
        () = retry_queries.notified() => {}
        // Other instances read this one's report, which follows the published status.
        () = instances.wait_for_others() => {}
        // The web UI shows the statistics that each tick computes.
        () = publisher.journal().wait_until_watched() => {}
    }
}
