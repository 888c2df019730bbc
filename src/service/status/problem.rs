//! The ranked list of current problems, which `status`, the web UI, `/readyz`, `check` and the alerts all show (docs/diagnostics.md).

mod causes;
mod latent;
mod diagnosis;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(super) use self::diagnosis::Diagnosis;
use super::{StatusAnswer, Tone};
use crate::config::Severity;
use crate::primitives::advice::{Advice, CHECK};
use crate::primitives::timestamp::Timestamp;
use crate::report::finding::Finding;

/// Among problems of one severity, an earlier kind ranks higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    SlotLost,
    Halted,
    SourceUnreachable,
    SinkDown,
    StateUnavailable,
    Blocked,
    NotStreaming,
    ShardStopped,
    Gap,
    UnaccountedRows,
    UnreadRows,
    Parked,
    IncompleteKeys,
    TopicRecreated,
    StaleSchemas,
    ScheduleFailed,
    ScheduleOverdue,
    Resharding,
    ReceiptsDiscarded,
    Retention,
    /// A firing alert that no other problem explains.
    Alert,
    Backfill,
    /// Parked events are being delivered, because their destination has recovered.
    CatchUp,
    Throttled,
    /// Reported by a newer relay.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The sink or the alert metric, for a kind that can occur more than once.
    pub subject: Option<String>,
    pub severity: Severity,
    pub cause: String,
    /// What it means for delivery.
    pub effect: String,
    /// When it began, or else when this relay first saw it.
    pub since: Timestamp,
    pub fix: String,
    /// Usually the text of a client library or a server.
    pub detail: Option<String>,
    /// The firing alerts that follow from it.
    pub alerts: Vec<String>,
}

type ProblemKey = (ProblemKind, Option<String>);

/// Remembers when each current problem began.
#[derive(Clone, Debug, Default)]
pub struct ProblemTracker(Arc<Mutex<HashMap<ProblemKey, Timestamp>>>);

impl ProblemTracker {
    /// The problems that `status` shows, the worst first.
    pub fn update(&self, status: &StatusAnswer) -> Vec<Problem> {
        let diagnosis = Diagnosis::of(&status.relay, &status.monitor);
        let mut problems = diagnosis.group_alerts(&status.alerts);
        problems.extend(causes::retention(status));
        problems.sort_by_key(|it| (Reverse(it.severity), it.kind));
        let mut onsets = self.0.lock();
        let earlier = std::mem::take(&mut *onsets);
        for problem in &mut problems {
            let key = (problem.kind, problem.subject.clone());
            problem.since = earlier.get(&key).map_or(problem.since, |it| problem.since.min(*it));
            onsets.insert(key, problem.since);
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
        }
    }

    fn from_advice(kind: ProblemKind, severity: Severity, advice: Advice, effect: &str) -> Self {
        Self::new(kind, severity, advice.cause, effect).with_fix(advice.fix)
    }

    /// Keeps the general fix for `None`.
    fn with_fix(self, fix: impl Into<Option<String>>) -> Self {
        Self { fix: fix.into().unwrap_or(self.fix), ..self }
    }

    pub fn tone(&self) -> Tone {
        match self.severity {
            Severity::Critical => Tone::Bad,
            Severity::Warning => Tone::Warning,
            Severity::Info => Tone::Plain,
        }
    }

    /// Never an error: the exit code of `check` says whether a relay can start.
    pub fn finding(&self) -> Finding {
        let subject = "running relay";
        let Self { cause, effect, .. } = self;
        let message = format!(
            "{cause} ({} since {}); {effect}",
            self.severity.name(),
            self.since.clock(Timestamp::now())
        );
        match self.severity {
            Severity::Info => Finding::ok(subject, message),
            _ => Finding::warning(subject, message).fix(&self.fix),
        }
    }
}

#[cfg(test)]
mod tests;
