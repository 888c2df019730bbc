//! Tests how the topic monitor reacts to missing topics, stalled partitions and cluster outages.
//!
//! [`MonitorFixture`] simulates a cluster with one topic. `send` and `acknowledge` take a partition
//! number. `with_partitions` starts before the first lookup, and `with_open_partitions` after it.
//! The fixture's `leaders` has the broker ID of each partition's leader.
//!
//! [`MonitorFixture::take_updates`] labels the updates: `announced` is for the whole topic, and
//! `relane` for one lane.
//!
//! The error code `NO_PROGRESS` means a stall that the metadata does not explain, and `_TIMED_OUT`
//! that no broker answers lookups.

mod fixture;
mod histories;
mod retirement;

use rdkafka::error::RDKafkaErrorCode as Code;

use self::fixture::{MonitorFixture, NO_LEADER};
use crate::health::Replacement;
use crate::pool::ClusterState;
use crate::retention::Retention;

#[test]
fn a_missing_topic_is_reported_after_the_propagation_time_until_it_exists() {
    // A topic without partitions is missing. That is tolerated for `PROPAGATION_TIME`, because new
    // metadata takes time to propagate.
    let mut fixture = MonitorFixture::with_partitions(0);
    fixture.run_seconds(3);
    assert!(fixture.take_updates().is_empty());

    fixture.run_seconds(10);
    fixture.leaders = vec![1];
    fixture.run_seconds(5);
    assert_eq!(fixture.take_updates(), ["UNKNOWN_TOPIC_OR_PART", "announced", "unblocked"]);
}

#[test]
fn metadata_fetched_before_a_topic_was_closed_does_not_reopen_it() {
    let mut fixture = MonitorFixture::with_partitions(1);
    // A lookup finds the topic healthy, but before its answer is handled, a rejected write closes
    // the topic.
    let answer = fixture.lookup_answer();
    fixture.topic.update(|topic| {
        fixture.monitor.close(topic, Code::TopicAuthorizationFailed, fixture.now);
        fixture.monitor.on_topic_answer(topic, &answer, &fixture.client, fixture.now);
    });
    assert!(!fixture.send(0));
}

#[test]
fn a_partition_without_a_leader_is_suspended_until_it_has_one() {
    let mut fixture = MonitorFixture::with_open_partitions(2);
    fixture.leaders = vec![1, NO_LEADER];
    fixture.send(1);
    // Wait for the stall, and for the lookup that finds its cause.
    fixture.run_seconds(15);
    // The replacement takes back the event that is stuck in partition 1.
    assert_eq!(fixture.replacements, [Replacement::Planned]);
    assert!(fixture.send(0) && !fixture.send(1));

    fixture.leaders = vec![1, 2];
    fixture.run_seconds(5);
    assert_eq!(fixture.take_updates(), ["LEADER_NOT_AVAILABLE", "relane", "unblocked"]);
}

#[test]
fn a_silent_leader_is_reported_until_it_acknowledges() {
    let mut fixture = MonitorFixture::with_open_partitions(1);
    fixture.send(0);
    // Wait for the stall, and for the lookup that finds nothing wrong with the metadata.
    fixture.run_seconds(13);
    assert_eq!(fixture.cluster_state(), ClusterState::Degraded);

    fixture.acknowledge(0);
    fixture.run_seconds(1);
    assert_eq!(fixture.take_updates(), ["stalled", "NO_PROGRESS", "unblocked"]);
}

#[test]
fn an_outage_does_not_count_as_a_leaders_silence() {
    // The event waits through an outage of 90 s, and then for 9 s, which is just under the stall
    // timeout.
    let mut fixture = MonitorFixture::with_open_partitions(1);
    fixture.send(0);
    fixture.is_reachable = false;
    fixture.run_seconds(90);
    fixture.is_reachable = true;
    fixture.run_seconds(9);
    assert_eq!(fixture.take_updates(), ["_TIMED_OUT", "unblocked"]);
    assert!(fixture.replacements.is_empty());

    // Only the time since the outage makes the partition stall.
    fixture.run_seconds(10);
    // Each further lookup repeats these two updates.
    assert_eq!(fixture.take_updates()[..2], ["stalled", "NO_PROGRESS"]);
}

#[test]
fn records_are_taken_back_before_an_outage_lets_them_expire() {
    let mut fixture = MonitorFixture::with_open_partitions(1);
    // A record may wait for a quarter of this retention, which is 100 s.
    fixture.topic.lock().retention = Retention::Millis(400_000);
    fixture.send(0);
    fixture.is_reachable = false;
    fixture.run_seconds(95);
    assert!(fixture.replacements.is_empty());

    fixture.run_seconds(10);
    assert_eq!(fixture.replacements, [Replacement::Planned]);
}

#[test]
fn occasional_failed_lookups_do_not_hide_a_silent_leader() {
    let mut fixture = MonitorFixture::with_open_partitions(1);
    fixture.send(0);
    // Metadata requests fail for 5 s out of every 20 s, and the event is never acknowledged.
    for _ in 0..10 {
        fixture.is_reachable = false;
        fixture.run_seconds(5);
        fixture.is_reachable = true;
        fixture.run_seconds(15);
    }
    assert_eq!(fixture.replacements, [Replacement::TimedOut]);
}

#[test]
fn partitions_that_queue_for_a_slow_leader_are_healthy() {
    for has_several_producers in [false, true] {
        let mut fixture = MonitorFixture::with_open_partitions(100);
        fixture.client.has_several_producers = has_several_producers;
        for partition in 0..100 {
            fixture.send(partition);
        }

        // All partitions have the same leader. It serves one of them per second in turn, so each
        // waits far longer than the stall timeout.
        for second in 0..300 {
            fixture.acknowledge(second % 100);
            fixture.send(second % 100);
            fixture.run_seconds(1);
            assert_eq!(fixture.cluster_state(), ClusterState::Healthy, "after {second} s");
        }
        assert!(fixture.take_updates().is_empty());
        assert!(fixture.replacements.is_empty());
    }
}

#[test]
fn a_partition_that_a_busy_leader_never_serves_is_detected() {
    for has_several_producers in [false, true] {
        let mut fixture = MonitorFixture::with_open_partitions(21);
        fixture.client.has_several_producers = has_several_producers;
        for partition in 0..21 {
            fixture.send(partition);
        }

        // The leader serves partitions 0 to 19 in turn, and never partition 20.
        for second in 0..100 {
            fixture.acknowledge(second % 20);
            fixture.send(second % 20);
            fixture.run_seconds(1);
        }

        // A leader at its connection limit serves some producers and refuses others. With several
        // producers, that may be why the partition is never served, so they are replaced.
        // With one, the stall is only reported.
        if has_several_producers {
            assert_eq!(fixture.replacements, [Replacement::TimedOut]);
        } else {
            assert_eq!(fixture.take_updates(), ["NO_PROGRESS"]);
            assert_eq!(fixture.cluster_state(), ClusterState::Degraded);
        }
    }
}
