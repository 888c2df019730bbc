//! Composes the text of a firing alert from two parts. The *symptom* describes the metric's value,
//! such as a growing lag, and comes from the [`MetricDefinition`]. The *cause*, such as an
//! unreachable broker, and its fix come from the [`Diagnosis`] of the relay's current problems.

use pgoutbox_config::AlertMetric as M;
use pgoutbox_primitives::advice::{Advice, CHECK};
use pgoutbox_relay::status::state::{Clause, RelayStatus, ReportedFailure, StatedFailures};

use super::figures::{LatentCauses, MetricDefinition};
use super::problem::{Diagnosis, Problem, ProblemKind};
use super::readings::Readings;

/// How many items of a list, such as topics or further causes, an alert's text shows.
pub(super) const MAX_LISTED_ITEMS: usize = 5;

/// The fix for a parking table that is filling up.
pub(super) const RAISE_PARKING_LIMITS: &str =
    "to gain time, raise `parking.max_events` or `parking.max_bytes`, and reload";

/// The text of an alert. It never contains a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    pub headline: String,
    pub details: Vec<String>,
    pub fix: Option<String>,
    /// The failures whose errors the headline and the details state.
    pub(super) failures: StatedFailures,
    /// Further details of a symptom. A detail omits its error if the alert has already stated it.
    clauses: Vec<Clause>,
}

impl Explanation {
    pub(super) fn new(headline: String) -> Self {
        Self { headline, ..Self::default() }
    }

    /// Appends at most [`MAX_LISTED_ITEMS`] of `details`.
    pub(super) fn with_details(mut self, details: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(details.into_iter().take(MAX_LISTED_ITEMS));
        self
    }

    pub(super) fn with_fix(self, fix: impl Into<Option<String>>) -> Self {
        Self { fix: fix.into(), ..self }
    }

    /// Records that the headline states `failure`.
    pub(super) fn stating(self, failure: ReportedFailure) -> Self {
        Self { failures: StatedFailures::of([failure]), ..self }
    }

    /// Appends at most [`MAX_LISTED_ITEMS`] of `clauses`.
    pub(super) fn with_clauses(mut self, clauses: impl IntoIterator<Item = Clause>) -> Self {
        self.clauses.extend(clauses.into_iter().take(MAX_LISTED_ITEMS));
        self
    }

    /// Takes the headline and the fix from the first advice, and lists the other causes as details.
    /// Returns `None` for an empty list.
    pub(super) fn from_advice_list(advice: Vec<Advice>) -> Option<Self> {
        let mut advice = advice.into_iter();
        let first = advice.next()?;
        Some(Self::new(first.cause).with_fix(first.fix).with_details(advice.map(|it| it.cause)))
    }
}

impl Readings {
    /// Describes an alert on `metric`, beginning with its most likely cause. It states each error
    /// once.
    pub fn explain(&self, metric: M) -> Explanation {
        self.combine(metric, self.causes_of(metric), self.symptom_of(metric))
    }

    /// Describes an alert on `metric` for the list of problems. It leaves out the failures that
    /// have an entry of their own in [that list](super::Attention).
    pub fn explain_beside_problems(&self, metric: M) -> Explanation {
        let Some(mut symptom) = self.symptom_of(metric) else { return self.explain(metric) };
        symptom.clauses.clear();
        // Keep only the latent causes (`figures::LatentCauses`), such as an open transaction, which
        // have no entry of their own. They are marked by the kind `Alert` and no failures. Stop at
        // the first other cause, so that a less likely one cannot become the headline.
        let causes = self.causes_of(metric).into_iter().take_while(|cause| {
            cause.kind == ProblemKind::Alert && cause.failures.as_slice().is_empty()
        });
        self.combine(metric, causes.collect(), Some(symptom))
    }

    fn causes_of(&self, metric: M) -> Vec<Problem> {
        let causes_in = |relay: &RelayStatus| {
            Diagnosis::of(relay, &self.monitor, self.reload).causes_of(metric)
        };
        match metric {
            M::FailuresPerMinute => causes_in(&self.relay_with_most_frequent_failure()),
            _ => causes_in(&self.relay),
        }
    }

    /// Returns the relay's status with only the obstacles of the most frequent delivery failure.
    /// Other events may wait in greater numbers without failing, as they do behind a table's gap.
    fn relay_with_most_frequent_failure(&self) -> RelayStatus {
        let mut relay = self.relay.clone();
        let parked = &mut relay.parked;
        let most_frequent = self.failures.first();
        parked
            .obstacles
            .retain(|obstacle| most_frequent.is_some_and(|it| obstacle.is_counted_in(it)));
        parked.events = parked.obstacles.iter().map(|it| it.parked).sum();
        parked.waiting =
            parked.obstacles.iter().map(|it| it.events.saturating_sub(it.parked)).sum();
        relay
    }

    /// Returns `None` if the value is healthy, and for a metric such as `halted`, whose cause
    /// describes the alert fully.
    fn symptom_of(&self, metric: M) -> Option<Explanation> {
        (MetricDefinition::of(metric).symptom)(self, &self.formatted_value(metric))
    }

    fn formatted_value(&self, metric: M) -> String {
        metric.format_value(self.rule_value(metric).unwrap_or_default())
    }

    /// The first of `causes` is the most likely.
    fn combine(
        &self,
        metric: M,
        causes: Vec<Problem>,
        symptom: Option<Explanation>,
    ) -> Explanation {
        let mut causes = causes.into_iter();
        let mut text = match (causes.next(), symptom) {
            (Some(cause), symptom) => lead_with_cause(metric, cause, symptom),
            (None, Some(symptom)) => symptom,
            (None, None) => {
                Explanation::new(format!("`{}` is {}", metric.name(), self.formatted_value(metric)))
            }
        };

        let mut other_causes = Vec::new();
        for cause in causes.take(MAX_LISTED_ITEMS) {
            other_causes.extend(self.describe_other_cause(cause, &mut text.failures));
        }
        text.details.extend(other_causes);
        let clauses = std::mem::take(&mut text.clauses);
        let clauses = text.failures.describe(&clauses);
        text.details.extend(clauses);
        text
    }

    /// Names a less likely cause, without the errors that are already in `stated`.
    fn describe_other_cause(&self, cause: Problem, stated: &mut StatedFailures) -> Vec<String> {
        // A cause that keeps its error in `detail` can be named without repeating it.
        if let Some(text) = cause.cause_without_error() {
            return vec![text.to_owned()];
        }
        // The reason for the relay's state can have several parts, of which only some may have been
        // stated, so the parts are described one by one.
        if cause.kind.describes_state() && !self.relay.state_causes.is_empty() {
            return stated.describe(&self.relay.state_causes);
        }
        if stated.covers(&cause.failures) {
            return Vec::new();
        }
        stated.add_all(&cause.failures);
        vec![cause.cause]
    }
}

/// Returns the text of `cause`, followed by those parts of the symptom that add something to it.
fn lead_with_cause(metric: M, cause: Problem, symptom: Option<Explanation>) -> Explanation {
    // A cause that is harmless by itself, such as a backfill, can still cost the slot or the disk.
    let omits_cause_fix = cause.needs_no_action() && concerns_retained_wal(metric);
    let Problem { kind, cause: mut headline, fix, detail, mut failures, .. } = cause;
    let mut fixes = if omits_cause_fix { Vec::new() } else { vec![fix] };
    let mut details = Vec::from_iter(detail);
    let mut clauses = Vec::new();
    if let Some(symptom) = symptom {
        let is_stated = failures.covers(&symptom.failures);
        if !is_stated && !paraphrases_symptom(kind, metric) {
            headline = format!("{headline}: {}", symptom.headline);
        }
        // Once the slot or the database is gone, only its recovery helps.
        let is_source_gone = kind == ProblemKind::SlotLost
            || (kind == ProblemKind::SourceUnreachable && metric == M::MonitorUp);
        if !is_stated && !is_source_gone {
            fixes.extend(symptom.fix);
        }
        failures.add_all(&symptom.failures);
        details.extend(symptom.details);
        clauses = symptom.clauses;
    }
    if fixes.is_empty() {
        fixes.push(format!("see what holds the slot back with `{CHECK}`"));
    }
    Explanation { headline, details, fix: Some(fixes.join("; ")), failures, clauses }
}

/// Whether `metric` measures what the slot retains, or how near the slot is to being lost.
fn concerns_retained_wal(metric: M) -> bool {
    let latent = MetricDefinition::of(metric).relation.latent;
    matches!(latent, LatentCauses::SlotHolders | LatentCauses::WalHolders)
}

/// Whether a problem of this kind already states the symptom of `metric` in its own words. For
/// example, the text of a `CatchUp`, the delivery of parked events after a recovery, already says
/// how many events are parked.
fn paraphrases_symptom(kind: ProblemKind, metric: M) -> bool {
    matches!(
        (kind, metric),
        (ProblemKind::Parked | ProblemKind::CatchUp, M::ParkedEvents)
            | (ProblemKind::Blocked, M::WindowFull)
    )
}
