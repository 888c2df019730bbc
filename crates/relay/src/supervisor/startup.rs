//! Prepares a relay for its first session: checks the backend, loads the schemas and starts the
//! sinks.
//!
//! On a reload, the service calls the public methods on the new relay, so that a faulty
//! configuration is rejected while the old relay still runs. They must not publish anything,
//! because the status is still that relay's.
//!
//! The lasting state's `publisher` holds the status that operators see, and its `journal` the
//! history that the web UI shows.

use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_net::registry;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_sink::start::{self, SinkStart, StartMode};
use pgoutbox_sink::{BrokerWait, Mailbox};
use tokio::time::Instant;

use super::Relay;
use crate::backend::{Backend, Notice};
use crate::core::{Dispatch, Pipeline};
use crate::ownership::Ownership;
use crate::sink_test;
use crate::status::state::{BlockedDestination, SinkStatus};

impl<B: Backend> Relay<B> {
    /// Tests the backend, each sink that is not paused, and the schemas before a reload.
    ///
    /// # Errors
    ///
    /// Returns the first failure. A sink's failure is ignored if the `running` configuration has it
    /// too, because an existing problem must not block an unrelated change.
    pub async fn check_reload(&mut self, running: &Config) -> Result<(), Failure> {
        self.backend.check_reload(&self.config).await?;

        // A test start opens and closes each sink without sending anything. Each sink that fails
        // yields a fault.
        let paused = self.pause_channel.paused_names(&self.config.sinks);
        let faults = start::test_for_faults(self.start_sink, &self.config, &paused).await?;
        if !faults.is_empty() {
            let paused = self.pause_channel.paused_names(&running.sinks);
            let known_faults = start::test_for_faults(self.start_sink, running, &paused).await?;
            for fault in &faults {
                if !known_faults.iter().any(|known| known.is_same_as(fault)) {
                    return Err(fault.failure.clone());
                }
            }
        }
        // The test start counts as a sink test of the new configuration. If it has found an outage,
        // `start_pipeline` may continue without the broker.
        self.reload_faults = Some(faults.iter().map(sink_test::describe_fault).collect());
        let outage = faults.iter().find(|fault| fault.failure.class() == FailureClass::Transient);
        self.sink_failure = outage.map(|fault| fault.failure.clone());
        self.load_schemas().await
    }

    /// On a reload, starts the sinks while the previous relay still delivers. Starting an
    /// unreachable sink takes time. If the previous relay had already stopped, the healthy sinks
    /// would get no events meanwhile, and a standby could take the stream. An unreachable sink
    /// keeps connecting in the background.
    ///
    /// A paused sink is also started now. It was not tested, so only this start can reveal settings
    /// that its client rejects.
    pub async fn connect_early(&mut self) -> Result<(), Failure> {
        self.start_sinks(BrokerWait::FirstAttempt).await
    }

    fn has_paused_sink(&self) -> bool {
        !self.pause_channel.paused_names(&self.config.sinks).is_empty()
    }

    /// Loads the routes' schemas from their registries, unless `check_reload` has already done so.
    /// A second load could fail after the previous relay has stopped, so a registry outage at
    /// that moment would interrupt delivery.
    async fn load_schemas(&mut self) -> Result<(), Failure> {
        if self.schemas.get().is_none() {
            let loaded = registry::resolve_route_schemas(
                &mut self.config.routes,
                // Unlike a command, a relay need not load everything now, because it can load more
                // subjects while it runs.
                registry::LoadPurpose::Relay,
            )
            .await?;
            self.schemas.get_or_init(|| loaded);
        }
        Ok(())
    }

    /// Builds the [`Pipeline`], which includes the sinks. The supervisor retries after an error.
    pub(super) async fn start_pipeline(&mut self) -> Result<Pipeline, Failure> {
        // The backend comes first, so that a relay that cannot run connects to no broker.
        let preflight = self.backend.preflight(&self.config).await;
        if preflight.is_err() {
            // No sink is tried, so the statuses from an earlier attempt or relay are out of date.
            self.lasting.publisher.update(|status| status.sinks.clear());
            self.set_ownership(Ownership::Unowned);
        }
        for notice in preflight? {
            match notice {
                Notice::Info(message) => info!("{message}"),
                Notice::Warning { message, fix } => {
                    warn!(fix = fix.unwrap_or_default(), "{message}");
                }
            }
        }
        let mut pauses = self.pause_channel.current().paused_sinks(&self.config.sinks);
        // This relay has not sent anything yet, so no paused sink has events in flight.
        for pause in &mut pauses {
            pause.is_drained = true;
        }
        self.lasting.publisher.update(|status| status.set_pauses_between_sessions(pauses));
        self.load_schemas().await?;

        // If its only sink cannot start, a relay normally keeps retrying without opening the
        // stream. That leaves the stream to another instance, which may be able to reach the
        // broker.
        //
        // The relay starts without the broker if the sink is paused, or in one of these cases:
        //
        // - A reload has already started the sink.
        // - The other instances have the same outage. None of them would do better, and a rollout
        //   must be able to replace them with this one.
        // - The WAL budget is exceeded, so the relay must park events to free the WAL.
        //
        // In the listed cases, `startup_failure` is the sink's failure from the previous attempt.
        let has_started_sinks = self.started_sinks.len() == self.config.sinks.len();
        let startup_failure = match self.sink_failure.take() {
            Some(failure)
                if has_started_sinks
                    || self.lasting.instances.fitness_tracker().shares_outage()
                    || self.backend.is_over_budget(&self.config).await? =>
            {
                Some(failure)
            }
            _ => None,
        };
        let has_single_sink = self.config.sinks.len() == 1;
        let needs_broker = has_single_sink && startup_failure.is_none() && !self.has_paused_sink();
        let broker_wait =
            if needs_broker { BrokerWait::Required } else { BrokerWait::FirstAttempt };
        if let Err(failure) = self.start_sinks(broker_wait).await {
            self.set_ownership(Ownership::LacksBroker);
            self.publish_failed_sink(&failure);
            return Err(failure);
        }

        let journal = self.lasting.journal.clone();
        let retry_jitter_seed = rand::random();
        let mut dispatch = Dispatch::new(self.config.max_rate, journal.clone(), retry_jitter_seed);
        for ((name, config), (sink, mailbox, metrics)) in
            self.config.sinks.iter().zip(self.started_sinks.drain(..))
        {
            dispatch.add_sink(name.clone(), sink, mailbox, metrics, Instant::now());
            // The following calls configure the sink that was just added: its OpenTelemetry spans,
            // if they are enabled, and adaptive batching, if the settings of both the
            // source and the sink allow events to be delayed for that.
            if let Some(queue) = &self.spans {
                dispatch.record_spans(
                    queue.clone(),
                    config.messaging_system(),
                    &self.config.routes,
                );
            }
            if self.config.source.batches_adaptively() && config.batches_adaptively() {
                dispatch.batch_adaptively(self.config.max_sink_delay());
            }
        }

        let mut pipeline =
            Pipeline::new(&self.config, dispatch, Arc::clone(&self.metrics), journal);
        // The core keeps this as the reason why the only sink is unavailable, until the sink
        // reports its own state.
        pipeline.startup_failure = if has_single_sink { startup_failure } else { None };
        Ok(pipeline)
    }

    /// Starts the sinks that are not running yet, in the order of the configuration, and stops at
    /// the first failure. `broker_wait` applies to the sinks that are not paused.
    async fn start_sinks(&mut self, broker_wait: BrokerWait) -> Result<(), Failure> {
        let paused = self.pause_channel.paused_names(&self.config.sinks);
        for (index, (name, _)) in
            self.config.sinks.iter().enumerate().skip(self.started_sinks.len())
        {
            let mailbox = Mailbox::new(Arc::clone(&self.sink_updates));
            let metrics = self.metrics.sink(name).cloned();
            let metrics = metrics.ok_or_else(|| Failure::configuration("a sink has no metrics"))?;
            // A paused broker is often down, and must not delay the other sinks.
            let broker_wait = if paused.contains(name) { BrokerWait::Brief } else { broker_wait };
            let mode = StartMode::Deliver(broker_wait);
            let losses = &self.lasting.topic_losses;
            let request = SinkStart {
                config: &self.config,
                index,
                mailbox: &mailbox,
                metrics: &metrics,
                losses,
                mode,
            };
            let sink = (self.start_sink)(request).await;
            if let Err(failure) = &sink {
                self.sink_failure = Some(failure.clone());
            }
            self.started_sinks.push((sink?, mailbox, metrics));
        }
        Ok(())
    }

    /// Shows in the status that all destinations of the first sink that is not running are blocked,
    /// because it could not start.
    fn publish_failed_sink(&self, failure: &Failure) {
        let Some((name, _)) = self.config.sinks.get(self.started_sinks.len()) else { return };
        let whole_sink = None;
        let sink = SinkStatus {
            name: name.clone(),
            blocked: vec![BlockedDestination::new(whole_sink, failure)],
            delivered: self.metrics.sink(name).map_or(0, |metrics| metrics.delivered.get()),
            ..SinkStatus::default()
        };
        self.lasting.publisher.update(|status| status.sinks = vec![sink]);
    }
}
