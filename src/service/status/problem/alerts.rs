//! Groups firing alerts under the problems that cause them.

use super::{Problem, ProblemKind as Kind};
use crate::config::{AlertMetric as M, Severity};
use crate::service::status::AlertStatus;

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
const REJECTIONS: &[Kind] = &[Kind::Parked, Kind::SinkDown, Kind::Blocked, Kind::Halted];
const DELAYED: &str = "events are delayed";

/// An alert without a cause among `problems` becomes one. An alert that is about to resolve is ignored.
pub(super) fn group(alerts: &[AlertStatus], problems: &mut Vec<Problem>) {
    for alert in alerts {
        let Some((condition, metric)) = alert.condition.as_ref().zip(M::named(&alert.metric))
        else {
            continue;
        };
        let severity =
            [Severity::Critical, Severity::Info].into_iter().find(|it| it.name() == alert.severity);
        let (severity, (causes, effect)) =
            (severity.unwrap_or(Severity::Warning), relations(metric));
        let subject = Some(metric.name().to_owned());
        let cause = causes.iter().find_map(|kind| problems.iter().position(|it| it.kind == *kind));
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
        | M::SinksBlocked
        | M::FailuresPerMinute => (REJECTIONS, DELAYED),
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
