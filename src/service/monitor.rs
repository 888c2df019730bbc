//! Watches the source from outside the relay, so that it also reports on one that is in standby or halted.

use tokio::sync::watch;

use super::backend::AnyBackend;
use crate::postgres::monitor::{SlotMonitor, SlotReport};
use crate::relay::Relay;

/// Ends when it is dropped.
#[derive(Debug)]
pub enum Monitor {
    Slot(SlotMonitor),
    #[cfg(feature = "cassandra")]
    Group {
        reports: watch::Receiver<SlotReport>,
        _task: tokio::task::JoinSet<()>,
    },
}

impl Monitor {
    pub fn start(relay: &Relay<AnyBackend>) -> Self {
        match &relay.backend {
            AnyBackend::Postgres(it) => Self::Slot(SlotMonitor::start(
                &relay.config.for_postgres(&it.source),
                &it.settings,
                relay.status(),
            )),
            #[cfg(feature = "cassandra")]
            AnyBackend::Cassandra(it) => {
                let (sender, reports) = watch::channel(SlotReport::default());
                let mut task = tokio::task::JoinSet::new();
                let publish = move |lag| sender.send_modify(|report| report.lag = lag);
                task.spawn(crate::cassandra::monitor::run(
                    it.config.clone(),
                    relay.config.monitor.interval,
                    publish,
                ));
                Self::Group { reports, _task: task }
            }
        }
    }

    /// Continues with the relay of a reloaded configuration.
    pub fn turn_to(&mut self, relay: &Relay<AnyBackend>) {
        match (&self, &relay.backend) {
            (Self::Slot(monitor), AnyBackend::Postgres(it)) => {
                monitor.turn_to(
                    &relay.config.for_postgres(&it.source),
                    &it.settings,
                    relay.status(),
                );
            }
            #[cfg(feature = "cassandra")]
            _ => *self = Self::start(relay),
        }
    }

    pub fn reports(&self) -> watch::Receiver<SlotReport> {
        match self {
            Self::Slot(monitor) => monitor.reports.clone(),
            #[cfg(feature = "cassandra")]
            Self::Group { reports, .. } => reports.clone(),
        }
    }
}
