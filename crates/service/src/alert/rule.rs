//! Implements the state machine of one alerting rule, and builds its alerts.
//!
//! | From | To | When the rule's metric |
//! |---|---|---|
//! | Inactive | Pending | Is past `threshold` |
//! | Pending | Inactive | Is no longer past `threshold`, or is unknown |
//! | Pending | Firing | Has been past `threshold` for the duration `fire_after`, and the alert is not [held back](precedence) |
//! | Firing | Inactive (*resolved*) | Has been back at `clear_threshold` for the duration `clear_after` |
//!
//! The rule's `bound` says whether *past* means above or below.
//! Between the two thresholds, an alert neither fires nor is resolved, so it does not flap when the
//! metric hovers around one of them. An unknown metric keeps an alert firing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use pgoutbox_config::{AlertRule, AlertsConfig, Config, Severity};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_primitives::{host, sabotage};
use serde::Serialize;

use super::precedence;
use crate::status::{AlertStatus, Explanation, Moment, Readings};

pub(super) type Labels = BTreeMap<String, String>;

/// One alert, firing or resolved.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Alert {
    pub(super) name: String,
    pub(super) severity: Severity,
    pub(super) metric: &'static str,
    /// The metric's value at the last evaluation that found the alert's condition to hold.
    pub(super) value: f64,
    /// All labels, `alertname` and `severity` included. They identify the alert.
    pub(super) labels: Labels,
    /// `summary`, `description`, and if they are known `fix` and `runbook_url`.
    pub(super) annotations: BTreeMap<&'static str, String>,
    pub(super) starts_at: Timestamp,
    /// When the alert was resolved. It is `None` while the alert is firing.
    pub(super) ends_at: Option<Timestamp>,
}

#[derive(Debug)]
pub(super) struct RuleState {
    /// The configured rule, whose `labels` have been extended to all labels of its alert.
    rule: AlertRule,
    /// The metric's value at the last evaluation, or `None` if it was unknown.
    value: Option<f64>,
    /// The alert's text for the list of problems, as in [`AlertStatus::condition`].
    condition: Option<Explanation>,
    /// Since when the metric has called for the next transition: past `threshold` for a pending
    /// rule, or back at `clear_threshold` for a firing one.
    transition_pending_since: Option<Moment>,
    /// Whether the alert began before the last reload. A reload resets the delivery gauges, so
    /// their first healthy values do not show that this alert's fault is gone.
    predates_reload: bool,
    /// Whether the alert for a cause is firing, so that this one must not begin to.
    is_held_back: bool,
    /// The alert while it fires.
    pub(super) alert: Option<Alert>,
}

/// Returns the labels that every alert has, for the rule `name`. Labels identify an alert and must
/// not change, so `slot` is the configured name, and not that of the slot in use.
pub(super) fn common_labels(config: &Config, name: &str, severity: Severity) -> Labels {
    let mut labels = instance_labels(&config.alerts, config.http_listen, name, severity);
    labels.insert("relay".to_owned(), config.name.clone());
    if let Some(slot) = config.source.postgres().and_then(|source| source.slot.as_deref()) {
        labels.insert("slot".to_owned(), slot.to_owned());
    }
    // Only a relay that is one of several shards has this label.
    if let Some(shard_index) = config.source.sharding().own_shard.label() {
        labels.insert("shard".to_owned(), shard_index);
    }
    labels
}

/// Returns the labels that need no relay, for a process whose endpoint is at `listen`.
pub(super) fn instance_labels(
    alerts: &AlertsConfig,
    listen: Option<SocketAddr>,
    name: &str,
    severity: Severity,
) -> Labels {
    let mut labels = Labels::new();
    // Configured labels may override `instance`, but not the labels that are inserted after them.
    labels.insert("instance".to_owned(), instance(listen));
    labels.extend(alerts.labels.clone());

    labels.insert("alertname".to_owned(), name.to_owned());
    labels.insert("severity".to_owned(), severity.name().to_owned());
    labels
}

/// Returns the value of the label `instance`. Alertmanager identifies an alert by its labels, so
/// without this one, an instance would resolve the alerts of the relay's other instances.
fn instance(listen: Option<SocketAddr>) -> String {
    match listen {
        Some(listen) => format!("{}:{}", host::name(), listen.port()),
        None => host::name(),
    }
}

/// Returns the URL of this instance's `/alerts` page, which Alertmanager links to, or `None` if
/// HTTP is off.
pub(super) fn generator_url(config: &Config) -> Option<String> {
    let endpoint = endpoint_url(config.http_scheme(), config.http_listen, config.pod_ip)?;
    Some(format!("{endpoint}{}/alerts", config.http_path()))
}

/// Returns the URL, without a path, at which other hosts reach the endpoint at `listen`.
pub(super) fn endpoint_url(
    scheme: &str,
    listen: Option<SocketAddr>,
    pod_ip: Option<IpAddr>,
) -> Option<String> {
    let listen = listen?;
    // A wildcard address such as 0.0.0.0 is useless in a link, so the pod's IP or the host name
    // replaces it.
    let authority = match pod_ip {
        _ if !listen.ip().is_unspecified() => listen.to_string(),
        Some(ip) => SocketAddr::new(ip, listen.port()).to_string(),
        None => instance(Some(listen)),
    };
    Some(format!("{scheme}://{authority}"))
}

/// Hands each alert that was firing before a reload to the new rule with the same labels. An alert
/// without such a rule is resolved at `now`.
pub(super) fn inherit_firing_alerts<'a>(
    rules: &mut [RuleState],
    alerts: impl Iterator<Item = &'a mut Alert>,
    now: Moment,
) {
    for alert in alerts {
        match rules.iter_mut().find(|state| state.rule.labels == alert.labels) {
            Some(state) => {
                state.alert = Some(alert.clone());
                state.predates_reload = true;
            }
            None => alert.ends_at = Some(now.time),
        }
    }
}

/// Evaluates every rule. Returns the alerts that have just begun to fire or have just been
/// resolved.
pub(super) fn evaluate_all(
    rules: &mut [RuleState],
    readings: &Readings,
    now: Moment,
) -> Vec<Alert> {
    let mut causes_first: Vec<&mut RuleState> = rules.iter_mut().collect();
    causes_first.sort_by_key(|state| precedence::evaluation_order(&state.rule));

    let mut changed = Vec::new();
    let mut firing: Vec<&AlertRule> = Vec::new();
    for state in causes_first {
        state.is_held_back =
            firing.iter().any(|cause| precedence::holds_back(cause, &state.rule, readings));
        changed.extend(state.evaluate(readings, now));
        if state.alert.is_some() {
            firing.push(&state.rule);
        }
    }
    changed
}

impl RuleState {
    /// Returns the rules of `config`, all inactive.
    pub(super) fn all(config: &Config) -> Vec<Self> {
        let inactive = |rule: &AlertRule| {
            let mut labels = common_labels(config, &rule.name, rule.severity);
            labels.extend(rule.labels.clone());
            let rule = AlertRule { labels, ..rule.clone() };

            Self {
                rule,
                value: None,
                condition: None,
                transition_pending_since: None,
                predates_reload: false,
                is_held_back: false,
                alert: None,
            }
        };
        config.alerts.rules.iter().map(inactive).collect()
    }

    /// Evaluates the rule. Returns the alert if it has just begun to fire or has just been
    /// resolved.
    fn evaluate(&mut self, readings: &Readings, now: Moment) -> Option<Alert> {
        let AlertRule {
            metric, bound, threshold, clear_threshold, fire_after, clear_after, ..
        } = self.rule;
        let firing_since = self.alert.as_ref().map(|alert| alert.starts_at);
        let (limit, duration) = match firing_since {
            None => (threshold, fire_after),
            Some(_) => (clear_threshold, clear_after),
        };
        let is_muted = self.rule.severity == Severity::Critical
            && sabotage::active(sabotage::Fault::MuteCriticalAlerts);
        self.value = if is_muted { None } else { readings.rule_value(metric) };
        self.condition = None;
        let breaching_value = self.value.filter(|value| bound.is_past(*value, limit));
        if let (Some(starts_at), Some(value)) = (firing_since, breaching_value) {
            // While the condition holds, keep the alert's value and text up to date.
            self.alert = Some(self.build_alert(value, readings, starts_at));
        }

        // A relay that is starting or stopping can look healthy although the fault persists.
        // `is_provisional` detects such a reading, which is treated as unknown, so that it
        // cannot resolve an alert.
        let is_firing = firing_since.is_some();
        let is_unknown = self.value.is_none()
            || (is_firing && readings.is_provisional(metric, self.predates_reload));
        let calls_for_transition =
            if is_firing { breaching_value.is_none() } else { breaching_value.is_some() };
        if is_unknown || !calls_for_transition {
            self.transition_pending_since = None;
            return None;
        }
        let since = *self.transition_pending_since.get_or_insert(now);
        if now.instant.saturating_duration_since(since.instant) < duration {
            return None;
        }
        if self.is_held_back && !is_firing {
            return None;
        }

        self.transition_pending_since = None;
        self.predates_reload = false;
        if let Some(alert) = self.alert.take() {
            return Some(Alert { ends_at: Some(now.time), ..alert });
        }
        self.alert = breaching_value.map(|value| self.build_alert(value, readings, now.time));
        self.alert.clone()
    }

    /// Builds the firing alert from the current readings, and stores its `condition`.
    fn build_alert(&mut self, value: f64, readings: &Readings, starts_at: Timestamp) -> Alert {
        let AlertRule { name, metric, severity, labels, runbook_url, .. } = &self.rule;
        let Explanation { headline, details, fix, .. } = readings.explain(*metric);
        let cause = details.join("; ");
        let mut summary = headline.clone();
        if let Some(first_letter) = summary.get_mut(..1) {
            first_letter.make_ascii_uppercase();
        }
        let relay = labels.get("relay").map_or("", String::as_str);
        let colon = if cause.is_empty() { "" } else { ": " };

        let rule_text = format!("{} {}", metric.name(), self.rule_in_words());
        let mut annotations = BTreeMap::from([
            ("summary", format!("{summary} (relay `{relay}`)")),
            ("description", format!("{headline}{colon}{cause} (rule: {rule_text})")),
        ]);
        // The list of problems shows failures as separate entries. The alert's text for that list
        // omits them, so that none appears twice.
        let mut condition = readings.explain_beside_problems(*metric);
        condition.details.push(format!("rule: {rule_text}"));
        self.condition = Some(condition);
        if let Some(fix) = fix {
            annotations.insert("fix", fix);
        }
        if let Some(url) = runbook_url {
            annotations.insert("runbook_url", url.clone());
        }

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

    /// Describes the rule's limits, as in "above 10s for 2s, clear at 5s".
    fn rule_in_words(&self) -> String {
        let AlertRule { metric, bound, threshold, clear_threshold, fire_after, .. } = &self.rule;
        let mut text = format!("{} {}", bound.name(), metric.format_value(*threshold));
        if !fire_after.is_zero() {
            text.push_str(&format!(" for {}", show_duration(*fire_after)));
        }
        if clear_threshold != threshold {
            text.push_str(&format!(", clear at {}", metric.format_value(*clear_threshold)));
        }
        text
    }

    pub(super) fn status(&self) -> AlertStatus {
        let AlertRule { name, metric, severity, labels, runbook_url, .. } = &self.rule;
        let (state, since) = match (&self.alert, self.transition_pending_since) {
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
            // An infinite value means that no limit is being approached, so there is nothing to
            // show.
            value: self
                .value
                .filter(|value| value.is_finite())
                .map(|value| metric.format_value(value)),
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
