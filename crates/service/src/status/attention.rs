//! Builds the one list of what needs attention in a relay. `pgoutbox status` and the web UI are the
//! *views* that render this list, and alerts are worded from its [`Problem`]s.
//!
//! Each failure belongs to exactly one entry, which states its error and its fix. Any other part
//! of the status that has [the same failure](ReportedFailure::is_same_as) becomes a consequence of
//! that entry, and gives only counts and names.
//!
//! The relay builds the list, and `/status` includes it. For a relay that is too old for that, a
//! command builds it from the other fields, in which it cannot recognize every repetition.

use std::cmp::Reverse;

use pgoutbox_config::Severity;
use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_primitives::advice::RELOAD;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{
    MergedObstacle, ObstacleStatus, RelayStatus, ReportedFailure, ReportedOrigin, StatedFailures,
};
use pgoutbox_routing::Destination;
use serde::{Deserialize, Serialize};

use super::gaps::{describe_gap, describe_size};
use super::{ActiveStatus, InstanceStatus, Problem, ProblemKind, RankedGaps, StatusSnapshot, Tone};

/// The maximum number of gaps in the list. Any further gaps are only counted.
pub const MAX_LISTED_GAPS: usize = 5;

/// The maximum number of obstacles in the list. Any further obstacles are only counted.
pub(super) const MAX_LISTED_OBSTACLES: usize = 5;

/// One thing that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Attention {
    pub section: Section,
    /// What has failed, such as a sink or the database, according to the entry's first failure.
    pub origin: ReportedOrigin,
    pub severity: Severity,
    pub cause: String,
    pub fix: Option<String>,
    /// The fields from `kind` to `runbook` are those of the entry's [`Problem`], if it has one.
    pub kind: Option<ProblemKind>,
    pub subject: Option<String>,
    pub effect: Option<String>,
    pub since: Option<Timestamp>,
    pub detail: Option<String>,
    pub alerts: Vec<String>,
    pub runbook: Option<String>,
    pub consequences: Vec<Consequence>,
    /// The name of the active instance, if the entry comes from its report. It is `None` for this
    /// instance's own entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The failures that belong to this entry.
    #[serde(skip)]
    pub failures: StatedFailures,
}

/// The part of a view in which something is shown. The list is sorted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Section {
    /// What is wrong now. The first such entry is the relay's headline.
    Problems,
    Gaps,
    Parked,
    /// Risks that do not affect delivery yet. An unknown section of a newer relay is read as this.
    #[serde(other)]
    Warnings,
}

/// Something that follows from an entry's failure. Its text has neither the error nor the fix.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Consequence {
    pub section: Section,
    pub text: String,
}

/// Returns what needs attention in `status`, whose `problems` must be filled in. Within a section,
/// the most severe entry comes first.
pub fn list_attention(status: &StatusSnapshot) -> Vec<Attention> {
    let mut list = AttentionList::default();
    list.add_problems(&status.problems);
    list.add_obstacles(&status.relay, status.relay_clock_time());
    list.add_blocked_destinations(&status.relay);
    list.add_parking_failures(&status.relay);
    list.add_oldest_event(&status.relay);
    list.add_gaps(status);
    list.add_monitor_failure(&status.monitor);
    list.add_monitor_warnings(&status.monitor);
    list.add_other_configurations(&status.instances);
    if let Some(active) = status.other_active() {
        list.add_active_instance(active);
    }

    let AttentionList(mut entries) = list;
    // Entries of equal severity rank in the order of `ProblemKind`, and those without a kind come
    // last.
    entries.sort_by_key(|it| (it.section, Reverse(it.severity), it.kind.is_none(), it.kind));
    entries
}

impl Attention {
    /// Creates a warning whose `cause` quotes `failure`, and which has that failure's fix.
    fn warning(section: Section, cause: String, failure: ReportedFailure) -> Self {
        Self {
            section,
            origin: failure.origin.clone(),
            severity: Severity::Warning,
            cause,
            fix: failure.fix.clone(),
            kind: None,
            subject: None,
            effect: None,
            since: None,
            detail: None,
            alerts: Vec::new(),
            runbook: None,
            consequences: Vec::new(),
            instance: None,
            failures: StatedFailures::of([failure]),
        }
    }

    fn of_problem(problem: Problem) -> Self {
        let first_failure = problem.failures.as_slice().first();
        Self {
            section: Section::Problems,
            origin: first_failure.map_or_default(|failure| failure.origin.clone()),
            severity: problem.severity,
            cause: problem.cause,
            fix: Some(problem.fix),
            kind: Some(problem.kind),
            subject: problem.subject,
            effect: Some(problem.effect),
            since: Some(problem.since),
            detail: problem.detail,
            alerts: problem.alerts,
            runbook: problem.runbook,
            consequences: Vec::new(),
            instance: None,
            failures: problem.failures,
        }
    }

    /// Returns the entry as a problem, if it is one that another, active instance has reported.
    pub fn to_active_problem(&self) -> Option<Problem> {
        self.instance.as_ref()?;
        Some(Problem {
            kind: self.kind?,
            subject: self.subject.clone(),
            severity: self.severity,
            cause: self.cause.clone(),
            effect: self.effect.clone()?,
            since: self.since?,
            fix: self.fix.clone()?,
            detail: self.detail.clone(),
            alerts: self.alerts.clone(),
            runbook: self.runbook.clone(),
            failures: self.failures.clone(),
        })
    }

    /// Adapts an entry from the report of the active instance `name` for this instance's list.
    fn of_active_instance(self, name: &str) -> Self {
        // The report does not include `failures`, so one is rebuilt from the entry's cause and
        // origin.
        let failure =
            ReportedFailure::new(&self.cause, /* fix */ None).with_origin(self.origin.clone());
        Self {
            cause: format!("on the active instance `{name}`: {}", self.cause),
            instance: Some(name.to_owned()),
            failures: StatedFailures::of([failure]),
            ..self
        }
    }

    /// Whether this entry and one of another instance describe the same condition, such as a gap
    /// that both have found in the database.
    fn is_same_condition_as(&self, other: &Self) -> bool {
        let is_comparable = match self.kind {
            None => self.origin != ReportedOrigin::Other,
            Some(ProblemKind::Alert) => self.alerts == other.alerts,
            Some(kind) => !kind.belongs_to_instance(),
        };
        let is_same_subject = self.subject == other.subject;
        is_comparable && self.kind == other.kind && is_same_subject && self.origin == other.origin
    }

    pub fn tone(&self) -> Tone {
        super::problem::tone_of(self.severity)
    }

    /// Takes over the severity, the alerts and the failures of an entry that would repeat this one.
    fn absorb(&mut self, other: Self) {
        let has_fix = |entry: &Self| entry.failures.as_slice().iter().any(|it| it.fix.is_some());
        // A problem whose failures have no fix gives only general advice, so the other entry's fix
        // is better.
        if !has_fix(self) && has_fix(&other) {
            self.fix = other.fix;
        }
        self.severity = self.severity.max(other.severity);
        self.alerts.extend(other.alerts);
        self.failures.add_all(&other.failures);
    }

    fn add_consequence(&mut self, section: Section, text: String) {
        self.consequences.push(Consequence { section, text });
    }
}

#[derive(Default)]
struct AttentionList(Vec<Attention>);

impl AttentionList {
    /// Appends `entry` and returns `None`, unless an earlier entry states its failures. It then
    /// merges the two and returns the earlier one, to which the caller can add a consequence.
    fn add_or_merge(&mut self, entry: Attention) -> Option<&mut Attention> {
        let Some(index) = self.0.iter().position(|it| it.failures.covers(&entry.failures)) else {
            self.0.push(entry);
            return None;
        };
        let earlier = self.0.get_mut(index)?;
        earlier.absorb(entry);
        Some(earlier)
    }

    fn add_problems(&mut self, problems: &[Problem]) {
        // The problem that gives the reason for the relay's state comes first, because it can state
        // the failures of several others, which are then merged into it. A held table
        // precedes a blocked state, because it says more about the same failure.
        let mut problems = problems.to_vec();
        problems.sort_by_key(|problem| match problem.kind {
            kind if kind.describes_state() && kind != ProblemKind::Blocked => 0,
            ProblemKind::MissingColumn if problem.severity == Severity::Critical => 1,
            ProblemKind::Blocked => 2,
            _ => 3,
        });
        for problem in problems {
            let consequence = problem.cause_without_error().unwrap_or(&problem.effect).to_owned();
            if let Some(earlier) = self.add_or_merge(Attention::of_problem(problem)) {
                earlier.add_consequence(Section::Problems, consequence);
            }
        }
    }

    fn add_obstacles(&mut self, relay: &RelayStatus, now: Timestamp) {
        let listed = MergedObstacle::list(relay.failing_obstacles());
        for merged in listed.iter().take(MAX_LISTED_OBSTACLES) {
            let obstacle = &merged.total;
            let mut entry =
                Attention::warning(Section::Parked, merged.describe(now), obstacle.failure());
            // While the parking table is unreadable, the entry for that problem gives the fix.
            let is_unreadable = obstacle.parked > 0 && relay.parked.retry_failure.is_some();
            entry.fix = (!is_unreadable).then(|| obstacle.remediation());
            if let Some(earlier) = self.add_or_merge(entry) {
                earlier.add_consequence(Section::Parked, merged.describe_events(now));
            }
        }
    }

    /// Adds the blocked destinations. It omits those whose failure also belongs to an obstacle, and
    /// those that a pause or an outage of their sink explains.
    fn add_blocked_destinations(&mut self, relay: &RelayStatus) {
        let obstacle_failures =
            StatedFailures::of(relay.failing_obstacles().map(ObstacleStatus::failure));
        for sink in &relay.sinks {
            let is_stopped = sink.outage().is_some() || relay.is_paused(&sink.name);
            for blocked in &sink.blocked {
                // `add_problems` has listed the outage of a whole sink.
                let Some(destination) = &blocked.destination else { continue };
                let failure = blocked.failure(&sink.name);
                if (is_stopped && !blocked.outlasts_outage) || obstacle_failures.contains(&failure)
                {
                    continue;
                }

                let label = Destination::label(destination);
                let subject = format!("`{label}` of sink `{}` is blocked", sink.name);
                let cause = format!("{subject}: {}", blocked.reason);
                if let Some(earlier) =
                    self.add_or_merge(Attention::warning(Section::Problems, cause, failure))
                {
                    earlier.add_consequence(Section::Problems, subject);
                }
            }
        }
    }

    fn add_parking_failures(&mut self, relay: &RelayStatus) {
        for (subject, error) in [
            ("cannot deliver parked events", &relay.parked.retry_failure),
            ("cannot park events", &relay.parked.failure),
        ] {
            let Some(error) = error else { continue };
            let failure = ReportedFailure::new(error, /* fix */ None);
            self.add_or_merge(Attention::warning(
                Section::Parked,
                format!("{subject}: {error}"),
                failure,
            ));
        }
    }

    /// Adds the failure of the event that holds back the confirmed position.
    fn add_oldest_event(&mut self, relay: &RelayStatus) {
        let Some(oldest) = &relay.blocked_by else { return };
        let Some((event, failure)) = oldest.failed_event.as_ref().zip(oldest.failure.clone())
        else {
            return;
        };
        if relay.outage_of(&oldest.sink).is_none() && !relay.is_paused(&oldest.sink) {
            let cause = format!("event `{event}` cannot be delivered: {}", failure.error);
            self.add_or_merge(Attention::warning(Section::Parked, cause, failure));
        }
    }

    /// Adds the gaps that no running backfill is closing. The most urgent one is omitted if a
    /// problem already describes it.
    fn add_gaps(&mut self, status: &StatusSnapshot) {
        let has_problem = status.problems.iter().any(|problem| problem.kind == ProblemKind::Gap);
        let gaps = RankedGaps::outside_backfill(&status.monitor);
        for gap in gaps.iter().take(MAX_LISTED_GAPS).skip(usize::from(has_problem)) {
            let failure = gap.failure.clone().unwrap_or_default();
            let entry = Attention {
                severity: if gap.fix.is_some() { Severity::Critical } else { Severity::Warning },
                fix: gap.fix.clone(),
                failures: StatedFailures::of(gap.failure.clone()),
                ..Attention::warning(Section::Gaps, describe_gap(gap), failure)
            };
            if let Some(earlier) = self.add_or_merge(entry) {
                earlier.add_consequence(Section::Problems, describe_size(gap));
            }
        }
    }

    fn add_monitor_failure(&mut self, monitor: &SlotReport) {
        let Some(error) = &monitor.lag.failure else { return };
        let outdated = match monitor.lag.looked_at {
            Some(at) => format!("the database's figures are from {}", at.format_time_of_day()),
            None => "the database's figures are unknown".to_owned(),
        };
        let cause = format!("{outdated}, because the last check failed: {error}");
        let failure =
            ReportedFailure::new(error, /* fix */ None).with_origin(ReportedOrigin::Database);
        if let Some(earlier) =
            self.add_or_merge(Attention::warning(Section::Problems, cause, failure))
        {
            earlier.add_consequence(Section::Problems, outdated);
        }
    }

    /// Warns of each instance whose configuration differs from this one's.
    fn add_other_configurations(&mut self, instances: &[InstanceStatus]) {
        for other in instances.iter().filter(|it| it.has_same_config == Some(false)) {
            let cause =
                format!("instance `{}` has another configuration than this one", other.name);
            let fix = format!(
                "unless a rollout is in progress, give each instance the same file and run `{RELOAD}` there"
            );
            let failure = ReportedFailure::new(&cause, Some(fix));
            let warning = Attention::warning(Section::Warnings, cause, failure);
            self.0.push(Attention { kind: Some(ProblemKind::ConfigDiffers), ..warning });
        }
    }

    /// Adds the entries of the active instance. If this instance has found the same condition, its
    /// own entry is newer, and is kept unless only the active instance knows the effect.
    fn add_active_instance(&mut self, active: &ActiveStatus) {
        for entry in &active.attention {
            let entry = entry.clone().of_active_instance(&active.name);
            let is_own_match =
                |it: &&mut Attention| it.instance.is_none() && it.is_same_condition_as(&entry);
            match self.0.iter_mut().find(is_own_match) {
                // Only the active instance knows what an outage means for delivery, and whether
                // events are parked under a hold.
                Some(own) if own.kind == Some(ProblemKind::SinkDown) => *own = entry,
                Some(own)
                    if own.kind == Some(ProblemKind::MissingColumn)
                        && entry.severity > own.severity =>
                {
                    *own = entry;
                }
                Some(own) => own.severity = own.severity.max(entry.severity),
                None => self.0.push(entry),
            }
        }
    }

    fn add_monitor_warnings(&mut self, monitor: &SlotReport) {
        for danger in monitor.dangers.clone() {
            self.add_or_merge(Attention::warning(Section::Warnings, danger.error.clone(), danger));
        }
    }
}

#[cfg(test)]
mod tests;
