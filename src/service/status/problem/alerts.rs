//! Relates alerts to the problems that cause them.

use super::{Problem, ProblemKind as Kind, causes, latent};
use crate::config::{AlertMetric as M, Severity};
use crate::relay::report::state::{BudgetState, SinkStatus};
use crate::service::status::StatusAnswer;

/// The problems that delay events.
const DELAYS: &[Kind] = &[
    Kind::SlotLost,
    Kind::Halted,
    Kind::SourceUnreachable,
    Kind::SinkDown,
    Kind::Blocked,
    Kind::NotStreaming,
    Kind::StateUnavailable,
    Kind::Backfill,
    Kind::Throttled,
];
/// The problems that leave events parked or waiting.
const REJECTIONS: &[Kind] =
    &[Kind::Parked, Kind::SinkDown, Kind::Blocked, Kind::Halted, Kind::CatchUp];
const DELAYED: &str = "events are delayed";

/// The problems that explain an alert on `metric`, the most likely first.
pub fn causes_of(metric: M, status: &StatusAnswer) -> Vec<Problem> {
    let (StatusAnswer { relay, monitor, .. }, problems) = (status, causes::find(status));
    let of_kinds = |kinds: &[Kind]| -> Vec<Problem> {
        related(metric, kinds, status, &problems)
            .filter_map(|index| problems.get(index).cloned())
            .collect()
    };
    let sinks =
        || relay.sinks.iter().filter(|it| concerns(metric, it)).filter_map(latent::failing_sink);
    let (kinds, _) = relations(metric);
    let mut found = of_kinds(&kinds);
    match metric {
        M::HoldingTransactionSeconds => {
            found.extend(monitor.holding.iter().map(latent::open_transaction));
        }
        M::SlotSecondsToFullDisk => found.extend(latent::other_wal_holder(monitor)),
        _ if kinds.contains(&Kind::SinkDown) && found.is_empty() => {
            found.extend(
                latent::awaited_standby(monitor).filter(|_| kinds.contains(&Kind::Backfill)),
            );
            found.extend(sinks());
        }
        _ => {}
    }
    if found.is_empty() && is_about_retention(metric) {
        found = of_kinds(DELAYS);
        // While parking confirms the position, the outage is not what retains WAL.
        let is_parking = relay.wal_budget.is_some_and(|it| it.state == BudgetState::Parking);
        let at = if is_parking { 0 } else { found.len() };
        let transaction =
            monitor.holding.first().filter(|it| Some(it.age_seconds) >= monitor.lag.lag_seconds);
        found.splice(
            at..at,
            latent::awaited_standby(monitor)
                .into_iter()
                .chain(transaction.map(latent::open_transaction)),
        );
        found.extend(sinks());
    }
    found
}

/// The indexes of the problems of these kinds, in their order.
fn related(
    metric: M,
    kinds: &[Kind],
    status: &StatusAnswer,
    problems: &[Problem],
) -> impl Iterator<Item = usize> {
    let applies = move |problem: &Problem| {
        let mut sinks =
            status.relay.sinks.iter().filter(|it| Some(&it.name) == problem.subject.as_ref());
        problem.kind != Kind::SinkDown || sinks.any(|it| concerns(metric, it))
    };
    kinds.iter().flat_map(move |kind| {
        problems
            .iter()
            .enumerate()
            .filter(move |(_, it)| it.kind == *kind && applies(it))
            .map(|(index, _)| index)
    })
}

fn concerns(metric: M, sink: &SinkStatus) -> bool {
    metric != if sink.connected { M::SinksDisconnected } else { M::SinksBlocked }
}

fn is_about_retention(metric: M) -> bool {
    matches!(
        metric,
        M::SlotWalStatus
            | M::SlotSafeWalBytes
            | M::SlotSecondsToExhaustion
            | M::SlotRetainedWalBytes
            | M::SlotUnlimitedWalBytes
            | M::SlotSecondsToFullDisk
            | M::SlotCatalogXminAge
    )
}

/// An alert without a cause among `problems` becomes one. An alert that is about to resolve is ignored.
pub(super) fn group(status: &StatusAnswer, problems: &mut Vec<Problem>) {
    for alert in &status.alerts {
        let Some((condition, metric)) = alert.condition.as_ref().zip(M::named(&alert.metric))
        else {
            continue;
        };
        let severity =
            [Severity::Critical, Severity::Info].into_iter().find(|it| it.name() == alert.severity);
        let (severity, (causes, effect)) =
            (severity.unwrap_or(Severity::Warning), relations(metric));
        let subject = Some(metric.name().to_owned());
        let cause = related(metric, &causes, status, problems).next();
        let same_metric =
            || problems.iter().position(|it| it.kind == Kind::Alert && it.subject == subject);
        if let Some(problem) = cause.or_else(same_metric).and_then(|index| problems.get_mut(index))
        {
            problem.severity = problem.severity.max(severity);
            problem.alerts.push(alert.name.clone());
            continue;
        }
        let fix =
            alert.fix.clone().or_else(|| Some(format!("see {}", alert.runbook_url.as_ref()?)));
        let problem = Problem::new(Kind::Alert, severity, condition, effect).with_fix(fix);
        problems.push(Problem {
            subject,
            since: alert.since.unwrap_or(problem.since),
            detail: alert.description.clone(),
            alerts: vec![alert.name.clone()],
            ..problem
        });
    }
}

/// The possible causes of an alert, the most likely first, and its own effect. A threat to the database is never hidden
/// under a delay.
fn relations(metric: M) -> (Vec<Kind>, &'static str) {
    let (causes, effect): (&[Kind], _) = match metric {
        M::WindowEvents
        | M::WindowBytes
        | M::OldestUnacknowledgedSeconds
        | M::SlotConfirmedLagBytes
        | M::SlotUnreadWalBytes
        | M::SlotLagSeconds
        | M::LagSeconds
        | M::UnsentEvents
        | M::SlotActive
        | M::RelayActive
        | M::SecondsSinceConfirm
        | M::WindowFull => (DELAYS, DELAYED),
        M::SecondsSinceDelivery => return ([DELAYS, REJECTIONS].concat(), DELAYED),
        M::ParkedEvents
        | M::ParkedBytes
        | M::ParkedKeys
        | M::ParkedShare
        | M::WaitingEvents
        | M::FailuresPerMinute => (REJECTIONS, DELAYED),
        M::SinksBlocked => (&[Kind::SinkDown, Kind::Parked, Kind::Blocked, Kind::Halted], DELAYED),
        M::SinksDisconnected => (&[Kind::SinkDown], DELAYED),
        M::Halted | M::PublicationGap => (&[Kind::SlotLost, Kind::Halted], DELAYED),
        M::TableGaps => (&[Kind::Gap, Kind::Backfill], DELAYED),
        M::ManualTableGaps => (&[Kind::Gap], DELAYED),
        M::UnaccountedRows => (&[Kind::UnaccountedRows], DELAYED),
        M::IncompleteKeys => (&[Kind::IncompleteKeys], "consumers may have outdated state"),
        M::AuditLagSeconds => (&[], "delivery is unaffected, but receipts accumulate"),
        M::ScheduleOverdueSeconds => (&[Kind::ScheduleOverdue], DELAYED),
        M::ScheduleErrors => (&[Kind::ScheduleFailed], DELAYED),
        M::UnreadBuckets => (&[Kind::UnreadRows], DELAYED),
        M::InactiveShards => (&[Kind::ShardStopped], DELAYED),
        M::Resharding => (&[Kind::Resharding], "unused slots may retain WAL"),
        M::MonitorUp => (&[Kind::SourceUnreachable], "lag and gaps are unknown"),
        M::SlotWalStatus | M::SlotSafeWalBytes | M::SlotSecondsToExhaustion => {
            (&[Kind::SlotLost], "delivery stops if the slot is lost")
        }
        M::SlotRetainedWalBytes
        | M::SlotUnlimitedWalBytes
        | M::SlotSecondsToFullDisk
        | M::HoldingTransactionSeconds => {
            (&[], "WAL accumulates, and a full disk stops the database")
        }
        M::SlotCatalogXminAge => (&[], "the system catalogs bloat"),
        M::SlotUnsynchronizedStandbys => (&[], "delivery stops after a failover"),
        M::OtherPrimaries => (&[], "rows written to another primary are not delivered"),
        M::WalsenderSynchronous => (&[], "no events are delivered until the setting changes"),
        M::PartitionsChanged => (&[], "consumers may see the events of a key out of order"),
        M::TopicsRecreated => (&[Kind::TopicRecreated], "consumers may miss events"),
        M::MissingPartitions => (&[], "delivery is unaffected, but retention becomes slower"),
    };
    (causes.to_vec(), effect)
}
