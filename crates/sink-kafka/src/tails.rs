//! Decides which events Kafka already has, so that a new session does not repeat them.
//!
//! A *candidate* is an event that an earlier session may have sent, and whose record can be
//! recognized. A partition's *tail* is its records from shortly before the commit of its first
//! candidate to its end. That candidate waits until the tail is read.
//!
//! ```text
//!  no candidate yet ── candidate ──▶ Reading ── read to its end ──▶ Read
//!       │                               │ error, or limit exceeded
//!       └─ an earlier session's events ─┴──────────▶ Unread: every event is sent
//!          are in flight
//! ```
//!
//! An event is left out only if a committed record has exactly its bytes, and no other event of the
//! session was matched with that record. In every doubt, it is sent.
//!
//! This module does no I/O and reads no clock. Its caller creates one [`Tails`] per session, and:
//!
//! 1. asks [`Tails::find`] before it sends any event;
//! 2. looks up the [`Bounds`] for each of [`Tails::take_requests`], and calls
//!    [`Tails::begin_read`];
//! 3. passes the committed records to that [`TailRead`], and calls [`Tails::finish`] when it gets
//!    no more, or if any step has failed;
//! 4. calls [`Tails::expire`] at the [`Tails::deadline`].
//!
//! `record` reduces a record to what is compared, and `tail` has the rules for one partition.

mod record;
mod tail;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{Lane, Lookup, RecordOffset};
use tokio::time::Instant;

pub use self::record::{IdHeaders, Record};
use self::tail::Tail;
pub use self::tail::TailRead;
use super::{RecordTime, partition};

/// The most records that a session reads or remembers, which bounds its memory. A record of a new
/// key takes 82 bytes, in hash tables that may be half empty.
pub const MAX_RECORDS: u64 = 400_000;

/// How long a session waits for reads in total. Simultaneous waits count once.
pub const MAX_WAIT: Duration = Duration::from_secs(10);

/// How far a tail reaches back before its first candidate. A later commit can have an earlier time,
/// because a backend can stall between taking its timestamp and writing its commit record.
const LOOKBACK_MS: i64 = 1000;

/// Stands in for a `min.insync.replicas` that could not be read.
const ASSUMED_MIN_IN_SYNC: usize = 2;

/// An event that is about to be sent.
#[derive(Clone, Copy, Debug)]
pub struct Offer<'a> {
    pub lane: Lane,
    pub event: &'a RoutedEvent,
    /// The time with which the event would be sent now.
    pub time: &'a RecordTime,
    /// Whether an earlier session may have sent the event, and a repeat is not intended.
    pub is_candidate: bool,
    /// Whether the partition has unacknowledged events, of any session.
    pub has_in_flight: bool,
}

/// Asks for the tail of a lane's partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    pub lane: Lane,
    /// The tail starts at the first record whose timestamp is at least this.
    pub since_ms: i64,
}

/// Where a tail starts and ends, and how well it is replicated. The offsets must be those of
/// `read_uncommitted`, because a record behind an open transaction can invalidate an earlier one.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The first offset of the tail. It is at least `end` if the tail is empty.
    pub start: u64,
    /// The partition's high watermark.
    pub end: u64,
    pub replicas: usize,
    /// How many replicas were in sync after `end` was taken.
    pub in_sync: usize,
    /// The topic's `min.insync.replicas`, or `None` if it could not be read.
    pub min_in_sync: Option<usize>,
}

/// Why a tail is not used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Discard {
    #[error("the ACL `Read` on the topic is missing")]
    Denied,
    #[error("{0}")]
    Failed(String),
    #[error("it has {in_sync} in-sync replicas, but needs {required} (`min.insync.replicas`)")]
    TooFewReplicas { in_sync: usize, required: usize },
    #[error("its {records} records would exceed the limit of {MAX_RECORDS} for all partitions")]
    TooLong { records: u64 },
    #[error(
        "offsets {position} to {end} are not readable, as behind another producer's open \
         transaction"
    )]
    Incomplete { position: u64, end: u64 },
    #[error("reading has exceeded the limit of {} s for all partitions", MAX_WAIT.as_secs())]
    TimedOut,
}

/// A lane that waits no longer, and must be announced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finished {
    pub lane: Lane,
    /// `None` if the tail is used.
    pub discarded: Option<Discard>,
}

/// The tails of one sink in one session.
#[derive(Debug)]
pub struct Tails {
    id_headers: Arc<IdHeaders>,
    /// The hashes of the keys that were sent to each lane before its first candidate.
    sent_early: HashMap<Lane, HashSet<u64>>,
    /// The lanes that wait for their tails.
    reading: BTreeSet<Lane>,
    /// The lanes that need no read any more. With `None`, every event of the lane is sent.
    decided: HashMap<Lane, Option<Tail>>,
    requests: Vec<ReadRequest>,
    records_left: u64,
    /// What was left of [`MAX_WAIT`] when the last wait ended.
    wait_left: Duration,
    /// When the current wait must end. It is `None` while no lane waits.
    deadline: Option<Instant>,
}

impl Tails {
    pub fn new(id_headers: Arc<IdHeaders>) -> Self {
        Self {
            id_headers,
            sent_early: HashMap::default(),
            reading: BTreeSet::new(),
            decided: HashMap::default(),
            requests: Vec::new(),
            records_left: MAX_RECORDS,
            wait_left: MAX_WAIT,
            deadline: None,
        }
    }

    /// Returns whether the partition already has the event. An event that is `Absent` counts as
    /// sent, so it stays `Absent`, as do all later events of its key.
    pub fn find(&mut self, offer: Offer<'_>, now: Instant) -> Lookup {
        let lane = offer.lane;
        if self.reading.contains(&lane) {
            return Lookup::Wait;
        }
        let candidate_time_ms = self.candidate_time_ms(&offer);
        let Some(decided) = self.decided.get_mut(&lane) else {
            return self.on_unread_lane(&offer, candidate_time_ms, now);
        };
        let Some(tail) = decided else { return Lookup::Absent };

        let record = Record::of_event(offer.event, offer.time);
        let is_candidate = candidate_time_ms.is_some();
        let (_, partition) = partition::topic_and_partition(lane);
        match tail.find(&record, &self.id_headers, is_candidate) {
            Some(offset) => Lookup::Found(RecordOffset { partition, offset }),
            None => Lookup::Absent,
        }
    }

    /// Returns the timestamp of the event's record, or `None` if the event is no candidate.
    fn candidate_time_ms(&self, offer: &Offer<'_>) -> Option<i64> {
        let Offer { event, time, is_candidate, .. } = *offer;
        // Only the commit time tells apart two transactions that have the same event.
        let commit_micros = event.transaction.commit_time_micros;
        let commit_ms = commit_micros.div_euclid(1000);
        let has_commit_time =
            event.timestamp_micros == Some(commit_micros) && time.timestamp_ms == Some(commit_ms);
        // Only its key shows which other records a record must follow. A route that chooses the
        // partition may keep several keys in order.
        let hides_its_order =
            event.ordering_key.is_some() && (event.key.is_none() || event.partition.is_some());

        let is_recognizable =
            has_commit_time && !hides_its_order && self.id_headers.identifies(event);
        (is_candidate && is_recognizable).then_some(commit_ms)
    }

    /// Starts the read of a partition's tail at its first candidate, if that is safe.
    fn on_unread_lane(
        &mut self,
        offer: &Offer<'_>,
        candidate_time_ms: Option<i64>,
        now: Instant,
    ) -> Lookup {
        let lane = offer.lane;
        // An earlier session's event could be appended behind the tail, and be a repeat of any key.
        // So could one of this session, but its key is known.
        let has_unknown_in_flight = offer.has_in_flight && !self.sent_early.contains_key(&lane);
        if has_unknown_in_flight || self.wait_left.is_zero() || self.records_left == 0 {
            self.sent_early.remove(&lane);
            self.decided.insert(lane, None);
            return Lookup::Absent;
        }

        let Some(time_ms) = candidate_time_ms else {
            let keys = self.sent_early.entry(lane).or_default();
            let key_hash = Record::of_event(offer.event, offer.time).key_hash(&self.id_headers);
            if key_hash.is_some_and(|hash| keys.insert(hash)) {
                self.records_left -= 1;
            }
            return Lookup::Absent;
        };
        self.reading.insert(lane);
        self.requests.push(ReadRequest { lane, since_ms: time_ms.saturating_sub(LOOKBACK_MS) });
        self.deadline.get_or_insert(now + self.wait_left);
        Lookup::Wait
    }

    /// Returns the reads that [`Self::find`] has asked for since the last call.
    pub fn take_requests(&mut self) -> Vec<ReadRequest> {
        mem::take(&mut self.requests)
    }

    /// Returns an empty read, if the tail is worth reading.
    ///
    /// # Errors
    ///
    /// Returns why it is not, which the caller passes to [`Self::finish`].
    pub fn begin_read(
        &mut self,
        request: ReadRequest,
        bounds: Bounds,
    ) -> Result<TailRead, Discard> {
        // Before Kafka 3.7, a record can be readable although too few replicas have it.
        let required = bounds.min_in_sync.unwrap_or(ASSUMED_MIN_IN_SYNC.min(bounds.replicas));
        if bounds.in_sync < required {
            return Err(Discard::TooFewReplicas { in_sync: bounds.in_sync, required });
        }

        let records = bounds.end.saturating_sub(bounds.start);
        let records_left = self.records_left.checked_sub(records);
        self.records_left = records_left.ok_or(Discard::TooLong { records })?;
        let offsets = bounds.start..bounds.end;
        Ok(TailRead::new(offsets, request.since_ms, Arc::clone(&self.id_headers)))
    }

    /// Ends the wait of a lane. A read that has not reached its end is discarded. Returns `None` if
    /// the lane has stopped waiting before.
    pub fn finish(
        &mut self,
        lane: Lane,
        read: Result<TailRead, Discard>,
        now: Instant,
    ) -> Option<Finished> {
        if !self.reading.remove(&lane) {
            return None;
        }
        if self.reading.is_empty()
            && let Some(deadline) = self.deadline.take()
        {
            self.wait_left = deadline.saturating_duration_since(now);
        }

        let sent_keys = self.sent_early.remove(&lane).unwrap_or_default();
        let (tail, discarded) = match read {
            Ok(read) if read.is_complete() || sabotage::active(Fault::EndTailEarly) => {
                (Some(read.into_tail(&sent_keys)), None)
            }
            Ok(read) => (None, Some(read.shortfall())),
            Err(reason) => (None, Some(reason)),
        };
        self.decided.insert(lane, tail);
        Some(Finished { lane, discarded })
    }

    /// Returns when [`Self::expire`] must be called, or `None` if no lane waits.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Ends all waits, if the deadline has come.
    pub fn expire(&mut self, now: Instant) -> Vec<Finished> {
        if self.deadline.is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        self.requests.clear();
        let lanes = Vec::from_iter(self.waiting_lanes());
        let time_out = |lane| self.finish(lane, Err(Discard::TimedOut), now);
        lanes.into_iter().filter_map(time_out).collect()
    }

    /// Returns the lanes that wait for their tails.
    pub fn waiting_lanes(&self) -> impl Iterator<Item = Lane> {
        self.reading.iter().copied()
    }
}
