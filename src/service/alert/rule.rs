//! One rule and its state: inactive, pending or firing.
//!
//! A rule is *pending* once its threshold is passed, *fires* when that has lasted for its time, and is
//! *resolved* when the metric has been back at `clear` for another. Between the two limits nothing
//! changes, so an alert does not flap when the metric hovers around one of them. A metric that is
//! unknown keeps a firing alert, and makes a pending one start again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::Serialize;

use crate::config::{AlertRule, Config, Severity};
use crate::primitives::host;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_duration;
use crate::service::status::{AlertStatus, Explanation, Moment, Readings};

pub(super) type Labels = BTreeMap<String, String>;

/// One alert, firing or resolved.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Alert {
    pub(super) name: String,
    pub(super) severity: Severity,
    pub(super) metric: &'static str,
    /// The metric's value when the alert last fired.
    pub(super) value: f64,
    /// All labels, `alertname` and `severity` included. They identify the alert.
    pub(super) labels: Labels,
    /// `summary`, `description`, and if they are known `fix` and `runbook_url`.
    pub(super) annotations: BTreeMap<&'static str, String>,
    pub(super) starts_at: Timestamp,
    /// `None` while it fires.
    pub(super) ends_at: Option<Timestamp>,
}

#[derive(Debug)]
pub(super) struct RuleState {
    /// With all labels of its alert.
    rule: AlertRule,

    value: Option<f64>,
    /// See [`AlertStatus::condition`].
    condition: Option<String>,
    /// Since when the metric has been where the state must change: past the threshold, or while the
    /// alert fires, back at `clear`.
    turning_since: Option<Moment>,
    /// The alert began before the last reload.
    is_inherited: bool,
    /// The alert while it fires.
    pub(super) alert: Option<Alert>,
}

/// The labels of every alert. The slot is the configuration's, because labels must not change.
pub(super) fn labels(config: &Config, name: &str, severity: Severity) -> Labels {
    let own = [("alertname", name), ("severity", severity.name()), ("relay", &config.name)];
    let slot =
        config.source.postgres().and_then(|it| it.slot.as_deref()).map(|slot| ("slot", slot));
    let own = own.into_iter().chain(slot).map(|(name, value)| (name.to_owned(), value.to_owned()));
    let shard = config.source.sharding().own.label().map(|index| ("shard".to_owned(), index));
    // First, so that a configured `instance` replaces it.
    let instance = [("instance".to_owned(), instance(config))];
    instance.into_iter().chain(config.alerts.labels.clone()).chain(own).chain(shard).collect()
}

/// Distinguishes replicas. Alertmanager identifies an alert by its labels, so one replica would resolve another's.
fn instance(config: &Config) -> String {
    match config.http_listen {
        Some(listen) => format!("{}:{}", host::name(), listen.port()),
        None => host::name(),
    }
}

/// Where a reader of an alert finds this relay's `/alerts`.
pub(super) fn generator_url(config: &Config) -> Option<String> {
    let listen = config.http_listen?;
    let authority = match config.pod_ip {
        _ if !listen.ip().is_unspecified() => listen.to_string(),
        Some(ip) => SocketAddr::new(ip, listen.port()).to_string(),
        None => instance(config),
    };
    Some(format!("{}://{authority}/alerts", config.http_scheme()))
}

/// Lets alerts that have been firing under another configuration continue. Those without the same
/// rule in `rules` are resolved `now`.
pub(super) fn take_over<'a>(
    rules: &mut [RuleState],
    alerts: impl Iterator<Item = &'a mut Alert>,
    now: Moment,
) {
    for alert in alerts {
        match rules.iter_mut().find(|it| it.rule.labels == alert.labels) {
            Some(known) => (known.alert, known.is_inherited) = (Some(alert.clone()), true),
            None => alert.ends_at = Some(now.time),
        }
    }
}

impl RuleState {
    /// The rules of `config`, all inactive.
    pub(super) fn all(config: &Config) -> Vec<Self> {
        let inactive = |rule: &AlertRule| {
            let mut labels = labels(config, &rule.name, rule.severity);
            labels.extend(rule.labels.clone());
            let rule = AlertRule { labels, ..rule.clone() };

            Self {
                rule,
                value: None,
                condition: None,
                turning_since: None,
                is_inherited: false,
                alert: None,
            }
        };
        config.alerts.rules.iter().map(inactive).collect()
    }

    /// Evaluates the rule. Gives the alert when it begins to fire, and when it is resolved.
    pub(super) fn evaluate(&mut self, readings: &Readings, now: Moment) -> Option<Alert> {
        let AlertRule { metric, bound, threshold, clear, wait, clear_after, .. } = self.rule;
        let fires_since = self.alert.as_ref().map(|alert| alert.starts_at);
        let (limit, duration) = match fires_since {
            None => (threshold, wait),
            Some(_) => (clear, clear_after),
        };
        self.value = readings.rule_value(metric);
        self.condition = None;
        let past = self.value.filter(|value| bound.is_past(*value, limit));
        if let (Some(starts_at), Some(value)) = (fires_since, past) {
            // As long as it is not over, it says how things are now.
            self.alert = Some(self.describe(value, readings, starts_at));
        }
        let is_unknown = self.value.is_none()
            || fires_since.is_some() && readings.is_provisional(metric, self.is_inherited);
        if is_unknown || past.is_some() == fires_since.is_some() {
            self.turning_since = None;
            return None;
        }
        let since = *self.turning_since.get_or_insert(now);
        if now.instant.saturating_duration_since(since.instant) < duration {
            return None;
        }
        self.turning_since = None;
        self.is_inherited = false;
        if let Some(alert) = self.alert.take() {
            return Some(Alert { ends_at: Some(now.time), ..alert });
        }
        self.alert = past.map(|value| self.describe(value, readings, now.time));
        self.alert.clone()
    }

    fn describe(&mut self, value: f64, readings: &Readings, starts_at: Timestamp) -> Alert {
        let AlertRule { name, metric, severity, labels, runbook_url, .. } = &self.rule;
        let Explanation { headline, details, fix } = readings.explain(*metric);
        let cause = details.join("; ");
        let mut summary = headline.clone();
        summary.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
        let relay = labels.get("relay").map_or("", String::as_str);
        let colon = if cause.is_empty() { "" } else { ": " };
        let rule = format!("{} {}", metric.name(), self.rule_in_words());
        let mut annotations = BTreeMap::from([
            ("summary", format!("{summary} (relay `{relay}`)")),
            ("description", format!("{headline}{colon}{cause} (rule: {rule})")),
        ]);
        self.condition = Some(headline);
        annotations.extend(fix.map(|fix| ("fix", fix)));
        annotations.extend(runbook_url.clone().map(|url| ("runbook_url", url)));
        Alert {
            name: name.clone(),
            severity: *severity,
            metric: metric.name(),
            value,
            labels: labels.clone(),
            annotations,
            starts_at,
            ends_at: None,
        }
    }

    fn rule_in_words(&self) -> String {
        let AlertRule { metric, bound, threshold, clear, wait, .. } = &self.rule;
        let mut text = format!("{} {}", bound.name(), metric.show(*threshold));
        if !wait.is_zero() {
            text.push_str(&format!(" for {}", show_duration(*wait)));
        }
        if clear != threshold {
            text.push_str(&format!(", clear at {}", metric.show(*clear)));
        }
        text
    }

    pub(super) fn status(&self) -> AlertStatus {
        let AlertRule { name, metric, severity, labels, runbook_url, .. } = &self.rule;
        let (state, since) = match (&self.alert, self.turning_since) {
            (Some(alert), _) => ("firing", Some(alert.starts_at)),
            (None, Some(since)) => ("pending", Some(since.time)),
            (None, None) => ("inactive", None),
        };
        let annotation = |name| self.alert.as_ref()?.annotations.get(name).cloned();
        AlertStatus {
            name: name.clone(),
            state: state.into(),
            severity: severity.name().into(),
            metric: metric.name().into(),
            rule: self.rule_in_words(),
            value: self.value.filter(|value| value.is_finite()).map(|value| metric.show(value)),
            since,
            labels: labels.clone(),
            summary: annotation("summary"),
            description: annotation("description"),
            fix: annotation("fix"),
            runbook_url: runbook_url.clone(),
            condition: self.condition.clone(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
