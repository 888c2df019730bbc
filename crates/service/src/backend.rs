//! Selects the database backend that a configuration names, so that the service runs one type of
//! relay for all of them.
//!
//! [`AnyBackend`] and [`AnySource`] forward each call of the relay to the PostgreSQL or the
//! Cassandra implementation. Only control calls pass through them, because events travel on
//! channels. Large futures are boxed with `Box::pin`, which keeps their callers' futures small.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "cassandra")]
use pgoutbox_cassandra::backend::{Cassandra, CassandraSource};
use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_outbox::Position;
use pgoutbox_postgres::backend::{Postgres, PostgresSource};
use pgoutbox_postgres_jobs::audit::Auditor;
use pgoutbox_postgres_jobs::retention::Cleaner;
use pgoutbox_postgres_jobs::schedule::start_mover;
use pgoutbox_postgres_store::extra_row::forwarding::RequestForwarder;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_relay::LastingState;
use pgoutbox_relay::backend::{
    Backend, Notice, OpenContext, Opened, RecurringFailure, SettledProgress,
};
use pgoutbox_relay::pause::PauseChannel;
use pgoutbox_relay::source::{Health, Source};
use pgoutbox_relay::status::state::RelayStatus;
use tokio::sync::watch::Receiver;

#[derive(Debug)]
pub enum AnyBackend {
    Postgres(Box<Postgres>),
    #[cfg(feature = "cassandra")]
    Cassandra(Box<Cassandra>),
}

#[derive(Debug)]
pub enum AnySource {
    Postgres(Box<PostgresSource>),
    #[cfg(feature = "cassandra")]
    Cassandra(CassandraSource),
}

/// Evaluates `$call` with `$inner` bound to the content of `$value`, whichever variant that is.
macro_rules! either {
    ($value:expr, $inner:ident => $call:expr) => {
        match $value {
            Self::Postgres($inner) => $call,
            #[cfg(feature = "cassandra")]
            Self::Cassandra($inner) => $call,
        }
    };
}

impl AnyBackend {
    /// Creates the backend for the configured source, without connecting to the database.
    pub fn new(config: &Config, lasting: &LastingState) -> Result<Self, Failure> {
        match &config.source {
            SourceConfig::Postgres(source) => Ok(Self::Postgres(
                Postgres::new(&config.for_postgres(source), lasting.instances.clone())?.into(),
            )),
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                Ok(Self::Cassandra(Cassandra::new(source, lasting.lease_owner.clone()).into()))
            }
        }
    }

    /// Returns the handle that passes a request to the active instance, or `None` if this backend
    /// cannot do that.
    pub fn request_forwarder(&self) -> Option<Arc<RequestForwarder>> {
        match self {
            Self::Postgres(postgres) => postgres.instances.forwarder.clone(),
            #[cfg(feature = "cassandra")]
            Self::Cassandra(_) => None,
        }
    }

    /// Starts the background jobs: retention and, for PostgreSQL, the audit and the task that moves
    /// due rows from the schedule tables to their outbox. They run until the returned guard is
    /// dropped.
    pub fn start_background_jobs(
        &self,
        config: &Config,
        metrics: Arc<Metrics>,
        status: Receiver<RelayStatus>,
    ) -> Box<dyn Any> {
        match self {
            Self::Postgres(postgres) => {
                let Postgres { source, settings, instances, .. } = &**postgres;
                let config = &config.for_postgres(source);
                let auditor = Auditor::start(config, settings, instances.latest_session.clone());
                let mover = start_mover(config, settings, Arc::clone(&metrics), status);
                let cleaner = Cleaner::start(config, settings, metrics, instances);
                Box::new((cleaner, auditor, mover))
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(cassandra) => {
                let lease = cassandra.latest_lease.clone();
                Box::new(pgoutbox_cassandra::retention::start(&cassandra.config, metrics, lease))
            }
        }
    }
}

impl Backend for AnyBackend {
    type Source = AnySource;

    /// Returns the name under which the source stores its position, such as the slot's name.
    fn cursor_name(&self) -> Option<String> {
        either!(self, backend => backend.cursor_name())
    }

    fn pause_channel(&self) -> PauseChannel {
        either!(self, backend => backend.pause_channel())
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        either!(self, backend => Box::pin(backend.preflight(config)).await)
    }

    async fn check_reload(&self, config: &Config) -> Result<(), Failure> {
        either!(self, backend => Box::pin(backend.check_reload(config)).await)
    }

    /// Returns whether no process is reading the stream, and the server retains more WAL for it
    /// than `wal_budget` allows.
    async fn is_over_budget(&self, config: &Config) -> Result<bool, Failure> {
        either!(self, backend => Box::pin(backend.is_over_budget(config)).await)
    }

    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<AnySource>, Failure> {
        Ok(match self {
            Self::Postgres(backend) => {
                let opened = Box::pin(backend.open(context)).await?;
                opened.map(|source| AnySource::Postgres(source.into()))
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(backend) => {
                Box::pin(backend.open(context)).await?.map(AnySource::Cassandra)
            }
        })
    }

    /// Closes a source that has ended with `failure`. `settled` says how far the session had come.
    ///
    /// Returns the failure to report. The second value is set if the next session is likely to fail
    /// at the same position.
    async fn close_failed_source(
        &mut self,
        config: &Config,
        source: AnySource,
        failure: Failure,
        settled: SettledProgress,
    ) -> (Failure, Option<RecurringFailure>) {
        match (self, source) {
            (Self::Postgres(backend), AnySource::Postgres(source)) => {
                Box::pin(backend.close_failed_source(config, *source, failure, settled)).await
            }
            #[cfg(feature = "cassandra")]
            (Self::Cassandra(backend), AnySource::Cassandra(source)) => {
                backend.close_failed_source(config, source, failure, settled).await
            }
            // This cannot happen, because a backend only opens sources of its own kind.
            #[cfg(feature = "cassandra")]
            _ => (failure, None),
        }
    }
}

impl Source for AnySource {
    fn confirm(&self, position: Position) {
        either!(self, source => source.confirm(position));
    }

    fn health(&self) -> Health {
        either!(self, source => source.health())
    }

    async fn wait_for_health_change(&self) {
        either!(self, source => source.wait_for_health_change().await);
    }

    /// Returns the deadline after which another process may own the stream, if there is one.
    /// Despite its name, a [`Now`] can be a time in the future.
    fn owned_until(&self) -> Option<Now> {
        either!(self, source => source.owned_until())
    }

    async fn wait_for_server_shutdown(&self, grace: Duration) -> Failure {
        either!(self, source => source.wait_for_server_shutdown(grace).await)
    }

    async fn ended(&mut self) -> Failure {
        either!(self, source => source.ended().await)
    }

    /// Prepares a clean stop, without disconnecting. Returns the last position that the source will
    /// still send, if there is one.
    async fn close(&mut self) -> Option<Position> {
        either!(self, source => source.close().await)
    }

    async fn keep_for_next_session(&mut self) -> bool {
        either!(self, source => Box::pin(source.keep_for_next_session()).await)
    }

    async fn finish(self) -> Result<(), Failure> {
        either!(self, source => source.finish().await)
    }

    async fn abort(self) {
        either!(self, source => source.abort().await);
    }
}
