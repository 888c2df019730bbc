//! Holds the table of a Kafka sink's topics, and the state of each. The relay's thread,
//! librdkafka's callbacks and the sink's driver share them.
//!
//! A new partition count moves keys to other partitions, where their events could overtake earlier
//! ones. It therefore stays *pending*, and is *adopted* only in the relay's next session, or when a
//! retired topic is used again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pgoutbox_sink::{Lane, SinkUpdate};
use tokio::time::Instant;

use super::history::TopicHistory;
use super::partition;
use super::retention::Retention;
use super::size::{self, SizeLimit};
use super::time::TimestampLimit;
use super::tracker::{PartitionCounters, TopicAvailability, TopicTracker};
use super::usage::TopicUsage;

#[derive(Debug)]
pub(super) struct TopicState {
    /// The totals of sent and acknowledged events of each partition. The length is the partition
    /// count in use, or 0 if unknown.
    pub(super) partition_counters: Vec<PartitionCounters>,
    /// A changed partition count, which the relay's next session adopts.
    pub(super) pending_count: Option<usize>,
    /// When a changed partition count was last adopted.
    pub(super) count_changed_at: Option<Instant>,
    pub(super) history: TopicHistory,
    /// The sequence number, in the sink's mailbox of updates, of the first announcement with the
    /// current partition count. Events are assigned to partitions only once the relay has read
    /// that update. It is `None` until that announcement is made.
    pub(super) announcement_number: Option<u64>,
    /// What is known about the largest batch that the topic accepts.
    pub(super) size_limit: SizeLimit,
    /// The range of record timestamps that the topic accepts. It is `None` until a broker has
    /// rejected a record's timestamp.
    pub(super) timestamp_limit: Option<TimestampLimit>,
    pub(super) retention: Retention,
    /// The partitions that accept no events although the topic is open, each with the time of its
    /// suspension.
    pub(super) suspended_partitions: BTreeMap<u32, Instant>,
    /// The topic's availability, the schedule of its lookups, and its stalled partitions.
    pub(super) tracker: TopicTracker,
    pub(super) usage: TopicUsage,
    /// Partitions beyond the count in use, for which the relay may still have queued events: they
    /// were removed, or an event asked for them before the lookup. The next announcement
    /// includes their lanes, so that those events are not stranded.
    awaited_partitions: BTreeSet<u32>,
    /// The value of each partition's `sent` counter after its last [large](size::is_large) event,
    /// which is in flight until `acked` reaches that value. Azure Event Hubs never answers an
    /// oversized request, so such an event can explain a stall.
    last_large_events: BTreeMap<usize, u64>,
    /// How many events the topic has rejected without an acknowledgement in between.
    consecutive_rejections: u32,
    /// The total of acknowledged events at the last rejection.
    acked_at_rejection: u64,
}

impl TopicState {
    fn new(now: Instant) -> Self {
        Self {
            partition_counters: Vec::new(),
            pending_count: None,
            count_changed_at: None,
            history: TopicHistory::default(),
            announcement_number: None,
            size_limit: SizeLimit::default(),
            timestamp_limit: None,
            retention: Retention::default(),
            suspended_partitions: BTreeMap::new(),
            tracker: TopicTracker::new(now),
            usage: TopicUsage::Used,
            awaited_partitions: BTreeSet::new(),
            last_large_events: BTreeMap::new(),
            consecutive_rejections: 0,
            acked_at_rejection: 0,
        }
    }

    /// Handles an operator's request to retry. A closed topic is looked up at once, instead of
    /// after its backoff. The cached size and timestamp limits stop rejecting events, because
    /// the operator may have raised them.
    pub(super) fn on_retry_request(&mut self, now: Instant) {
        self.tracker.end_backoff(now);
        self.size_limit.on_retry_request();
        self.timestamp_limit = None;
    }

    /// Counts an event of `size` bytes that a producer has accepted.
    pub(super) fn on_sent(&mut self, partition: usize, size: usize) {
        let Some(counters) = self.partition_counters.get_mut(partition) else { return };
        counters.sent += 1;
        if size::is_large(size) {
            self.last_large_events.insert(partition, counters.sent);
        }
    }

    /// Counts an acknowledged event. `offset` is negative if unknown.
    pub(super) fn on_acknowledged(&mut self, partition: usize, offset: i64) {
        let Some(counters) = self.partition_counters.get_mut(partition) else { return };
        counters.acked += 1;
        self.history.on_acknowledged(partition, offset);
    }

    /// Records that the topic was just created. If it was known before, it has lost its records.
    pub(super) fn on_created(&mut self) {
        let was_known = !self.partition_counters.is_empty();
        if was_known {
            self.history.on_loss();
        }
    }

    /// Records that the relay begins a session.
    pub(super) fn begin_session(&mut self) {
        let counters = self.partition_counters.iter();
        self.history.begin_session(counters.map(|it| it.sent.saturating_sub(it.acked)));
    }

    /// Whether a [large](size::is_large) event of this partition is unacknowledged.
    pub(super) fn has_large_in_flight(&self, partition: usize) -> bool {
        let Some(counters) = self.partition_counters.get(partition) else { return false };
        self.last_large_events.get(&partition).is_some_and(|sent| *sent > counters.acked)
    }

    /// Whether this partition accepts events.
    pub(super) fn accepts_events(&self, partition: u32) -> bool {
        self.tracker.availability == TopicAvailability::Open
            && !self.suspended_partitions.contains_key(&partition)
    }

    /// Whether the topic is new or was retired, and no lookup has opened it since.
    pub(super) fn awaits_lookup(&self) -> bool {
        matches!(
            self.tracker.availability,
            TopicAvailability::Unknown | TopicAvailability::NeedsLookup
        )
    }

    /// Returns whether the relay may send events to this partition now. If not, its lane is
    /// announced when that changes.
    pub(super) fn request_lane(&mut self, partition: u32) -> bool {
        if (partition as usize) < self.partition_counters.len() {
            return self.accepts_events(partition);
        }
        // The count is unknown or outdated, so the partition may exist. Its events must wait for
        // the lookup.
        if self.awaits_lookup() {
            self.awaited_partitions.insert(partition);
            return false;
        }
        // The partition does not exist. Let the relay send its events, so that the sink can reject
        // them immediately.
        true
    }

    /// Returns the broker ID of the partition's leader, which is -1 if it is unknown. Returns
    /// `None` if the partition accepts no events.
    pub(super) fn leader_if_open(&self, partition: u32) -> Option<i32> {
        if !self.accepts_events(partition) {
            return None;
        }
        Some(self.tracker.leaders.get(&(partition as usize)).copied().unwrap_or(-1))
    }

    /// Whether a partition is stalled or suspended, or an event was recently too large. Such a
    /// topic is looked up more often.
    pub(super) fn has_problem(&self, now: Instant) -> bool {
        self.tracker.stall.is_some()
            || !self.suspended_partitions.is_empty()
            || self.size_limit.was_recently_exceeded(now)
    }

    /// Returns the partition count once the relay has read its announcement, and `None` before.
    /// `updates_taken` is how many updates the relay has read from the sink's mailbox.
    pub(super) fn announced_count(&self, updates_taken: u64) -> Option<u32> {
        let is_announced = self.announcement_number.is_some_and(|number| updates_taken >= number);
        is_announced.then(|| u32::try_from(self.partition_counters.len()).unwrap_or(u32::MAX))
    }

    /// Records the partition count from a lookup, and returns whether it is the one in use. A
    /// different count stays pending until [`TopicState::adopt_pending_count`].
    pub(super) fn learn_partitions(&mut self, count: usize) -> bool {
        if self.partition_counters.is_empty() {
            self.partition_counters.resize_with(count, PartitionCounters::default);
        }
        self.pending_count = (count != self.partition_counters.len()).then_some(count);
        self.pending_count.is_none()
    }

    /// Adopts the pending partition count, if there is one.
    pub(super) fn adopt_pending_count(&mut self) {
        if let Some(count) = self.pending_count.take() {
            self.count_changed_at = Some(Instant::now());
            let acked = self.acked();
            self.partition_counters.resize_with(count, PartitionCounters::default);
            // The first partition inherits the counts of removed ones. The topic's total must never
            // decrease, because the sink detects progress by comparing it with an
            // earlier total.
            let acked_in_removed = acked - self.acked();
            if let Some(first) = self.partition_counters.first_mut() {
                first.sent += acked_in_removed;
                first.acked += acked_in_removed;
            }
        }
    }

    /// Adopts the pending partition count without waiting for the next session. This is for a
    /// retired topic, which has nothing in flight. No event is assigned to a partition until
    /// the next announcement, which makes the relay reassign all the events that it has queued
    /// for the topic.
    pub(super) fn adopt_count_within_session(&mut self) {
        // The lanes of removed partitions may still hold events, so they must be announced too.
        let old_partitions = (0_u32..).take(self.partition_counters.len());
        self.adopt_pending_count();
        let removed_partitions = old_partitions.skip(self.partition_counters.len());
        self.awaited_partitions.extend(removed_partitions);
        self.announcement_number = None;
    }

    /// Counts a rejected event, and returns the number of rejections since the last
    /// acknowledgement.
    pub(super) fn count_rejection(&mut self) -> u32 {
        let acked = self.acked();
        if acked != self.acked_at_rejection {
            self.acked_at_rejection = acked;
            self.consecutive_rejections = 0;
        }
        self.consecutive_rejections = self.consecutive_rejections.saturating_add(1);
        self.consecutive_rejections
    }

    /// Returns the total of acknowledged events in all partitions.
    pub(super) fn acked(&self) -> u64 {
        self.partition_counters.iter().map(|counters| counters.acked).sum()
    }

    pub(super) fn has_in_flight(&self) -> bool {
        self.partition_counters.iter().any(|counters| counters.sent > counters.acked)
    }

    /// Records that nothing is in flight, because the sink has made its producers discard their
    /// unacknowledged events.
    pub(super) fn clear_in_flight(&mut self) {
        for counters in &mut self.partition_counters {
            counters.sent = counters.acked;
        }
        self.last_large_events.clear();
        self.tracker.clear_in_flight();
    }
}

#[derive(Debug)]
pub(super) struct Topic {
    /// The topic's index in [`Topics`].
    pub(super) index: u32,
    pub(super) name: Arc<str>,
    state: Mutex<TopicState>,
}

impl Topic {
    /// Locks the state. Release it before putting an update into the mailbox, whose lock is always
    /// taken first.
    pub(super) fn lock(&self) -> MutexGuard<'_, TopicState> {
        self.state.lock()
    }

    pub(super) fn availability(&self) -> TopicAvailability {
        self.lock().tracker.availability
    }

    /// Returns the announcements of the lanes that accept no events: all of them if the topic is
    /// `Closed`, and otherwise those of the suspended partitions.
    pub(super) fn closed_lane_announcements(&self) -> Vec<SinkUpdate> {
        if self.availability() == TopicAvailability::Closed {
            let mut state = self.lock();
            let mut topic = LockedTopic { index: self.index, name: &self.name, state: &mut state };
            return topic.lane_announcements();
        }
        let announcement =
            |partition: &u32| SinkUpdate::Relane(partition::lane(self.index, *partition));
        self.lock().suspended_partitions.keys().map(announcement).collect()
    }

    /// Runs `change` while the topic is [locked](Self::lock).
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut LockedTopic<'_>) -> T) -> T {
        let mut state = self.lock();
        change(&mut LockedTopic { index: self.index, name: &self.name, state: &mut state })
    }
}

/// A topic with exclusive access to its state, so that the monitor needs no lock.
pub(super) struct LockedTopic<'a> {
    pub(super) index: u32,
    pub(super) name: &'a str,
    pub(super) state: &'a mut TopicState,
}

impl LockedTopic<'_> {
    /// Returns a `SinkUpdate::Relane` for every lane in which events of the topic may be waiting.
    pub(super) fn lane_announcements(&mut self) -> Vec<SinkUpdate> {
        let mut updates = vec![SinkUpdate::Relane(partition::waiting_lane(self.index))];
        let known = (0..).take(self.state.partition_counters.len());
        let awaited = mem::take(&mut self.state.awaited_partitions);
        for id in known.chain(awaited) {
            updates.push(SinkUpdate::Relane(partition::lane(self.index, id)));
        }
        updates
    }
}

/// The table of topics. Retired topics stay in it, so that lane numbers are never reused.
#[derive(Clone, Debug, Default)]
pub(super) struct Topics {
    /// The topics in the order of their indexes.
    pub(super) list: Vec<Arc<Topic>>,
    by_name: HashMap<Arc<str>, Arc<Topic>, foldhash::fast::RandomState>,
    /// The topics that are new or have left retirement, until the monitor takes them and starts to
    /// look them up. All clones of the table share this list.
    activated: Arc<Mutex<Vec<Arc<Topic>>>>,
}

impl Topics {
    pub(super) fn find(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    pub(super) fn by_index(&self, index: u32) -> Option<&Arc<Topic>> {
        self.list.get(index as usize)
    }

    /// Returns the topic with this name, and adds it to the table if it is new.
    pub(super) fn add(&mut self, name: &Arc<str>) -> Arc<Topic> {
        let is_new = self.find(name).is_none();
        let topic = self.find_or_insert(name, TopicUsage::Used);
        if is_new {
            self.activate(&topic);
        }
        topic
    }

    /// Like [`Self::add`], but a new topic is neither looked up nor created until it has an event.
    pub(super) fn add_retired(&mut self, name: &Arc<str>) -> Arc<Topic> {
        self.find_or_insert(name, TopicUsage::Retired)
    }

    fn find_or_insert(&mut self, name: &Arc<str>, usage: TopicUsage) -> Arc<Topic> {
        if let Some(known) = self.find(name) {
            return Arc::clone(known);
        }
        let index = u32::try_from(self.list.len()).unwrap_or(u32::MAX);
        let state = Mutex::new(TopicState { usage, ..TopicState::new(Instant::now()) });
        let topic = Arc::new(Topic { index, name: Arc::clone(name), state });
        self.list.push(Arc::clone(&topic));
        self.by_name.insert(Arc::clone(name), Arc::clone(&topic));
        topic
    }

    /// Notifies the monitor of a topic that is new, or has an event after its retirement.
    pub(super) fn activate(&self, topic: &Arc<Topic>) {
        self.activated.lock().push(Arc::clone(topic));
    }

    pub(super) fn take_activated(&self) -> Vec<Arc<Topic>> {
        mem::take(&mut *self.activated.lock())
    }

    /// Whether the lane's partition has events in flight.
    pub(super) fn has_in_flight(&self, lane: Lane) -> bool {
        let (topic_index, partition) = partition::topic_and_partition(lane);
        let Some(topic) = self.by_index(topic_index) else { return false };
        let counters = topic.lock().partition_counters.get(partition as usize).copied();
        counters.is_some_and(|counters| counters.sent > counters.acked)
    }

    /// Returns the total of acknowledged events in all topics.
    pub(super) fn acked(&self) -> u64 {
        self.list.iter().map(|topic| topic.lock().acked()).sum()
    }

    /// Returns the largest batch size, up to `max_bytes` bytes, that is within the known limit of
    /// every topic.
    pub(super) fn batch_size(&self, max_bytes: u32) -> u32 {
        let limits = self.list.iter().filter_map(|topic| topic.lock().size_limit.bytes());
        // A topic with a limit of 0 rejects every batch, so smaller batches would not help it.
        limits.filter(|limit| *limit > 0).fold(max_bytes, u32::min).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::size_settings::SizeSettings;

    #[test]
    fn a_changed_partition_count_stays_pending_until_it_is_adopted() {
        let mut topic = TopicState::new(Instant::now());
        assert!(topic.learn_partitions(3));
        assert!(!topic.learn_partitions(6));
        assert_eq!((topic.partition_counters.len(), topic.pending_count), (3, Some(6)));
        topic.adopt_pending_count();
        assert_eq!((topic.partition_counters.len(), topic.pending_count), (6, None));
        topic.adopt_pending_count();
        assert_eq!(topic.partition_counters.len(), 6);
    }

    /// The sink reports a failing topic as blocked until its total of acknowledgements exceeds the
    /// total at the time of the failure. If the total could decrease, the topic would stay
    /// blocked although it accepts events again.
    #[test]
    fn removing_partitions_does_not_lower_the_total_of_acknowledgements() {
        let mut topic = TopicState::new(Instant::now());
        topic.learn_partitions(6);
        topic.partition_counters.fill(PartitionCounters { sent: 10, acked: 10 });
        topic.learn_partitions(2);
        topic.adopt_pending_count();
        assert_eq!(topic.partition_counters.len(), 2);
        // The total still includes the 10 events of each of the 6 original partitions.
        assert_eq!(topic.acked(), 60);
        assert!(!topic.has_in_flight());
    }

    #[test]
    fn a_topic_with_a_size_limit_of_zero_does_not_shrink_the_batches_of_others() {
        let mut topics = Topics::default();
        for (name, limit) in [("none", Some(0)), ("small", Some(500)), ("unknown", None)] {
            let segment_limit = None;
            let settings = SizeSettings::new(limit, segment_limit);
            topics.add(&Arc::from(name)).lock().size_limit.update_settings(settings);
        }
        assert_eq!(topics.batch_size(1000), 500);
    }

    #[test]
    fn the_partition_count_applies_once_the_relay_has_taken_its_announcement() {
        let mut topic = TopicState::new(Instant::now());
        topic.learn_partitions(3);
        // The argument is how many updates the relay has read. Without an announcement, no number
        // is enough.
        assert_eq!(topic.announced_count(9), None);
        topic.announcement_number = Some(5);
        assert_eq!(topic.announced_count(4), None);
        assert_eq!(topic.announced_count(5), Some(3));
    }

    #[test]
    fn only_the_creation_of_a_known_topic_is_a_loss() {
        let mut topic = TopicState::new(Instant::now());
        topic.on_created();
        assert!(!topic.history.take_new_loss());
        topic.learn_partitions(2);
        topic.on_created();
        assert!(topic.history.take_new_loss());
    }

    #[test]
    fn adding_a_topic_again_keeps_its_index() {
        let mut topics = Topics::default();
        for name in ["t", "u", "t"] {
            topics.add(&Arc::from(name));
        }
        let index_of = |name| topics.find(name).map(|topic| topic.index);
        assert_eq!((topics.list.len(), index_of("t"), index_of("u")), (2, Some(0), Some(1)));
    }
}
