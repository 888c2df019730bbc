//! Runs one relay from start to stop: starts the sinks, then opens the backend and runs sessions
//! with backoff between them. The service creates a new [`Relay`] at startup and for each reload,
//! and lends it the [`LastingState`].
//!
//! Before the first session, a failure that needs an operator ends the process. Afterwards it halts
//! the relay, which keeps retrying and resumes automatically once the cause is fixed.
//! [`Options::awaits_recovery`] makes an exception for a lost slot.
//!
//! The supervisor alone decides the relay's [`Ownership`].
//!
//! The [`Pipeline`] outlives each session, and has the sinks in its field `dispatch`. Reconnecting
//! does not prove that a [setback](super::core) is fixed, so the relay keeps reporting that it is
//! halted until a stream gets past the setback's position.
//!
//! - `startup` checks the backend, starts the sinks and builds the pipeline.
//! - `schemas` refreshes the routes' schemas from their schema registries in the background.

mod startup;
mod schemas;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pgoutbox_config::{Config, OnHalt};
use pgoutbox_net::registry::LoadedSchemas;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{error, warn};
use pgoutbox_primitives::metrics::{Metrics, SinkMetrics};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::span::SpanQueue;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_sink::start::StartSink;
use pgoutbox_sink::{Mailbox, Sink};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::backend::{Backend, OpenContext, Opened, Stream};
use super::control::{RequestReceiver, RequestSender};
use super::core::Pipeline;
use super::driver::handover::{REOPEN_PATIENCE, recall_and_wait};
use super::driver::{Driver, RelayChannels, SessionOutcome};
use super::instances::TestedFault;
use super::lasting::LastingState;
use super::ownership::{Holder, Ownership};
use super::pause::PauseChannel;
use super::sink_test;
use super::status::liveness::Liveness;
use super::status::state::{Clause, RelayStatus, ReportedFailure, State};
use super::stop::StopSignal;

/// Backoff after a transient failure and in standby. Short, because it delays recovery from a
/// failover.
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
/// Backoff while an operator has to act.
const HALTED_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(2), longest: Duration::from_secs(30) };
/// A session that lasted this long resets the backoff.
const STABLE_SESSION_DURATION: Duration = Duration::from_secs(10);
/// Timeout for closing a sink's connections.
const SINK_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the status is updated between sessions.
const IDLE_STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Settings of a run that are not in its configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether the relay replaces a running one. A failure at startup then halts it instead of
    /// ending the process.
    pub is_reload: bool,
    /// Whether a failure at startup that `pgoutbox recover` repairs halts the relay instead of
    /// ending the process. Its alerts then fire, and its container stays up for that command.
    pub awaits_recovery: bool,
}

/// A relay with one configuration. `B` is the backend for its kind of database.
#[derive(Debug)]
pub struct Relay<B> {
    pub config: Config,
    pub backend: B,
    start_sink: StartSink,
    /// What outlasts this relay. `metrics` adds to its counters.
    pub lasting: Arc<LastingState>,
    pub metrics: Arc<Metrics>,
    /// The heartbeat that shows that the relay is not stuck. `liveness.beat_while(future)` awaits
    /// the future and keeps the heartbeat going meanwhile, so that a long but expected wait
    /// does not look like a hang.
    pub liveness: Liveness,
    /// The queue for OpenTelemetry spans. To record spans, set it before [`Relay::run`].
    pub spans: Option<SpanQueue>,
    /// The schemas from the registries, once they are loaded.
    pub schemas: Arc<OnceLock<LoadedSchemas>>,
    /// Every sink notifies this when it puts a report into its mailbox.
    sink_updates: Arc<Notify>,
    /// The sinks that have started so far. They move into the pipeline once all of them are
    /// running.
    started_sinks: Vec<(Sink, Mailbox, SinkMetrics)>,
    /// Why the last attempt to start a sink failed, or why a reload found its broker unreachable.
    sink_failure: Option<Failure>,
    /// Whether this relay has run a session, or replaces another relay after a reload. From then
    /// on, a failure that needs an operator halts the relay instead of ending the process.
    has_streamed: bool,
    /// See [`Options::awaits_recovery`].
    awaits_recovery: bool,
    /// The faults that the sink test before a reload has found. It is `None` without such a test.
    reload_faults: Option<Vec<TestedFault>>,
    request_sender: RequestSender,
    /// Operators' requests, such as to retry or skip parked events.
    requests: RequestReceiver,
    /// The backend reports here which sinks an operator has paused.
    pause_channel: PauseChannel,
}

impl<B: Backend> Relay<B> {
    /// Creates a relay without connecting to the database or a broker. The `backend` must have
    /// been created with the same `lasting` state.
    pub fn new(
        config: Config,
        backend: B,
        start_sink: StartSink,
        lasting: Arc<LastingState>,
        options: Options,
    ) -> Result<Self, Failure> {
        let names = config.sinks.iter().map(|(name, _)| name.as_str());
        // The metrics are labeled with the relay's name and, if it is one of a set, with its shard.
        let shard = config.source.sharding().own_shard.label();
        let metrics = Metrics::with_counters(&lasting.counters, &config.name, shard, names)
            .map_err(|error| {
                Failure::configuration("cannot register the sinks' metrics").cause(error)
            })?;
        let (request_sender, requests) = RequestSender::new();
        Ok(Self {
            pause_channel: backend.pause_channel(),
            config,
            backend,
            start_sink,
            metrics: Arc::new(metrics),
            liveness: Liveness::new(),
            spans: None,
            sink_updates: Arc::default(),
            started_sinks: Vec::new(),
            sink_failure: None,
            has_streamed: options.is_reload,
            awaits_recovery: options.awaits_recovery,
            schemas: Arc::default(),
            lasting,
            reload_faults: None,
            request_sender,
            requests,
        })
    }

    /// Makes the status describe this relay from `started_at` on. The previous relay, if any, must
    /// have ended.
    pub fn begin_status(&self, started_at: Timestamp) {
        let sinks = Vec::from_iter(self.config.sinks.iter().map(|(name, _)| name.as_str()));
        let group = self.config.source.group().map(str::to_owned);
        self.lasting.publisher.begin(self.backend.cursor_name(), group, &sinks, started_at);
        self.lasting.publisher.follow_pauses(self.pause_channel.clone());
    }

    pub fn status(&self) -> watch::Receiver<RelayStatus> {
        self.lasting.publisher.subscribe()
    }

    pub fn request_sender(&self) -> RequestSender {
        self.request_sender.clone()
    }

    /// Whether `failure`, which needs an operator, halts this relay instead of ending the process.
    pub fn halts_on(&self, failure: &Failure) -> bool {
        let awaits_recovery = self.awaits_recovery && failure.needs_recovery();
        (self.has_streamed || awaits_recovery) && self.config.on_halt != OnHalt::Exit
    }

    /// Runs until `stop` is requested.
    ///
    /// # Errors
    ///
    /// Returns the failure that prevented the start or, with `on_halt: exit`, that halted the
    /// relay.
    pub async fn run(mut self, mut stop: StopSignal) -> Result<(), Failure> {
        let _sink_test_task = self.join_instances();
        let mut attempts = 0;
        let liveness = self.liveness.clone();
        let mut pipeline = loop {
            let started = tokio::select! {
                () = stop.requested() => return Ok(()),
                started = liveness.beat_while(self.start_pipeline()) => started,
            };
            match started {
                Ok(pipeline) => break pipeline,
                Err(failure) => {
                    // Only a setback keeps the relay halted, and there can be none before the first
                    // session.
                    let stays_halted = false;
                    let backoff = self.handle_failure(failure, stays_halted)?;
                    self.back_off(backoff, &mut attempts, &mut stop).await;
                }
            }
        };

        let _schema_refresh_task = self.spawn_schema_refresh();
        let result = Box::pin(self.run_sessions(&mut pipeline, stop)).await;

        // A stop can interrupt a reopening, which has left its events in the clients.
        recall_and_wait(&mut pipeline.dispatch).await;
        for sink in pipeline.dispatch.into_sinks() {
            // The session has waited for acknowledgements; this only closes the connections.
            sink.stop(SINK_CLOSE_TIMEOUT).await;
        }
        result
    }

    /// Makes this instance's entry describe this relay, and spawns the task that tests the sinks as
    /// needed. Dropping the returned [`JoinSet`] ends that task.
    fn join_instances(&mut self) -> JoinSet<Infallible> {
        let instances = &self.lasting.instances;
        let digest = sabotage::config_digest().unwrap_or_else(|| self.config.digest.clone());
        instances.set_config_digest(digest);
        self.set_ownership(Ownership::Unowned);
        if let Some(faults) = self.reload_faults.take() {
            instances.record_test(faults);
        }
        sink_test::spawn(
            self.start_sink,
            self.config.clone(),
            self.pause_channel.clone(),
            instances.clone(),
        )
    }

    fn set_ownership(&self, ownership: Ownership) {
        self.lasting.instances.set_ownership(ownership.clone());
        self.lasting.publisher.update(|status| status.ownership = ownership);
    }

    /// Opens the backend and runs sessions, until the relay is stopped or must exit.
    async fn run_sessions(
        &mut self,
        pipeline: &mut Pipeline,
        mut stop: StopSignal,
    ) -> Result<(), Failure> {
        let mut attempts = 0;
        let liveness = self.liveness.clone();
        loop {
            let opened = tokio::select! {
                () = stop.requested() => return Ok(()),
                opened = liveness.beat_while(self.open(pipeline)) => opened,
            };

            let opened_at = Instant::now();
            let holder = watch::Sender::new(None);
            let backoff = match opened {
                Ok(Opened::Stream(stream)) => {
                    let end = self.run_session(pipeline, *stream, &mut stop).await;
                    // An instance that reopens its stream stays the active one.
                    if !matches!(end, SessionOutcome::Reopen) {
                        self.set_ownership(Ownership::Unowned);
                    }
                    match end {
                        SessionOutcome::Stopped => return Ok(()),
                        // This instance is worse, so the backend yields the stream before it opens.
                        SessionOutcome::MadeWay => RETRY_BACKOFF,
                        SessionOutcome::Exit(failure) => return Err(failure),
                        SessionOutcome::Reopen => {
                            // The session has closed cleanly, and the next one starts at once. If a
                            // topic's partition count has changed, this is the safe moment to move
                            // its keys to their new lanes: the next stream starts at the stored
                            // position, so each new lane gets all its events in order.
                            pipeline.dispatch.apply_new_lanes();
                            continue;
                        }
                        SessionOutcome::SourceLost { source, failure, settled } => {
                            if opened_at.elapsed() >= STABLE_SESSION_DURATION {
                                attempts = 0;
                            }
                            self.metrics.reconnects.with_label_values(&["source"]).inc();
                            self.lasting.publisher.update(|status| status.reconnects += 1);

                            // The backend closes the source, whose events are settled up to
                            // `settled`. It returns its best explanation of the failure, and
                            // possibly a new setback, which replaces the earlier one.
                            let closed = self.backend.close_failed_source(
                                &self.config,
                                source,
                                failure,
                                settled,
                            );
                            let (failure, setback) = liveness.beat_while(closed).await;
                            pipeline.setback = setback.or(pipeline.setback.take());
                            self.handle_failure(failure, pipeline.setback.is_some())?
                        }
                    }
                }
                Ok(Opened::Standby(found)) => {
                    holder.send_replace(Some(found));
                    RETRY_BACKOFF
                }
                Err(failure) => {
                    self.set_ownership(Ownership::Unowned);
                    self.handle_failure(failure, pipeline.setback.is_some())?
                }
            };

            // If this attempt was a reopening, the last session's events are still in the clients.
            pipeline.dispatch.abort_deliveries();
            tokio::select! {
                () = self.back_off(backoff, &mut attempts, &mut stop) => {}
                never = report_idle(pipeline, &holder, &self.config, &self.pause_channel, &self.lasting) => match never {},
            }
        }
    }

    /// Opens the backend, and keeps the status up to date while that waits, for example for another
    /// instance's slot.
    async fn open(&mut self, pipeline: &mut Pipeline) -> Result<Opened<B::Source>, Failure> {
        let Self { config, backend, metrics, lasting, pause_channel, .. } = self;
        let journal = &lasting.journal;
        let holder = &watch::Sender::new(None);
        let window = &pipeline.window().clone();
        let has_recurring_failure = pipeline.setback.is_some();
        let context =
            OpenContext { config, window, metrics, journal, has_recurring_failure, holder };
        tokio::select! {
            opened = backend.open(context) => opened,
            never = report_idle(pipeline, holder, config, pause_channel, lasting) => match never {},
        }
    }

    async fn run_session(
        &mut self,
        pipeline: &mut Pipeline,
        stream: Stream<B::Source>,
        stop: &mut StopSignal,
    ) -> SessionOutcome<B::Source> {
        self.has_streamed = true;
        self.lasting.instances.set_made_way(None);
        self.set_ownership(Ownership::Owner);
        // The previous session may have kept its lease for this one. Events can now be in flight
        // again, so an exiting process must no longer release that lease.
        self.lasting.instances.set_kept_lease(false);
        let channels = RelayChannels {
            sink_updates: &self.sink_updates,
            requests: &mut self.requests,
            stop,
            publisher: &self.lasting.publisher,
            liveness: &self.liveness,
            pause_channel: &self.pause_channel,
            instances: &self.lasting.instances,
        };
        Driver::new(pipeline, &self.config.sinks, channels, stream).run().await
    }

    /// Logs and publishes a failure. Returns the backoff before the next attempt, or the failure if
    /// the relay must exit. A transient failure normally sets the published state to
    /// `Starting`. `stays_halted` prevents that, so that a brief outage does not hide a setback
    /// that still needs an operator.
    fn handle_failure(
        &self,
        failure: Failure,
        stays_halted: bool,
    ) -> Result<BackoffPolicy, Failure> {
        if failure.class() == FailureClass::Transient {
            warn!(%failure, "cannot stream; retrying");
            if !stays_halted {
                let fix = failure.known_fix().map_or_default(|fix| format!("; fix: {fix}"));
                let state = State::Starting { reason: format!("{failure}{fix}") };
                // The error says everything, so the status needs no text before it.
                let causes = vec![Clause::new("", ReportedFailure::of(&failure))];
                self.lasting.publisher.update(|status| status.set_state(state, causes));
            }
            return Ok(RETRY_BACKOFF);
        }

        if !self.halts_on(&failure) {
            return Err(failure);
        }
        error!(%failure, fix = failure.known_fix().unwrap_or(""), "halted");
        self.lasting.publisher.set_state(State::halted(&failure));
        Ok(HALTED_BACKOFF)
    }

    /// Waits before the next attempt, or until a stop is requested.
    async fn back_off(&self, backoff: BackoffPolicy, attempts: &mut u32, stop: &mut StopSignal) {
        let pause = timeout(backoff.jittered_delay(*attempts), stop.requested());
        *attempts += 1;
        drop(self.liveness.beat_while(pause).await);
    }
}

/// Keeps the ownership and the status current between sessions, until it is cancelled. The previous
/// ownership and state stand until the backend reports a `holder`.
///
/// It also recalls the events of a session that is reopening, if the stream may be lost.
async fn report_idle(
    pipeline: &mut Pipeline,
    holder: &watch::Sender<Option<Holder>>,
    config: &Config,
    pause_channel: &PauseChannel,
    LastingState { instances, publisher, .. }: &LastingState,
) -> Infallible {
    let idle_since = Instant::now();
    let mut holders = holder.subscribe();
    // A change of the fitness can change the state, although the holder is the same.
    let mut views = instances.subscribe();
    loop {
        let sinks = pipeline.dispatch.statuses();
        let mut pauses = pause_channel.current().paused_sinks(&config.sinks);
        pipeline.dispatch.describe_pauses_between_sessions(&mut pauses);
        instances.observe_sinks(&sinks, &pauses);

        let holder = holders.borrow_and_update().clone();
        let is_overdue = idle_since.elapsed() >= sabotage::reopen_limit(REOPEN_PATIENCE);
        if matches!(holder, Some(Holder::Instance(_))) || is_overdue {
            pipeline.dispatch.abort_deliveries();
        }
        let state = holder.map(|holder| holder.publish(instances));
        publisher.update(|status| {
            status.ownership = instances.ownership();
            if let Some(state) = state {
                status.set_state(state, Vec::new());
            }
            status.sinks = sinks;
            status.set_pauses_between_sessions(pauses);
            // This removes what only a running session keeps current, such as whether the window is
            // full.
            status.clear_session();
        });
        // Neither channel can close, because the arguments keep their senders alive.
        tokio::select! {
            () = sleep(IDLE_STATUS_INTERVAL) => {}
            _ = holders.changed() => {}
            _ = views.changed() => {}
        }
    }
}
