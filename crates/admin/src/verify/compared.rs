//! Holds the events that `pgoutbox verify` expects in Kafka, matches records to them, and gives
//! each a verdict. It does no I/O.
//!
//! An event takes the same memory whatever its size, because it is known only by its identity. Each
//! pass compares one range of the keys' hashes. A pass calls `add` for every row, then
//! `finish_adding`, then `match_record` for every record, and finally `finish_pass`.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;

/// The maximum number of events in one pass, which keeps them within 512 MiB.
pub(super) const MAX_EVENTS_IN_MEMORY: usize = 6_000_000;
const _: () = assert!(MAX_EVENTS_IN_MEMORY * size_of::<ComparedEvent>() <= 512 << 20);

/// The number of leading bits of an identity that depend only on the key. They keep a key's events
/// in one pass.
const KEY_BITS: u32 = 8;

/// Stands for a missing creation time. Like [`NO_OFFSET`], it saves the memory that an `Option`
/// would take.
pub(super) const UNKNOWN_TIME: i64 = i64::MIN;

/// Stands for a missing offset, until a record of the event is read.
const NO_OFFSET: i64 = -1;

/// What the relay has done with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum RowStatus {
    /// The stored state counts the row as processed, so a record is expected.
    Processed,
    /// The row existed before the relay was set up, so it may or may not have been sent.
    Preexisting,
    Unprocessed,
    Parked,
    SkippedOrDead,
}

/// What the receipts show about a processed event that is not in its current topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    NoReceipt,
    /// The event has no receipt, and its row existed when the relay was set up for the table.
    BeforeSetup,
    /// The event has no receipt, and the table no longer shows whether its row existed when the
    /// relay was set up.
    MaybeBeforeSetup,
    /// The event was only printed to standard output, and not sent to Kafka.
    Printed,
    /// The configured cluster acknowledged the event for its current topic.
    LostFromTopic,
    /// The receipt names another topic, which does not have the event either.
    LostFromEarlierTopic,
    /// Kafka acknowledged the event, but possibly in another cluster than the one that was read.
    UncertainCluster,
    /// The receipt leads to a record that proves nothing, because it was resent or has no ID
    /// header, for example.
    Inconclusive,
    /// The receipt explains why the event is not in the topic. The report has already counted the
    /// event, so it gets no verdict.
    Explained,
}

/// The event of one outbox row, and the records that have been found for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComparedEvent {
    pub(super) identity: u64,
    /// The hash of the ordering key, or 0 if the event has none.
    pub(super) ordering_key_hash: u64,
    /// A number that grows with each inserted row.
    pub(super) insert_order: i64,
    /// The row's creation time since the Unix epoch, or [`UNKNOWN_TIME`].
    pub(super) created_micros: i64,
    /// The index of the partition that has the event's first record, or is expected to have it if
    /// none has been found yet.
    pub(super) partition_index: u32,
    pub(super) status: RowStatus,
    /// Whether the payload is NULL. The record may then be a tombstone, which compaction
    /// eventually removes.
    pub(super) has_null_payload: bool,
    /// Whether the event's first record was written by `pgoutbox resend`.
    pub(super) is_first_record_resent: bool,
    /// The offsets of the event's first and last record, or [`NO_OFFSET`]. They differ if there
    /// are duplicates.
    pub(super) first_offset: i64,
    pub(super) last_offset: i64,
    /// The original timestamp of the first record, even if it was sent with a later one.
    pub(super) record_time_ms: i64,
    /// The key under which the event's receipt is stored, if it has one.
    pub(super) receipt: ReceiptKey,
    /// The [`id_hash`] of its ID header, which identifies its record under any topic and key.
    pub(super) id_hash: u32,
    /// The number that `EventCategories` has given to the event's table and aggregate type.
    pub(super) category: u32,
    pub(super) evidence: Evidence,
}

/// Selects the events of one pass: those whose identity has `prefix` in its top `prefix_bits` bits.
/// The default selects all events.
#[derive(Clone, Copy, Debug, Default)]
struct KeyHashRange {
    prefix_bits: u32,
    prefix: u64,
}

/// Describes which records Kafka may have removed from a partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PartitionRetention {
    /// Records up to this Unix time may have been deleted. `None` if no record of the compared
    /// period was deleted.
    pub(super) deleted_until_ms: Option<i64>,
    /// Whether the topic is compacted, so that only the last record of each key is sure to remain.
    pub(super) is_compacted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordMatch {
    /// The record is the first one of its event.
    First,
    Duplicate,
    /// No event has the record's identity.
    Unknown,
    /// The record's key is compared in another pass.
    OtherPass,
}

/// The result of the comparison for one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Found,
    /// The event should have a record, but has none.
    Missing,
    /// The event's record follows that of a later event of its key, and the later event was not
    /// redelivered after it.
    OutOfOrder,
    /// The key is stale, and its last record repeats this event. This verdict is given in addition
    /// to `Found` or `OutOfOrder`.
    Stale,
    /// The event has no record, and needs none because of this status.
    Absent(RowStatus),
    /// The event has no record, but is so old that the topic's retention may have deleted it.
    Deleted,
    /// The event has no record, but compaction may have removed it.
    Compacted,
}

/// The events of the current pass, and the key ranges that remain for later passes.
#[derive(Debug)]
pub(super) struct ComparedEvents {
    events: Vec<ComparedEvent>,
    max_events: usize,
    current_range: KeyHashRange,
    pending_ranges: VecDeque<KeyHashRange>,
}

/// Returns the hash by which a record is matched with its row. `sink` is the sink's index in the
/// configuration.
pub(super) fn identity(sink: usize, topic: &str, key: Option<&[u8]>, id: &[u8]) -> u64 {
    let state = FixedState::with_seed(0);
    let key_prefix = state.hash_one(key.unwrap_or(id)) >> (64 - KEY_BITS);
    let remaining_bits = state.hash_one((sink, topic, key, id)) >> KEY_BITS;
    (key_prefix << (64 - KEY_BITS)) | remaining_bits
}

#[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash will do")]
pub(super) fn id_hash(id: &[u8]) -> u32 {
    FixedState::with_seed(0).hash_one(id) as u32
}

impl ComparedEvent {
    pub(super) fn new(identity: u64, ordering_key_hash: Option<u64>, partition_index: u32) -> Self {
        Self {
            identity,
            ordering_key_hash: ordering_key_hash.unwrap_or_default(),
            insert_order: 0,
            created_micros: UNKNOWN_TIME,
            partition_index,
            status: RowStatus::Processed,
            has_null_payload: false,
            is_first_record_resent: false,
            first_offset: NO_OFFSET,
            last_offset: NO_OFFSET,
            record_time_ms: 0,
            receipt: ReceiptKey::default(),
            id_hash: 0,
            category: 0,
            evidence: Evidence::NoReceipt,
        }
    }

    /// Returns the creation time of the event's row, if it has one.
    pub(super) fn created(&self) -> Option<Timestamp> {
        (self.created_micros != UNKNOWN_TIME).then(|| Timestamp::from_micros(self.created_micros))
    }

    pub(super) fn has_record(&self) -> bool {
        self.first_offset >= 0
    }

    /// Whether the row is processed and no record of it was read.
    fn is_absent(&self) -> bool {
        self.status == RowStatus::Processed && !self.has_record()
    }

    /// Returns whether this event is known to precede `other`. The insert order alone does not
    /// prove that, because concurrent transactions can commit in the opposite order. The
    /// records' timestamps must therefore agree with it.
    fn is_before(&self, other: &Self) -> bool {
        // Events with equal timestamps and creation times are taken to be from one transaction,
        // within which the insert order holds.
        let is_same_time = self.record_time_ms == other.record_time_ms
            && self.created_micros == other.created_micros;
        self.insert_order < other.insert_order
            && (self.record_time_ms < other.record_time_ms || is_same_time)
    }
}

impl KeyHashRange {
    fn contains(self, identity: u64) -> bool {
        // With an empty prefix, the shift overflows and gives 0, so every identity matches.
        identity.checked_shr(64 - self.prefix_bits).unwrap_or_default() == self.prefix
    }

    fn halves(self) -> [Self; 2] {
        [0, 1].map(|next_bit| Self {
            prefix_bits: self.prefix_bits + 1,
            prefix: self.prefix << 1 | next_bit,
        })
    }
}

impl ComparedEvents {
    pub(super) fn new(max_events: usize) -> Self {
        Self {
            events: Vec::new(),
            max_events,
            current_range: KeyHashRange::default(),
            pending_ranges: VecDeque::new(),
        }
    }

    /// Adds the event if it belongs to the current pass. When memory is full, half of the key range
    /// is deferred to a later pass. Returns `false` if there is no room and the range cannot be
    /// split any further.
    pub(super) fn add(&mut self, event: ComparedEvent) -> bool {
        while self.current_range.contains(event.identity) && self.events.len() >= self.max_events {
            if self.current_range.prefix_bits == KEY_BITS {
                return false;
            }
            let [kept_half, deferred_half] = self.current_range.halves();
            self.pending_ranges.push_front(deferred_half);
            self.current_range = kept_half;
            self.events.retain(|event| kept_half.contains(event.identity));
        }
        if self.current_range.contains(event.identity) {
            self.events.push(event);
        }
        true
    }

    /// Sorts the events by identity, so that records can be matched, and removes duplicates. A
    /// table scan can return a row twice if an update has moved it.
    pub(super) fn finish_adding(&mut self) {
        self.events.sort_unstable_by_key(|it| {
            (it.identity, it.ordering_key_hash, it.insert_order, it.status)
        });
        self.events.dedup_by_key(|it| (it.identity, it.ordering_key_hash, it.insert_order));
    }

    /// Assigns a record to its event. `is_resent` says whether `pgoutbox resend` wrote the record.
    pub(super) fn match_record(
        &mut self,
        identity: u64,
        (partition_index, offset): (u32, i64),
        timestamp_ms: i64,
        is_resent: bool,
    ) -> RecordMatch {
        if !self.current_range.contains(identity) {
            return RecordMatch::OtherPass;
        }

        // The record belongs to the first candidate that has none yet. If all have one, it is a
        // duplicate of the first.
        let candidates = self.with_identity(identity);
        let first_unmatched = candidates.iter().position(|event| !event.has_record());
        let Some(event) = candidates.get_mut(first_unmatched.unwrap_or(0)) else {
            return RecordMatch::Unknown;
        };
        event.last_offset = offset;
        if first_unmatched.is_none() {
            return RecordMatch::Duplicate;
        }
        event.first_offset = offset;
        event.partition_index = partition_index;
        event.record_time_ms = timestamp_ms;
        event.is_first_record_resent = is_resent;
        RecordMatch::First
    }

    /// Records that an event with this identity was found in a dead-letter topic, so that it is not
    /// reported as missing.
    pub(super) fn record_dead_letter(&mut self, identity: u64) {
        if let Some(event) =
            self.with_identity(identity).iter_mut().find(|event| !event.has_record())
        {
            event.status = RowStatus::SkippedOrDead;
        }
    }

    /// Returns the events with this identity. Rows of several tables can share one, and each then
    /// needs its own record.
    fn with_identity(&mut self, identity: u64) -> &mut [ComparedEvent] {
        let start = self.events.partition_point(|event| event.identity < identity);
        let rest = self.events.get_mut(start..).unwrap_or_default();
        let count = rest.iter().take_while(|event| event.identity == identity).count();
        rest.get_mut(..count).unwrap_or_default()
    }

    /// Moves the processed events without a record to the front, sorted by table and creation time,
    /// and returns their number. `table_of` gives an event's table index. No more records can
    /// be matched afterwards.
    pub(super) fn move_absent_to_front(
        &mut self,
        table_of: impl Fn(&ComparedEvent) -> usize,
    ) -> usize {
        let count = self.events.iter().filter(|event| event.is_absent()).count();
        if count > 0 {
            self.events.sort_unstable_by_key(|event| {
                (!event.is_absent(), table_of(event), event.created_micros, event.insert_order)
            });
        }
        count
    }

    pub(super) fn get(&self, index: usize) -> Option<&ComparedEvent> {
        self.events.get(index)
    }

    pub(super) fn set_evidence(&mut self, index: usize, evidence: Evidence) {
        if let Some(event) = self.events.get_mut(index) {
            event.evidence = evidence;
        }
    }

    /// Removes the events whose evidence is [`Evidence::Explained`].
    pub(super) fn remove_explained(&mut self) {
        self.events.retain(|event| event.evidence != Evidence::Explained);
    }

    /// Reports each event's verdict, discards the events, and selects the next key range. Returns
    /// whether another pass is needed. `retentions` is indexed by partition index.
    pub(super) fn finish_pass(
        &mut self,
        retentions: &[PartitionRetention],
        mut on_verdict: impl FnMut(&ComparedEvent, Verdict),
    ) -> bool {
        self.events.sort_unstable_by_key(|it| {
            (it.ordering_key_hash, it.partition_index, it.first_offset, it.insert_order)
        });
        for key_events in self.events.chunk_by(|a, b| {
            (a.ordering_key_hash, a.partition_index) == (b.ordering_key_hash, b.partition_index)
        }) {
            let retention = key_events
                .first()
                .and_then(|event| retentions.get(event.partition_index as usize))
                .copied();
            judge_key(key_events, retention.unwrap_or_default(), &mut on_verdict);
        }

        self.events.clear();
        let next = self.pending_ranges.pop_front();
        self.current_range = next.unwrap_or_default();
        next.is_some()
    }
}

/// Reports the verdicts for the `events` of one ordering key in one partition, which are sorted by
/// their first offset.
fn judge_key(
    events: &[ComparedEvent],
    retention: PartitionRetention,
    on_verdict: &mut impl FnMut(&ComparedEvent, Verdict),
) {
    let has_ordering_key = events.first().is_some_and(|event| event.ordering_key_hash != 0);
    let newest_found_order = if has_ordering_key {
        events.iter().filter(|event| event.has_record()).map(|event| event.insert_order).max()
    } else {
        None
    };

    // `newest` is the most recently inserted event so far, ignoring those that only a resend has
    // delivered.
    let mut newest: Option<&ComparedEvent> = None;
    for event in events {
        if !event.has_record() {
            on_verdict(event, verdict_without_record(event, retention, newest_found_order));
            continue;
        }
        let overtaken_by = newest.filter(|newest| event.is_before(newest));
        // The order is repaired if the newer event is repeated afterwards, as by `pgoutbox resend`:
        // a consumer that applies the records in order then ends with the newest state.
        let is_unrepaired = overtaken_by.is_some_and(|newer| newer.last_offset < event.last_offset);
        // A resend sends old events late on purpose, so its records are not out of order. The check
        // for a stale key covers them below.
        let is_out_of_order = has_ordering_key && is_unrepaired && !event.is_first_record_resent;
        on_verdict(event, if is_out_of_order { Verdict::OutOfOrder } else { Verdict::Found });
        if !event.is_first_record_resent
            && newest.is_none_or(|newest| newest.insert_order < event.insert_order)
        {
            newest = Some(event);
        }
    }

    // The key is stale if its last record is a duplicate or resend of an older event.
    let last_in_topic =
        events.iter().filter(|event| event.last_offset >= 0).max_by_key(|event| event.last_offset);
    let ends_with_repeated_record = |event: &ComparedEvent| {
        event.last_offset > event.first_offset || event.is_first_record_resent
    };
    if has_ordering_key
        && let Some(event) = last_in_topic
        && let Some(newest) = newest
        && ends_with_repeated_record(event)
        && event.is_before(newest)
    {
        on_verdict(event, Verdict::Stale);
    }
}

/// Returns the verdict for an event that has no record. `newest_found_order` is the highest insert
/// order among the events of its ordering key that have a record.
fn verdict_without_record(
    event: &ComparedEvent,
    retention: PartitionRetention,
    newest_found_order: Option<i64>,
) -> Verdict {
    // `UNKNOWN_TIME` precedes every cutoff, so an event without a creation time counts as old.
    let is_old = |until_ms: i64| event.created_micros.div_euclid(1000) <= until_ms;
    let is_superseded = newest_found_order.is_some_and(|newest| newest > event.insert_order);
    match event.status {
        RowStatus::Processed if event.evidence == Evidence::BeforeSetup => {
            Verdict::Absent(RowStatus::Preexisting)
        }
        RowStatus::Processed if retention.deleted_until_ms.is_some_and(is_old) => Verdict::Deleted,
        RowStatus::Processed if retention.is_compacted && event.has_null_payload => {
            Verdict::Compacted
        }
        RowStatus::Processed if retention.is_compacted && is_superseded => Verdict::Compacted,
        RowStatus::Processed => Verdict::Missing,
        status => Verdict::Absent(status),
    }
}

#[cfg(test)]
mod tests;
