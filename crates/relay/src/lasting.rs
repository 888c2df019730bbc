//! Defines what outlasts a reload.
//!
//! A reload replaces the [`Relay`](super::Relay), with its backend and its sinks. Whatever they
//! must not forget belongs here, and not in a static or in code that copies it to the next relay.

#[cfg(feature = "cassandra")]
use std::sync::Arc;

#[cfg(feature = "cassandra")]
use parking_lot::Mutex;
use pgoutbox_primitives::metrics::Counters;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_sink::TopicLosses;

use super::instances::InstanceChannel;
use super::status::journal::Journal;
use super::status::publisher::Publisher;

/// The state of a relay that lasts as long as its process. The relay of each configuration borrows
/// it.
///
/// Two relays have it while a reload is prepared, and that reload may yet be refused. So only the
/// running one may change the status.
#[derive(Debug)]
pub struct LastingState {
    /// When the process started its first relay, and so since when the counters count.
    pub started_at: Timestamp,
    pub counters: Counters,
    /// The web UI's history.
    pub journal: Journal,
    /// What this process knows of the relay's instances.
    pub instances: InstanceChannel,
    #[cfg(feature = "cassandra")]
    pub lease_owner: LeaseOwner,
    pub(super) publisher: Publisher,
    pub(super) topic_losses: TopicLosses,
}

impl Default for LastingState {
    fn default() -> Self {
        let journal = Journal::default();
        Self {
            started_at: Timestamp::now(),
            counters: Counters::default(),
            publisher: Publisher::new(journal.clone()),
            journal,
            instances: InstanceChannel::default(),
            #[cfg(feature = "cassandra")]
            lease_owner: LeaseOwner::default(),
            topic_losses: TopicLosses::default(),
        }
    }
}

/// The owner ID with which this process last tried to take a lease. If the lease still has that
/// owner, the process can take it again without waiting for it to expire. Clones share the ID.
#[cfg(feature = "cassandra")]
#[derive(Clone, Debug, Default)]
pub struct LeaseOwner(Arc<Mutex<Option<String>>>);

#[cfg(feature = "cassandra")]
impl LeaseOwner {
    pub fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub fn set(&self, owner: Option<&str>) {
        *self.0.lock() = owner.map(str::to_owned);
    }
}
