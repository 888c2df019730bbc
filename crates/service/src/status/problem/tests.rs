//! Tests which problems are derived from a status, how they are ranked, and which alerts are listed
//! under them.
//!
//! An alert is listed under the problem that causes it, which then has at least the alert's
//! severity. An alert without such a problem becomes one itself, of the kind `Alert`. Each alert
//! here is named after its metric.

use pgoutbox_primitives::metrics::{UpkeepFailure, UpkeepJob};
use pgoutbox_relay::status::state::{Clause, ObstacleStatus, State};
use serde_json::{Value, json};

use super::*;
use crate::status::{AlertStatus, Explanation};

const NO_ALERTS: &[(&str, &str)] = &[];

/// Parses `document` as a response of `/status`, and adds a firing alert for each pair of a metric
/// and a severity.
fn status(document: Value, alerts: &[(&str, &str)]) -> StatusSnapshot {
    let alert = |(metric, severity): &(&str, &str)| {
        let alert = json!({"name": metric, "metric": metric, "severity": severity, "state": "firing", "rule": "", "labels": {}});
        AlertStatus {
            condition: Some(Explanation::new("too high".to_owned())),
            ..serde_json::from_value(alert).unwrap()
        }
    };
    StatusSnapshot {
        alerts: alerts.iter().map(alert).collect(),
        ..serde_json::from_value(document).unwrap()
    }
}

/// Returns the problems in the order of their rank, each as its severity, its kind and the names of
/// its alerts.
fn ranked_problems(status: &StatusSnapshot) -> Vec<String> {
    let problems = ProblemTracker::default().update(status);
    problems
        .iter()
        .map(|problem| {
            format!("{:?} {:?} {}", problem.severity, problem.kind, problem.alerts.join(" "))
        })
        .collect()
}

#[test]
fn a_backfill_explains_lag_but_not_a_full_disk() {
    let document =
        json!({"state": "streaming", "monitor": {"backfill": {}, "gaps": [{"table": "a"}]}});
    let mut status = status(
        document,
        &[("slot_lag_seconds", "warning"), ("slot_seconds_to_full_disk", "critical")],
    );
    assert_eq!(
        ranked_problems(&status),
        ["Critical Alert slot_seconds_to_full_disk", "Warning Backfill slot_lag_seconds"]
    );

    // `condition` describes how the metric exceeds its threshold, and is `None` once it no longer
    // does. Such an alert is not listed, so the backfill returns to its own severity.
    for alert in &mut status.alerts {
        alert.condition = None;
    }
    assert_eq!(ranked_problems(&status), ["Info Backfill "]);
}

#[test]
fn each_failing_upkeep_job_is_one_warning_with_the_fix_for_its_first_table() {
    let denied = |job, table: &str| UpkeepFailure {
        job,
        table: Some(table.to_owned()),
        error: "permission denied".to_owned(),
        fix: Some(format!("grant on {table}")),
    };
    let mut status = status(json!({"state": "streaming"}), NO_ALERTS);
    status.upkeep_failures = vec![
        denied(UpkeepJob::Marking, "a"),
        denied(UpkeepJob::Marking, "b"),
        denied(UpkeepJob::Retention, "b"),
    ];
    assert_eq!(ranked_problems(&status), ["Warning Marking ", "Warning Retention "]);

    let problems = ProblemTracker::default().update(&status);
    let cause = "the relay cannot set the status column of table `a` (and 1 more table)";
    assert_eq!([&problems[0].cause, &problems[0].fix], [cause, "grant on a"]);
}

#[test]
fn a_lost_topic_and_a_deleted_exchange_each_get_their_fix() {
    let sinks = json!([
        {"name": "events", "connected": true, "recreated_topics": ["orders"]},
        {"name": "tasks", "connected": true, "recreated_exchanges": ["jobs"]},
    ]);
    let mut status = status(json!({"state": "streaming", "sinks": sinks}), NO_ALERTS);
    let one_hour = Timestamp::from_micros(3_600_000_000);
    status.relay.sinks[1].exchanges_recreated_at = Some(one_hour);

    let problems = ProblemTracker::default().update(&status);
    let [topic, exchange] = &problems[..] else { panic!("{problems:?}") };
    assert!(topic.fix.contains("--topic orders"), "{topic:?}");
    assert!(exchange.fix.contains("--since '1970-01-01 00:55'"), "{exchange:?}");
}

#[test]
fn the_sample_of_a_failing_monitor_is_ignored() {
    // The outdated sample has two problems that must not be listed: a gap that needs an operator,
    // and one of two shards stopped.
    let monitor = json!({"failure": "refused", "gaps": [{"fix": "recover"}], "shards": {"of": 2, "inactive": [1]}});
    let status = status(
        json!({"state": "starting", "reason": "refused", "monitor": monitor}),
        &[("monitor_up", "warning")],
    );
    assert_eq!(ranked_problems(&status), ["Critical SourceUnreachable monitor_up"]);
}

#[test]
fn a_problem_keeps_its_start_time_until_it_is_resolved() {
    let tracker = ProblemTracker::default();
    // This reports a state that began at `micros`, and returns the start time of the resulting
    // problem, if any.
    let problem_start = |state: &str, micros| {
        let document =
            json!({"state": state, "reason": "", "state_since": Timestamp::from_micros(micros)});
        tracker.update(&status(document, NO_ALERTS)).first().map(|it| it.since.as_micros())
    };
    assert_eq!(
        [
            problem_start("halted", 1),
            problem_start("halted", 2),
            problem_start("streaming", 3),
            problem_start("halted", 4)
        ],
        [Some(1), Some(1), None, Some(4)]
    );
}

#[test]
fn a_failing_monitor_does_not_make_a_blocked_wal_stream_critical() {
    // A blocked relay with a slot still has its replication connection. The database is therefore
    // not reported as unreachable, although the monitor cannot connect.
    let document =
        json!({"state": "blocked", "reason": "", "slot": "a", "monitor": {"failure": "full"}});
    assert_eq!(ranked_problems(&status(document, NO_ALERTS)), ["Warning Blocked "]);
}

#[test]
fn the_fix_for_overdue_events_depends_on_the_sqlstate() {
    // This returns the fix for a scheduled event that is overdue, because moving it to the outbox
    // keeps failing with `error`.
    let fix = |error: &str| {
        let schedule = json!({"overdue_rows": 1, "retry_error": error});
        let document = json!({"state": "streaming", "monitor": {"schedules": [schedule]}});
        ProblemTracker::default().update(&status(document, NO_ALERTS)).remove(0).fix
    };
    assert!(fix("42501: insufficient_privilege").ends_with("needs their privileges"));
    assert!(fix("55P03: lock_not_available").ends_with("retried automatically"));
    // An error without an SQLSTATE gets the general fix.
    assert!(fix("see the column `error`").ends_with("retried automatically"));
}

#[test]
fn a_refused_reload_is_a_problem_that_names_its_line() {
    let reload = json!({"refused_since": Timestamp::from_micros(1), "line": 7});
    let status =
        status(json!({"state": "streaming", "reload": reload}), &[("reload_refused", "warning")]);
    assert_eq!(ranked_problems(&status), ["Warning ReloadRefused reload_refused"]);
    assert!(ProblemTracker::default().update(&status)[0].cause.contains("line 7"));
}

#[test]
fn the_detail_of_an_alert_does_not_repeat_its_cause() {
    let mut status = status(json!({"state": "streaming"}), &[("slot_lag_seconds", "warning")]);
    let condition = Explanation::new("too high".to_owned());
    status.alerts[0].condition = Some(condition.with_details(["event `7` is late".to_owned()]));
    let problem = ProblemTracker::default().update(&status).remove(0);
    assert_eq!(problem.cause, "too high");
    assert_eq!(problem.detail.as_deref(), Some("event `7` is late"));
}

#[test]
fn a_column_hold_is_critical_only_while_events_wait_under_it() {
    let column = "public.outbox.key";
    let hold = ReportedFailure::new("`key` is gone", /* fix */ None).with_held_column(Some(column));
    let mut status = status(json!({"state": "streaming"}), NO_ALERTS);
    status.monitor.columns.holds.push(("public.outbox".to_owned(), hold));
    assert_eq!(ranked_problems(&status), ["Warning MissingColumn "]);

    let held_column = Some(column.to_owned());
    let obstacle = ObstacleStatus { held_column, events: 1, ..ObstacleStatus::default() };
    status.relay.parked.obstacles.push(obstacle);
    assert_eq!(ranked_problems(&status), ["Critical MissingColumn ", "Warning Parked "]);

    // The hold blocks a polling relay that has no other table.
    let mut blocked = status.clone();
    let causes = vec![Clause::new("", status.relay.parked.obstacles[0].failure())];
    blocked.relay.set_state(State::blocked_by(&causes), causes);
    for status in [status, blocked] {
        assert_eq!(
            Vec::from_iter(status.diagnosed().attention.into_iter().map(|it| it.cause)),
            ["no events of table `public.outbox` are delivered until an operator acts"]
        );
    }
}

#[test]
fn a_refused_login_is_not_called_an_unavailable_database() {
    let document = json!({"state": "starting", "reason": "no", "monitor": {"failure": "no"}});
    let mut status = status(document, NO_ALERTS);
    status.monitor.is_login_refused = true;
    let problem = ProblemTracker::default().update(&status).remove(0);
    assert_eq!(problem.cause, "the database refuses the relay's login");
}
