//! The topics that events were sent to so far, and what is known of each: shared by the relay's side, the
//! client's callbacks and the driver.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::partition;
use super::size::{self, SizeLimit};
use super::time::TimeLimit;
use super::usage::TopicUsage;
use super::watch::{Flow, Gate, Watch};
use crate::sink::{Lane, Report};

#[derive(Debug)]
pub(super) struct TopicState {
    /// The counters of each partition. Their number changes only between sessions of the relay, or after a retirement.
    pub(super) flows: Vec<Flow>,
    /// A changed number of partitions, for the relay's next session.
    pub(super) grown: Option<usize>,
    /// When a changed number was last taken over.
    pub(super) changed: Option<Instant>,
    /// When the topic was last found to have lost its records.
    pub(super) recreated: Option<Instant>,
    /// By partition, the offset of the last acknowledged record; negative if unknown.
    offsets: Vec<i64>,
    /// Number of the report by which the relay learns of the partitions, as
    /// [`Mailbox::put_all_noting`](crate::sink::Mailbox::put_all_noting) notes it.
    pub(super) told_by: Option<u64>,
    pub(super) limit: SizeLimit,
    /// Known only while it matters.
    pub(super) times: Option<TimeLimit>,
    /// Partitions that can take nothing, though the topic is open, and since when.
    pub(super) shut: BTreeMap<u32, Instant>,
    pub(super) watch: Watch,
    pub(super) usage: TopicUsage,
    /// Partitions beyond the known count whose events wait for a lookup.
    awaited_partitions: BTreeSet<u32>,
    /// By partition, the value of `sent` after its last large event.
    large: BTreeMap<usize, u64>,
    /// Events refused in a row, and the acknowledgements before them.
    consecutive_rejections: u32,
    /// The total of acknowledged events at the last rejection.
    acked_at_rejection: u64,
}

impl TopicState {
    fn new(now: Instant) -> Self {
        Self {
            flows: Vec::new(),
            grown: None,
            changed: None,
            recreated: None,
            offsets: Vec::new(),
            told_by: None,
            limit: SizeLimit::default(),
            times: None,
            shut: BTreeMap::new(),
            watch: Watch::new(now),
            usage: TopicUsage::Used,
            awaited_partitions: BTreeSet::new(),
            large: BTreeMap::new(),
            consecutive_rejections: 0,
            acked_at_rejection: 0,
        }
    }

    /// Nothing that is known keeps anybody from trying now.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.watch.hurry(now);
        self.limit.doubt();
        self.times = None;
    }

    /// Counts an event that the producer has taken.
    pub(super) fn on_sent(&mut self, partition: usize, size: usize) {
        let Some(flow) = self.flows.get_mut(partition) else { return };
        flow.sent += 1;
        if size::is_large(size) {
            self.large.insert(partition, flow.sent);
        }
    }

    /// Counts an acknowledged event. An offset that does not ascend shows that earlier records are gone.
    pub(super) fn on_acknowledged(&mut self, partition: usize, offset: i64) {
        let Some(flow) = self.flows.get_mut(partition) else { return };
        flow.acked += 1;
        if self.offsets.get(partition).is_some_and(|last| (0..=*last).contains(&offset)) {
            self.on_created();
        }
        self.offsets.resize(self.flows.len(), -1);
        if let Some(last) = self.offsets.get_mut(partition) {
            *last = offset;
        }
    }

    /// The topic is new, which is a loss if it existed before.
    pub(super) fn on_created(&mut self) {
        self.recreated = (!self.flows.is_empty()).then(Instant::now);
        self.offsets.clear();
    }

    /// Whether a [large](size::is_large) event of this partition is unacknowledged.
    pub(super) fn has_large_out(&self, partition: usize) -> bool {
        let Some(flow) = self.flows.get(partition) else { return false };
        self.large.get(&partition).is_some_and(|sent| *sent > flow.acked)
    }

    /// Whether events of this partition may be handed over.
    pub(super) fn takes(&self, partition: u32) -> bool {
        self.watch.gate == Gate::Open && !self.shut.contains_key(&partition)
    }

    /// Whether the topic is new or was retired, and no lookup has opened it since.
    pub(super) fn awaits_lookup(&self) -> bool {
        matches!(self.watch.gate, Gate::Unknown | Gate::Stale)
    }

    /// Returns whether the relay may hand over events of this partition. If not, its lane will be announced.
    pub(super) fn request_lane(&mut self, partition: u32) -> bool {
        if (partition as usize) < self.flows.len() {
            return self.takes(partition);
        }
        // The partition may have been added while the topic was retired.
        if self.awaits_lookup() {
            self.awaited_partitions.insert(partition);
            return false;
        }
        // A partition that the topic lacks is a lane of its own, whose events are rejected immediately.
        true
    }

    /// The partition's leader, or -1 if that is unknown. `None` unless it accepts events.
    pub(super) fn leader_if_open(&self, partition: u32) -> Option<i32> {
        self.takes(partition)
            .then(|| self.watch.leaders.get(&(partition as usize)).copied().unwrap_or(-1))
    }

    /// Whether to look at it often: something does not move, or was refused for its size.
    pub(super) fn is_in_trouble(&self, now: Instant) -> bool {
        self.watch.stall.is_some() || !self.shut.is_empty() || self.limit.is_disputed(now)
    }

    /// The number of partitions, if the relay, which has taken `taken` reports, has learned of it.
    pub(super) fn told_partitions(&self, taken: u64) -> Option<u32> {
        let is_told = self.told_by.is_some_and(|number| taken >= number);
        is_told.then(|| u32::try_from(self.flows.len()).unwrap_or(u32::MAX))
    }

    /// Takes note of the number of partitions that the brokers give. `false`: it differs from the one in
    /// use, and waits for [`TopicState::grow`].
    pub(super) fn learn_partitions(&mut self, count: usize) -> bool {
        if self.flows.is_empty() {
            self.flows.resize_with(count, Flow::default);
        }
        self.grown = (count != self.flows.len()).then_some(count);
        self.grown.is_none()
    }

    /// Takes over a changed number of partitions, if there is one.
    pub(super) fn grow(&mut self) {
        if let Some(count) = self.grown.take() {
            self.changed = Some(Instant::now());
            let acked = self.acked();
            self.flows.resize_with(count, Flow::default);
            // Of partitions that are gone: the total never goes back.
            let gone = acked - self.acked();
            if let Some(first) = self.flows.first_mut() {
                first.sent += gone;
                first.acked += gone;
            }
        }
    }

    /// Adopts the pending partition count of a topic that has nothing in flight. No event gets a partition until the next
    /// announcement, which makes the relay reassign all the events that it has queued for the topic.
    pub(super) fn adopt_count_within_session(&mut self) {
        let old_partitions = (0_u32..).take(self.flows.len());
        self.grow();
        let removed_partitions = old_partitions.skip(self.flows.len());
        self.awaited_partitions.extend(removed_partitions);
        self.told_by = None;
    }

    /// The topic has refused an event; gives how many since it last took one.
    pub(super) fn refused_in_a_row(&mut self) -> u32 {
        let acked = self.acked();
        if acked != self.acked_at_rejection {
            self.acked_at_rejection = acked;
            self.consecutive_rejections = 0;
        }
        self.consecutive_rejections = self.consecutive_rejections.saturating_add(1);
        self.consecutive_rejections
    }

    /// Acknowledged deliveries of all partitions.
    pub(super) fn acked(&self) -> u64 {
        self.flows.iter().map(|flow| flow.acked).sum()
    }

    pub(super) fn is_out(&self) -> bool {
        self.flows.iter().any(|flow| flow.sent > flow.acked)
    }

    /// The producer is gone, with all that was out.
    pub(super) fn nothing_is_out(&mut self) {
        for flow in &mut self.flows {
            flow.sent = flow.acked;
        }
        self.large.clear();
        self.watch.nothing_is_out();
    }
}

#[derive(Debug)]
pub(super) struct Topic {
    /// Its place in the table, and in its lanes.
    pub(super) index: u32,
    pub(super) name: Arc<str>,
    state: Mutex<TopicState>,
}

impl Topic {
    /// Held only for a moment, and never while something is put into the mailbox.
    pub(super) fn lock(&self) -> MutexGuard<'_, TopicState> {
        self.state.lock()
    }

    pub(super) fn gate(&self) -> Gate {
        self.lock().watch.gate
    }

    /// Reports for the relay to ask again about every lane that is closed.
    pub(super) fn closed_lane_announcements(&self) -> Vec<Report> {
        if self.gate() == Gate::Closed {
            let mut state = self.lock();
            let mut topic = LockedTopic { index: self.index, name: &self.name, state: &mut state };
            return topic.relanes();
        }
        let lane = |partition: &u32| Report::Relane(partition::lane(self.index, *partition));
        self.lock().shut.keys().map(lane).collect()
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
    /// Reports for the relay to ask again about every lane that events may be waiting in.
    pub(super) fn relanes(&mut self) -> Vec<Report> {
        let mut reports = vec![Report::Relane(partition::waiting_lane(self.index))];
        let known = (0..).take(self.state.flows.len());
        let awaited = mem::take(&mut self.state.awaited_partitions);
        for id in known.chain(awaited) {
            reports.push(Report::Relane(partition::lane(self.index, id)));
        }
        reports
    }
}

/// The table of topics. Retired topics stay in it, so that lane numbers are never reused.
#[derive(Clone, Debug, Default)]
pub(super) struct Topics {
    pub(super) list: Vec<Arc<Topic>>,
    by_name: HashMap<Arc<str>, Arc<Topic>, foldhash::fast::RandomState>,
    /// The topics that have become active, until the monitor takes them. All clones of the table share this list.
    activated: Arc<Mutex<Vec<Arc<Topic>>>>,
}

impl Topics {
    pub(super) fn find(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    pub(super) fn at(&self, index: u32) -> Option<&Arc<Topic>> {
        self.list.get(index as usize)
    }

    /// The topic of this name, put into the table if it is new.
    pub(super) fn add(&mut self, name: &Arc<str>) -> Arc<Topic> {
        if let Some(known) = self.find(name) {
            return Arc::clone(known);
        }
        let index = u32::try_from(self.list.len()).unwrap_or(u32::MAX);
        let state = Mutex::new(TopicState::new(Instant::now()));
        let topic = Arc::new(Topic { index, name: Arc::clone(name), state });
        self.activate(&topic);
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

    /// Whether a delivery of this partition is out.
    pub(super) fn is_out(&self, lane: Lane) -> bool {
        let (topic, partition) = partition::parts(lane);
        let flow = self.at(topic).and_then(|it| it.lock().flows.get(partition as usize).copied());
        flow.is_some_and(|flow| flow.sent > flow.acked)
    }

    /// Acknowledged deliveries of all topics.
    pub(super) fn acked(&self) -> u64 {
        self.list.iter().map(|topic| topic.lock().acked()).sum()
    }

    /// The largest batch, of at most `most` bytes, that every topic takes as far as is known.
    pub(super) fn batch_size(&self, most: u32) -> u32 {
        let limits = self.list.iter().filter_map(|topic| topic.lock().limit.bytes());
        limits.filter(|limit| *limit > 0).fold(most, u32::min).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::kafka::size_settings::SizeSettings;

    #[test]
    fn a_changed_partition_count_waits_until_it_is_taken_over() {
        let mut topic = TopicState::new(Instant::now());
        assert!(topic.learn_partitions(3));
        assert!(!topic.learn_partitions(6));
        assert_eq!((topic.flows.len(), topic.grown), (3, Some(6)));
        topic.grow();
        assert_eq!((topic.flows.len(), topic.grown), (6, None));
        topic.grow();
        assert_eq!(topic.flows.len(), 6);
    }

    /// What waits for more acknowledgements than there were would wait for as many again.
    #[test]
    fn fewer_partitions_do_not_take_acknowledgements_back() {
        let mut topic = TopicState::new(Instant::now());
        topic.learn_partitions(6);
        topic.flows.fill(Flow { sent: 10, acked: 10 });
        topic.learn_partitions(2);
        topic.grow();
        assert_eq!((topic.flows.len(), topic.acked(), topic.is_out()), (2, 60, false));
    }

    #[test]
    fn a_topic_that_takes_nothing_does_not_shrink_the_batches_of_others() {
        let mut topics = Topics::default();
        for (name, limit) in [("none", Some(0)), ("small", Some(500)), ("unknown", None)] {
            topics.add(&Arc::from(name)).lock().limit.learn(SizeSettings::new(limit, None));
        }
        assert_eq!(topics.batch_size(1000), 500);
    }

    #[test]
    fn the_relay_goes_by_partitions_once_it_has_taken_the_report() {
        let mut topic = TopicState::new(Instant::now());
        topic.learn_partitions(3);
        assert_eq!(topic.told_partitions(9), None);
        topic.told_by = Some(5);
        assert_eq!(topic.told_partitions(4), None);
        assert_eq!(topic.told_partitions(5), Some(3));
    }

    #[test]
    fn a_reused_offset_shows_a_recreated_topic_once() {
        let mut topic = TopicState::new(Instant::now());
        topic.on_created();
        topic.learn_partitions(2);
        // The client numbers a batch without a known offset from -1.
        let acknowledged = [(0, 7), (1, 3), (0, -1), (0, 0), (0, 10), (0, 0), (1, 0), (0, 1)];
        let found = acknowledged.map(|(partition, offset)| {
            topic.on_acknowledged(partition, offset);
            topic.recreated.take().is_some()
        });
        assert_eq!(found, [false, false, false, false, false, true, false, false]);
    }

    #[test]
    fn a_topic_has_one_place() {
        let mut topics = Topics::default();
        for name in ["t", "u", "t"] {
            topics.add(&Arc::from(name));
        }
        let place = |name| topics.find(name).map(|topic| topic.index);
        assert_eq!((topics.list.len(), place("t"), place("u")), (2, Some(0), Some(1)));
    }
}
