//! Starts the backend's [monitor](super), which reports to the status and the alerts.
//! The service runs it beside the relay, so that it also reports while the relay is a standby or is
//! halted.

use pgoutbox_postgres::backend::Postgres;
use pgoutbox_postgres::monitor::{MonitoredRelay, SlotMonitor, SlotReport};
use pgoutbox_relay::Relay;
use tokio::sync::watch;

use super::backend::AnyBackend;

/// A running monitor, which stops when it is dropped.
#[derive(Debug)]
pub enum Monitor {
    Postgres(SlotMonitor),
    /// Monitors a Cassandra relay's consumer group. There is no slot, so its reports have only the
    /// field `lag`.
    #[cfg(feature = "cassandra")]
    Cassandra {
        reports: watch::Receiver<SlotReport>,
        _task: tokio::task::JoinSet<()>,
    },
}

impl Monitor {
    pub fn start(relay: &Relay<AnyBackend>) -> Self {
        match &relay.backend {
            AnyBackend::Postgres(postgres) => {
                Self::Postgres(SlotMonitor::start(target_of(relay, postgres)))
            }
            #[cfg(feature = "cassandra")]
            AnyBackend::Cassandra(cassandra) => {
                let (sender, reports) = watch::channel(SlotReport::default());
                let mut task = tokio::task::JoinSet::new();
                let publish = move |lag| sender.send_modify(|report| report.lag = lag);
                task.spawn(pgoutbox_cassandra::monitor::run(
                    cassandra.config.clone(),
                    relay.config.monitor.interval,
                    relay.lasting.instances.clone(),
                    publish,
                ));
                Self::Cassandra { reports, _task: task }
            }
        }
    }

    /// Switches to the relay of a reloaded configuration. A PostgreSQL monitor keeps running, and
    /// any other is replaced.
    pub fn switch_to(&mut self, relay: &Relay<AnyBackend>) {
        match (&self, &relay.backend) {
            (Self::Postgres(monitor), AnyBackend::Postgres(postgres)) => {
                monitor.switch_to(target_of(relay, postgres));
            }
            #[cfg(feature = "cassandra")]
            _ => *self = Self::start(relay),
        }
    }

    /// Tells the relay's other instances that this process is about to exit.
    pub async fn leave_instances(&self) {
        match self {
            Self::Postgres(monitor) => monitor.leave_instances().await,
            #[cfg(feature = "cassandra")]
            Self::Cassandra { .. } => {}
        }
    }

    pub fn reports(&self) -> watch::Receiver<SlotReport> {
        match self {
            Self::Postgres(monitor) => monitor.reports.clone(),
            #[cfg(feature = "cassandra")]
            Self::Cassandra { reports, .. } => reports.clone(),
        }
    }
}

/// Returns the settings and channels with which the monitor observes `relay`.
fn target_of(relay: &Relay<AnyBackend>, postgres: &Postgres) -> MonitoredRelay {
    MonitoredRelay {
        config: relay.config.for_postgres(&postgres.source),
        settings: postgres.settings.clone(),
        relay: relay.status(),
        pauses: postgres.pauses.clone(),
        instances: postgres.instances.clone(),
        requests: relay.request_sender(),
        resend_signal: postgres.resend_signal.clone(),
    }
}
