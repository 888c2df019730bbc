//! Checks which topics are retired, and what their next event finds.

use std::time::Duration;

use super::fixture::MonitorFixture;
use crate::sink::Report;
use crate::sink::kafka::health::Replacement;
use crate::sink::kafka::partition;
use crate::sink::kafka::usage::TopicUsage;

fn retired() -> MonitorFixture {
    let mut fixture = MonitorFixture::open(2);
    fixture.run(61);
    assert!(fixture.is_retired);
    assert_eq!(fixture.take_reports(), ["room"]);
    fixture
}

#[test]
fn the_next_event_of_a_retired_topic_waits_for_one_lookup() {
    let mut fixture = retired();
    assert!(!fixture.send(0));
    fixture.run(1);
    assert!(fixture.send(0));
    assert_eq!(fixture.take_reports(), ["announced"]);
    assert!(fixture.replacements.is_empty());
}

#[test]
fn a_topic_that_grew_while_retired_opens_only_with_its_new_count() {
    let mut fixture = retired();
    fixture.leaders = vec![1; 4];
    assert!(!fixture.send(0));
    fixture.run(1);
    assert!(fixture.send(3));
    assert_eq!(fixture.take_reports(), ["changed", "announced"]);
    assert!(fixture.replacements.is_empty());

    let state = fixture.topic.lock();
    assert_eq!(state.partition_counters.len(), 4);
    assert_eq!(state.pending_count, None, "the relay needs no new session");
    assert!(state.count_changed_at.is_some(), "the alert fires");
}

#[test]
fn producers_that_cannot_use_a_new_count_are_replaced_before_the_topic_opens() {
    for (count, has_several_producers) in [(1, false), (4, true)] {
        let mut fixture = retired();
        fixture.client.has_several_producers = has_several_producers;
        fixture.leaders = vec![1; count];
        fixture.send(0);
        fixture.run(1);
        assert!(!fixture.send(0));
        fixture.run(1);
        assert!(fixture.send(0));
        assert_eq!(fixture.replacements, [Replacement::Planned]);
        assert_eq!(fixture.topic.lock().partition_counters.len(), count);
    }
}

#[test]
fn a_lower_count_is_announced_to_the_lanes_of_the_removed_partitions() {
    let mut fixture = retired();
    fixture.topic.lock().announcement_number = Some(1);
    fixture.leaders = vec![1];
    fixture.send(1);
    fixture.run(1);
    fixture.topic.update(|topic| {
        assert_eq!(topic.state.announced_count(1), None);
        let removed = partition::lane(topic.index, 1);
        assert!(matches!(topic.lane_announcements().pop(), Some(Report::Relane(lane)) if lane == removed));
    });
}

#[test]
fn an_active_topic_keeps_its_count_until_the_next_session() {
    let mut fixture = MonitorFixture::open(2);
    fixture.leaders = vec![1; 4];
    fixture.run(25);
    let state = fixture.topic.lock();
    assert_eq!((state.partition_counters.len(), state.pending_count), (2, Some(4)));
}

#[test]
fn a_stale_partition_count_rejects_no_event() {
    retired().topic.update(|topic| {
        assert!(!topic.state.request_lane(7));
        let awaited = partition::lane(topic.index, 7);
        assert!(matches!(topic.lane_announcements().pop(), Some(Report::Relane(lane)) if lane == awaited));
    });
}

#[test]
fn a_topic_that_was_deleted_while_retired_gets_new_producers() {
    let mut fixture = retired();
    fixture.leaders.clear();
    fixture.send(0);
    fixture.run(15);
    assert_eq!(fixture.replacements, [Replacement::Planned]);
    assert_eq!(fixture.take_reports(), ["UNKNOWN_TOPIC_OR_PART"]);
}

#[test]
fn a_deleted_idle_topic_is_retired_without_a_block() {
    let mut fixture = MonitorFixture::open(1);
    fixture.leaders.clear();
    fixture.run(25);
    assert_eq!(fixture.take_reports(), ["relane", "room"]);
}

#[test]
fn a_deleted_literal_topic_stays_blocked() {
    let mut fixture = MonitorFixture::open(1);
    fixture.topic.lock().usage = TopicUsage::Literal;
    fixture.leaders.clear();
    fixture.run(700);
    assert_eq!(fixture.take_reports(), ["UNKNOWN_TOPIC_OR_PART"]);
}

#[test]
fn a_missing_topic_is_blocked_only_while_its_events_are_retried() {
    let mut fixture = MonitorFixture::new(0);
    for _ in 0..4 {
        fixture.send(0);
        fixture.run(300);
        assert!(!fixture.blocked.is_empty());
    }
    fixture.run(310);
    assert!(fixture.is_retired && fixture.blocked.is_empty());
}

#[test]
fn the_producers_are_replaced_once_most_of_their_topics_are_retired() {
    let mut monitor = retired().monitor;
    assert!(!monitor.needs_new_producers(0));
    monitor.retired_in_producers.extend(0..200_u32);
    assert!(!monitor.needs_new_producers(800));
    assert!(monitor.needs_new_producers(10));
}

#[test]
fn a_topic_is_not_retired_while_a_restart_could_repeat_its_events() {
    let mut fixture = MonitorFixture::open(2);
    fixture.monitor.set_unconfirmed_age(Duration::from_secs(200));
    fixture.run(200);
    assert!(!fixture.is_retired);

    fixture.monitor.set_unconfirmed_age(Duration::ZERO);
    fixture.run(1);
    assert!(fixture.is_retired);
}
