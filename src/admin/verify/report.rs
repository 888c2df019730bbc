//! What came of a comparison.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use serde::Serialize;

use super::compared::{ComparedEvent, Doing, Evidence, Verdict};
use super::elsewhere::EventsElsewhere;
use super::groups::EventGroups;
use super::lanes::{ComparedTopic, PartitionTable};
use super::resend_scope::ResendScope;
use crate::primitives::timestamp::Timestamp;
use crate::routing::EventPlace;
use crate::sink::kafka::log::TopicRecord;

/// Examples of each kind that are kept.
pub const EXAMPLES: usize = 5;

#[derive(Clone, Debug, Default, Serialize)]
pub struct VerifyReport {
    /// Those that were read, and how many of their records.
    pub topics: Vec<String>,
    pub records: u64,
    /// Events that should be there, and have been looked for.
    pub events: u64,
    pub missing: Deviation,
    pub missing_causes: MissingCauses,
    pub elsewhere: EventsElsewhere,
    /// Events that came after a later one of their ordering key.
    pub out_of_order: Deviation,
    /// Ordering keys whose last record is a copy of an old event.
    pub stale: Deviation,
    /// Records of events that had one already, but for those that were sent again on purpose.
    pub copies: Deviation,
    pub resent: u64,
    /// Records without a row.
    pub unknown: Deviation,
    /// Events that are not in their topics, and need not be.
    pub absent: AbsentEvents,
    /// Events for sinks that cannot be read back, by the sinks' names.
    pub not_read: BTreeMap<String, u64>,
    /// What could not be compared, and why.
    pub notes: Vec<String>,
    /// How many of the records in `unknown` a receipt has attributed to a row.
    #[serde(skip)]
    retracted_unknown: u64,
}

/// What the receipts say about the missing events. A few of them may have none of these causes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct MissingCauses {
    /// Today's cluster acknowledged them for today's topic.
    pub lost_from_topic: u64,
    /// They were delivered to another topic, which does not have them either.
    pub lost_from_earlier_topic: u64,
    /// A relay printed them instead of delivering them.
    pub printed: u64,
    /// They are either lost, or in a former Kafka cluster.
    pub uncertain_cluster: u64,
    /// They have no receipt, and may have been skipped at setup.
    pub maybe_before_setup: u64,
    pub no_receipt: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct AbsentEvents {
    /// On their way.
    pub waiting: u64,
    pub parked: u64,
    /// Skipped by an operator, or refused for good.
    pub given_up: u64,
    /// Written before the relay was there.
    pub earlier: u64,
    /// Deleted from the topic by its retention, or compacted.
    pub deleted: u64,
    pub compacted: u64,
    /// Dropped by a route.
    pub dropped: u64,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Deviation {
    pub count: u64,
    /// The oldest few.
    pub examples: Vec<VerifyExample>,
    /// The `resend` commands that repair it.
    #[serde(skip)]
    pub fixes: Vec<String>,
    #[serde(skip)]
    scope: ResendScope,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct VerifyExample {
    pub id: Option<String>,
    pub key: Option<String>,
    pub topic: String,
    pub partition: u32,
    /// `None` for an event that is not there.
    pub offset: Option<i64>,
    /// The record's, or else when the row was written.
    pub time: Option<Timestamp>,
    /// For what is only known by that as yet.
    #[serde(skip)]
    pub(super) identity: u64,
}

impl VerifyReport {
    /// Whether everything is where it should be.
    pub fn is_good(&self) -> bool {
        self.missing.count + self.out_of_order.count + self.stale.count == 0
    }

    /// The identities of the events that the report must name.
    pub(super) fn unnamed(&mut self) -> HashSet<u64> {
        let mut identities = HashSet::new();
        for deviation in self.failures() {
            identities.extend(deviation.examples.iter().map(|example| example.identity));
            identities.extend(deviation.scope.listed.iter().map(|listed| listed.identity));
        }
        identities
    }

    /// Fills in the ID and key of the events with this identity.
    pub(super) fn name(&mut self, identity: u64, place: &EventPlace) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for deviation in self.failures() {
            for example in deviation.examples.iter_mut().filter(|it| it.identity == identity) {
                example.id = Some(text(&place.id));
                example.key = place.key.as_deref().map(text);
            }
            for listed in deviation.scope.listed.iter_mut().filter(|it| it.identity == identity) {
                listed.id = Some(text(&place.id));
            }
        }
    }

    /// Takes back a record that was counted as unknown because it has an earlier route's topic or key.
    pub(super) fn retract_unknown(&mut self, topic: &ComparedTopic, record: &TopicRecord) {
        // The count changes only at the end, because a later pass may be the one that counts this record.
        self.retracted_unknown += 1;
        self.unknown.examples.retain(|example| {
            example.topic != *topic.name
                || example.partition != record.partition
                || example.offset != Some(record.offset)
        });
    }

    /// Completes the report once its events are named. `tables` are the names of the compared tables.
    pub(super) fn finish(&mut self, groups: &EventGroups, tables: &[String]) {
        self.unknown.count = self.unknown.count.saturating_sub(self.retracted_unknown);
        if self.unknown.count == 0 {
            self.unknown.examples.clear();
        }
        self.elsewhere.destinations.sort_by_key(|it| (Reverse(it.count), it.destination.clone()));
        for deviation in self.failures() {
            deviation.fixes = deviation.scope.commands(groups, tables);
        }
    }

    /// The kinds of deviation that fail the command.
    fn failures(&mut self) -> [&mut Deviation; 3] {
        [&mut self.missing, &mut self.out_of_order, &mut self.stale]
    }
}

impl Deviation {
    /// Counts one; the oldest are kept as examples.
    pub(super) fn add(&mut self, time: Option<Timestamp>, example: impl FnOnce() -> VerifyExample) {
        self.count += 1;
        let newest = self.examples.last().filter(|_| self.examples.len() == EXAMPLES);
        if newest.is_none_or(|newest| time < newest.time) {
            self.examples.truncate(EXAMPLES - 1);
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
}

impl VerifyReport {
    pub(super) fn take(
        &mut self,
        event: &ComparedEvent,
        verdict: Verdict,
        partitions: &PartitionTable,
    ) {
        let deviation = match verdict {
            Verdict::Absent(doing) => return self.absent.add(doing, 1),
            Verdict::Deleted => return self.absent.deleted += 1,
            Verdict::Compacted => return self.absent.compacted += 1,
            Verdict::Found => return self.events += 1,
            Verdict::Stale => &mut self.stale,
            Verdict::Missing => {
                self.missing_causes.add(event.evidence);
                &mut self.missing
            }
            Verdict::OutOfOrder => &mut self.out_of_order,
        };
        self.events += u64::from(verdict != Verdict::Stale);
        let offset = match verdict {
            Verdict::Missing => None,
            Verdict::Stale => Some(event.last),
            _ => Some(event.first),
        };
        deviation.scope.add(event);
        let micros = if event.first < 0 { event.written } else { event.recorded * 1000 };
        let time = (micros != i64::MIN).then(|| Timestamp::from_micros(micros));
        deviation.add(time, || {
            let at = partitions.at(event.lane);
            VerifyExample {
                topic: at.map(|(topic, _)| topic.name.to_string()).unwrap_or_default(),
                partition: at.map(|(_, partition)| *partition).unwrap_or_default(),
                offset,
                identity: event.identity,
                ..VerifyExample::default()
            }
        });
    }
}

impl MissingCauses {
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
    pub(super) fn add(&mut self, doing: Doing, count: u64) {
        *match doing {
            Doing::Published => &mut self.dropped,
            Doing::Earlier => &mut self.earlier,
            Doing::Waiting => &mut self.waiting,
            Doing::Parked => &mut self.parked,
            Doing::GivenUp => &mut self.given_up,
        } += count;
    }
}
