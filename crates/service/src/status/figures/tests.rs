//! Tests the values of the alert metrics and the texts of their alerts.
//!
//! `M` is `AlertMetric`. A `History` remembers earlier readings, from which it derives durations
//! and rates.
//!
//! A metric that answers a question, such as `RelayActive`, is 1 or 0.

use pgoutbox_config::AlertRule;
use pgoutbox_postgres::monitor::{
    HoldingTransaction, SlotReport, SlotStatistics, WalHolder, Walsender,
};
use pgoutbox_postgres_client::{HostingPlatform, ManagedServer};
use pgoutbox_postgres_store::TableGap;
use pgoutbox_postgres_store::receipts::ReceiptStatus;
use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::FailureCount;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::state::{
    BlockedDestination, Clause, ObstacleStatus, ParkedStatus, PublicationGap, RelayStatus,
    ReportedFailure, SinkStatus,
};
use pgoutbox_report::lag::{LagReport, UnreadStatus};

use super::super::readings::{History, Moment};
use super::*;
use crate::status::{ProblemTracker, StatusSnapshot};

const NO_FAILURES: Vec<FailureCount> = Vec::new();

const GIB: f64 = 1_073_741_824.0;

/// Returns a connected sink named `events` that has delivered this many events.
fn sink(delivered: u64) -> SinkStatus {
    SinkStatus { name: "events".to_owned(), connected: true, delivered, ..SinkStatus::default() }
}

/// Returns a healthy relay that has confirmed everything up to LSN 1000.
fn streaming_relay() -> RelayStatus {
    RelayStatus {
        state: State::Streaming,
        ownership: Ownership::Owner,
        slot: Some("orders".to_owned()),
        confirmed: Lsn::new(1000).into(),
        received: Lsn::new(1000).into(),
        sinks: vec![sink(7)],
        ..RelayStatus::default()
    }
}

/// Returns the monitor's report of an active slot that retains 5 GiB of WAL and lags by 3 GiB.
fn monitor_report() -> SlotReport {
    let slot = SlotStatistics {
        name: "orders".to_owned(),
        active: true,
        wal_status: Some("reserved".to_owned()),
        retained_wal_bytes: Some(5 << 30),
        confirmed_lag_bytes: Some(3 << 30),
        ..SlotStatistics::default()
    };
    SlotReport {
        lag: LagReport {
            looked_at: Some(Timestamp::from_micros(1)),
            lag_seconds: Some(0.0),
            ..LagReport::default()
        },
        slot: Some(slot),
        ..SlotReport::default()
    }
}

/// Returns the readings of an active relay without earlier samples or delivery failures.
fn readings_of(relay: RelayStatus, slot: SlotReport) -> Readings {
    History::default().take_readings(relay, slot, NO_FAILURES, Moment::now())
}

fn after(begin: Moment, seconds: f64) -> Moment {
    Moment { instant: begin.instant + std::time::Duration::from_secs_f64(seconds), ..begin }
}

#[track_caller]
fn value_and_explanation(readings: &Readings, metric: M) -> (f64, Explanation) {
    (readings.rule_value(metric).unwrap(), readings.explain(metric))
}

#[track_caller]
fn assert_value(readings: &Readings, metric: M, expected: f64) {
    let (value, explanation) = value_and_explanation(readings, metric);
    assert!((value - expected).abs() < 0.01, "{metric:?} is {value}: {explanation:?}");
}

#[test]
fn a_healthy_relay_triggers_no_default_rule() {
    let mut slot = monitor_report();
    slot.max_slot_wal_keep_size = Some(10 << 30);
    slot.slot.as_mut().unwrap().confirmed_lag_bytes = Some(0);
    let readings = readings_of(streaming_relay(), slot);
    let runbook_base_url = "docs/runbooks";
    for rule in AlertRule::defaults(runbook_base_url) {
        if let Some(value) = readings.rule_value(rule.metric) {
            assert!(!rule.bound.is_past(value, rule.threshold), "{} at {value}", rule.name);
        }
    }
}

#[test]
fn the_time_since_a_delivery_grows_only_while_events_wait() {
    let mut history = History::default();
    let begin = Moment::now();
    let mut read_at = |second, delivered, window_events| {
        let relay =
            RelayStatus { window_events, sinks: vec![sink(delivered)], ..streaming_relay() };
        history.take_readings(relay, monitor_report(), NO_FAILURES, after(begin, second))
    };

    // Three events start to wait at second 100.
    assert_value(&read_at(0.0, 7, 0), M::SecondsSinceDelivery, 0.0);
    assert_value(&read_at(100.0, 7, 3), M::SecondsSinceDelivery, 0.0);
    let readings = read_at(160.0, 7, 3);
    assert_value(&readings, M::SecondsSinceDelivery, 60.0);
    let (_, explanation) = value_and_explanation(&readings, M::SecondsSinceDelivery);
    let headline = "no event has been acknowledged for 1m although 3 are waiting";
    assert_eq!(explanation.headline, headline);

    // A delivery resets the time, and an empty window keeps it at 0.
    assert_value(&read_at(170.0, 8, 3), M::SecondsSinceDelivery, 0.0);
    assert_value(&read_at(500.0, 8, 0), M::SecondsSinceDelivery, 0.0);
}

#[test]
fn parked_events_count_as_undelivered() {
    let mut history = History::default();
    let begin = Moment::now();
    let mut read_at = |second| {
        let relay = RelayStatus { parked: parked(43), sinks: vec![sink(7)], ..streaming_relay() };
        history.take_readings(relay, monitor_report(), NO_FAILURES, after(begin, second))
    };
    // The first reading starts the time for which the events have waited.
    read_at(0.0);
    let readings = read_at(60.0);
    assert_value(&readings, M::SecondsSinceDelivery, 60.0);
    let (_, explanation) = value_and_explanation(&readings, M::SecondsSinceDelivery);
    assert_eq!(explanation.fix.as_deref(), Some("kafka-acls.sh --add"));
}

#[test]
fn a_position_is_stuck_only_while_there_is_wal_past_it() {
    let mut history = History::default();
    let begin = Moment::now();
    let mut read_at = |second, received| {
        let relay = RelayStatus { received: Lsn::new(received).into(), ..streaming_relay() };
        history.take_readings(relay, monitor_report(), NO_FAILURES, after(begin, second))
    };
    // The confirmed position stays at 1000, and the WAL passes it at second 901.
    assert_value(&read_at(0.0, 1000), M::SecondsSinceConfirm, 0.0);
    assert_value(&read_at(900.0, 1000), M::SecondsSinceConfirm, 0.0);
    assert_value(&read_at(901.0, 1500), M::SecondsSinceConfirm, 0.0);
    assert_value(&read_at(1501.0, 1500), M::SecondsSinceConfirm, 600.0);
}

#[test]
fn topics_with_new_partitions_are_named() {
    let changed = SinkStatus { changed_topics: vec!["orders".to_owned()], ..sink(7) };
    let readings = readings_of(
        RelayStatus { sinks: vec![sink(7), changed], ..streaming_relay() },
        monitor_report(),
    );
    assert_value(&readings, M::PartitionsChanged, 1.0);
    let (_, explanation) = value_and_explanation(&readings, M::PartitionsChanged);
    assert_eq!(explanation.headline, "the partition count of `orders` changed, which remaps keys");
}

#[test]
fn failures_are_counted_by_reason_over_the_last_minute() {
    let mut history = History::default();
    let begin = Moment::now();
    let mut read_at = |second, total| {
        let reason = "NOT_ENOUGH_REPLICAS".to_owned();
        let failures = vec![FailureCount { sink: "events".to_owned(), reason, total }];
        history.take_readings(streaming_relay(), monitor_report(), failures, after(begin, second))
    };

    // One delivery fails per second, for 90 seconds.
    for second in 0..=50 {
        let second = f64::from(second);
        assert_value(&read_at(second, second), M::FailuresPerMinute, second);
    }
    let (value, explanation) = value_and_explanation(&read_at(90.0, 90.0), M::FailuresPerMinute);
    // Of the 90 failures, about 60 fall within the last minute.
    assert!((55.0..=65.0).contains(&value), "{value}");
    let cause = "in sink `events`: NOT_ENOUGH_REPLICAS";
    assert!(explanation.details[0].ends_with(cause), "{explanation:?}");

    // The failures stop, and drop out of the last minute.
    for second in [120.0, 180.0, 200.0] {
        read_at(second, 90.0);
    }
    let readings = read_at(201.0, 90.0);
    assert_value(&readings, M::FailuresPerMinute, 0.0);
    let (_, explanation) = value_and_explanation(&readings, M::FailuresPerMinute);
    assert_eq!(explanation.headline, "0 deliveries failed within a minute");
}

#[test]
fn failed_deliveries_are_blamed_only_on_what_fails() {
    let obstacle = |sink: &str, code: &str, events| ObstacleStatus {
        sink: sink.to_owned(),
        code: code.to_owned(),
        reason: format!("the error of {code}"),
        fix: Some(format!("the fix of {code}")),
        events,
        parked: events,
        ..ObstacleStatus::default()
    };
    // Most events wait behind the gap of one table, and another table is not published.
    let obstacles = vec![
        obstacle("", "table_gap", 900),
        obstacle("events", "no_topic", 3),
        obstacle("events", "refused", 2),
    ];
    let relay = RelayStatus {
        state: State::Halted { reason: "a table is not published".to_owned(), fix: None },
        parked: ParkedStatus { events: 905, obstacles, ..ParkedStatus::default() },
        ..streaming_relay()
    };
    let mut readings = readings_of(relay, monitor_report());
    let mut explain = |reason: &str| {
        let reason = reason.to_owned();
        readings.failures = vec![FailureCount { sink: "events".to_owned(), reason, total: 20.0 }];
        readings.explain(M::FailuresPerMinute)
    };

    let Explanation { headline, details, fix, .. } = explain("no_topic");
    assert_eq!(
        headline,
        "the error of no_topic: 3 events are parked: 20 deliveries failed within a minute"
    );
    assert_eq!(details, ["20 in sink `events`: no_topic"]);
    assert!(fix.unwrap().contains("the fix of no_topic"));

    // A failure without a code is counted and grouped under different names.
    assert!(explain("rejected").headline.starts_with("the error of refused"));
    // These failures have left no event waiting.
    assert_eq!(explain("timeout").headline, "20 deliveries failed within a minute");
}

#[test]
fn a_disconnected_sink_does_not_count_as_blocked() {
    let blocked = |destination: Option<&str>, reason: &str| BlockedDestination {
        destination: destination.map(str::to_owned),
        reason: reason.to_owned(),
        ..BlockedDestination::default()
    };
    let disconnected = SinkStatus {
        connected: false,
        blocked: vec![blocked(None, "connection refused")],
        ..sink(0)
    };
    let stuck = SinkStatus {
        name: "tasks".to_owned(),
        blocked: vec![blocked(Some("payments"), "low on memory")],
        ..sink(0)
    };
    let readings = readings_of(
        RelayStatus { sinks: vec![disconnected, stuck], ..streaming_relay() },
        monitor_report(),
    );

    let (count, explanation) = value_and_explanation(&readings, M::SinksDisconnected);
    assert!((count - 1.0).abs() < f64::EPSILON);
    assert_eq!(explanation.headline, "sink `events` cannot connect to its broker");
    assert_eq!(explanation.details, ["connection refused"]);

    let (count, explanation) = value_and_explanation(&readings, M::SinksBlocked);
    assert!((count - 1.0).abs() < f64::EPSILON);
    assert_eq!(explanation.headline, "`payments` of sink `tasks` is blocked: low on memory");
}

#[test]
fn an_event_that_must_not_be_parked_blocks_its_sink() {
    // `halts` means that the route has `refused: halt`, so that its rejected events stay in memory.
    let halts = ObstacleStatus { halts: true, parked: 0, ..refund_obstacle() };
    let state_causes = vec![Clause::new("event `7`", halts.failure())];
    let parked = ParkedStatus { obstacles: vec![halts], ..parked(0) };
    let state = State::Blocked { reason: "event `7`".to_owned() };
    let readings = readings_of(
        RelayStatus { state, state_causes, parked: parked.clone(), ..streaming_relay() },
        monitor_report(),
    );
    assert_value(&readings, M::SinksBlocked, 1.0);
    let (_, explanation) = value_and_explanation(&readings, M::SinksBlocked);
    assert_eq!(
        (&*explanation.headline, explanation.fix.as_deref()),
        ("event `7`: writing to topic `refund` is not allowed", Some("kafka-acls.sh --add"))
    );

    // Once the relay is halted, the alert on the halt reports the event instead.
    let state = State::Halted { reason: "event `7`".to_owned(), fix: None };
    assert_value(
        &readings_of(RelayStatus { state, parked, ..streaming_relay() }, monitor_report()),
        M::SinksBlocked,
        0.0,
    );
}

#[test]
fn the_halt_alert_names_the_event_and_the_fix() {
    let event = |number: u32| ObstacleStatus {
        event: number.to_string(),
        destination: "orders".to_owned(),
        reason: "too large".to_owned(),
        halts: true,
        ..ObstacleStatus::default()
    };
    let reason = "event `0` cannot be delivered to `orders`: too large".to_owned();
    let halted = RelayStatus {
        state: State::Halted { reason, fix: Some("pgoutbox parked skip --id 0".to_owned()) },
        parked: ParkedStatus { obstacles: (0..8).map(event).collect(), ..ParkedStatus::default() },
        ..streaming_relay()
    };
    let (_, explanation) = value_and_explanation(&readings_of(halted, monitor_report()), M::Halted);
    assert!(
        explanation.headline.contains("event `0` cannot be delivered to `orders`"),
        "{explanation:?}"
    );
    assert_eq!(explanation.fix.as_deref(), Some("pgoutbox parked skip --id 0"));
}

/// Returns an obstacle with 43 parked events of two keys, which the topic `refund` has rejected
/// since 2026-01-02 03:04 UTC.
fn refund_obstacle() -> ObstacleStatus {
    ObstacleStatus {
        sink: "events".to_owned(),
        destination: "refund".to_owned(),
        reason: "writing to topic `refund` is not allowed".to_owned(),
        fix: Some("kafka-acls.sh --add".to_owned()),
        since: Timestamp::from_micros(1_767_323_045_000_000),
        event: "7".to_owned(),
        events: 43,
        parked: 43,
        keys: 2,
        ..ObstacleStatus::default()
    }
}

/// Returns the status of a parking table that holds this many `events` in 12 KiB. Its limits are
/// 200 events and 1 GiB. Its only obstacle is [`refund_obstacle`].
fn parked(events: u64) -> ParkedStatus {
    ParkedStatus {
        events,
        bytes: 12_288,
        keys: 2,
        max_events: 200,
        max_bytes: 1 << 30,
        obstacles: vec![refund_obstacle()],
        ..ParkedStatus::default()
    }
}

#[test]
fn a_relay_that_stays_a_standby_has_no_parked_events() {
    let standby_for = |seconds: i64| {
        let mut relay = RelayStatus { parked: parked(190), ..streaming_relay() };
        relay.state = State::Standby { holder: "another relay".to_owned() };
        relay.ownership = Ownership::Standby { holder: "another relay".to_owned() };
        relay.state_since = Timestamp::now().plus_micros(-seconds * 1_000_000);
        // As at the end of a session, the relay forgets the totals of the parking table.
        relay.clear_session();
        readings_of(relay, monitor_report())
    };
    // The values are unknown at first, and become 0 after 30 s as a standby.
    for metric in [M::ParkedEvents, M::ParkedBytes, M::ParkedKeys, M::ParkedShare] {
        assert_eq!(standby_for(0).rule_value(metric), None, "{metric:?}");
        assert_eq!(standby_for(60).rule_value(metric), Some(0.0), "{metric:?}");
    }
}

#[test]
fn the_alert_on_parked_events_names_the_rejection() {
    let readings =
        readings_of(RelayStatus { parked: parked(43), ..streaming_relay() }, monitor_report());
    assert_value(&readings, M::ParkedEvents, 43.0);
    assert_value(&readings, M::ParkedShare, 0.215); // The table holds 43 of 200 events.
    let (_, explanation) = value_and_explanation(&readings, M::ParkedEvents);
    assert_eq!(
        explanation.headline,
        "writing to topic `refund` is not allowed: 43 events are parked"
    );
    insta::assert_snapshot!(explanation.details[0], @"43 events with 2 keys have been parked since 2026-01-02 03:04 UTC, including event `7`");
    assert_eq!(explanation.fix.as_deref(), Some("kafka-acls.sh --add"));

    // A limit of 0 means that the parking table has not been read, or does not exist.
    let unknown = ParkedStatus { max_events: 0, ..parked(0) };
    let readings =
        readings_of(RelayStatus { parked: unknown, ..streaming_relay() }, monitor_report());
    assert_eq!(
        (readings.rule_value(M::ParkedEvents), readings.rule_value(M::ParkedShare)),
        (None, None)
    );
}

#[test]
fn the_alert_on_a_nearly_full_parking_table_names_its_limits() {
    let readings =
        readings_of(RelayStatus { parked: parked(180), ..streaming_relay() }, monitor_report());
    assert_value(&readings, M::ParkedShare, 0.9);
    let (_, explanation) = value_and_explanation(&readings, M::ParkedShare);
    assert!(
        explanation
            .headline
            .ends_with("180 of at most 200 events are parked, using 12KiB of at most 1GiB")
    );
}

#[test]
fn every_alert_of_an_outage_has_the_cause_and_fix_of_its_problem() {
    let blocked =
        vec![BlockedDestination { reason: "refused".to_owned(), ..BlockedDestination::default() }];
    let relay = RelayStatus {
        state: State::Blocked { reason: "refused".to_owned() },
        sinks: vec![SinkStatus { connected: false, blocked, ..sink(0) }],
        window_full: true,
        blocked_by: Some(OldestUnsettledEvent::default()),
        parked: parked(43),
        ..streaming_relay()
    };
    let status = StatusSnapshot { relay: relay.clone(), ..StatusSnapshot::default() };
    // This is the most severe problem that `pgoutbox status` would list.
    let problem = ProblemTracker::default().update(&status).remove(0);

    let mut readings = readings_of(relay, monitor_report());
    for metric in [
        M::SinksDisconnected,
        M::SecondsSinceDelivery,
        M::WindowFull,
        M::ParkedEvents,
        M::SlotLagSeconds,
        M::SlotSecondsToFullDisk,
    ] {
        let Explanation { headline, fix, .. } = readings.explain(metric);
        assert!(
            headline.starts_with(&problem.cause) && fix.unwrap().starts_with(&problem.fix),
            "{headline}"
        );
    }

    // If the archiver fills the disk, it is the cause instead of the outage.
    readings.monitor.disk_filled_by = Some(WalHolder::Archiver);
    assert!(readings.explain(M::SlotSecondsToFullDisk).headline.starts_with("the WAL archiver"));
}

/// The alert's fix removes the disconnected standbys from `synchronized_standby_slots`. If all are
/// connected, it removes the one that is furthest behind.
#[test]
fn the_lag_alert_removes_only_the_awaited_database_standbys() {
    // A disconnected standby has the lag `None`. `remaining` lists the standbys that stay in the
    // setting.
    for (lag_of_b, lag_of_c, remaining) in
        [(None, Some(900), "a, c"), (None, None, "a"), (Some(8), Some(900), "a, b")]
    {
        let standbys = serde_json::json!([
            {"slot": "a", "lag_bytes": 0}, {"slot": "b", "lag_bytes": lag_of_b}, {"slot": "c", "lag_bytes": lag_of_c},
        ]);
        let walsender = Walsender {
            wait_event: Some("WaitForStandbyConfirmation".to_owned()),
            synchronized_standbys: serde_json::from_value(standbys).unwrap(),
            ..Walsender::default()
        };
        let readings = readings_of(
            streaming_relay(),
            SlotReport { walsender: Some(walsender), ..monitor_report() },
        );
        let fix = readings.explain(M::SlotLagSeconds).fix.unwrap();
        assert!(fix.contains(&format!("synchronized_standby_slots = '{remaining}'")), "{fix}");
    }
}

#[test]
fn a_slot_that_a_foreign_client_holds_has_no_active_relay() {
    let held = RelayStatus {
        state: State::Blocked { reason: "slot `orders` is held by pid 7 (`psql`)".to_owned() },
        ownership: Ownership::Obstructed,
        ..streaming_relay()
    };
    let other = readings_of(held, monitor_report());
    let (value, explanation) = value_and_explanation(&other, M::RelayActive);
    assert!(value.abs() < f64::EPSILON);
    assert!(explanation.headline.contains("pid 7 (`psql`)"), "{explanation:?}");

    // `RelayActive` asks whether any instance is relaying. A standby knows that another instance
    // holds the slot, so it reports 1.
    let ownership = Ownership::Standby { holder: "pid 8 (`pgoutbox:orders`)".to_owned() };
    let standby = RelayStatus { ownership, ..streaming_relay() };
    let standby = readings_of(standby, monitor_report());
    assert_value(&standby, M::RelayActive, 1.0);
}

/// Returns a report in which a 12-minute-old transaction of pid 4711 makes the slot retain 3 GiB of
/// WAL.
fn report_with_open_transaction() -> SlotReport {
    let holder = HoldingTransaction {
        pid: Some(4711),
        database: Some("shop".to_owned()),
        age_seconds: 720.0,
        ..HoldingTransaction::default()
    };
    let statistics = SlotStatistics {
        name: "orders".to_owned(),
        retained_wal_bytes: Some(3 << 30),
        catalog_xmin_age: Some(120_000_000),
        ..SlotStatistics::default()
    };
    // The server is 3 GiB past the position that `streaming_relay` has confirmed.
    let wal_position = Lsn::new(1000 + (3 << 30));
    SlotReport { holding: vec![holder], slot: Some(statistics), wal_position, ..monitor_report() }
}

#[test]
fn an_open_transaction_explains_retained_wal() {
    let readings = readings_of(streaming_relay(), report_with_open_transaction());
    let (value, explanation) = value_and_explanation(&readings, M::SlotRetainedWalBytes);
    assert!((value - 3.0 * GIB).abs() < 1.0);
    assert!(explanation.headline.ends_with(": the server retains 3GiB of WAL for slot `orders`"));
    assert!(
        explanation.headline.contains("pid 4711 in database `shop`, 12m old"),
        "{explanation:?}"
    );
    assert_eq!(explanation.fix.as_deref(), Some("`SELECT pg_terminate_backend(4711)`"));
    assert_value(&readings, M::SlotCatalogXminAge, 120e6);
}

#[test]
fn the_fix_is_worded_for_the_managed_service() {
    let managed = Some(ManagedServer { platform: HostingPlatform::Rds, cluster: String::new() });
    let readings =
        readings_of(streaming_relay(), SlotReport { managed, ..report_with_open_transaction() });
    let (_, explanation) = value_and_explanation(&readings, M::SlotUnlimitedWalBytes);
    let fix = explanation.fix.unwrap();
    assert!(fix.contains("DB parameter group") && !fix.contains("ALTER SYSTEM"), "{fix}");
}

#[test]
fn an_open_transaction_is_not_blamed_for_a_broker_outage() {
    let state = State::Starting { reason: "no broker of `b:1` can be reached".to_owned() };
    let starting = RelayStatus { state, ownership: Ownership::LacksBroker, ..streaming_relay() };
    let readings = readings_of(starting, report_with_open_transaction());
    for metric in [M::RelayActive, M::SlotActive, M::SlotConfirmedLagBytes] {
        let (_, explanation) = value_and_explanation(&readings, metric);
        assert!(explanation.headline.contains("no broker of `b:1`"), "{metric:?}: {explanation:?}");
        assert!(!explanation.fix.unwrap().contains("4711"), "{metric:?}");
    }

    // The transaction does retain WAL, but it is only a detail, because the outage is the more
    // likely cause.
    let (_, explanation) = value_and_explanation(&readings, M::SlotRetainedWalBytes);
    assert!(explanation.details[0].contains("4711") && !explanation.fix.unwrap().contains("4711"));
}

#[test]
fn a_failing_monitor_makes_its_metrics_unknown() {
    let failing = SlotReport {
        lag: LagReport { failure: Some("connection refused".to_owned()), ..monitor_report().lag },
        ..monitor_report()
    };
    let readings = readings_of(streaming_relay(), failing);
    assert_value(&readings, M::MonitorUp, 0.0);
    let (_, explanation) = value_and_explanation(&readings, M::MonitorUp);
    assert_eq!(explanation.details, ["connection refused"]);
    for metric in [M::SlotWalStatus, M::SlotActive, M::SlotSecondsToExhaustion] {
        assert_eq!(readings.rule_value(metric), None);
    }

    // Before the first sample, it is also unknown whether the monitor works.
    let readings = readings_of(streaming_relay(), SlotReport::default());
    assert_eq!(readings.rule_value(M::MonitorUp), None);
}

#[test]
fn rules_have_a_value_where_a_gauge_has_nothing_to_measure() {
    // This report has no slot, receipts or schedule table, so the gauges, which
    // `MetricDefinition::value` computes, have no value. Alert rules get a healthy value
    // instead: 0, or infinity for a metric that measures the remaining space or time.
    let readings = readings_of(streaming_relay(), SlotReport { slot: None, ..monitor_report() });
    for (metric, expected) in [
        (M::SlotConfirmedLagBytes, 0.0),
        (M::SlotRetainedWalBytes, 0.0),
        (M::SlotUnreadWalBytes, 0.0),
        (M::SlotCatalogXminAge, 0.0),
        (M::WalsenderSynchronous, 0.0),
        (M::HoldingTransactionSeconds, 0.0),
        (M::UnaccountedRows, 0.0),
        (M::AuditLagSeconds, 0.0),
        (M::ScheduleOverdueSeconds, 0.0),
        (M::ScheduleErrors, 0.0),
        (M::SlotSafeWalBytes, f64::INFINITY),
        (M::SlotSecondsToExhaustion, f64::INFINITY),
        (M::SlotSecondsToFullDisk, f64::INFINITY),
    ] {
        assert_eq!((MetricDefinition::of(metric).value)(&readings), None, "{metric:?}");
        assert_eq!(readings.rule_value(metric), Some(expected), "{metric:?}");
    }
}

#[test]
fn the_time_to_exhaustion_is_infinite_without_a_forecast() {
    let readings = readings_of(streaming_relay(), monitor_report());
    assert_eq!(readings.rule_value(M::SlotSecondsToExhaustion), Some(f64::INFINITY));
}

#[test]
fn faults_of_the_slot_walsender_and_publication_are_reported() {
    let mut slot = monitor_report();
    let statistics = slot.slot.as_mut().unwrap();
    statistics.wal_status = Some("unreserved".to_owned());
    statistics.active = false;
    slot.walsender =
        Some(Walsender { pid: 9, sync_state: Some("sync".to_owned()), ..Walsender::default() });
    // A publication gap means that the publication omits needed changes. It has a reason and a fix.
    let gap = PublicationGap { reason: "no table".to_owned(), fix: Some("ALTER …".to_owned()) };
    let readings =
        readings_of(RelayStatus { publication_gap: Some(gap), ..streaming_relay() }, slot);

    // The value 2 stands for `unreserved`, after `reserved` and `extended`.
    assert_value(&readings, M::SlotWalStatus, 2.0);
    assert_value(&readings, M::SlotActive, 0.0);
    assert_value(&readings, M::WalsenderSynchronous, 1.0);
    assert_value(&readings, M::PublicationGap, 1.0);
    // The report has no `max_slot_wal_keep_size`, so all 5 GiB of retained WAL count as unlimited.
    assert_value(&readings, M::SlotUnlimitedWalBytes, 5.0 * GIB);
    let (_, explanation) = value_and_explanation(&readings, M::WalsenderSynchronous);
    // The headline says that `synchronous_standby_names` matches the relay.
    assert!(explanation.headline.contains("matches the relay"));
    let (_, explanation) = value_and_explanation(&readings, M::PublicationGap);
    assert_eq!(explanation.fix.as_deref(), Some("ALTER …"));
}

#[test]
fn an_alert_about_retained_wal_never_says_that_no_action_is_needed() {
    let mut slot = monitor_report();
    slot.slot.as_mut().unwrap().wal_status = Some("unreserved".to_owned());
    slot.backfill = Some(serde_json::from_value(serde_json::json!({})).unwrap());
    let readings = readings_of(streaming_relay(), slot);
    for (metric, expected) in [
        (M::SlotWalStatus, "max_slot_wal_keep_size"),
        (M::SlotSecondsToFullDisk, "enlarge the volume"),
        (M::SlotRetainedWalBytes, "see what holds the slot back"),
    ] {
        let Explanation { headline, fix, .. } = readings.explain(metric);
        let fix = fix.unwrap();
        assert!(headline.starts_with("a backfill is running"), "{headline}");
        assert!(fix.contains(expected) && !fix.contains("no action"), "{fix}");
    }

    // A delay alone does end with the backfill.
    assert!(readings.explain(M::SlotLagSeconds).fix.unwrap().starts_with("no action is needed"));
}

#[test]
fn the_gap_alert_names_only_gaps_that_need_an_operator() {
    let gap = |table: &str, fix: Option<&str>| TableGap {
        is_loss: false,
        table: Some(table.to_owned()),
        rows: Some(20),
        reason: "no order column".to_owned(),
        fix: fix.map(str::to_owned),
        failure: None,
    };
    let mut slot = SlotReport { gaps: vec![gap("a.automatic", None)], ..monitor_report() };
    assert_value(&readings_of(streaming_relay(), slot.clone()), M::TableGaps, 1.0);
    assert_value(&readings_of(streaming_relay(), slot.clone()), M::ManualTableGaps, 0.0);

    slot.gaps.extend(vec![gap("a.b", Some("`pgoutbox recover`")); 1000]);
    let readings = readings_of(streaming_relay(), slot.clone());
    assert_value(&readings, M::ManualTableGaps, 1000.0);
    let Explanation { headline, details, fix, .. } = readings.explain(M::ManualTableGaps);
    // The 1000 further gaps are the other 999 that need an operator, and the automatic one.
    assert_eq!(headline, "table `a.b` has a gap of 20 unprocessed rows (and 1000 more gaps)");
    assert_eq!(details, ["no order column"]);
    assert_eq!(fix.as_deref(), Some("`pgoutbox recover`"));

    // While the monitor fails, the number of gaps is unknown.
    slot.lag.failure = Some("timed out".to_owned());
    assert_eq!(readings_of(streaming_relay(), slot).rule_value(M::ManualTableGaps), None);
}

/// Returns a report in which two tables lack their payload column.
fn report_with_two_held_tables() -> SlotReport {
    let gap = |table: &str| {
        let fix = Some(format!("add it to `{table}`"));
        let failure = ReportedFailure::new(format!("`{table}` has no payload"), fix.clone())
            .with_held_column(Some(&format!("{table}.payload")));
        TableGap {
            table: Some(table.to_owned()),
            rows: Some(1),
            fix,
            failure: Some(failure),
            ..TableGap::default()
        }
    };
    SlotReport { gaps: vec![gap("a.p"), gap("a.q")], ..monitor_report() }
}

#[test]
fn only_the_active_instance_pages_for_a_gap() {
    let active = readings_of(streaming_relay(), report_with_two_held_tables());
    assert_value(&active, M::ManualTableGaps, 2.0);

    // The zero resolves an alert from the time when this instance was active.
    for (seconds, expected) in [(0, None), (60, Some(0.0))] {
        let standby = RelayStatus {
            ownership: Ownership::Standby { holder: "another relay".to_owned() },
            state_since: Timestamp::now().plus_micros(-seconds * 1_000_000),
            ..streaming_relay()
        };
        let readings = readings_of(standby, report_with_two_held_tables());
        assert_eq!(readings.rule_value(M::ManualTableGaps), expected);
    }
}

#[test]
fn the_entry_of_a_held_table_does_not_count_the_gaps_of_other_tables() {
    let monitor = report_with_two_held_tables();
    let status = StatusSnapshot { relay: streaming_relay(), monitor, ..StatusSnapshot::default() };
    let attention = status.diagnosed().attention;
    let consequences = attention.iter().flat_map(|entry| &entry.consequences);
    assert_eq!(
        Vec::from_iter(consequences.map(|it| it.text.as_str())),
        [
            "table `a.p` has a gap of 1 unprocessed row",
            "table `a.q` has a gap of 1 unprocessed row"
        ]
    );
}

#[test]
fn every_metric_has_a_specific_explanation() {
    // Build a status in which as much as possible is wrong at once.
    let mut slot = report_with_open_transaction();
    // Shard 1 of two shards is not running, and a reshard to three is unfinished.
    let shards = pgoutbox_postgres_store::shards::members::SetStatus {
        of: 2,
        inactive: vec![1],
        resharding_to: Some(3),
    };
    slot.shards = Some(shards);
    // A Cassandra outbox has rows that the relay does not read.
    slot.lag.unread =
        Some(UnreadStatus { example: Some("a".to_owned()), ..UnreadStatus::default() });
    slot.receipts = Some(ReceiptStatus { unaccounted_rows: 1, ..ReceiptStatus::default() });
    slot.incomplete_keys =
        serde_json::from_str(r#"[{"table": "a", "cause": "failed", "description": "a"}]"#).unwrap();
    slot.gaps.push(TableGap { fix: Some(CHECK.to_string()), ..TableGap::default() });
    let statistics = slot.slot.as_mut().unwrap();
    statistics.wal_status = Some("extended".to_owned());
    slot.walsender =
        Some(Walsender { pid: 9, sync_state: Some("sync".to_owned()), ..Walsender::default() });
    let relay = RelayStatus {
        state: State::Halted { reason: "no grant".to_owned(), fix: None },
        publication_gap: Some(PublicationGap { reason: "no table".to_owned(), fix: None }),
        window_full: true,
        parked: ParkedStatus { dead: 1, ..ParkedStatus::default() },
        sinks: vec![SinkStatus {
            connected: false,
            changed_topics: vec!["a".to_owned()],
            recreated_topics: vec!["a".to_owned()],
            ..sink(0)
        }],
        ..streaming_relay()
    };
    // Server `a` is a standby without a copy of the slot, and server `b` is a second primary.
    slot.standbys = serde_json::from_str(
        r#"[{"server": "a", "copy": "missing"}, {"server": "b", "copy": "primary"}]"#,
    )
    .unwrap();
    let mut readings = readings_of(RelayStatus { ownership: Ownership::Unowned, ..relay }, slot);
    readings.reload.refused_since = Some(readings.time);

    // No headline may be the generic "`metric` is value". Two metrics have no fault to explain
    // here: `MonitorUp`, because the other metrics need a working monitor, and
    // `ScheduleErrors`, because this status has no schedule table.
    for metric in M::all().filter(|metric| ![M::MonitorUp, M::ScheduleErrors].contains(metric)) {
        let headline = readings.explain(metric).headline;
        assert!(!headline.starts_with(&format!("`{}` is ", metric.name())), "{headline}");
    }
}
