//! The backend that a configuration selects. Only control calls pass through here; events use channels.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch::Receiver;

#[cfg(feature = "cassandra")]
use crate::cassandra::backend::{Cassandra, CassandraSource};
use crate::config::{Config, SourceConfig};
use crate::outbox::Position;
use crate::postgres::backend::{Postgres, PostgresSource};
use crate::postgres::jobs::audit::Auditor;
use crate::postgres::jobs::retention::Cleaner;
use crate::postgres::jobs::schedule::start_mover;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::relay::backend::{Backend, Notice, OpenContext, Opened, Setback, Settled};
use crate::relay::report::state::{RelayStatus, State};
use crate::relay::source::{Health, Source};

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

/// Evaluates one expression for either variant.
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
    /// Connects to nothing.
    pub fn new(config: &Config) -> Result<Self, Failure> {
        match &config.source {
            SourceConfig::Postgres(source) => {
                Ok(Self::Postgres(Postgres::new(&config.for_postgres(source))?.into()))
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => Ok(Self::Cassandra(Cassandra::new(source).into())),
        }
    }

    /// Runs retention, the audit and the schedule until the result is dropped.
    pub fn start_tasks(
        &self,
        config: &Config,
        metrics: Arc<Metrics>,
        status: Receiver<RelayStatus>,
    ) -> Box<dyn Any> {
        let watched = status.clone();
        let stands_by = move || matches!(watched.borrow().state, State::Standby { .. });
        match self {
            Self::Postgres(postgres) => {
                let config = &config.for_postgres(&postgres.source);
                let auditor = Auditor::start(config, &postgres.settings, stands_by.clone());
                let mover = start_mover(config, &postgres.settings, Arc::clone(&metrics), status);
                Box::new((
                    Cleaner::start(config, &postgres.settings, metrics, stands_by),
                    auditor,
                    mover,
                ))
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => {
                Box::new(crate::cassandra::retention::start(&it.config, metrics, stands_by))
            }
        }
    }
}

impl Backend for AnyBackend {
    type Source = AnySource;

    fn cursor_name(&self) -> Option<String> {
        either!(self, it => it.cursor_name())
    }

    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure> {
        either!(self, it => Box::pin(it.preflight(config)).await)
    }

    async fn is_over_budget(&self, config: &Config) -> Result<bool, Failure> {
        either!(self, it => Box::pin(it.is_over_budget(config)).await)
    }

    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<AnySource>, Failure> {
        Ok(match self {
            Self::Postgres(it) => {
                Box::pin(it.open(context)).await?.map(|it| AnySource::Postgres(it.into()))
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(it) => Box::pin(it.open(context)).await?.map(AnySource::Cassandra),
        })
    }

    async fn closed(
        &mut self,
        config: &Config,
        source: AnySource,
        failure: Failure,
        settled: Settled,
    ) -> (Failure, Option<Setback>) {
        match (self, source) {
            (Self::Postgres(it), AnySource::Postgres(source)) => {
                Box::pin(it.closed(config, *source, failure, settled)).await
            }
            #[cfg(feature = "cassandra")]
            (Self::Cassandra(it), AnySource::Cassandra(source)) => {
                it.closed(config, source, failure, settled).await
            }
            #[cfg(feature = "cassandra")]
            _ => (failure, None),
        }
    }
}

impl Source for AnySource {
    fn confirm(&self, position: Position) {
        either!(self, it => it.confirm(position));
    }

    fn health(&self) -> Health {
        either!(self, it => it.health())
    }

    fn owned_until(&self) -> Option<Now> {
        either!(self, it => it.owned_until())
    }

    async fn server_stops(&self, grace: Duration) -> Failure {
        either!(self, it => it.server_stops(grace).await)
    }

    async fn ended(&mut self) -> Failure {
        either!(self, it => it.ended().await)
    }

    async fn close(&mut self) -> Option<Position> {
        either!(self, it => it.close().await)
    }

    async fn finish(self) -> Result<(), Failure> {
        either!(self, it => it.finish().await)
    }

    async fn abort(self) {
        either!(self, it => it.abort().await);
    }
}
