//! Builds the ranked list of a relay's current problems, each with its cause, effect and fix.
//! `/readyz`, `pgoutbox check`, the alerts and the list of [what needs attention](super::Attention)
//! all use it, so that they agree (docs/diagnostics.md). Each problem can be read on its own, so
//! two of them may state the same error.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `causes` | Finds the problems that the relay's status and the latest sample of the database show directly |
//! | `latent` | Describes conditions that are normally harmless, such as an open transaction, and are named only to explain an alert |
//! | `diagnosis` | Relates each alert to the problem that causes it |

mod causes;
mod latent;
mod diagnosis;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_config::{AlertMetric, AlertsConfig, Severity};
use pgoutbox_primitives::advice::{Advice, CHECK};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{ReportedFailure, StatedFailures};
use pgoutbox_report::finding::Finding;
use serde::{Deserialize, Serialize};

pub(super) use self::diagnosis::Diagnosis;
use super::{StatusSnapshot, Tone};

/// The category of a problem. Among problems of one severity, an earlier variant ranks higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    SlotLost,
    Halted,
    SourceUnreachable,
    SinkDown,
    /// The relay cannot read or write its stored state.
    StateUnavailable,
    Blocked,
    /// The relay is starting or stopping.
    NotStreaming,
    /// The relay streams, but receives nothing although the WAL grows.
    Stalled,
    ShardStopped,
    /// A configured column is gone or ambiguous, so the events of its table wait.
    MissingColumn,
    Gap,
    /// The audit has found processed rows without a receipt.
    UnaccountedRows,
    /// A Cassandra outbox has rows that the relay does not read.
    UnreadRows,
    Parked,
    /// Rejected events have reached no dead-letter destination, and remain among the parked events
    /// in the state `dead`.
    DeadEvents,
    IncompleteKeys,
    TopicRecreated,
    /// Subjects cannot be refreshed from the schema registry.
    StaleSchemas,
    /// A schedule table cannot be used, or the outbox has rejected some of its rows.
    ScheduleFailed,
    /// Scheduled events are due, but have not been moved to the outbox.
    ScheduleOverdue,
    Resharding,
    /// Receipts could not be written, so the audit cannot check their rows.
    ReceiptsDiscarded,
    /// The status column of processed rows cannot be set.
    Marking,
    /// Retention has not deleted rows that have expired.
    Retention,
    /// The latest reload was refused, so the relay runs with an earlier configuration.
    ReloadRefused,
    /// Alerts cannot be sent to one of their receivers.
    AlertReceiver,
    /// A sink fails for the active instance, but a standby does not have that fault.
    WorseInstance,
    /// Another instance has a different configuration. This is only ever a warning in the list of
    /// what needs attention, because it is normal during a rollout.
    ConfigDiffers,
    /// A firing alert that no other problem explains.
    Alert,
    /// The relay follows a renamed column, whose former name is still in the configuration.
    RenamedColumn,
    /// An operator has paused a sink.
    Paused,
    Backfill,
    /// Parked events are being delivered, because their destination has recovered.
    CatchUp,
    /// A sink works, but limits the rate of delivery.
    Throttled,
    /// A relay of a newer version has reported a kind that this version does not know.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// Whether such a problem gives the reason for the relay's state. A relay has at most one.
    pub(super) fn describes_state(self) -> bool {
        matches!(
            self,
            Self::SlotLost
                | Self::Halted
                | Self::SourceUnreachable
                | Self::Blocked
                | Self::NotStreaming
        )
    }

    /// Whether each instance has its own problem of this kind, unlike a condition of the database,
    /// which all of them see.
    pub(super) fn belongs_to_instance(self) -> bool {
        self.describes_state()
            || matches!(
                self,
                Self::StaleSchemas
                    | Self::ReloadRefused
                    | Self::AlertReceiver
                    | Self::WorseInstance
            )
    }

    /// Returns the metric whose runbook covers this kind of problem, if any does.
    fn runbook_metric(self) -> Option<AlertMetric> {
        Some(match self {
            Self::SlotLost => AlertMetric::SlotWalStatus,
            Self::Halted => AlertMetric::Halted,
            Self::SourceUnreachable | Self::NotStreaming => AlertMetric::RelayActive,
            Self::SinkDown => AlertMetric::SinksDisconnected,
            Self::Blocked | Self::StateUnavailable => AlertMetric::SecondsSinceDelivery,
            Self::Stalled => AlertMetric::SlotLagSeconds,
            Self::DeadEvents => AlertMetric::DeadEvents,
            Self::ShardStopped => AlertMetric::InactiveShards,
            Self::MissingColumn | Self::Gap | Self::Backfill => AlertMetric::ManualTableGaps,
            Self::UnaccountedRows => AlertMetric::UnaccountedRows,
            Self::UnreadRows => AlertMetric::UnreadBuckets,
            Self::Parked | Self::CatchUp => AlertMetric::ParkedEvents,
            Self::IncompleteKeys => AlertMetric::IncompleteKeys,
            Self::TopicRecreated => AlertMetric::TopicsRecreated,
            Self::ScheduleFailed => AlertMetric::ScheduleErrors,
            Self::ScheduleOverdue => AlertMetric::ScheduleOverdueSeconds,
            Self::Resharding => AlertMetric::Resharding,
            Self::ReloadRefused => AlertMetric::ReloadRefused,
            Self::Paused => AlertMetric::IndefinitePauseSeconds,
            Self::Throttled => AlertMetric::WindowEvents,
            Self::StaleSchemas
            | Self::ReceiptsDiscarded
            | Self::Marking
            | Self::Retention
            | Self::AlertReceiver
            | Self::WorseInstance
            | Self::ConfigDiffers
            | Self::Alert
            | Self::RenamedColumn
            | Self::Unknown => return None,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The name of the sink, table or alert metric, for a kind that can occur more than once.
    pub subject: Option<String>,
    pub severity: Severity,
    pub cause: String,
    /// What the problem means for delivery.
    pub effect: String,
    /// When the problem began or, if that is unknown, when this relay first saw it.
    pub since: Timestamp,
    pub fix: String,
    /// Further information, usually the error message of a client library or a server.
    pub detail: Option<String>,
    /// The names of the firing alerts that this problem causes.
    pub alerts: Vec<String>,
    /// The page that explains the problem, if there is one. It is a path in the repository, such
    /// as `docs/runbooks/parked.md`, unless the configuration gives a URL.
    pub runbook: Option<String>,
    /// The failures whose errors the cause or the detail states.
    #[serde(skip)]
    pub failures: StatedFailures,
}

/// Identifies a problem from one update to the next, by its kind and its subject.
type ProblemKey = (ProblemKind, Option<String>);

/// Remembers when each current problem began.
#[derive(Clone, Debug, Default)]
pub struct ProblemTracker(Arc<Mutex<HashMap<ProblemKey, Timestamp>>>);

impl ProblemTracker {
    /// Returns the problems in `status`, the most severe first. A problem that persists keeps its
    /// earliest start time.
    pub fn update(&self, status: &StatusSnapshot) -> Vec<Problem> {
        let diagnosis = Diagnosis::of(&status.relay, &status.monitor, status.reload);
        // Each firing alert is attached to the problem that causes it, or else becomes a problem of
        // its own.
        let mut problems = diagnosis.group_alerts(&status.alerts);
        for problem in &mut problems {
            // A standby's own fault only keeps it from taking over, and does not stop delivery.
            causes::limit_effect_to_this_instance(problem, status);
            causes::mention_other_instances(problem, status);
            causes::announce_takeover(problem, status);
        }
        problems.extend(causes::upkeep_problems(&status.upkeep_failures));
        problems.extend(causes::retention_problem(status));
        problems.extend(causes::worse_instance(status));
        problems.extend(status.failing_receivers.iter().map(causes::failing_receiver));
        problems.sort_by_key(|problem| (Reverse(problem.severity), problem.kind));

        let mut start_times = self.0.lock();
        let previous_start_times = std::mem::take(&mut *start_times);
        for problem in &mut problems {
            let key = (problem.kind, problem.subject.clone());
            if let Some(previous_start) = previous_start_times.get(&key) {
                problem.since = problem.since.min(*previous_start);
            }
            start_times.insert(key, problem.since);
        }
        problems
    }
}

impl Problem {
    fn new(kind: ProblemKind, severity: Severity, cause: impl Into<String>, effect: &str) -> Self {
        Self {
            kind,
            severity,
            cause: cause.into(),
            effect: effect.to_owned(),
            since: Timestamp::now(),
            fix: format!("find the cause with `{CHECK}`"),
            subject: None,
            detail: None,
            alerts: Vec::new(),
            runbook: None,
            failures: StatedFailures::default(),
        }
    }

    fn from_advice(kind: ProblemKind, severity: Severity, advice: Advice, effect: &str) -> Self {
        Self::new(kind, severity, advice.cause, effect).with_fix(advice.fix)
    }

    /// Replaces the fix. `None` keeps the default, which refers to `pgoutbox check`.
    fn with_fix(self, fix: impl Into<Option<String>>) -> Self {
        Self { fix: fix.into().unwrap_or(self.fix), ..self }
    }

    /// Records that the problem states `failures`.
    fn stating(self, failures: impl IntoIterator<Item = ReportedFailure>) -> Self {
        Self { failures: StatedFailures::of(failures), ..self }
    }

    /// Returns the cause if it is known to quote no error. That is so if the problem has its error
    /// in `detail`. An alert is an exception, because its detail describes its symptom.
    pub(super) fn cause_without_error(&self) -> Option<&str> {
        let has_error_in_detail = self.detail.is_some() && self.kind != ProblemKind::Alert;
        has_error_in_detail.then_some(self.cause.as_str())
    }

    /// Whether the fix tells the operator that the problem ends by itself.
    pub(super) fn needs_no_action(&self) -> bool {
        self.fix.starts_with(causes::NO_ACTION)
    }

    /// Links the problem to the configured runbook for its kind. A problem of the kind `Alert`
    /// keeps its alert's runbook.
    pub(super) fn link_runbook(&mut self, alerts: &AlertsConfig) {
        if let Some(metric) = self.kind.runbook_metric() {
            self.runbook = alerts.runbook_of(metric);
        }
    }

    pub fn tone(&self) -> Tone {
        tone_of(self.severity)
    }

    /// Converts the problem into a finding of `pgoutbox check`. That is at most a warning, because
    /// the command's exit code only says whether a relay can start.
    pub fn finding(&self) -> Finding {
        let subject = "running relay";
        let Self { cause, effect, .. } = self;
        let message = format!(
            "{cause} ({} since {}); {effect}",
            self.severity.name(),
            self.since.format_to_minute(Timestamp::now())
        );
        match self.severity {
            Severity::Info => Finding::ok(subject, message),
            _ => Finding::warning(subject, message).fix(&self.fix),
        }
    }
}

pub(super) fn tone_of(severity: Severity) -> Tone {
    match severity {
        Severity::Critical => Tone::Bad,
        Severity::Warning => Tone::Warning,
        Severity::Info => Tone::Plain,
    }
}

#[cfg(test)]
mod tests;
