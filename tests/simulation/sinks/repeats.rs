//! Notices when the relay sends an event that it could have found in a partition.
//!
//! This judges by event IDs and the broker's log, and uses none of the production rules. It looks
//! only at the first event that a session sends for a key, because the key's later events must
//! follow that one.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_sink::Lane;
use pgoutbox_sink_kafka::tails::ReadRequest;

use super::Message;
use crate::actions::{Key, NO_KEY};
use crate::coverage::Exemption;

/// An event that is sent although its partition had it, and was read without a fault.
#[derive(Debug)]
pub struct Repeat {
    pub event: usize,
    /// The reason for the repeat, if the partition's records show one.
    pub excuse: Option<Exemption>,
}

/// Identifies the events that must stay in order. An event without a key is distinguished by its
/// ID.
type OrderGroup = (Lane, Key, Option<usize>);

fn order_group(message: &Message) -> OrderGroup {
    (message.lane, message.key, (message.key == NO_KEY).then_some(message.event))
}

/// What a partition had when it was read.
#[derive(Debug)]
struct ReadPartition {
    log: Vec<Message>,
    /// The offset at which the tail starts.
    start: usize,
    since_ms: i64,
}

/// The reads and sends of one session.
#[derive(Debug, Default)]
pub(super) struct RepeatWatch {
    partitions: BTreeMap<Lane, ReadPartition>,
    sent: BTreeSet<OrderGroup>,
    repeats: Vec<Repeat>,
}

impl RepeatWatch {
    /// Records that a read from the offset `start` has ended in time and without a fault.
    pub(super) fn on_read(&mut self, request: ReadRequest, log: &[&Message], start: usize) {
        let log = log.iter().copied().cloned().collect();
        let partition = ReadPartition { log, start, since_ms: request.since_ms };
        self.partitions.insert(request.lane, partition);
    }

    pub(super) fn on_send(&mut self, message: &Message) {
        let group = order_group(message);
        let is_first_of_group = self.sent.insert(group);
        if !is_first_of_group || message.is_resent || message.is_late() {
            return;
        }
        let Some(partition) = self.partitions.get(&message.lane) else { return };
        if !partition.log.iter().any(|stored| stored.record == message.record) {
            return;
        }

        let tail = || partition.log[partition.start..].iter().filter(|it| order_group(it) == group);
        let has_earlier_repeat =
            tail().any(|it| it.is_resent) || !tail().is_sorted_by(|a, b| a.event < b.event);
        let excuse = if has_earlier_repeat {
            Some(Exemption::RepeatInTail)
        } else if message.kafka_record().timestamp_ms < partition.since_ms {
            Some(Exemption::OlderThanTail)
        } else {
            None
        };
        self.repeats.push(Repeat { event: message.event, excuse });
    }

    pub(super) fn take_repeats(&mut self) -> Vec<Repeat> {
        std::mem::take(&mut self.repeats)
    }
}
