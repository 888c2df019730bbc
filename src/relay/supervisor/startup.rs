//! What precedes a relay's first session: the checks of a reload, the schemas and the sinks.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::{info, warn};

use super::Relay;
use crate::config::Config;
use crate::net::registry;
use crate::primitives::failure::Failure;
use crate::relay::backend::{Backend, Notice};
use crate::relay::core::{Dispatch, Pipeline};
use crate::relay::report::state::{BlockedDestination, RelayStatus, SinkStatus};
use crate::sink::Mailbox;
use crate::sink::start::{self, StartMode};

impl<B: Backend> Relay<B> {
    /// Tests the backend, each sink and the schemas before a reload.
    ///
    /// # Errors
    ///
    /// The first fault, except a sink's fault that the `running` configuration has too: that must not block an unrelated fix.
    pub async fn try_start(&mut self, running: &Config) -> Result<(), Failure> {
        self.backend.preflight(&self.config).await?;
        let found = start::faults(&self.config).await?;
        if !found.is_empty() {
            let known = start::faults(running).await?;
            let new = found.into_iter().find(|fault| !known.iter().any(|it| it.is_same_as(fault)));
            new.map_or(Ok(()), |fault| Err(fault.failure))?;
        }
        self.load_schemas().await
    }

    /// Connects while the previous relay still runs, so that a healthy sink does not wait for an unreachable one.
    pub async fn connect_early(&mut self) -> Result<(), Failure> {
        if self.config.sinks.len() > 1 {
            self.start_sinks(StartMode::Regardless).await?;
        }
        Ok(())
    }

    /// Keeps reporting an outage of the previous relay until this one has its own figures.
    pub fn inherit_outage(&mut self, mut previous: RelayStatus) {
        self.resumes_pressure = previous.wal_budget.is_some_and(|it| it.state.is_pressure());
        previous.sinks.retain(|sink| self.config.sinks.iter().any(|(name, _)| *name == sink.name));
        previous.sinks.iter_mut().for_each(|sink| sink.delivered = 0);
        if previous.sinks.iter().any(|sink| sink.outage().is_some()) {
            self.publisher.update(|status| {
                status.sinks = previous.sinks;
                status.parked = previous.parked;
                status.window_events = previous.window_events;
                status.oldest_unacknowledged = previous.oldest_unacknowledged;
            });
        }
    }

    /// Loads them once, so that a registry outage after a reload's validation does not stop delivery.
    async fn load_schemas(&mut self) -> Result<(), Failure> {
        if self.schemas.get().is_none() {
            let loaded =
                Box::pin(registry::ask(&mut self.config.routes, registry::LoadPurpose::Relay))
                    .await?;
            self.schemas.get_or_init(|| loaded);
        }
        Ok(())
    }

    pub(super) async fn start_pipeline(&mut self) -> Result<Pipeline, Failure> {
        // The backend comes first, so that a relay that cannot run connects to no broker.
        let notices = self.backend.preflight(&self.config).await;
        for notice in
            notices.inspect_err(|_| self.publisher.update(|status| status.sinks.clear()))?
        {
            match notice {
                Notice::Info(message) => info!("{message}"),
                Notice::Warning { message, fix } => {
                    warn!(fix = fix.unwrap_or_default(), "{message}");
                }
            }
        }
        self.load_schemas().await?;
        // Without its only broker, a relay leaves the stream to a healthy replica for as long as the budget allows.
        let startup_failure = match self.sink_failure.take() {
            Some(failure)
                if self.resumes_pressure || self.backend.is_over_budget(&self.config).await? =>
            {
                Some(failure)
            }
            _ => None,
        };
        let needs_broker = self.config.sinks.len() == 1 && startup_failure.is_none();
        self.start_sinks(if needs_broker { StartMode::WithBroker } else { StartMode::Regardless })
            .await?;
        let mut dispatch =
            Dispatch::new(self.config.max_rate, self.journal.clone(), rand::random());
        for ((name, config), (sink, mailbox, metrics)) in
            self.config.sinks.iter().zip(self.started_sinks.drain(..))
        {
            dispatch.add_sink(name.clone(), sink, mailbox, metrics, Instant::now());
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
        let mut pipeline = Pipeline::new(
            &self.config,
            dispatch,
            Arc::clone(&self.metrics),
            self.journal.clone(),
            self.skip.clone(),
        );
        pipeline.startup_failure = startup_failure.filter(|_| self.config.sinks.len() == 1);
        Ok(pipeline)
    }

    /// Starts those that are not running yet.
    async fn start_sinks(&mut self, mode: StartMode) -> Result<(), Failure> {
        for (index, (name, _)) in
            self.config.sinks.iter().enumerate().skip(self.started_sinks.len())
        {
            let mailbox = Mailbox::new(Arc::clone(&self.sink_reports));
            let metrics = self.metrics.sink(name).cloned();
            let metrics = metrics.ok_or_else(|| Failure::configuration("a sink has no metrics"))?;
            let sink = start::start(&self.config, index, &mailbox, &metrics, mode).await;
            self.sink_failure = sink.as_ref().err().cloned();
            let sink = sink.inspect_err(|failure| self.publish_failed_sink(name, failure))?;
            self.started_sinks.push((sink, mailbox, metrics));
        }
        Ok(())
    }

    fn publish_failed_sink(&self, sink: &str, failure: &Failure) {
        let blocked = vec![BlockedDestination::new(None, failure)];
        let sink = SinkStatus { name: sink.to_owned(), blocked, ..SinkStatus::default() };
        self.publisher.update(|status| status.sinks = vec![sink]);
    }
}
