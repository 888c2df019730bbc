//! Decides when the monitor retires a topic that gets no events. The sink does not look up, create
//! or block a retired topic until its next event.
//!
//! A retired topic has nothing in flight. It keeps its lanes, its partition count and its last
//! acknowledged offsets. Partitions may be added unnoticed meanwhile, which changes the partition
//! of a key. The topic therefore opens again only after a lookup has checked the count.

use std::time::Duration;

use pgoutbox_primitives::sabotage;
use pgoutbox_sink::SinkUpdate;
use tokio::time::Instant;

use super::{MonitorAction, TopicMonitor};
use crate::health::Replacement;
use crate::topic::LockedTopic;
use crate::tracker::TopicAvailability;
use crate::usage::TopicUsage;

/// A healthy topic is retired after this long without an event.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A topic with a problem is retired after this long without an event. The sink sees parked events
/// only when they are retried, so this must exceed the backoff between retries, or a topic with
/// parked events would look idle.
const BLOCKED_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// How many topics must be retired before the producers are replaced to free librdkafka's state for
/// them.
const MIN_TOPICS_TO_RELEASE: usize = 100;

impl TopicMonitor {
    /// Starts to monitor a topic that is new, or that has an event after its retirement. Its lookup
    /// is due immediately.
    pub fn on_activated(&mut self, topic: &mut LockedTopic<'_>, now: Instant) {
        self.retired_in_producers.remove(&topic.index);

        // Setting the same availability again resets the topic's lookup schedule.
        let availability = topic.state.tracker.availability;
        topic.state.tracker.set_availability(availability, now);
    }

    /// Records an upper bound on how long ago the relay read its oldest unconfirmed event.
    pub fn set_unconfirmed_age(&mut self, age: Duration) {
        self.unconfirmed_age = age;
    }

    /// Retires the topic if it is idle or deleted. The caller must keep the relay from sending
    /// meanwhile, or a retired topic could have an event in flight.
    pub fn retire_if_idle(
        &mut self,
        topic: &mut LockedTopic<'_>,
        is_connected: bool,
        now: Instant,
    ) {
        // A topic with events in flight counts as used. So does every topic during an outage, when
        // the relay may be holding events back.
        if topic.state.has_in_flight() || !self.is_cluster_available(is_connected) {
            topic.state.usage.on_event();
            return;
        }

        if topic.state.usage == TopicUsage::Deleted {
            self.retire(topic, TopicAvailability::Unknown, now);
            // If the topic is created again, the current idempotent producers would continue with
            // the old topic's sequence numbers.
            self.plan_replacement();
            return;
        }

        // `sample` returns how long the topic has had no event. Subtracting `unconfirmed_age` keeps
        // the topic active until all its events are confirmed. That matters because a
        // retired topic switches to a new partition count at once. A key's next event could go to a
        // new partition, and a restart would then redeliver the key's older, unconfirmed
        // events to that partition, behind the newer one.
        let idle_time = topic.state.usage.sample(now).saturating_sub(self.unconfirmed_age);
        // Tests can disable the timeout, so that topics are retired as often as possible.
        if idle_time < IDLE_TIMEOUT && !sabotage::retires_topics_eagerly() {
            return;
        }

        let is_healthy = topic.state.tracker.availability == TopicAvailability::Open
            && !topic.state.has_problem(now)
            && !self.blocks.contains(Some(topic.name));
        if is_healthy {
            self.retire(topic, TopicAvailability::NeedsLookup, now);
        } else if idle_time >= BLOCKED_IDLE_TIMEOUT {
            self.retire(topic, TopicAvailability::Unknown, now);
        } else if let TopicUsage::Idle { has_asked_relay, .. } = &mut topic.state.usage
            && !*has_asked_relay
        {
            // The unhealthy topic may only look idle because its events are queued in the relay.
            // Find out once per idle period, by announcing its lanes. The relay then
            // asks the sink for the lane of any queued event, and that call marks the topic as
            // used.
            *has_asked_relay = true;
            self.send_updates(topic.lane_announcements());
        }
    }

    /// Whether most of the producers' topics are retired, so that new producers would be
    /// worthwhile. librdkafka keeps every topic that it has used, refreshes its metadata, and
    /// includes it in the statistics.
    pub fn needs_new_producers(&self, active_topics: usize) -> bool {
        self.retired_in_producers.len() >= active_topics.max(MIN_TOPICS_TO_RELEASE)
    }

    /// Records that new producers are in use. They have no state for any retired topic.
    pub fn on_producers_created(&mut self) {
        self.retired_in_producers.clear();
    }

    /// Stops monitoring the topic, unblocks it, and sets its `availability`, which is `NeedsLookup`
    /// or `Unknown`.
    fn retire(
        &mut self,
        topic: &mut LockedTopic<'_>,
        availability: TopicAvailability,
        now: Instant,
    ) {
        topic.state.usage = TopicUsage::Retired;
        topic.state.tracker.set_availability(availability, now);
        // Nothing is in flight, so reset the timers that measure each partition's wait for an
        // acknowledgement.
        topic.state.tracker.clear_in_flight();
        self.retired_in_producers.insert(topic.index);
        self.actions.push(MonitorAction::Retire(topic.index));

        // Only an event ends the retirement, so the relay must offer any event that it still has
        // for this topic. It does so automatically in open lanes, which covers a topic that was
        // healthy (`NeedsLookup`). The lanes of any other topic must be announced.
        let were_all_lanes_open = availability == TopicAvailability::NeedsLookup;
        let mut updates = if were_all_lanes_open { Vec::new() } else { topic.lane_announcements() };
        // The sink may just have declined an event because the topic is no longer open.
        // `SinkUpdate::Room` makes the relay offer it again.
        updates.push(SinkUpdate::Room);
        // Lift the topic's block, if it has one. The resulting `SinkUpdate::Unblocked` makes the
        // relay retry the topic's parked events.
        updates.extend(self.blocks.clear_if(|name, _| name == Some(topic.name)));
        self.send_updates(updates);
    }

    /// Requests new producers although nothing has failed. A pending request is kept, because its
    /// reason, such as a failed delivery, must not be overwritten.
    fn plan_replacement(&mut self) {
        if self.health.replacement().is_none() {
            self.health.request_replacement(Replacement::Planned);
        }
    }
}
