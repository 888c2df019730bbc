//! What the topics must have, in memory, and what came of it. Pure.
//!
//! An event takes 88 bytes, whatever its size: it is known by a hash of its topic, key and id. Where there are more events than
//! may be held at once, they are split by a hash of their keys, and each share is compared by itself.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;

use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;

/// Events that are held at once: half a gigabyte.
pub(super) const MOST: usize = 6_000_000;
const _: () = assert!(MOST * size_of::<ComparedEvent>() <= 512 << 20);

/// Bits of an identity that come from the key.
const KEY_BITS: u32 = 8;

/// What the relay has done with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Doing {
    /// It counts as published.
    Published,
    /// It was there before the relay, which may have sent it or not.
    Earlier,
    Waiting,
    Parked,
    GivenUp,
}

/// What is known about a published event that today's topic lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    NoReceipt,
    /// It has no receipt, and its row existed when the relay was set up for the table.
    BeforeSetup,
    /// It has no receipt, and the table no longer shows whether its row existed then.
    MaybeBeforeSetup,
    /// Its only receipt is that of a relay that printed it.
    Printed,
    /// Today's cluster acknowledged it for today's topic.
    LostFromTopic,
    /// Its receipt names another topic, which does not have it either.
    LostFromEarlierTopic,
    /// Kafka acknowledged it, but possibly in another cluster than the one that was read.
    UncertainCluster,
    /// Its receipt leads to a record that proves nothing, such as a resent copy or one without an ID header.
    Inconclusive,
    /// Its receipt accounts for its absence, and the report has counted it.
    Explained,
}

/// An event that a row of a table stands for.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComparedEvent {
    pub(super) identity: u64,
    /// Hash of the ordering key; 0 without one.
    pub(super) line: u64,
    /// Grows with each row that is inserted.
    pub(super) place: i64,
    /// When the row was written, in microseconds.
    pub(super) written: i64,
    /// Index of the partition that has it, or should.
    pub(super) lane: u32,
    pub(super) doing: Doing,
    /// Its value may be null, for which a compacted topic forgets its key.
    pub(super) is_blank: bool,
    /// Its first record is one that was sent again.
    pub(super) is_late: bool,
    /// Offsets of its first and its last record; negative without one.
    pub(super) first: i64,
    pub(super) last: i64,
    /// The first record's time, in milliseconds.
    pub(super) recorded: i64,
    pub(super) receipt: ReceiptKey,
    /// The [`id_hash`] of its ID header, which identifies its record under any topic and key.
    pub(super) id_hash: u32,
    /// The number of its table and aggregate type.
    pub(super) group: u32,
    pub(super) evidence: Evidence,
}

/// Events of some keys: those whose identities begin with these bits.
#[derive(Clone, Copy, Debug, Default)]
struct KeyShare {
    bits: u32,
    first: u64,
}

/// What is known of the partitions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PartitionRest {
    /// What was written by then (in milliseconds) may have been deleted.
    pub(super) deleted_until: Option<i64>,
    /// Only the last record of each key is sure to be there.
    pub(super) is_compacted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Met {
    First,
    Copy,
    /// No row stands for it.
    Unknown,
    /// It is for another share.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Found,
    Missing,
    /// Its topic has it after a later event of its key, which did not come once more behind it.
    OutOfOrder,
    /// Its topic has it once more behind the newest event of its key.
    Stale,
    Absent(Doing),
    /// It may have been deleted with all that was so old.
    Deleted,
    Compacted,
}

#[derive(Debug)]
pub(super) struct ComparedEvents {
    events: Vec<ComparedEvent>,
    most: usize,
    share: KeyShare,
    left: VecDeque<KeyShare>,
}

/// What a record and its row have in common.
pub(super) fn identity(sink: usize, topic: &str, key: Option<&[u8]>, id: &[u8]) -> u64 {
    let state = FixedState::with_seed(0);
    let key_hash = state.hash_one(key.unwrap_or(id)) >> (64 - KEY_BITS) << (64 - KEY_BITS);
    key_hash | state.hash_one((sink, topic, key, id)) >> KEY_BITS
}

#[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash will do")]
pub(super) fn id_hash(id: &[u8]) -> u32 {
    FixedState::with_seed(0).hash_one(id) as u32
}

impl ComparedEvent {
    pub(super) fn new(identity: u64, line: Option<u64>, lane: u32) -> Self {
        Self {
            identity,
            line: line.unwrap_or_default(),
            place: 0,
            written: i64::MIN,
            lane,
            doing: Doing::Published,
            is_blank: false,
            is_late: false,
            first: -1,
            last: -1,
            recorded: 0,
            receipt: ReceiptKey::default(),
            id_hash: 0,
            group: 0,
            evidence: Evidence::NoReceipt,
        }
    }

    /// The creation time of its row.
    pub(super) fn created(&self) -> Option<Timestamp> {
        (self.written != i64::MIN).then(|| Timestamp::from_micros(self.written))
    }

    /// Whether it counts as published, although no record of it was read.
    fn is_absent(&self) -> bool {
        self.doing == Doing::Published && self.first < 0
    }

    /// Whether it was written before `other`, as far as that is known. Rows that were inserted by transactions at the same time
    /// may be committed in the other order, which the times of their records show.
    fn is_before(&self, other: &Self) -> bool {
        let is_same_time = self.recorded == other.recorded && self.written == other.written;
        self.place < other.place && (self.recorded < other.recorded || is_same_time)
    }
}

impl KeyShare {
    fn has(self, identity: u64) -> bool {
        identity.checked_shr(64 - self.bits).unwrap_or_default() == self.first
    }

    fn halves(self) -> [Self; 2] {
        [0, 1].map(|half| Self { bits: self.bits + 1, first: self.first << 1 | half })
    }
}

impl ComparedEvents {
    pub(super) fn new(most: usize) -> Self {
        Self { events: Vec::new(), most, share: KeyShare::default(), left: VecDeque::new() }
    }

    /// Adds one if it is of this share; `false` if there is no room, though all others have other keys.
    pub(super) fn add(&mut self, event: ComparedEvent) -> bool {
        while self.share.has(event.identity) && self.events.len() >= self.most {
            if self.share.bits == KEY_BITS {
                return false;
            }
            let [share, other] = self.share.halves();
            self.left.push_front(other);
            self.share = share;
            self.events.retain(|event| share.has(event.identity));
        }
        if self.share.has(event.identity) {
            self.events.push(event);
        }
        true
    }

    /// No more are to be added. A row that was moved while the table was read may have come twice.
    pub(super) fn complete(&mut self) {
        self.events.sort_unstable_by_key(|it| (it.identity, it.line, it.place, it.doing));
        self.events.dedup_by_key(|it| (it.identity, it.line, it.place));
    }

    /// Notes a record at this offset of a partition.
    pub(super) fn meet(
        &mut self,
        identity: u64,
        (lane, offset): (u32, i64),
        time: i64,
        is_again: bool,
    ) -> Met {
        if !self.share.has(identity) {
            return Met::Other;
        }
        let alike = self.alike(identity);
        let new = alike.iter().position(|event| event.first < 0);
        let Some(event) = alike.get_mut(new.unwrap_or_default()) else { return Met::Unknown };
        event.last = offset;
        if new.is_none() {
            return Met::Copy;
        }
        event.first = offset;
        event.lane = lane;
        event.recorded = time;
        event.is_late = is_again;
        Met::First
    }

    /// Notes that it was refused for good, and has gone elsewhere.
    pub(super) fn give_up(&mut self, identity: u64) {
        if let Some(event) = self.alike(identity).iter_mut().find(|event| event.first < 0) {
            event.doing = Doing::GivenUp;
        }
    }

    /// Events of several tables may look alike: then there are as many records.
    fn alike(&mut self, identity: u64) -> &mut [ComparedEvent] {
        let start = self.events.partition_point(|event| event.identity < identity);
        let rest = self.events.get_mut(start..).unwrap_or_default();
        let count = rest.iter().take_while(|event| event.identity == identity).count();
        rest.get_mut(..count).unwrap_or_default()
    }

    /// Moves the published events without a record to the first indexes, in the order of their tables and creation times, and
    /// returns their number. No more records can be matched afterwards.
    pub(super) fn gather_absent(&mut self, table_of: impl Fn(&ComparedEvent) -> usize) -> usize {
        let count = self.events.iter().filter(|event| event.is_absent()).count();
        if count > 0 {
            self.events.sort_unstable_by_key(|event| {
                (!event.is_absent(), table_of(event), event.written, event.place)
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

    pub(super) fn remove_explained(&mut self) {
        self.events.retain(|event| event.evidence != Evidence::Explained);
    }

    /// Says what came of each event, and goes on to the next share; `false` if that was the last.
    pub(super) fn judge(
        &mut self,
        kept: &[PartitionRest],
        mut tell: impl FnMut(&ComparedEvent, Verdict),
    ) -> bool {
        self.events.sort_unstable_by_key(|it| (it.line, it.lane, it.first, it.place));
        for key in self.events.chunk_by(|a, b| (a.line, a.lane) == (b.line, b.lane)) {
            let kept = key.first().and_then(|it| kept.get(it.lane as usize)).copied();
            judge_key(key, kept.unwrap_or_default(), &mut tell);
        }
        self.events.clear();
        let next = self.left.pop_front();
        self.share = next.unwrap_or_default();
        next.is_some()
    }
}

/// `key` are the events of one ordering key in one partition, in the order of their first records.
fn judge_key(
    key: &[ComparedEvent],
    kept: PartitionRest,
    tell: &mut impl FnMut(&ComparedEvent, Verdict),
) {
    let is_ordered = key.first().is_some_and(|event| event.line != 0);
    let newest_there = key.iter().filter(|event| event.first >= 0).map(|event| event.place).max();
    let mut newest: Option<&ComparedEvent> = None;
    for event in key {
        if event.first < 0 {
            tell(event, absent(event, kept, newest_there.filter(|_| is_ordered)));
            continue;
        }
        let overtook = newest.filter(|newest| event.is_before(newest));
        // As after `pgoutbox resend`: who applies the records in their order ends with the newest state.
        let is_late = overtook.is_some_and(|newest| newest.last < event.last);
        let is_out_of_order = is_ordered && is_late && !event.is_late;
        tell(event, if is_out_of_order { Verdict::OutOfOrder } else { Verdict::Found });
        if !event.is_late && newest.is_none_or(|newest| newest.place < event.place) {
            newest = Some(event);
        }
    }
    let last = key.iter().filter(|event| event.last >= 0).max_by_key(|event| event.last);
    if let (true, Some(last), Some(newest)) = (is_ordered, last, newest)
        && (last.last > last.first || last.is_late)
        && last.is_before(newest)
    {
        tell(last, Verdict::Stale);
    }
}

fn absent(event: &ComparedEvent, kept: PartitionRest, newest_there: Option<i64>) -> Verdict {
    let is_old = |until: i64| event.written.div_euclid(1000) <= until;
    match event.doing {
        Doing::Published if event.evidence == Evidence::BeforeSetup => {
            Verdict::Absent(Doing::Earlier)
        }
        Doing::Published if kept.deleted_until.is_some_and(is_old) => Verdict::Deleted,
        Doing::Published if kept.is_compacted && event.is_blank => Verdict::Compacted,
        Doing::Published if kept.is_compacted && newest_there > Some(event.place) => {
            Verdict::Compacted
        }
        Doing::Published => Verdict::Missing,
        doing => Verdict::Absent(doing),
    }
}

#[cfg(test)]
mod tests;
