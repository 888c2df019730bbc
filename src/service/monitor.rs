//! Watches the source from outside the relay, so that it also reports on one that is in standby or halted.

#[cfg(feature = "cassandra")]
mod lag;

use tokio::sync::watch;

use super::backend::AnyBackend;
use crate::postgres::monitor::{SlotMonitor, SlotReport};
use crate::relay::Relay;

/// Ends when it is dropped.
#[derive(Debug)]
pub enum Monitor {
    Slot(SlotMonitor),
    #[cfg(feature = "cassandra")]
    Group(lag::LagMonitor),
}

impl Monitor {
    pub fn start(relay: &Relay<AnyBackend>) -> Self {
        match &relay.backend {
            AnyBackend::Postgres(it) => {
                Self::Slot(SlotMonitor::start(&relay.config, &it.settings, relay.status()))
            }
            #[cfg(feature = "cassandra")]
            AnyBackend::Cassandra(it) => {
                Self::Group(lag::LagMonitor::start(&relay.config, &it.config))
            }
        }
    }

    /// Continues with the relay of a reloaded configuration.
    pub fn turn_to(&mut self, relay: &Relay<AnyBackend>) {
        match (&self, &relay.backend) {
            (Self::Slot(monitor), AnyBackend::Postgres(it)) => {
                monitor.turn_to(&relay.config, &it.settings, relay.status());
            }
            #[cfg(feature = "cassandra")]
            _ => *self = Self::start(relay),
        }
    }

    pub fn reports(&self) -> watch::Receiver<SlotReport> {
        match self {
            Self::Slot(monitor) => monitor.reports.clone(),
            #[cfg(feature = "cassandra")]
            Self::Group(monitor) => monitor.reports.clone(),
        }
    }
}
