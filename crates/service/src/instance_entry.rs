//! Keeps this instance's entry up to date for the other instances. The entry has the relay's state
//! and, for the active instance, a report of its problems, alerts, waiting events and pauses.
//!
//! Every change of the entry is a write to the database. So a report is replaced immediately only
//! if its state, its list of what needs attention, its alerts, its obstacles or its pauses have
//! changed. If only its counts have changed, it is replaced at most once per `monitor.interval`. A
//! change of an age or of an error's wording never replaces it.

use std::time::Duration;

use pgoutbox_primitives::sabotage;
use pgoutbox_relay::instances::InstanceState;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::status::{ActiveStatus, Audience, Status};

/// Starts a task that updates this instance's entry whenever the relay publishes its status or the
/// alerts are evaluated, until the returned set is dropped.
pub(super) fn spawn(status: Status) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut published = None;
        let mut relay = status.relay.clone();
        relay.mark_changed();
        let mut alerts = status.alerts.subscribe();
        loop {
            // An idle relay publishes nothing. The evaluations continue, so a count that came too
            // soon after the previous one is still reported.
            let change = tokio::select! {
                change = relay.changed() => change,
                change = alerts.changed() => change,
            };
            if change.is_err() {
                return;
            }

            let instances = &status.instances;
            // Only the active instance has a report, and only other instances read it.
            let has_readers =
                instances.ownership().is_owner() && !instances.roster().others.is_empty();
            let current =
                if has_readers { status.snapshot(Audience::Operator).active } else { None };
            let interval = status.config.monitor.interval;
            published =
                current.map(|current| PublishedReport::next(published.take(), current, interval));

            let state = InstanceState::from(&relay.borrow().state);
            let report = published.as_ref().and_then(|it| serde_json::to_value(&it.report).ok());
            instances.describe(state, report);
        }
    });
    task
}

struct PublishedReport {
    report: ActiveStatus,
    at: Instant,
}

impl PublishedReport {
    /// Returns the report to publish. `counts_interval` limits how often counts are updated.
    fn next(previous: Option<Self>, current: ActiveStatus, counts_interval: Duration) -> Self {
        let is_accurate = |previous: &Self| {
            let may_update_counts = previous.at.elapsed() >= counts_interval;
            causes(&previous.report) == causes(&current)
                && (!may_update_counts || counts(&previous.report) == counts(&current))
        };
        let keeps_problem = sabotage::active(sabotage::Fault::KeepEndedProblem);
        let is_stuck = |previous: &Self| keeps_problem && !previous.report.attention.is_empty();
        match previous.filter(|previous| is_accurate(previous) || is_stuck(previous)) {
            Some(previous) => previous,
            None => Self { report: current, at: Instant::now() },
        }
    }
}

/// Extracts the state, the alerts, what needs attention, the obstacles and the pauses, without any
/// count or message.
fn causes(report: &ActiveStatus) -> Vec<Value> {
    let mut parts = vec![json!(report.state), json!(report.alerts)];
    for entry in &report.attention {
        parts.push(json!([entry.kind, entry.subject, entry.origin, entry.severity, entry.alerts]));
    }
    for obstacle in &report.parked.obstacles {
        parts.push(json!([
            obstacle.sink,
            obstacle.destination,
            obstacle.code,
            obstacle.catching_up
        ]));
    }
    for pause in &report.paused {
        parts.push(json!([pause.sink, pause.since, pause.until, pause.reason, pause.is_drained]));
    }
    parts
}

/// Extracts the counts, and the ID of each obstacle's event. It omits the values that change
/// with each failed retry, so that an idle relay writes nothing.
fn counts(report: &ActiveStatus) -> Vec<Value> {
    let ActiveStatus { parked, paused, attention, .. } = report;
    let mut parts = vec![json!([report.undelivered_events, report.window_at_limit])];
    // `more_obstacles` counts the obstacles that are not listed.
    parts.push(json!([parked.events, parked.dead, parked.more_obstacles]));
    for it in &parked.obstacles {
        parts.push(json!([it.events, it.parked, it.incomplete, it.held_tables, it.event]));
    }
    parts.extend(paused.iter().map(|pause| json!(pause.events)));
    parts.extend(attention.iter().map(|entry| json!(entry.consequences.len())));
    parts
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::status::state::{ObstacleStatus, ParkedStatus};

    use super::*;
    use crate::status::{StatusSnapshot, list_attention};

    const INTERVAL: Duration = Duration::from_secs(5);

    fn report(code: &str, events: u64, reason: &str) -> ActiveStatus {
        let obstacle = ObstacleStatus {
            code: code.to_owned(),
            events,
            reason: reason.to_owned(),
            ..ObstacleStatus::default()
        };
        let parked = ParkedStatus { obstacles: vec![obstacle], ..ParkedStatus::default() };
        ActiveStatus { parked, ..ActiveStatus::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_failure_that_has_no_kind_is_published_at_once() {
        let mut status = StatusSnapshot::default();
        status.monitor.lag.failure = Some("the connection was closed".to_owned());
        let failing =
            ActiveStatus { attention: list_attention(&status), ..ActiveStatus::default() };
        assert_eq!(failing.attention[0].kind, None);

        let published = PublishedReport::next(None, failing, INTERVAL);
        let next = PublishedReport::next(Some(published), ActiveStatus::default(), INTERVAL);
        assert_eq!(next.report.attention, []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_cause_is_published_at_once_a_count_later_and_a_text_never() {
        let first = report("denied", 1, "after 3 ms");
        let with_backlog = ActiveStatus { undelivered_events: Some(70), ..first.clone() };
        for (current, elapsed, is_replaced) in [
            (with_backlog.clone(), Duration::ZERO, false),
            (with_backlog, INTERVAL, true),
            (report("missing", 1, "after 3 ms"), Duration::ZERO, true),
            (report("denied", 2, "after 3 ms"), Duration::ZERO, false),
            (report("denied", 2, "after 3 ms"), INTERVAL, true),
            (report("denied", 1, "after 5 ms"), INTERVAL, false),
        ] {
            let published = PublishedReport::next(None, first.clone(), INTERVAL);
            tokio::time::advance(elapsed).await;
            let next = PublishedReport::next(Some(published), current.clone(), INTERVAL);
            assert_eq!(next.report == current, is_replaced, "{current:?}");
        }
    }
}
