//! Collects the report of `pgoutbox verify`, which compares outbox rows with Kafka records.
//!
//! During the comparison, an event is known only by its identity. A final scan of the tables
//! *resolves* the identities in the report to IDs and keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::MessageLocation;
use pgoutbox_sink_kafka::log::TopicRecord;
use serde::Serialize;

use super::categories::EventCategories;
use super::compared::{ComparedEvent, Evidence, RowStatus, Verdict};
use super::elsewhere::EventsElsewhere;
use super::partitions::{ComparedTopic, PartitionTable};
use super::resend_scope::ResendScope;

/// The maximum number of examples for each kind of deviation.
pub const MAX_EXAMPLES: usize = 5;

#[derive(Clone, Debug, Default, Serialize)]
pub struct VerifyReport {
    pub topics: Vec<String>,
    /// The number of records that were read from `topics`.
    pub records: u64,
    /// The number of events that were found in their topics or are missing.
    pub events: u64,
    /// Processed events that should have a record, but have none.
    pub missing: Deviation,
    pub missing_causes: MissingCauses,
    /// Events that an earlier configuration sent to another destination or dropped.
    pub elsewhere: EventsElsewhere,
    /// Events that were delivered after a later event of their ordering key.
    pub out_of_order: Deviation,
    /// The ordering keys that are stale.
    pub stale: Deviation,
    /// Duplicate records, except those that `pgoutbox resend` wrote.
    pub copies: Deviation,
    /// The number of additional records that `pgoutbox resend` wrote.
    pub resent: u64,
    /// Records without a row.
    pub unknown: Deviation,
    /// Events that are not in their topics, and need not be.
    pub absent: AbsentEvents,
    /// The number of events that are routed to sinks which `verify` cannot read, by sink name.
    pub not_read: BTreeMap<String, u64>,
    /// What could not be compared, and why.
    pub notes: Vec<String>,
    /// How many of the records in `unknown` belong to a row after all, according to that row's
    /// receipt. `finish` subtracts this number.
    #[serde(skip)]
    retracted_unknown: u64,
}

/// Counts the missing events by what their receipts say. A few events may have none of these
/// causes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct MissingCauses {
    /// The configured cluster acknowledged the events for the topic that the current routes
    /// choose.
    pub lost_from_topic: u64,
    /// The events were delivered to another topic, which does not have them either.
    pub lost_from_earlier_topic: u64,
    /// A relay printed the events to standard output instead of sending them to Kafka.
    pub printed: u64,
    /// The events are either lost, or in a former Kafka cluster.
    pub uncertain_cluster: u64,
    /// The events have no receipt, and may be existing rows that the relay's setup skipped.
    pub maybe_before_setup: u64,
    pub no_receipt: u64,
}

/// Counts the events that have no record for a legitimate reason.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct AbsentEvents {
    /// The relay has not processed them yet.
    pub waiting: u64,
    pub parked: u64,
    /// An operator has skipped them, or they are dead letters.
    pub given_up: u64,
    /// Their rows existed before the relay was set up.
    pub earlier: u64,
    /// The topic's retention may have deleted them.
    pub deleted: u64,
    /// Compaction may have removed them.
    pub compacted: u64,
    /// A route drops them. This also counts processed events that the current configuration cannot
    /// route.
    pub dropped: u64,
}

/// All occurrences of one kind of mismatch between the tables and the topics.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Deviation {
    pub count: u64,
    /// The oldest occurrences, oldest first.
    pub examples: Vec<VerifyExample>,
    /// The `resend` commands that repair the affected events.
    #[serde(skip)]
    pub fixes: Vec<String>,
    /// The affected events, from which `fixes` is built.
    #[serde(skip)]
    scope: ResendScope,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct VerifyExample {
    pub id: Option<String>,
    pub key: Option<String>,
    pub topic: String,
    pub partition: u32,
    /// The record's offset, or `None` for a missing event.
    pub offset: Option<i64>,
    /// The record's timestamp or, for a missing event, its row's creation time.
    pub time: Option<Timestamp>,
    /// The event's identity, by which `id` and `key` are filled in later.
    #[serde(skip)]
    pub(super) identity: u64,
}

impl VerifyReport {
    /// Returns whether no event is missing or out of order, and no key is stale.
    pub fn has_passed(&self) -> bool {
        self.missing.count + self.out_of_order.count + self.stale.count == 0
    }

    /// Returns the identities of the events whose IDs the report needs, for its examples and fixes.
    pub(super) fn unresolved_identities(&mut self) -> HashSet<u64> {
        // `scope.listed` has the events that a fix may name individually, by their IDs.
        let mut identities = HashSet::new();
        for deviation in self.failures() {
            identities.extend(deviation.examples.iter().map(|example| example.identity));
            identities.extend(deviation.scope.listed.iter().map(|listed| listed.identity));
        }
        identities
    }

    /// Fills in the ID and key of the events with this identity.
    pub(super) fn resolve_identity(&mut self, identity: u64, location: &MessageLocation) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for deviation in self.failures() {
            for example in deviation.examples.iter_mut().filter(|it| it.identity == identity) {
                example.id = Some(text(&location.id));
                example.key = location.key.as_deref().map(text);
            }
            for listed in deviation.scope.listed.iter_mut().filter(|it| it.identity == identity) {
                listed.id = Some(text(&location.id));
            }
        }
    }

    /// Stops counting a record as unknown, once a receipt has shown that it belongs to a row. The
    /// record had matched no event because an earlier configuration gave it another topic or
    /// key than the current routes do.
    pub(super) fn retract_unknown(&mut self, topic: &ComparedTopic, record: &TopicRecord) {
        // The count is corrected only in `finish`. A large comparison reads the topics in several
        // passes, and a later pass may be the one that counts this record.
        self.retracted_unknown += 1;
        self.unknown.examples.retain(|example| {
            example.topic != *topic.name
                || example.partition != record.partition
                || example.offset != Some(record.offset)
        });
    }

    /// Completes the report once its identities are resolved. `tables` are the names of the
    /// compared tables.
    pub(super) fn finish(&mut self, categories: &EventCategories, tables: &[String]) {
        self.unknown.count = self.unknown.count.saturating_sub(self.retracted_unknown);
        if self.unknown.count == 0 {
            self.unknown.examples.clear();
        }
        self.elsewhere.destinations.sort_by_key(|it| (Reverse(it.count), it.destination.clone()));
        for deviation in self.failures() {
            deviation.fixes = deviation.scope.commands(categories, tables);
        }
    }

    /// Returns the kinds of deviation that fail the command.
    fn failures(&mut self) -> [&mut Deviation; 3] {
        [&mut self.missing, &mut self.out_of_order, &mut self.stale]
    }
}

impl Deviation {
    /// Counts one occurrence, and keeps it as an example if it is among the oldest.
    pub(super) fn add(&mut self, time: Option<Timestamp>, example: impl FnOnce() -> VerifyExample) {
        self.count += 1;

        // An unknown time sorts before all others.
        let is_among_oldest = self.examples.len() < MAX_EXAMPLES
            || self.examples.last().is_some_and(|newest| time < newest.time);
        if is_among_oldest {
            self.examples.truncate(MAX_EXAMPLES - 1);
            self.examples.push(VerifyExample { time, ..example() });
            self.examples.sort_by_key(|example| example.time);
        }
    }

    pub(super) fn add_record(&mut self, topic: &ComparedTopic, record: &TopicRecord) {
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        let time = record.time.map(|millis| Timestamp::from_micros(millis * 1000));
        self.add(time, || VerifyExample {
            id: record.id.as_ref().map(text),
            key: record.key.as_ref().map(text),
            topic: topic.name.to_string(),
            partition: record.partition,
            offset: Some(record.offset),
            ..VerifyExample::default()
        });
    }

    /// Counts an event, and includes it in the fixes. `offset` is that of the offending record, if
    /// there is one.
    fn add_event(
        &mut self,
        event: &ComparedEvent,
        offset: Option<i64>,
        partitions: &PartitionTable,
    ) {
        self.scope.add(event);
        let time = if event.has_record() {
            Some(Timestamp::from_micros(event.record_time_ms * 1000))
        } else {
            event.created()
        };
        self.add(time, || {
            let location = partitions.topic_and_partition(event.partition_index);
            VerifyExample {
                topic: location.map_or_default(|(topic, _)| topic.name.to_string()),
                partition: location.map_or_default(|(_, partition)| *partition),
                offset,
                identity: event.identity,
                ..VerifyExample::default()
            }
        });
    }
}

impl VerifyReport {
    pub(super) fn add_verdict(
        &mut self,
        event: &ComparedEvent,
        verdict: Verdict,
        partitions: &PartitionTable,
    ) {
        match verdict {
            Verdict::Absent(status) => self.absent.add(status, 1),
            Verdict::Deleted => self.absent.deleted += 1,
            Verdict::Compacted => self.absent.compacted += 1,
            Verdict::Found => self.events += 1,
            // `Stale` is always an additional verdict. The same event also gets one such as
            // `Found`, and is counted in `events` then.
            Verdict::Stale => self.stale.add_event(event, Some(event.last_offset), partitions),
            Verdict::Missing => {
                self.missing_causes.add(event.evidence);
                self.events += 1;
                let record_offset = None;
                self.missing.add_event(event, record_offset, partitions);
            }
            Verdict::OutOfOrder => {
                self.events += 1;
                self.out_of_order.add_event(event, Some(event.first_offset), partitions);
            }
        }
    }
}

impl MissingCauses {
    /// Counts one missing event under the cause that `evidence`, the result of looking up its
    /// receipts, points to.
    fn add(&mut self, evidence: Evidence) {
        match evidence {
            Evidence::LostFromTopic => self.lost_from_topic += 1,
            Evidence::LostFromEarlierTopic => self.lost_from_earlier_topic += 1,
            Evidence::Printed => self.printed += 1,
            Evidence::UncertainCluster => self.uncertain_cluster += 1,
            Evidence::MaybeBeforeSetup => self.maybe_before_setup += 1,
            Evidence::NoReceipt => self.no_receipt += 1,
            Evidence::Inconclusive | Evidence::BeforeSetup | Evidence::Explained => {}
        }
    }
}

impl AbsentEvents {
    pub(super) fn add(&mut self, status: RowStatus, count: u64) {
        let counter = match status {
            // A processed row is passed here only if it cannot be routed.
            RowStatus::Processed => &mut self.dropped,
            RowStatus::Preexisting => &mut self.earlier,
            RowStatus::Unprocessed => &mut self.waiting,
            RowStatus::Parked => &mut self.parked,
            RowStatus::SkippedOrDead => &mut self.given_up,
        };
        *counter += count;
    }
}
