//! Parses the `alerts` section: the rules that compare metrics with thresholds, and the receivers
//! of their alerts. The `service` folder evaluates the rules and sends the alerts.
//!
//! An *endpoint* is the URL, credentials and TLS settings of an HTTP server. A rule fires while its
//! metric is beyond its *threshold*, on the side that its *bound* gives. The alert resolves once
//! the metric has returned to the *clear threshold*, which is `clear` in the file.

mod metric;
mod rule;
mod receiver;

use std::collections::BTreeMap;
use std::time::Duration;

#[cfg(feature = "internals")]
pub use metric::Unit;
pub use metric::{AlertMetric, WAL_STATUSES};
pub use receiver::http_address;
use receiver::parse_receiver;
pub use receiver::{Credentials, EndpointConfig, ReceiverConfig, ReceiverKind};
pub(super) use receiver::{parse_endpoint, parse_endpoint_settings};
use serde::{Deserialize, Serialize};

use super::ConfigError;
use super::field::Field;

#[derive(Clone, Debug)]
pub struct AlertsConfig {
    /// The HTTP servers to notify. Each of them receives every alert.
    pub receivers: Vec<ReceiverConfig>,
    /// How often a firing alert is sent again.
    pub repeat: Duration,
    /// The labels that are added to every alert, by name.
    pub labels: BTreeMap<String, String>,
    /// The effective rules. The default rules come first.
    pub rules: Vec<AlertRule>,
    /// The directory or base URL of the runbooks, without a trailing slash.
    pub runbooks: String,
}

impl AlertsConfig {
    /// Returns the runbook of the first rule on `metric` that has one. If no effective rule has
    /// one, the default rules are searched, even those that are disabled.
    pub fn runbook_of(&self, metric: AlertMetric) -> Option<String> {
        let defaults = AlertRule::defaults(&self.runbooks);
        let mut rules = self.rules.iter().chain(&defaults).filter(|rule| rule.metric == metric);
        rules.find_map(|rule| rule.runbook_url.clone())
    }
}

/// A rule that fires an alert while a metric is beyond a threshold.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertRule {
    /// The rule's unique name, which is the `alertname` in Alertmanager.
    pub name: String,
    pub metric: AlertMetric,
    /// Whether the rule fires above or below `threshold`.
    pub bound: Bound,
    /// The threshold in the metric's unit: a plain number, bytes or seconds. For a slot's
    /// `wal_status`, it is an index into [`WAL_STATUSES`].
    pub threshold: f64,
    /// The value to which the metric must return before the alert resolves, which provides
    /// hysteresis. It is never on the firing side of `threshold`.
    pub clear_threshold: f64,
    /// How long the metric must be past the threshold before the alert fires.
    pub fire_after: Duration,
    /// How long the metric must stay on the healthy side of `clear_threshold` before the alert
    /// resolves.
    pub clear_after: Duration,
    pub severity: Severity,
    pub labels: BTreeMap<String, String>,
    pub runbook_url: Option<String>,
}

/// On which side of its threshold a rule fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    Above,
    Below,
}

impl Bound {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Above => "above",
            Self::Below => "below",
        }
    }

    /// Whether `value` is strictly above or below `limit`, according to this bound.
    pub fn is_past(self, value: f64, limit: f64) -> bool {
        match self {
            Self::Above => value > limit,
            Self::Below => value < limit,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Info,
    /// The problem can wait until the next day.
    Warning,
    /// The problem needs immediate action.
    Critical,
}

impl Severity {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The labels that the relay sets on every alert, and that the configuration therefore cannot set.
const RESERVED_LABELS: [&str; 4] = ["alertname", "severity", "relay", "slot"];

pub(super) fn parse_alerts(field: &Field<'_>) -> Result<AlertsConfig, ConfigError> {
    let keys = &["alertmanager", "webhook", "repeat", "labels", "runbooks", "defaults", "rules"];
    let fields = field.map_with_keys(keys)?;
    let alertmanagers = fields.get("alertmanager").map_or_default(Field::one_or_more);
    let alertmanagers =
        alertmanagers.iter().map(|field| parse_receiver(field, ReceiverKind::Alertmanager));
    let webhook = fields.get("webhook").map(|field| parse_receiver(field, ReceiverKind::Webhook));
    let receivers = alertmanagers.chain(webhook).collect::<Result<_, _>>()?;

    let repeat =
        fields.read_or("repeat", "1m", |field| field.duration_at_least(Duration::from_secs(1)))?;
    let labels = fields.read("labels", parse_labels)?.unwrap_or_default();
    let runbooks = fields.read_or("runbooks", "docs/runbooks", Field::non_empty_text)?;
    let runbooks = runbooks.trim_end_matches('/').to_owned();
    let rules = rule::parse_rules(&fields, &runbooks)?;
    Ok(AlertsConfig { receivers, repeat, labels, rules, runbooks })
}

/// Parses a map from Prometheus label names to their values.
fn parse_labels(field: &Field<'_>) -> Result<BTreeMap<String, String>, ConfigError> {
    let mut labels = BTreeMap::new();
    for (name, value) in field.map_entries()? {
        if RESERVED_LABELS.contains(&name) {
            let message = format!("label `{name}` is reserved: the relay sets it on every alert");
            return Err(ConfigError::invalid(value.key_location, message));
        }
        if !is_valid_name(name) {
            let message = format!("invalid label name `{name}`: use only letters, digits and `_`");
            return Err(ConfigError::invalid(value.key_location, message));
        }
        labels.insert(name.to_owned(), value.non_empty_text()?);
    }
    Ok(labels)
}

/// Whether `name` is a valid Prometheus label name within the length limit. Rule names have the
/// same restriction.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    (1..=100).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests;
