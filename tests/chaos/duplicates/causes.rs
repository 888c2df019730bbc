//! Finds the cause of a duplicate in Kafka, from the topic's records, the walk's faults and the
//! relays' logs. This module does no I/O.
//!
//! A *copy* is any record of one relay for one event, and each copy but the first is a duplicate.
//! The harness cannot see when Kafka appends a record. It knows only that this follows the event's
//! commit, and precedes the moment at which the harness reads the record. A fault or a log line
//! counts only if it falls between those two times.

use std::collections::{BTreeMap, BTreeSet};

use super::Millis;
use super::logs::{LogLine, Signal};
use crate::brokers::KafkaPlace;
use crate::delays::DelayCause;
use crate::oracle::RelayAndEvent;

/// The header with the LSN of the event's commit. A row that is read from its table has another.
pub const LSN_HEADER: &str = "lsn";
/// The header that marks the records of a relay that polls.
pub const POLLS_HEADER: &str = "polls";
/// The header that marks the records of a route whose `timestamp` is a column.
pub const TIME_COLUMN_HEADER: &str = "time-column";

/// How far before a partition's first old event a relay begins to read.
const TAIL_MARGIN_MS: Millis = 1000;
/// How long a link may still hold a request after its fault has ended.
const LINK_MARGIN_MS: Millis = 1000;
/// How long after a backfill's last page the stream may begin, which ends the overlap.
const OVERLAP_MARGIN_MS: Millis = 5000;

/// Why a relay may write an event again. A duplicate counts under the first cause that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// One of the two copies is from a resend.
    Resend,
    /// One of the two copies is from a relay that polls.
    Polling,
    /// The timestamp of one of the two copies is not the commit time, because the route has another
    /// `timestamp` or the event was late.
    OtherTimestamp,
    /// The copies name different commits, so one was read from the table, or the row was inserted
    /// twice.
    TableRead,
    /// The copies differ in the header `process`, which the walk has given them.
    OtherHeader,
    /// The event may have been backfilled twice, or be in the overlap of a backfill and the slot.
    Overlap,
    /// The event, or an earlier one of its key, was parked or could be rejected.
    ParkedOrHeld,
    /// The event has no key, and its copies are in different partitions.
    NoKey,
    /// The relay has logged that it could not read a tail.
    UnreadTail,
    /// The relay has logged that it gave up deliveries without knowing their outcome.
    ReplacedProducer,
    /// A process of the previous release was running.
    OldBinary,
    /// A process was frozen, and the earlier copy may have arrived after a takeover.
    Frozen,
    /// The link to Kafka was stalled or slow, and the earlier copy may have arrived after a
    /// takeover.
    DelayedLink,
    /// A process has outlived a takeover, after which the earlier copy may have arrived.
    LivePredecessor,
    /// A process has begun a new session while its earlier one may have had events in flight to the
    /// partition. It then reads no tail.
    EarlierSessionInFlight,
    /// Another relay or table has used one of the key's IDs in between.
    SharedId,
    /// Another event of the key was repeated in between, which has a cause of its own.
    RepeatInKey,
    /// The key's timestamps go backward, or an earlier commit's is far ahead of the event's.
    TimeBackward,
    /// Another event of the key was sent without a lookup, and the later ones had to follow it.
    KeySentFirst,
}

impl Cause {
    pub const ALL: [Self; 19] = [
        Self::Resend,
        Self::Polling,
        Self::OtherTimestamp,
        Self::TableRead,
        Self::OtherHeader,
        Self::Overlap,
        Self::ParkedOrHeld,
        Self::NoKey,
        Self::UnreadTail,
        Self::ReplacedProducer,
        Self::OldBinary,
        Self::Frozen,
        Self::DelayedLink,
        Self::LivePredecessor,
        Self::EarlierSessionInFlight,
        Self::SharedId,
        Self::RepeatInKey,
        Self::TimeBackward,
        Self::KeySentFirst,
    ];
}

/// A record that the harness has read from Kafka, without its value.
#[derive(Clone)]
pub struct KafkaRecord {
    pub relay: usize,
    /// The event's number.
    pub event: usize,
    pub place: KafkaPlace,
    /// This is empty if the key is null.
    pub key: String,
    pub headers: BTreeMap<String, String>,
    pub read_at: Millis,
}

impl KafkaRecord {
    pub fn relay_and_event(&self) -> RelayAndEvent {
        (self.relay, self.event)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Whether the relay treats both records as of one key. A record without a key uses its ID.
    fn has_key_of(&self, other: &Self) -> bool {
        self.key == other.key && (!self.key.is_empty() || self.header("id") == other.header("id"))
    }

    /// Returns why no relay looks for this record in Kafka, if the record itself shows that.
    fn cause_in_headers(&self) -> Option<Cause> {
        let has = |name: &str| self.headers.contains_key(name);
        first_that_applies([
            (Cause::Resend, has("pgoutbox-resent")),
            (Cause::Polling, has(POLLS_HEADER)),
            (Cause::OtherTimestamp, has(TIME_COLUMN_HEADER) || has("pgoutbox-timestamp")),
        ])
    }
}

/// A fault that can hold up a request, and when it was active.
#[derive(Clone, Copy)]
pub struct FaultPeriod {
    pub cause: DelayCause,
    pub start: Millis,
    /// `None` while the fault lasts.
    pub end: Option<Millis>,
}

/// What is known about the duplicates in one topic.
pub struct Evidence<'a> {
    /// The index of the sink that has the topic.
    pub sink: usize,
    /// The topic's records, in the order in which the harness has read them.
    pub records: &'a [KafkaRecord],
    pub faults: &'a [FaultPeriod],
    /// The lines of all relays, oldest first.
    pub log: &'a [LogLine],
    /// The numbers of the processes that ran the old binary.
    pub old_processes: &'a BTreeSet<usize>,
    /// The events of which a copy arrived while their relay had an exposure.
    pub exposed: &'a BTreeSet<RelayAndEvent>,
    /// The events that were parked or could be rejected, and the later ones of their keys.
    pub held: &'a BTreeSet<RelayAndEvent>,
}

/// A duplicate and the copy before it, as indexes into [`Evidence::records`].
#[derive(Clone, Copy)]
pub struct Repeat {
    pub earlier: usize,
    pub duplicate: usize,
}

fn first_that_applies<const N: usize>(causes: [(Cause, bool); N]) -> Option<Cause> {
    causes.into_iter().find_map(|(cause, applies)| applies.then_some(cause))
}

impl Evidence<'_> {
    /// Returns the record at `index` as a repeat, or `None` if it is its event's first copy.
    pub fn repeat_at(&self, index: usize) -> Option<Repeat> {
        let event = self.records[index].relay_and_event();
        let earlier = self.records[..index].iter().rposition(|it| it.relay_and_event() == event)?;
        Some(Repeat { earlier, duplicate: index })
    }

    /// Returns `None` if the relay should have found the earlier copy.
    pub fn cause_of(&self, repeat: Repeat) -> Option<Cause> {
        let earlier = &self.records[repeat.earlier];
        let duplicate = &self.records[repeat.duplicate];
        // The other causes rely on the first check, after which the timestamp is the commit time.
        self.cause_in_copies(earlier, duplicate)
            .or_else(|| self.cause_in_log(duplicate))
            .or_else(|| self.cause_of_unreadable_copy(earlier))
            .or_else(|| self.had_events_in_flight(repeat).then_some(Cause::EarlierSessionInFlight))
            .or_else(|| self.cause_in_partition(repeat))
    }

    fn cause_in_copies(&self, earlier: &KafkaRecord, duplicate: &KafkaRecord) -> Option<Cause> {
        if let Some(cause) = duplicate.cause_in_headers().or(earlier.cause_in_headers()) {
            return Some(cause);
        }
        let differs = |name: &str| earlier.header(name) != duplicate.header(name);
        let has_moved = earlier.place.partition != duplicate.place.partition;
        first_that_applies([
            (Cause::TableRead, differs(LSN_HEADER)),
            (Cause::OtherHeader, differs("process")),
            (Cause::Overlap, self.may_be_in_overlap(duplicate)),
            (Cause::ParkedOrHeld, self.may_have_waited(duplicate)),
            (Cause::NoKey, has_moved && duplicate.key.is_empty()),
        ])
    }

    fn cause_in_log(&self, duplicate: &KafkaRecord) -> Option<Cause> {
        let lines = || self.lines_until_read(duplicate, duplicate.place.timestamp);
        first_that_applies([
            (Cause::UnreadTail, lines().any(|it| matches!(it.signal, Signal::UnreadTail { .. }))),
            (Cause::ReplacedProducer, lines().any(|it| it.signal == Signal::ReplacedProducer)),
            (Cause::OldBinary, lines().any(|it| self.old_processes.contains(&it.process))),
        ])
    }

    /// Returns why `earlier` may have arrived after a takeover had read the tail. Nothing excuses a
    /// copy that the harness had already read before the takeover.
    fn cause_of_unreadable_copy(&self, earlier: &KafkaRecord) -> Option<Cause> {
        let committed_at = earlier.place.timestamp;
        let lines = self.lines_until_read(earlier, committed_at);
        let takeovers =
            Vec::from_iter(lines.filter(|it| matches!(it.signal, Signal::Takeover { .. })));
        let last_takeover = takeovers.last()?;

        let mut was_frozen = false;
        let mut was_delayed = false;
        for fault in self.faults.iter().filter(|it| it.start <= last_takeover.time) {
            let end = fault.end.unwrap_or(earlier.read_at);
            match fault.cause {
                DelayCause::Freeze { relay, .. } => {
                    was_frozen |= relay == earlier.relay && committed_at <= end;
                }
                DelayCause::SinkStall { sink } => {
                    was_delayed |= sink == self.sink && committed_at <= end + LINK_MARGIN_MS;
                }
            }
        }
        first_that_applies([
            (Cause::Frozen, was_frozen),
            (Cause::DelayedLink, was_delayed),
            (Cause::LivePredecessor, takeovers.iter().any(|it| self.has_live_predecessor(it))),
        ])
    }

    /// Whether a process has succeeded itself while a record of the partition was on its way, or
    /// while a stall could hold up an acknowledgement.
    fn had_events_in_flight(&self, repeat: Repeat) -> bool {
        let duplicate = &self.records[repeat.duplicate];
        let lines = self.lines_until_read(duplicate, duplicate.place.timestamp);
        let mut reopenings = lines.filter(|line| self.predecessor(line) == Some(line.process));
        reopenings.any(|&LogLine { time, .. }| {
            let is_on_its_way = |it: &KafkaRecord| {
                it.relay == duplicate.relay
                    && it.place.partition == duplicate.place.partition
                    && (it.place.timestamp..=it.read_at).contains(&time)
            };
            let is_active_stall = |it: &FaultPeriod| {
                it.cause == DelayCause::SinkStall { sink: self.sink }
                    && it.start <= time
                    && it.end.is_none_or(|end| time <= end + LINK_MARGIN_MS)
            };
            self.records[repeat.earlier..repeat.duplicate].iter().any(is_on_its_way)
                || self.faults.iter().any(is_active_stall)
        })
    }

    /// Looks for a cause among the partition's records between the two copies.
    fn cause_in_partition(&self, repeat: Repeat) -> Option<Cause> {
        let duplicate = &self.records[repeat.duplicate];
        let is_in_partition = |it: &KafkaRecord| it.place.partition == duplicate.place.partition;
        let mut causes = BTreeSet::new();
        for index in repeat.earlier + 1..repeat.duplicate {
            let record = &self.records[index];
            if !is_in_partition(record) || !record.has_key_of(duplicate) {
                continue;
            }
            causes.extend(self.cause_of_raised_floor(index));
            if record.relay == duplicate.relay && self.may_be_sent_without_reading(record) {
                causes.insert(Cause::KeySentFirst);
            }
        }

        // A tail begins shortly before the partition's first old event, and so can miss a later
        // event whose commit time is much older.
        let is_far_ahead = |it: &KafkaRecord| {
            it.relay == duplicate.relay
                && is_in_partition(it)
                && it.place.timestamp > duplicate.place.timestamp + TAIL_MARGIN_MS
        };
        if self.records[..repeat.earlier].iter().any(is_far_ahead) {
            causes.insert(Cause::TimeBackward);
        }
        causes.first().copied()
    }

    /// Returns why the record at `index` makes a relay distrust the earlier records of its key.
    fn cause_of_raised_floor(&self, index: usize) -> Option<Cause> {
        let record = &self.records[index];
        let mut of_key = self.records[..index].iter().filter(|it| it.has_key_of(record));
        let same_id = of_key.clone().rfind(|it| it.header("id") == record.header("id"));
        if let Some(same_id) = same_id {
            let is_copy = same_id.relay_and_event() == record.relay_and_event();
            return Some(if is_copy { Cause::RepeatInKey } else { Cause::SharedId });
        }
        let previous = of_key.next_back()?;
        (record.place.timestamp < previous.place.timestamp).then_some(Cause::TimeBackward)
    }

    /// Whether a relay may have sent the record without looking for it first.
    fn may_be_sent_without_reading(&self, record: &KafkaRecord) -> bool {
        record.cause_in_headers().is_some()
            || self.may_be_in_overlap(record)
            || self.may_have_waited(record)
    }

    fn may_be_in_overlap(&self, record: &KafkaRecord) -> bool {
        let mut lines = self.lines_until_read(record, record.place.timestamp - OVERLAP_MARGIN_MS);
        self.exposed.contains(&record.relay_and_event())
            || lines.any(|it| it.signal == Signal::Backfill)
    }

    fn may_have_waited(&self, record: &KafkaRecord) -> bool {
        let mut lines = self.lines_until_read(record, record.place.timestamp);
        self.held.contains(&record.relay_and_event())
            || lines.any(|it| it.signal == Signal::Parking)
    }

    /// Whether another process had the slot before `takeover`, and has logged something since.
    fn has_live_predecessor(&self, takeover: &LogLine) -> bool {
        let Some(predecessor) = self.predecessor(takeover) else { return false };
        predecessor != takeover.process
            && self.log.iter().any(|it| it.process == predecessor && it.time > takeover.time)
    }

    /// If `line` reports a takeover, returns the process that had the slot before.
    fn predecessor(&self, line: &LogLine) -> Option<usize> {
        let Signal::Takeover { .. } = line.signal else { return None };
        let earlier =
            self.log.iter().rfind(|it| it.signal == line.signal && it.time < line.time)?;
        Some(earlier.process)
    }

    /// Returns the lines of the record's relay from `start` until the harness read the record.
    fn lines_until_read(
        &self,
        record: &KafkaRecord,
        start: Millis,
    ) -> impl Iterator<Item = &LogLine> {
        let relay = record.relay;
        let period = start..=record.read_at;
        self.log.iter().filter(move |line| line.relay == relay && period.contains(&line.time))
    }
}
