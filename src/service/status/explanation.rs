//! Composes the text of a firing alert from two parts. The *symptom* describes the metric's value, such as a growing lag,
//! and comes from the [`MetricDefinition`]. The *cause*, such as an unreachable broker, and its fix come from the
//! [`Diagnosis`] of the relay's current problems. Both use [`Readings`], a snapshot of the relay and its slot.

use super::figures::MetricDefinition;
use super::problem::{Diagnosis, ProblemKind};
use super::readings::Readings;
use crate::config::AlertMetric as M;
use crate::primitives::advice::Advice;

/// How many items of a list, such as topics or further causes, an alert's text shows.
pub(super) const MAX_LISTED_ITEMS: usize = 5;

/// The text of an alert. It never contains a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    pub headline: String,
    pub details: Vec<String>,
    pub fix: Option<String>,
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

    /// Removes the details that only repeat earlier text, and each of `errors` after its first mention.
    fn without_repetitions(self, errors: &[&str]) -> Self {
        let mut stated = self.headline.clone();
        let mut details = Vec::new();
        for mut detail in self.details {
            if stated.contains(&detail) {
                continue;
            }
            for &error in errors {
                if stated.contains(error) {
                    detail = remove_error(&detail, error);
                }
            }
            stated.push('\n');
            stated.push_str(&detail);
            details.push(detail);
        }
        Self { headline: self.headline, details, fix: self.fix }
    }

    /// Takes the headline and the fix from the first advice, which is a cause with its fix, and lists the other causes as
    /// details. Returns `None` for an empty list.
    pub(super) fn from_advice_list(advice: Vec<Advice>) -> Option<Self> {
        let mut advice = advice.into_iter();
        let first = advice.next()?;
        Some(Self::new(first.cause).with_fix(first.fix).with_details(advice.map(|it| it.cause)))
    }
}

impl Readings {
    /// Describes an alert on `metric`, beginning with its most likely cause. It states each error once.
    pub fn explain(&self, metric: M) -> Explanation {
        let obstacles = self.relay.parked.obstacles.iter();
        let errors: Vec<&str> = obstacles.map(|obstacle| obstacle.reason.as_str()).collect();
        self.join_cause_and_symptom(metric).without_repetitions(&errors)
    }

    fn join_cause_and_symptom(&self, metric: M) -> Explanation {
        // `rule_value` is the metric's current value, as alert rules compare it with their thresholds.
        let formatted_value = metric.format_value(self.rule_value(metric).unwrap_or_default());
        // The symptom is `None` if the value is healthy, and for a metric such as `halted`, whose cause describes the alert fully.
        let describe_symptom = MetricDefinition::of(metric).symptom;
        let symptom = describe_symptom(self, &formatted_value);
        let diagnosis = Diagnosis::of(&self.relay, &self.monitor, self.reload);
        let mut problems = diagnosis.causes_of(metric).into_iter();
        let Some(problem) = problems.next() else {
            return symptom.unwrap_or_else(|| {
                Explanation::new(format!("`{}` is {formatted_value}", metric.name()))
            });
        };

        let mut details = Vec::from_iter(problem.detail);
        details.extend(problems.take(MAX_LISTED_ITEMS).map(|other| other.cause));
        let mut headline = problem.cause;
        let mut fix = problem.fix;
        if let Some(symptom) = symptom {
            // Append the symptom's headline and fix to those of the cause, unless the cause already says the same. For example, the
            // message of a halted or blocked relay can contain them word for word.
            if !paraphrases_symptom(problem.kind, metric) && !headline.contains(&symptom.headline) {
                headline = format!("{headline}: {}", symptom.headline);
            }
            // Once the slot is lost, only its recovery helps, so the symptom's fix is omitted.
            if let Some(symptom_fix) = symptom.fix
                && problem.kind != ProblemKind::SlotLost
                && !fix.contains(&symptom_fix)
            {
                fix = format!("{fix}; {symptom_fix}");
            }
            details.extend(symptom.details);
        }
        Explanation { headline, details, fix: Some(fix) }
    }
}

/// Whether a problem of this kind already states the symptom of `metric` in its own words. For example, the text of a
/// `CatchUp`, the delivery of parked events after a recovery, already says how many events are parked.
fn paraphrases_symptom(kind: ProblemKind, metric: M) -> bool {
    matches!(
        (kind, metric),
        (ProblemKind::Parked | ProblemKind::CatchUp, M::ParkedEvents)
            | (ProblemKind::SlotLost, M::SlotWalStatus)
    )
}

/// Removes `error` from `text` where it is a whole clause that a colon joins to the rest.
fn remove_error(text: &str, error: &str) -> String {
    let text = text.strip_prefix(&format!("{error}: ")).unwrap_or(text);
    let text = text.strip_suffix(&format!(": {error}")).unwrap_or(text);
    text.replace(&format!(": {error};"), ";")
}
