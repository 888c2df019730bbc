//! Matches the events of one partition with the records of its tail.
//!
//! Each key has a *floor*: an offset below which its records do not count. Suppose that a session
//! has repeated event 1 of a key and then stopped, so that the log is 1, 2, 1. If the next session
//! left out event 2, the key would end on 1. Every record that may be a repeat therefore raises the
//! floor to its own offset.
//!
//! The repeat of an earlier event is always noticed. If its time is lower than that of the match,
//! the key's times step back. Otherwise its original is in the tail too, so its ID occurs twice.

use std::ops::Range;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use pgoutbox_primitives::sabotage::{self, Fault};

use super::Discard;
use super::record::{Digest, IdHeaders, Record};

/// The floor of a key that has had an event sent. Its later events must follow that one.
const ABOVE_ALL_RECORDS: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The last record of each event, by the hashes of its key and its ID.
    records: HashMap<(u64, u64), Entry>,
    /// The keys that have a record, by their hashes.
    keys: HashMap<u64, KeyState>,
}

#[derive(Debug)]
struct Entry {
    offset: u64,
    /// `None` if the record is older than the tail's start time. The original of a repeat that
    /// follows it could then be outside the tail, so it must not be matched.
    digest: Option<Digest>,
}

#[derive(Debug, Default)]
struct KeyState {
    floor: u64,
    /// The time of the key's last record, if that is known.
    last_time_ms: Option<i64>,
}

impl Tail {
    /// Returns the offset of the record that equals `record`, or `None` if the event must be sent.
    pub(super) fn find(
        &mut self,
        record: &Record<'_>,
        id_headers: &IdHeaders,
        is_candidate: bool,
    ) -> Option<u64> {
        let key_hash = record.key_hash(id_headers)?;
        let key = self.keys.get_mut(&key_hash)?;
        let id_hash = record.id_hash(id_headers);
        let entry = id_hash.and_then(|id_hash| self.records.get(&(key_hash, id_hash)));

        let is_match = |entry: &&Entry| {
            is_candidate && entry.offset >= key.floor && entry.digest == Some(record.digest())
        };
        let offset = entry.filter(is_match).map(|entry| entry.offset);
        // A record stands for one event only, even if the next one has the same bytes.
        key.floor = offset.map_or(ABOVE_ALL_RECORDS, |offset| offset + 1);
        offset
    }
}

/// A tail that is being read.
#[derive(Debug)]
pub struct TailRead {
    /// The offsets that are still to be read.
    unread: Range<u64>,
    since_ms: i64,
    id_headers: Arc<IdHeaders>,
    tail: Tail,
}

impl TailRead {
    pub(super) fn new(offsets: Range<u64>, since_ms: i64, id_headers: Arc<IdHeaders>) -> Self {
        Self { unread: offsets, since_ms, id_headers, tail: Tail::default() }
    }

    /// Returns the next offset to read.
    pub fn position(&self) -> u64 {
        self.unread.start
    }

    pub fn is_complete(&self) -> bool {
        self.unread.is_empty()
    }

    /// Takes the next committed record. One that is outside the tail is ignored.
    pub fn add(&mut self, offset: u64, record: &Record<'_>) {
        if self.unread.contains(&offset) {
            self.insert(offset, record);
        }
        self.advance_to(offset.saturating_add(1));
    }

    /// Records that every committed record before `position` was added. The last offsets of a tail
    /// may have none, as with the marker of a transaction.
    pub fn advance_to(&mut self, position: u64) {
        self.unread.start = self.unread.start.max(position);
    }

    fn insert(&mut self, offset: u64, record: &Record<'_>) {
        let Some(key_hash) = record.key_hash(&self.id_headers) else { return };
        let key = self.tail.keys.entry(key_hash).or_default();
        let time_ms = record.event_time_ms();

        // A record without an ID or a time could be the repeat of any event.
        let mut may_be_repeat = true;
        if let Some(id_hash) = record.id_hash(&self.id_headers)
            && let Some(time_ms) = time_ms
        {
            let digest = (time_ms >= self.since_ms).then(|| record.digest());
            let earlier = self.tail.records.insert((key_hash, id_hash), Entry { offset, digest });
            let steps_back = key.last_time_ms.is_some_and(|last_ms| time_ms < last_ms);
            may_be_repeat = earlier.is_some() || steps_back;
        }

        if may_be_repeat && !sabotage::active(Fault::IgnoreFloor) {
            key.floor = offset;
        }
        key.last_time_ms = time_ms;
    }

    /// Describes how far an incomplete read has come.
    pub(super) fn shortfall(&self) -> Discard {
        Discard::Incomplete { position: self.unread.start, end: self.unread.end }
    }

    /// Ends the read. The session has already sent events of `sent_keys`, so it finds none of them.
    pub(super) fn into_tail(mut self, sent_keys: &HashSet<u64>) -> Tail {
        self.tail.keys.retain(|key_hash, _| !sent_keys.contains(key_hash));
        self.tail
    }
}
