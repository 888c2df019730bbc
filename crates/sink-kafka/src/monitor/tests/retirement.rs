//! Tests when the monitor retires a topic, and what happens at the topic's next event.
//!
//! The waits are chosen around `IDLE_TIMEOUT` for a healthy topic, `BLOCKED_IDLE_TIMEOUT` for a
//! blocked one, and the fixture's `REFRESH_INTERVAL`. `MonitorFixture::take_updates` explains the
//! labels of the updates. Every retirement sends `SinkUpdate::Room`, whose label is `room`.
//!
//! `fixture.leaders` has one broker ID per partition, and is empty if the topic is missing. A
//! topic's `partition_counters` has one entry per partition in use, and its `pending_count` is a
//! changed partition count that waits for the relay's next session. `fixture.send` returns whether
//! the partition has accepted the event.

use std::time::Duration;

use pgoutbox_sink::SinkUpdate;

use super::fixture::MonitorFixture;
use crate::health::Replacement;
use crate::partition;
use crate::usage::TopicUsage;

/// Returns a fixture whose topic has two partitions, and has just been retired.
fn fixture_with_retired_topic() -> MonitorFixture {
    let mut fixture = MonitorFixture::with_open_partitions(2);
    fixture.run_seconds(61);
    assert!(fixture.is_retired);
    assert_eq!(fixture.take_updates(), ["room"]);
    fixture
}

#[test]
fn the_next_event_of_a_retired_topic_waits_for_one_lookup() {
    let mut fixture = fixture_with_retired_topic();
    assert!(!fixture.send(0));
    fixture.run_seconds(1);
    assert!(fixture.send(0));
    assert_eq!(fixture.take_updates(), ["announced"]);
    assert!(fixture.replacements.is_empty());
}

#[test]
fn a_topic_that_grew_while_retired_opens_only_with_its_new_partition_count() {
    let mut fixture = fixture_with_retired_topic();
    fixture.leaders = vec![1; 4];
    assert!(!fixture.send(0));
    fixture.run_seconds(1);
    assert!(fixture.send(3));
    assert_eq!(fixture.take_updates(), ["changed", "announced"]);
    assert!(fixture.replacements.is_empty());

    let state = fixture.topic.lock();
    assert_eq!(state.partition_counters.len(), 4);
    assert_eq!(state.pending_count, None, "the relay needs no new session");
    // A recent `count_changed_at` raises the alert that keys have moved to other partitions.
    assert!(state.count_changed_at.is_some(), "the alert fires");
}

#[test]
fn producers_that_cannot_use_a_new_partition_count_are_replaced_before_the_topic_opens() {
    // A topic with fewer partitions was recreated, so the producers' sequence numbers no longer
    // match it. A topic that has grown needs new producers only if there are several, because
    // lookups refresh only the first one's metadata.
    for (count, has_several_producers) in [(1, false), (4, true)] {
        let mut fixture = fixture_with_retired_topic();
        fixture.client.has_several_producers = has_several_producers;
        fixture.leaders = vec![1; count];
        // The event ends the retirement. The first lookup then causes the replacement, and the
        // second opens the topic.
        fixture.send(0);
        fixture.run_seconds(1);
        assert!(!fixture.send(0));
        fixture.run_seconds(1);
        assert!(fixture.send(0));
        assert_eq!(fixture.replacements, [Replacement::Planned]);
        assert_eq!(fixture.topic.lock().partition_counters.len(), count);
    }
}

#[test]
fn a_lower_partition_count_is_announced_to_the_lanes_of_the_removed_partitions() {
    let mut fixture = fixture_with_retired_topic();
    // The sink assigns events to partitions only once the relay has read the update that announced
    // the partition count. Pretend that update 1 has announced the old count.
    let update_number = 1;
    fixture.topic.lock().announcement_number = Some(update_number);

    fixture.leaders = vec![1];
    fixture.send(1);
    fixture.run_seconds(1);

    fixture.topic.update(|topic| {
        // A relay that has read only up to report 1 does not know the new count, so no count is
        // usable yet.
        assert_eq!(topic.state.announced_count(update_number), None);
        // Events may still wait in the lane of the removed partition 1. Such lanes are announced
        // after those of the existing partitions.
        let removed = partition::lane(topic.index, 1);
        let last_announcement = topic.lane_announcements().pop();
        assert!(matches!(last_announcement, Some(SinkUpdate::Relane(lane)) if lane == removed));
    });
}

#[test]
fn an_active_topic_keeps_its_partition_count_until_the_next_session() {
    let mut fixture = MonitorFixture::with_open_partitions(2);
    fixture.leaders = vec![1; 4];
    // Wait for the next routine lookup, but not until the topic is retired.
    fixture.run_seconds(25);
    let state = fixture.topic.lock();
    assert_eq!((state.partition_counters.len(), state.pending_count), (2, Some(4)));
}

#[test]
fn an_event_for_an_unknown_partition_of_a_retired_topic_waits_for_a_lookup() {
    fixture_with_retired_topic().topic.update(|topic| {
        // Partition 7 may have been added since the retirement, so its event must wait instead of
        // being rejected.
        let may_send = topic.state.request_lane(7);
        assert!(!may_send);

        // The topic remembers the refused lane, and announces it after those of the known
        // partitions, so that the event is offered again.
        let awaited = partition::lane(topic.index, 7);
        let last_announcement = topic.lane_announcements().pop();
        assert!(matches!(last_announcement, Some(SinkUpdate::Relane(lane)) if lane == awaited));
    });
}

/// The old producers' sequence numbers would not match the topic if it were created again.
#[test]
fn a_topic_that_was_deleted_while_retired_gets_new_producers() {
    let mut fixture = fixture_with_retired_topic();
    fixture.leaders.clear();
    fixture.send(0);
    // Wait well beyond the time for which a missing topic is tolerated before it is reported.
    fixture.run_seconds(15);
    assert_eq!(fixture.replacements, [Replacement::Planned]);
    assert_eq!(fixture.take_updates(), ["UNKNOWN_TOPIC_OR_PART"]);
}

#[test]
fn a_deleted_idle_topic_is_retired_without_a_block() {
    let mut fixture = MonitorFixture::with_open_partitions(1);
    fixture.leaders.clear();
    // The next routine lookup finds the topic missing. Its lanes are announced, so that the relay
    // offers any event that waits in them.
    fixture.run_seconds(25);
    assert_eq!(fixture.take_updates(), ["relane", "room"]);
}

#[test]
fn a_deleted_topic_that_a_route_names_without_placeholders_stays_blocked() {
    let mut fixture = MonitorFixture::with_open_partitions(1);
    // A topic that a route names without placeholders is never retired.
    fixture.topic.lock().usage = TopicUsage::Literal;
    fixture.leaders.clear();
    // Wait beyond `BLOCKED_IDLE_TIMEOUT`.
    fixture.run_seconds(700);
    assert_eq!(fixture.take_updates(), ["UNKNOWN_TOPIC_OR_PART"]);
}

#[test]
fn a_missing_topic_is_blocked_only_while_its_events_are_retried() {
    let mut fixture = MonitorFixture::with_partitions(0);
    // A parked event is retried every 300 s, which keeps the topic from being retired.
    for _ in 0..4 {
        fixture.send(0);
        fixture.run_seconds(300);
        assert!(!fixture.blocked.is_empty());
    }

    // The retries stop, and the time since the last one exceeds `BLOCKED_IDLE_TIMEOUT`.
    fixture.run_seconds(310);
    assert!(fixture.is_retired && fixture.blocked.is_empty());
}

/// librdkafka keeps state for every topic that a producer has used, and only closing the producer
/// frees it.
#[test]
fn the_producers_are_replaced_once_most_of_their_topics_are_retired() {
    let mut monitor = fixture_with_retired_topic().monitor;
    // The argument is the number of active topics. Even with none, one retired topic is fewer than
    // `MIN_TOPICS_TO_RELEASE`.
    assert!(!monitor.needs_new_producers(0));

    // Pretend that 200 topics were retired since the current producers were created.
    monitor.retired_in_producers.extend(0..200_u32);
    let many_active_topics = 800;
    let few_active_topics = 10;
    assert!(!monitor.needs_new_producers(many_active_topics));
    assert!(monitor.needs_new_producers(few_active_topics));
}

/// A retired topic may adopt a new partition count, which moves a key's next event to another
/// partition. A restart would then redeliver the key's older, unconfirmed events to that partition,
/// behind the newer event.
#[test]
fn a_topic_is_not_retired_while_a_restart_could_repeat_its_events() {
    let mut fixture = MonitorFixture::with_open_partitions(2);
    // A restart would redeliver the events that were read in the last 200 s.
    fixture.monitor.set_unconfirmed_age(Duration::from_secs(200));
    fixture.run_seconds(200);
    assert!(!fixture.is_retired);

    fixture.monitor.set_unconfirmed_age(Duration::ZERO);
    fixture.run_seconds(1);
    assert!(fixture.is_retired);
}
