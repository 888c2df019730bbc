//! What came of a comparison.

use std::collections::BTreeMap;

use serde::Serialize;

use super::compared::{ComparedEvent, Doing, Verdict};
use super::lanes::{ComparedTopic, PartitionTable};
use crate::primitives::timestamp::Timestamp;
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
    /// The earliest creation time of their rows, in microseconds; `i64::MIN` if a row has none.
    #[serde(skip)]
    first_written: Option<i64>,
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

    /// Those of which only the identity is known.
    pub(super) fn unnamed(&mut self) -> Vec<&mut VerifyExample> {
        let kinds = [&mut self.missing, &mut self.out_of_order, &mut self.stale].into_iter();
        kinds.flat_map(|kind| &mut kind.examples).filter(|it| it.id.is_none()).collect()
    }
}

impl Deviation {
    /// A creation time from which a resend covers all of these events.
    pub fn since(&self) -> Option<Timestamp> {
        self.first_written.filter(|it| *it != i64::MIN).map(Timestamp::from_micros)
    }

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
            Verdict::Missing => &mut self.missing,
            Verdict::OutOfOrder => &mut self.out_of_order,
        };
        self.events += u64::from(verdict != Verdict::Stale);
        let offset = match verdict {
            Verdict::Missing => None,
            Verdict::Stale => Some(event.last),
            _ => Some(event.first),
        };
        let micros = if event.first < 0 { event.written } else { event.recorded * 1000 };
        let time = (micros != i64::MIN).then(|| Timestamp::from_micros(micros));
        deviation.first_written =
            Some(deviation.first_written.unwrap_or(i64::MAX).min(event.written));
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
