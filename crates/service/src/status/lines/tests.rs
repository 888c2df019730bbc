//! Tests the exact text of `pgoutbox status`. Each test builds a response of `/status` from a
//! relay's status and a report of the monitor.

mod short;

use std::collections::BTreeMap;

use pgoutbox_postgres::monitor::{HoldingTransaction, SlotReport, SlotStatistics, Walsender};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{
    BlockedDestination, Clause, LastError, ObstacleStatus, OldestUnsettledEvent, ParkedStatus,
    RelayStatus, ReportedFailure, ReportedOrigin, SinkStatus, State,
};
use pgoutbox_report::lag::LagReport;
use serde::Deserialize;
use serde_json::json;

use super::*;
use crate::status::{AlertStatus, Explanation};

const MIB: f64 = 1_048_576.0;

/// Without an earlier status to compare with, the rates are shown as unknown.
const NO_EARLIER_STATUS: Option<&StatusSnapshot> = None;

/// The time 2026-01-02 03:04:05 UTC.
const EXAMPLE_TIME_MICROS: i64 = 1_767_323_045_000_000;

/// Returns the status of a relay that has been up for 3h12m. Its oldest unsettled event, if any, is
/// 12.5 s old, and the monitor's sample, if any, is 0.5 s old.
fn status_of(relay: &RelayStatus, monitor: &SlotReport) -> StatusSnapshot {
    StatusSnapshot {
        overdue_rows: 0,
        name: "orders".to_owned(),
        version: "0.1.0".to_owned(),
        relay: relay.clone(),
        uptime_seconds: 11_520.0,
        events_received: 1_234_600,
        late_events: None,
        pgoutput: None,
        confirmed_lag_bytes: Some(relay.confirmed_lag_bytes()),
        oldest_unacknowledged_seconds: relay.oldest_unacknowledged.map(|_| 12.5),
        monitor: monitor.clone(),
        monitor_age_seconds: monitor.lag.looked_at.map(|_| 0.5),
        ..StatusSnapshot::default()
    }
}

/// Returns the text of `status`, with its problems, without color or a width limit. Rates need
/// `before`, an earlier status.
fn render(status: &StatusSnapshot, before: Option<&StatusSnapshot>) -> String {
    let status = &status.clone().diagnosed();
    let use_color = false;
    let max_columns = usize::MAX;
    let lines: Vec<String> = status_lines(status, before)
        .iter()
        .map(|line| line.render(use_color, max_columns))
        .collect();
    lines.join("\n")
}

/// Returns a streaming relay with one connected sink, and a sample in which its slot is active and
/// 2 KiB behind. The relay's `state_since` keeps its default, so its problems are dated 1970.
fn healthy() -> (RelayStatus, SlotReport) {
    let relay = RelayStatus {
        state: State::Streaming,
        slot: Some("orders".to_owned()),
        confirmed: Lsn::new(0x16_B374_D848).into(),
        received: Lsn::new(0x16_B374_D848).into(),
        sinks: vec![SinkStatus {
            name: "events".to_owned(),
            connected: true,
            delivered: 1_234_567,
            ..SinkStatus::default()
        }],
        ..RelayStatus::default()
    };
    let monitor = SlotReport {
        lag: LagReport {
            looked_at: Some(Timestamp::from_micros(EXAMPLE_TIME_MICROS)),
            lag_seconds: Some(0.25),
            ..LagReport::default()
        },
        wal_bytes_per_second: Some(1.25 * MIB),
        max_slot_wal_keep_size: Some(4 << 30),
        slot: Some(SlotStatistics {
            name: "orders".to_owned(),
            retained_wal_bytes: Some(24 << 20),
            confirmed_lag_bytes: Some(2048),
            active: true,
            active_pid: Some(4711),
            wal_status: Some("reserved".to_owned()),
            safe_wal_size: Some(4 << 30),
            failover: Some(true),
            ..SlotStatistics::default()
        }),
        walsender: Some(Walsender {
            is_busy: false,
            busy_seconds: None,
            synchronized_standbys: Vec::new(),
            pid: 4711,
            sent_lag_bytes: Some(0),
            write_lag_bytes: Some(512),
            flush_lag_bytes: Some(2048),
            sync_state: Some("async".to_owned()),
            wait_event: Some("WalSenderWaitForWal".to_owned()),
        }),
        ..SlotReport::default()
    };
    (relay, monitor)
}

#[test]
fn a_healthy_relay_shows_its_rates_and_its_slot() {
    let (relay, monitor) = healthy();
    let status = status_of(&relay, &monitor);
    // The earlier status is 2 s older, so both rates round to 120/s.
    let mut before = StatusSnapshot { uptime_seconds: 11_518.0, ..status.clone() };
    before.events_received -= 240;
    before.relay.sinks[0].delivered -= 239;
    insta::assert_snapshot!(render(&status, Some(&before)), @r"
    relay       orders, version 0.1.0, up for 3h12m
    state       streaming
    events      received 120/s, delivered 120/s
    unsettled   none
    held by     nothing
    lag         2KiB of WAL and 250ms behind the database
    time left   the slot is not at risk; the WAL volume is not monitored
    slot        orders: active (pid 4711), wal_status reserved (its WAL is kept), enabled for failover
    WAL         24MiB retained, 4GiB headroom, growth 1.3MiB/s; confirmed up to 16/B374D848
    walsender   pid 4711, lag: sent 0B, write 512B, flush 2KiB; async, waiting for new WAL
    sinks       events: connected, delivered 1234567
    alerts      none firing
    last error  none
    ");
}

#[test]
fn a_relay_is_caught_up_once_it_has_confirmed_the_sampled_end_of_the_wal() {
    let (mut relay, mut monitor) = healthy();
    monitor.wal_position = relay.confirmed.lsn();
    let unsettled = |relay: &RelayStatus, monitor: &SlotReport| {
        let shown = render(&status_of(relay, monitor), NO_EARLIER_STATUS);
        shown.lines().find(|line| line.starts_with("unsettled")).unwrap().to_owned()
    };
    insta::assert_snapshot!(
        unsettled(&relay, &monitor),
        @"unsettled   none; caught up with all commits until 03:04:05 UTC (16/B374D848)"
    );

    // It is not caught up while an event is held, or once the WAL has grown.
    relay.parked.waiting = 1;
    assert_eq!(unsettled(&relay, &monitor), "unsettled   none");
    relay.parked.waiting = 0;
    monitor.wal_position = monitor.wal_position.plus(1);
    assert_eq!(unsettled(&relay, &monitor), "unsettled   none");
}

#[test]
fn a_halted_relay_shows_its_fix_its_alerts_and_the_risk_to_its_slot() {
    let (mut relay, mut monitor) = healthy();
    let reason = "event `7` cannot be delivered to `orders`: too large (10)".to_owned();
    let fix = "to give it up: `pgoutbox parked skip --id 7`".to_owned();
    let failure = ReportedFailure::new("too large (10)", /* fix */ None);
    let cause = Clause::new("event `7` cannot be delivered to `orders`", failure.clone());
    relay.set_state(State::Halted { reason: reason.clone(), fix: Some(fix) }, vec![cause]);
    relay.window_events = 3;
    relay.window_bytes = 12_288;
    relay.oldest_unacknowledged = Some(Timestamp::default());
    let oldest = OldestUnsettledEvent {
        event: "7".to_owned(),
        sink: "events".to_owned(),
        destination: "orders".to_owned(),
        ..OldestUnsettledEvent::default()
    };
    relay.blocked_by = Some(oldest.with_failure("7", failure));
    relay.last_error = Some(LastError { at: Timestamp::from_micros(EXAMPLE_TIME_MICROS), reason });
    relay.reconnects = 2;

    // The slot is about to be lost, and the monitor's last sample has failed.
    let slot = monitor.slot.as_mut().unwrap();
    slot.wal_status = Some("unreserved".to_owned());
    slot.safe_wal_size = Some(-1024);
    monitor.lag.lag_seconds = Some(7500.0);
    monitor.seconds_to_exhaustion = Some(200.0);
    monitor.seconds_to_full_disk = Some(100_000.0);
    monitor.lag.failure = Some("cannot connect".to_owned());
    // `missing` lists the values that the monitor cannot measure.
    monitor.missing = vec!["`safe_wal_size`: cannot be read".to_owned()];
    let danger = "the slot is about to be lost".to_owned();
    monitor.add_warning(ReportedOrigin::Other, danger, "raise it".to_owned());

    // Two alerts fire. Both are on the metric `halted` and have a `condition`, which says that the
    // metric is still past its threshold. They are therefore listed under the halt.
    let mut status = status_of(&relay, &monitor);
    let halted = AlertStatus {
        name: "PgoutboxHalted".to_owned(),
        state: "firing".into(),
        severity: "critical".into(),
        metric: "halted".into(),
        rule: "above 0".to_owned(),
        value: Some("1".to_owned()),
        since: None,
        labels: BTreeMap::new(),
        summary: Some("halted".to_owned()),
        description: None,
        fix: Some("skip it".to_owned()),
        runbook_url: None,
        condition: Some(Explanation::new("halted".to_owned())),
    };
    let backlog = AlertStatus {
        name: "PgoutboxBacklog".to_owned(),
        severity: "warning".into(),
        summary: None,
        fix: None,
        ..halted.clone()
    };
    status.alerts = vec![halted, backlog];

    insta::assert_snapshot!(render(&status, NO_EARLIER_STATUS), @r"
    relay       orders, version 0.1.0, up for 3h12m, 2 reconnects to PostgreSQL
    state       halted
    critical    event `7` cannot be delivered to `orders`: too large (10)
                  since: 1970-01-01 00:00 UTC
                  effect: nothing past this point is confirmed until an operator acts
                  fix: to give it up: `pgoutbox parked skip --id 7`
                  alerts: PgoutboxHalted, PgoutboxBacklog
    warning     the database's figures are from 03:04:05 UTC, because the last check failed: cannot connect
    events      received unknown, delivered unknown
    unsettled   3 events (read, but not yet delivered), the oldest committed 12s ago
    held by     event `7` for sink `events`, `orders`: it cannot be delivered
    lag         2KiB of WAL and 2h5m behind the database
    time left   3m20s until the slot may be lost, 1d3h until the WAL volume is full
    slot        orders: active (pid 4711), wal_status unreserved (the next checkpoint may remove its WAL), enabled for failover
    WAL         24MiB retained, -1KiB headroom, growth 1.3MiB/s; confirmed up to 16/B374D848
    walsender   pid 4711, lag: sent 0B, write 512B, flush 2KiB; async, waiting for new WAL
    monitor     the slot is about to be lost; fix: raise it
                `safe_wal_size`: cannot be read
    sinks       events: connected, delivered 1234567
    alerts      critical PgoutboxHalted, warning PgoutboxBacklog
    ");
}

#[test]
fn blocked_sinks_and_open_transactions_are_listed() {
    let (mut relay, mut monitor) = healthy();
    relay.state = State::Streaming;
    let blocked = |destination: Option<&str>, reason: &str| BlockedDestination {
        destination: destination.map(str::to_owned),
        reason: reason.to_owned(),
        ..BlockedDestination::default()
    };
    relay.sinks[0].connected = false;
    relay.sinks[0].blocked = vec![blocked(None, "no broker")];
    relay.sinks.push(SinkStatus {
        name: "tasks".to_owned(),
        connected: true,
        blocked: vec![blocked(Some("payments with paid"), "nack")],
        delivered: 3,
        ..SinkStatus::default()
    });

    // The slot has no WAL limit, and five transactions hold it back, of which three are listed.
    monitor.max_slot_wal_keep_size = None;
    let slot = monitor.slot.as_mut().unwrap();
    slot.safe_wal_size = None;
    slot.active = false;
    slot.inactive_since = Some(Timestamp::from_micros(EXAMPLE_TIME_MICROS));
    monitor.walsender.as_mut().unwrap().sync_state = Some("quorum".to_owned());
    let open_transaction = |pid: i32| HoldingTransaction {
        pid: Some(pid),
        database: Some("shop".to_owned()),
        application_name: (pid == 7).then(|| "billing".to_owned()),
        age_seconds: 750.0,
        ..HoldingTransaction::default()
    };
    let prepared = HoldingTransaction {
        gid: Some("tx-1".to_owned()),
        age_seconds: 90_000.0,
        ..HoldingTransaction::default()
    };
    monitor.holding = vec![
        prepared,
        open_transaction(7),
        open_transaction(8),
        open_transaction(9),
        open_transaction(10),
    ];

    insta::assert_snapshot!(render(&status_of(&relay, &monitor), NO_EARLIER_STATUS), @r"
    relay       orders, version 0.1.0, up for 3h12m
    state       streaming
    critical    sink `events` cannot connect to its broker
                  since: 1970-01-01 00:00 UTC
                  effect: events for this sink wait or are parked
                  fix: restore access to the broker; delivery then resumes automatically
                  detail: no broker
    warning     `payments with paid` of sink `tasks` is blocked: nack
    events      received unknown, delivered unknown
    unsettled   none
    held by     nothing
    lag         2KiB of WAL and 250ms behind the database
    time left   unknown: WAL retention is unlimited (`max_slot_wal_keep_size`)
    slot        orders: inactive since 2026-01-02T03:04:05.000000Z, wal_status reserved (its WAL is kept), enabled for failover
    WAL         24MiB retained, no limit, growth 1.3MiB/s; confirmed up to 16/B374D848
    walsender   pid 4711, lag: sent 0B, write 512B, flush 2KiB; quorum, waiting for new WAL
    WAL held    by prepared transaction `tx-1`, for 1d1h
                by pid 7 (`billing`) in `shop`, for 12m30s
                by pid 8 in `shop`, for 12m30s
                and by 2 more
    sinks       events: not connected, blocked, delivered 1234567
                tasks: connected, blocked, delivered 3
                  `payments with paid`: blocked
    alerts      none firing
    last error  none
    ");
}

#[test]
fn held_and_parked_events_are_listed_by_cause() {
    let (mut relay, monitor) = healthy();
    relay.started_at = Timestamp::from_micros(EXAMPLE_TIME_MICROS);
    let minutes_after_start =
        |minutes: i64| Timestamp::from_micros(relay.started_at.as_micros() + minutes * 60_000_000);
    let refund = ObstacleStatus {
        reason: "writing to topic `refund` is not allowed (TOPIC_AUTHORIZATION_FAILED)".to_owned(),
        code: "TOPIC_AUTHORIZATION_FAILED".to_owned(),
        fix: Some("kafka-acls.sh --bootstrap-server b:9092 --add --topic refund".to_owned()),
        since: minutes_after_start(7),
        events: 43,
        parked: 43,
        keys: 2,
        ..ObstacleStatus::default()
    };
    let order = ObstacleStatus {
        code: "INVALID_RECORD".to_owned(),
        reason: "topic `order` refuses the event: invalid record (INVALID_RECORD)".to_owned(),
        since: minutes_after_start(-60 * 24),
        event: "7".to_owned(),
        events: 1,
        keys: 1,
        ..ObstacleStatus::default()
    };
    relay.parked = ParkedStatus {
        events: 43,
        dead: 0,
        bytes: 12_288,
        keys: 2,
        // The event for `order` is still held in memory.
        waiting: 1,
        max_events: 200_000,
        max_bytes: 1 << 30,
        failure: None,
        obstacles: vec![order, refund],
        // The relay has left this many further obstacles out of its status.
        more_obstacles: 3,
        ..ParkedStatus::default()
    };

    let parked_section = |relay: &RelayStatus| {
        let shown = render(&status_of(relay, &monitor), NO_EARLIER_STATUS);
        let mut is_parked = false;
        let lines = shown.lines().filter(|line| {
            is_parked = line.starts_with("waiting ") || (is_parked && line.starts_with(' '));
            is_parked
        });
        Vec::from_iter(lines).join("\n")
    };
    insta::assert_snapshot!(parked_section(&relay), @r"
    waiting     43 events with 2 keys have been parked since 03:11 UTC; see the cause above
                1 event has been waiting in memory since 2026-01-01 03:04 UTC (event `7`): topic `order` refuses the event: invalid record (INVALID_RECORD)
                  fix: `pgoutbox parked show 7`; to skip the event: `pgoutbox parked skip --id 7 --reason 'WHY'`
    waiting     and 3 more causes: `pgoutbox parked list`
    ");

    // Now the parking table is full and cannot be written, so the window has filled up.
    relay.parked.events = 200_000;
    relay.parked.obstacles = Vec::new();
    relay.parked.more_obstacles = 0;
    relay.parked.failure = Some("cannot execute INSERT in a read-only transaction".to_owned());
    relay.window_full = true;
    relay.blocked_by =
        Some(OldestUnsettledEvent { event: "7".to_owned(), ..OldestUnsettledEvent::default() });
    insta::assert_snapshot!(parked_section(&relay), @r"
    waiting     cannot park events: cannot execute INSERT in a read-only transaction
    waiting     the window is full: delivery is blocked by event `7`
                parking capacity used: 200000 of 200000 events, 12KiB of 1GiB; to gain time, raise `parking.max_events` or `parking.max_bytes`, and reload
    ");
}

/// A relay of another version may send unknown fields, and omit known ones.
#[test]
fn a_status_with_unknown_or_missing_fields_is_parsed() {
    let (relay, monitor) = healthy();
    let mut document = serde_json::to_value(status_of(&relay, &monitor)).unwrap();
    document["later"] = json!({"figure": 1});
    let status = StatusSnapshot::deserialize(&document).unwrap();
    assert_eq!(
        render(&status, NO_EARLIER_STATUS),
        render(&status_of(&relay, &monitor), NO_EARLIER_STATUS)
    );

    let document = json!({"name": "orders", "version": "9", "state": "standby", "holder": "pid 7"});
    let status = StatusSnapshot::deserialize(&document).unwrap();
    assert_eq!(status.relay.state, State::Standby { holder: "pid 7".to_owned() });
    // The document has neither the slot's name nor its statistics.
    assert!(render(&status, NO_EARLIER_STATUS).contains("slot        unknown: unknown\n"));
    // The field `state` is required, so a document without it is rejected.
    assert!(
        StatusSnapshot::deserialize(&json!({"name": "orders"})).is_err(),
        "a relay gives its state"
    );
}

#[test]
fn the_last_error_is_omitted_if_it_is_the_reason_for_the_state() {
    let (mut relay, monitor) = healthy();
    let at = Timestamp::from_micros(EXAMPLE_TIME_MICROS);
    relay.last_error = Some(LastError { at, reason: "no broker".to_owned() });
    let last = "\nlast error  2026-01-02T03:04:05.000000Z: no broker";
    for (state, is_shown) in [
        (State::Streaming, true),
        (State::Blocked { reason: "nack".to_owned() }, true),
        (State::Blocked { reason: "no broker".to_owned() }, false),
    ] {
        relay.state = state;
        let lines = render(&status_of(&relay, &monitor), NO_EARLIER_STATUS);
        assert_eq!(lines.ends_with(last), is_shown, "{lines}");
        assert_eq!(lines.contains("last error"), is_shown, "{lines}");
    }
}

#[test]
fn the_lag_shows_the_age_of_a_sample_older_than_two_seconds() {
    let (relay, monitor) = healthy();
    let mut status = status_of(&relay, &monitor);
    for (age, expected) in [
        (2.0, "2KiB of WAL and 250ms behind the database\n"),
        (4.0, "2KiB of WAL and 250ms behind the database (measured 4s ago)\n"),
    ] {
        status.monitor_age_seconds = Some(age);
        let lines = render(&status, NO_EARLIER_STATUS);
        assert!(lines.contains(&format!("\nlag         {expected}")), "{lines}");
    }

    // Without a sample, no age is shown, and the lag in seconds is unknown. The lag in bytes then
    // comes from the relay, which has confirmed all that it has received.
    status.monitor = SlotReport::default();
    let lines = render(&status, NO_EARLIER_STATUS);
    assert!(lines.contains("\nlag         0B of WAL behind the database\n"), "{lines}");
}

#[test]
fn one_event_and_one_reconnect_are_singular() {
    let (mut relay, monitor) = healthy();
    relay.window_events = 1;
    relay.window_bytes = 512;
    relay.reconnects = 1;
    relay.oldest_unacknowledged = Some(Timestamp::default());
    let lines = render(&status_of(&relay, &monitor), NO_EARLIER_STATUS);
    assert!(lines.contains(", 1 reconnect to PostgreSQL\n"), "{lines}");
    assert!(lines.contains("unsettled   1 event (read, but not yet delivered), "), "{lines}");
}

#[test]
fn the_later_of_the_relays_and_the_slots_confirmed_position_is_shown() {
    let (mut relay, mut monitor) = healthy();
    relay.confirmed = Default::default();
    relay.received = Default::default();
    relay.state = State::Standby { holder: "pid 7 (`pgoutbox:orders`)".to_owned() };
    let assert_confirmed = |relay: &RelayStatus, monitor: &SlotReport, expected: &str| {
        let lines = render(&status_of(relay, monitor), NO_EARLIER_STATUS);
        assert!(lines.contains(&format!("; confirmed up to {expected}\n")), "{expected}: {lines}");
    };

    // The slot's position is the end of the WAL minus its lag of 2048 (0x800) bytes.
    monitor.wal_position = Lsn::new(0x16_B374_E048);
    assert_confirmed(&relay, &monitor, "16/B374D848");
    assert_confirmed(&relay, &SlotReport::default(), "unknown");

    // The relay's position is ahead after a recent confirmation, and behind if it has been a
    // standby for a while.
    relay.confirmed = Lsn::new(0x16_B374_D900).into();
    assert_confirmed(&relay, &monitor, "16/B374D900");
    relay.confirmed = Lsn::new(0x16_0000_0000).into();
    assert_confirmed(&relay, &monitor, "16/B374D848");
}

#[test]
fn the_slot_is_called_safe_only_after_a_forecast_by_the_active_instance() {
    let (relay, monitor) = healthy();
    let standby = RelayStatus { state: State::Standby { holder: String::new() }, ..relay.clone() };
    let too_early = SlotReport { is_forecast_pending: true, ..monitor.clone() };
    let mut failing = monitor.clone();
    failing.lag.failure = Some("refused".to_owned());

    for (relay, monitor) in [(&standby, &monitor), (&relay, &too_early), (&relay, &failing)] {
        let lines = render(&status_of(relay, monitor), NO_EARLIER_STATUS);
        assert!(lines.contains("time left   unknown"), "{lines}");
    }
}

#[test]
fn the_uptime_is_that_of_the_process() {
    let (mut relay, monitor) = healthy();
    relay.started_at = Timestamp::from_micros(3_600_000_000);
    let process_started_at = Some(Timestamp::default());
    let status = StatusSnapshot { process_started_at, ..status_of(&relay, &monitor) };
    let lines = render(&status, NO_EARLIER_STATUS);
    assert!(lines.contains("up for 4h12m, last reloaded 3h12m ago\n"), "{lines}");
}

#[test]
fn the_slot_is_unknown_before_the_first_sample() {
    let (relay, _) = healthy();
    let lines = render(&status_of(&relay, &SlotReport::default()), NO_EARLIER_STATUS);
    assert!(lines.contains("time left   unknown\n"), "{lines}");
    assert!(lines.contains("slot        orders: unknown\n"), "{lines}");
}

/// Returns a status with these event counters. A different `started_micros` means that the relay
/// has restarted.
fn status_with_counters(
    uptime_seconds: f64,
    started_micros: i64,
    received: u64,
    delivered: u64,
) -> StatusSnapshot {
    let (mut relay, monitor) = healthy();
    relay.started_at = Timestamp::from_micros(started_micros);
    relay.sinks[0].delivered = delivered;
    // Deliveries are summed over all sinks, so a second, idle sink must not change the rate.
    relay.sinks.push(SinkStatus::default());
    StatusSnapshot { uptime_seconds, events_received: received, ..status_of(&relay, &monitor) }
}

#[test]
fn rates_need_two_statuses_without_a_restart_in_between() {
    let first_start = 1;
    let second_start = 2;
    // After 7 s, the relay has received 10 events and delivered 5.
    let before = status_with_counters(7.0, first_start, 10, 5);
    for (now, rates) in [
        // Two seconds later, it has received 20 more and delivered 1 more.
        (status_with_counters(9.0, first_start, 30, 6), "received 10.0/s, delivered 0.5/s"),
        // The relay has restarted.
        (status_with_counters(9.0, second_start, 30, 6), "received unknown, delivered unknown"),
        // The count of delivered events has decreased.
        (status_with_counters(9.0, first_start, 20, 1), "received 5.0/s, delivered unknown"),
        // No time has passed.
        (before.clone(), "received unknown, delivered unknown"),
    ] {
        let lines = render(&now, Some(&before));
        assert!(lines.contains(&format!("\nevents      {rates}\n")), "{rates}: {lines}");
    }
}

#[test]
fn only_a_low_rate_has_a_decimal() {
    assert_eq!(show_rate(0.0), "0.0/s");
    assert_eq!(show_rate(12.34), "12.3/s");
    assert_eq!(show_rate(1234.5), "1234/s");
}

#[test]
fn an_empty_routing_key_a_one_byte_lag_and_unknown_sizes_are_simplified() {
    let mut status = StatusSnapshot::default();
    let destination = "exchange orders, routing key ".to_owned();
    status.relay.blocked_by =
        Some(OldestUnsettledEvent { destination, ..OldestUnsettledEvent::default() });
    // A lag of 1 byte comes from a tagged position, and is shown as 0.
    status.monitor.walsender = Some(Walsender { flush_lag_bytes: Some(1), ..Walsender::default() });
    let text: String =
        status_lines(&status, NO_EARLIER_STATUS).into_iter().map(|it| it.text).collect();
    for expected in ["`exchange orders`", "flush 0B", "retained size unknown, headroom unknown"] {
        assert!(text.contains(expected), "{text}");
    }
}
