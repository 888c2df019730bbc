//! Tests that the short view stays short, prints each error and fix once, and hides no warning.

use pgoutbox_relay::pause::{PAUSED_CODE, PausedSink};

use super::*;

const MISSING_TOPIC: &str = "topic `orders` does not exist";
const CREATE_TOPIC: &str = "kafka-topics.sh --create --topic orders";

#[test]
fn a_healthy_relay_takes_six_lines() {
    let (mut relay, mut monitor) = healthy();
    // The relay has caught up with the end of the WAL, and its old error must not be shown.
    monitor.wal_position = relay.confirmed.lsn();
    relay.last_error = Some(LastError { at: Timestamp::default(), reason: "long over".to_owned() });
    insta::assert_snapshot!(render_short(&relay, &monitor), @r"
    relay       orders, version 0.1.0, up for 3h12m
    state       streaming
    events      received unknown, delivered unknown
    waiting     none; caught up with all commits until 03:04:05 UTC
    lag         2KiB of WAL and 250ms behind the database
    sinks       events: connected, delivered 1234567
    ");
}

#[test]
fn retried_and_found_events_are_counted_once() {
    let (mut relay, monitor) = healthy();
    relay.window_events = 12;
    relay.parked.events = 30;
    relay.parked.retrying = 10;
    relay.sinks[0].found = 5;
    let expected = ["waiting     2 events; 30 parked events", "1234567, found 5 in Kafka already"];
    assert_once(&render_short(&relay, &monitor), &expected);
}

#[test]
fn polling_and_cassandra_show_their_own_backlog() {
    let (mut relay, mut monitor) = healthy();
    // Only the report about a polling relay has a count of unsent events.
    monitor.unsent_events = Some(0);
    let polling = render_short(&relay, &monitor);
    assert_once(&polling, &["tables      no unprocessed rows"]);

    monitor.unsent_events = None;
    relay.consumer_group = Some("orders".to_owned());
    let cassandra = render_short(&relay, &monitor);
    // A Cassandra relay reads rows only once they are older than its `delay` setting.
    assert_once(&cassandra, &["lag         250ms, not counting the delay"]);
    assert_eq!((polling.lines().count(), cassandra.lines().count()), (6, 6));
}

#[test]
fn a_rejection_and_its_fix_appear_once_in_every_state() {
    let (mut relay, monitor) = with_missing_topic();
    let failure = relay.parked.obstacles[0].failure();
    let causes = vec![Clause::new("delivery has stopped", failure)];
    for (state, causes) in [
        (State::Streaming, Vec::new()),
        (State::blocked_by(&causes), causes.clone()),
        (State::halted_by(&causes), causes.clone()),
    ] {
        relay.set_state(state, causes);
        assert_once(
            &render_short(&relay, &monitor),
            &[MISSING_TOPIC, CREATE_TOPIC, "including event `7`"],
        );
    }
}

#[test]
fn a_second_cause_keeps_a_fix_that_is_a_prefix_of_the_first() {
    let (mut relay, monitor) = with_missing_topic();
    relay.parked.obstacles.push(ObstacleStatus {
        reason: "topic `order` does not exist".to_owned(),
        fix: Some("kafka-topics.sh --create --topic order".to_owned()),
        events: 1,
        ..ObstacleStatus::default()
    });
    let expected = [MISSING_TOPIC, CREATE_TOPIC, "topic `order` does", "--topic order\n"];
    assert_once(&render_short(&relay, &monitor), &expected);
}

#[test]
fn warnings_that_are_not_problems_are_shown() {
    let (mut relay, mut monitor) = healthy();
    relay.parked.failure = Some("read-only transaction".to_owned());
    relay.sinks[0].blocked = vec![BlockedDestination {
        destination: Some("orders".to_owned()),
        reason: "no leader".to_owned(),
        fix: Some("start the broker".to_owned()),
        ..BlockedDestination::default()
    }];
    monitor.seconds_to_full_disk = Some(200.0);
    monitor.walsender.as_mut().unwrap().busy_seconds = Some(30.0);
    let danger = "WAL is unlimited".to_owned();
    monitor.add_warning(ReportedOrigin::Other, danger, "set a limit".to_owned());
    monitor.lag.failure = Some("too many connections".to_owned());

    assert_once(
        &render_short(&relay, &monitor),
        &[
            "read-only transaction",
            "no leader",
            "fix: start the broker",
            "until the WAL volume is full",
            "has been busy",
            "WAL is unlimited",
            "fix: set a limit",
            "too many connections",
        ],
    );
}

#[test]
fn a_pause_is_named_and_does_not_hide_a_filling_disk() {
    let (mut relay, mut monitor) = healthy();
    relay.paused = vec![PausedSink { sink: "events".to_owned(), ..PausedSink::default() }];
    relay.parked.obstacles = vec![ObstacleStatus {
        sink: "events".to_owned(),
        code: PAUSED_CODE.to_owned(),
        events: 3,
        ..ObstacleStatus::default()
    }];
    monitor.seconds_to_full_disk = Some(200.0);

    let full = render(&status_of(&relay, &monitor), NO_EARLIER_STATUS);
    for text in [render_short(&relay, &monitor), full] {
        assert_once(
            &text,
            &[
                "streaming; sink `events` is paused",
                "events: paused, connected",
                "until the WAL volume is full",
            ],
        );
        // Events that only wait for the pause must not come with the advice to skip them.
        assert!(!text.contains("parked skip"), "{text}");
    }
}

#[test]
fn a_problem_that_shards_share_appears_once() {
    let (relay, monitor) = with_missing_topic();
    let status = status_with_problems(&relay, &monitor);
    let mut view = ShortView::default();
    view.add_shard(StatusLine::new("shard", "0: streaming"), Some(&status));
    view.add_shard(StatusLine::new("shard", "1: streaming"), Some(&status));

    let expected = [MISSING_TOPIC, CREATE_TOPIC, "1: streaming, 1 problem listed above"];
    assert_once(&plain_text(&view.into_lines()), &expected);
}

/// Returns a relay that reports one error for its parked events, for its sink, for its oldest
/// event, and as its last error.
fn with_missing_topic() -> (RelayStatus, SlotReport) {
    let (mut relay, monitor) = healthy();
    relay.parked.events = 2;
    relay.parked.obstacles = vec![ObstacleStatus {
        sink: "events".to_owned(),
        destination: "orders".to_owned(),
        reason: MISSING_TOPIC.to_owned(),
        fix: Some(CREATE_TOPIC.to_owned()),
        event: "7".to_owned(),
        events: 2,
        parked: 2,
        keys: 1,
        ..ObstacleStatus::default()
    }];
    relay.sinks[0].blocked = vec![BlockedDestination {
        destination: Some("orders".to_owned()),
        reason: MISSING_TOPIC.to_owned(),
        fix: Some(CREATE_TOPIC.to_owned()),
        ..BlockedDestination::default()
    }];
    let failure = relay.parked.obstacles[0].failure();
    relay.blocked_by = Some(OldestUnsettledEvent::default().with_failure("7", failure));
    relay.last_error =
        Some(LastError { at: Timestamp::default(), reason: MISSING_TOPIC.to_owned() });
    (relay, monitor)
}

fn status_with_problems(relay: &RelayStatus, monitor: &SlotReport) -> StatusSnapshot {
    status_of(relay, monitor).diagnosed()
}

fn render_short(relay: &RelayStatus, monitor: &SlotReport) -> String {
    plain_text(&short_status_lines(&status_with_problems(relay, monitor), NO_EARLIER_STATUS))
}

fn plain_text(lines: &[StatusLine]) -> String {
    let use_color = false;
    Vec::from_iter(lines.iter().map(|line| line.render(use_color, usize::MAX))).join("\n")
}

#[track_caller]
fn assert_once(text: &str, fragments: &[&str]) {
    for &fragment in fragments {
        assert_eq!(text.matches(fragment).count(), 1, "`{fragment}` in:\n{text}");
    }
}
