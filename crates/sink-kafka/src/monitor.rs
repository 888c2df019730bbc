//! Decides when the cluster, a topic or a partition accepts events, and reports why it does not.
//!
//! The table shows how a topic's [`TopicAvailability`](super::tracker::TopicAvailability) changes.
//! "It" always means the topic. The monitor only requests a replacement of the producers, and the
//! driver carries it out.
//!
//! | Availability | Input | Next availability | Effect |
//! |---|---|---|---|
//! | `Unknown`, `NeedsLookup`, `Closed` | A lookup finds the topic | `Open` | Its lanes are announced, and it is unblocked |
//! | `Unknown`, `Closed` | A lookup is refused | Unchanged | It is blocked |
//! | `Open` | A lookup or a write is refused | `Closed` | It is blocked, and the producers are replaced |
//! | `Open` | A stalled partition lacks a leader or replicas | `Open` | It is blocked, the partition suspended, and the producers replaced |
//! | `Open` | A stalled partition's leader is silent | `Open` | It is blocked with the error code `NO_PROGRESS` |
//! | `Open` | A partition waits only because its leader is busy with others | `Open` | None, because the pool may relieve that by adding producers |
//! | `Open` | A suspended partition has recovered | `Open` | Its lane is announced |
//! | `Open` | It is healthy and idle | `NeedsLookup` | It is [retired](retirement) until its next event |
//! | `Open` | It is missing, with nothing in flight | `Unknown` | It is retired, and the producers are replaced |
//! | Any | It has a problem, but no event for a long time | `Unknown` | It is retired and unblocked |
//! | `NeedsLookup`, `Unknown` | A lookup finds another partition count | `Open`, after any replacement of the producers | The count is adopted and announced |
//! | `NeedsLookup` | A lookup is refused | `Unknown` | The producers are replaced |
//!
//! Whenever a lane with events in flight stops accepting events, the producers are replaced too, so
//! that the relay gets those events back. Whenever a lane accepts events again, it is announced,
//! because the relay would otherwise leave its events queued.
//!
//! The monitor does no I/O, and its decisions depend only on its arguments, which include the time
//! and the state of a topic. It is not quite pure: adopting a partition count makes the topic's
//! state read the clock, to record the time of the change for the status. The
//! [shell](super::monitor_shell) supplies the inputs, and carries out the actions in order. It also
//! periodically *samples* each partition's progress, to detect stalls. The state of the cluster and
//! its brokers is in [`ProducerHealth`].
//!
//! The submodules implement the inputs of [`TopicMonitor`]:
//!
//! - `reachability` decides whether the cluster as a whole answers.
//! - `stalls` detects stalled partitions, reports the cause, and suspends and reopens them.
//! - `lookups` schedules lookups, and applies their answers to the availability.
//! - `retirement` decides when an idle or deleted topic is retired.

mod reachability;
mod stalls;
mod lookups;
mod retirement;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::SinkUpdate;

pub(super) use self::lookups::{RECHECK_INTERVAL, TopicAnswer};
pub(super) use self::reachability::FailedLookup;
use super::block::{Blocks, Until};
use super::error::ErrorContext;
use super::health::ProducerHealth;

/// The monitor of all topics of one sink. The shell calls a method for each input, and then
/// collects the results with `take_actions`.
pub(super) struct TopicMonitor {
    /// The state of the cluster and its brokers, and any pending request to replace the producers.
    pub(super) health: ProducerHealth,
    error_context: ErrorContext,
    /// How often a healthy topic is looked up, to notice added partitions.
    refresh_interval: Duration,
    /// The topics that are reported as blocked, and the sink if it is, each with the condition
    /// that ends the block.
    blocks: Blocks,
    /// Whether the relay has reported a full memory window since progress was last sampled. The
    /// events of a silent leader then hold up all others, so the producers are replaced sooner
    /// than usual: once the socket timeout has passed.
    is_window_full: bool,
    /// Whether the last sample found a stalled partition that is not merely waiting behind other
    /// partitions of a busy leader.
    has_stall: bool,
    /// The topics that were retired since the current producers were created, by their index in
    /// the sink's list of topics. librdkafka keeps its state for them, so the producers are
    /// replaced once there are too many.
    retired_in_producers: BTreeSet<u32>,
    /// An upper bound on how long ago the relay read its oldest unconfirmed event. That period
    /// does not count as a topic's idle time, so that no topic is retired while a restart
    /// could redeliver its events.
    unconfirmed_age: Duration,
    actions: Vec<MonitorAction>,
}

/// The state of the current producers when an input arrives.
#[derive(Debug)]
pub(super) struct ClientState {
    /// The most that a batch holds, in bytes.
    pub(super) batch_size: u32,
    /// Whether the pool has, or is about to have, producers besides the first. Lookups never use
    /// the additional producers. Those may therefore be disconnected or have outdated metadata
    /// even after a successful lookup.
    pub(super) has_several_producers: bool,
    /// The producers' recent connection or authentication error, if any. It is reported in place
    /// of a timeout, because it names the cause.
    pub(super) failure: Option<Failure>,
}

#[derive(Debug)]
pub(super) enum MonitorAction {
    /// Send these updates to the relay in one batch.
    SendUpdates(Vec<SinkUpdate>),
    /// Send `announcements`, a `SinkUpdate::Relane` for each lane of the topic with index `topic`,
    /// so that the relay learns its partitions.
    Announce { topic: u32, announcements: Vec<SinkUpdate> },
    /// Deduct up to this much from each partition's wait for an acknowledgement, so that a cluster
    /// outage does not count as a stall.
    DeductOutage(Duration),
    /// Stop sampling and looking up the topic with this index, until the relay has another event
    /// for it.
    Retire(u32),
    /// Tell the relay that the sink is connected, because a broker has answered.
    MarkConnected,
    /// Tell the relay that the sink is disconnected, because a lookup got no answer or could not
    /// start.
    MarkDisconnected,
    /// Log that the topic's partition count has changed.
    LogPartitionChange { topic: Arc<str>, from: usize, to: usize },
}

impl TopicMonitor {
    pub(super) fn new(
        error_context: ErrorContext,
        refresh_interval: Duration,
        socket_timeout: Duration,
    ) -> Self {
        Self {
            health: ProducerHealth::new(socket_timeout),
            error_context,
            refresh_interval,
            blocks: Blocks::default(),
            is_window_full: false,
            has_stall: false,
            retired_in_producers: BTreeSet::new(),
            unconfirmed_age: Duration::ZERO,
            actions: Vec::new(),
        }
    }

    /// Returns the actions that the inputs since the last call have caused.
    pub(super) fn take_actions(&mut self) -> Vec<MonitorAction> {
        mem::take(&mut self.actions)
    }

    pub(super) fn is_sink_blocked(&self) -> bool {
        let whole_sink = None;
        self.blocks.contains(whole_sink)
    }

    /// Reports a topic, or with `None` the whole sink, as blocked. `until` is the condition that
    /// ends the block.
    pub(super) fn block(&mut self, topic: Option<&str>, failure: Failure, until: Until) {
        let blocked = self.blocks.set(topic, failure, until);
        self.send_updates(vec![blocked]);
    }

    /// Unblocks a topic, or with `None` the whole sink, if it was blocked with `Until::Cleared`.
    /// Any other `Until` waits for acknowledgements, and such a block stays in place.
    fn unblock(&mut self, topic: Option<&str>) {
        let unblocked = self.blocks.clear(topic);
        self.send_updates(unblocked);
    }

    fn send_updates(&mut self, updates: Vec<SinkUpdate>) {
        if !updates.is_empty() {
            self.actions.push(MonitorAction::SendUpdates(updates));
        }
    }
}
