//! Tracks which topics are blocked, and what unblocks each. The methods take `None` for the whole
//! sink.
//!
//! Blocking a topic twice yields two updates, which is harmless because the later one replaces the
//! earlier.

use std::collections::BTreeMap;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::SinkUpdate;

/// The condition that ends a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// The block ends when [`Blocks::clear`] is called.
    Cleared,
    /// The block ends with the destination's next acknowledgement. The number is its total of
    /// acknowledged events when the block began.
    Acked(u64),
    /// The block ends when no partition is stalled, and the destination has either acknowledged
    /// another event or has nothing in flight. The number has the same meaning as in `Acked`.
    Progressing(u64),
}

/// Whether a destination has events in flight, and whether they are overdue.
#[derive(Clone, Copy, Debug)]
pub(super) enum DestinationActivity {
    /// Nothing is in flight.
    Idle,
    /// Events are in flight, and no partition is stalled.
    Sending,
    /// At least one partition is stalled.
    Stalled,
}

impl Until {
    /// Whether the condition holds for a destination with a total of `acked` acknowledged events.
    pub(super) fn is_met(self, acked: u64, activity: DestinationActivity) -> bool {
        match self {
            Self::Cleared => false,
            Self::Acked(before) => acked > before,
            Self::Progressing(before) => match activity {
                DestinationActivity::Idle => true,
                DestinationActivity::Sending => acked > before,
                DestinationActivity::Stalled => false,
            },
        }
    }
}

/// The destinations that are currently blocked, each with the condition that unblocks it.
#[derive(Default)]
pub(super) struct Blocks {
    blocked: BTreeMap<Option<String>, Until>,
}

impl Blocks {
    pub(super) fn contains(&self, topic: Option<&str>) -> bool {
        self.blocked.contains_key(&topic.map(str::to_owned))
    }

    /// Blocks a destination, and returns the update for the relay.
    pub(super) fn set(
        &mut self,
        topic: Option<&str>,
        failure: Failure,
        until: Until,
    ) -> SinkUpdate {
        let destination = topic.map(str::to_owned);
        self.blocked.insert(destination.clone(), until);
        SinkUpdate::Blocked { destination, failure }
    }

    /// Unblocks a destination if its condition is [`Until::Cleared`], and returns the update for
    /// the relay, if any.
    pub(super) fn clear(&mut self, topic: Option<&str>) -> Vec<SinkUpdate> {
        self.clear_if(|blocked, until| blocked == topic && until == Until::Cleared)
    }

    /// Unblocks the destinations that match the predicate, and returns the updates for the relay.
    pub(super) fn clear_if(
        &mut self,
        should_unblock: impl Fn(Option<&str>, Until) -> bool,
    ) -> Vec<SinkUpdate> {
        let mut updates = Vec::new();
        self.blocked.retain(|topic, until| {
            let should_unblock = should_unblock(topic.as_deref(), *until);
            if should_unblock {
                updates.push(SinkUpdate::Unblocked { destination: topic.clone() });
            }
            !should_unblock
        });
        updates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_blocked_until_it_has_acknowledged_more() {
        let mut blocks = Blocks::default();
        // The topic has acknowledged three events when it is blocked, so the fourth unblocks it.
        let update = blocks.set(Some("t"), Failure::transient("does not move"), Until::Acked(3));
        assert!(matches!(update, SinkUpdate::Blocked { .. }));
        assert!(blocks.clear(Some("t")).is_empty());
        assert!(blocks.clear_if(|_, until| until.is_met(3, DestinationActivity::Idle)).is_empty());
        let updates = blocks.clear_if(|_, until| until.is_met(4, DestinationActivity::Idle));
        assert!(matches!(updates[..], [SinkUpdate::Unblocked { .. }]));
    }
}
