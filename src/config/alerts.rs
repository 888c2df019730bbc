//! `alerts`: which figures the relay raises an alarm about, and who receives it.

mod metric;
mod rule;
mod receiver;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ConfigError;
use super::field::Field;

pub use metric::{AlertMetric, WAL_STATUSES};
pub(crate) use receiver::http_address;
use receiver::receiver;
pub use receiver::{Credentials, EndpointConfig, ReceiverConfig, ReceiverKind};
pub(super) use receiver::{endpoint, endpoint_settings};

#[derive(Clone, Debug)]
pub struct AlertsConfig {
    /// Each gets every alert.
    pub receivers: Vec<ReceiverConfig>,
    /// How often a firing alert is sent again.
    pub repeat: Duration,
    /// Labels of every alert.
    pub labels: BTreeMap<String, String>,
    /// The rules in force, the defaults first.
    pub rules: Vec<AlertRule>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct AlertRule {
    /// Alertmanager's `alertname`; unique.
    pub name: String,
    pub metric: AlertMetric,
    pub bound: Bound,
    /// A number, bytes, seconds, or an index into [`WAL_STATUSES`].
    pub threshold: f64,
    /// The alert is over when the metric is back at this; never on the firing side of `threshold`.
    pub clear: f64,
    /// How long the metric must be past the threshold before the alert fires.
    pub wait: Duration,
    /// How long the alert must be over before it is resolved.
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

    /// Whether `value` is past `limit`; at the limit it is not.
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
    /// Look tomorrow.
    Warning,
    /// Act now.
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

/// Labels that every alert has anyway.
const OWN_LABELS: [&str; 4] = ["alertname", "severity", "relay", "slot"];

pub(super) fn alerts(field: &Field<'_>) -> Result<AlertsConfig, ConfigError> {
    let keys = &["alertmanager", "webhook", "repeat", "labels", "runbooks", "defaults", "rules"];
    let fields = field.fields(keys)?;
    let alertmanagers = fields.get("alertmanager").map_or(&[][..], Field::one_or_more);
    let alertmanagers = alertmanagers.iter().map(|f| receiver(f, ReceiverKind::Alertmanager));
    let webhook = fields.get("webhook").map(|f| receiver(f, ReceiverKind::Webhook));
    Ok(AlertsConfig {
        receivers: alertmanagers.chain(webhook).collect::<Result<_, _>>()?,
        repeat: fields.read_or("repeat", "1m", |f| f.duration(Duration::from_secs(1)))?,
        labels: fields.read("labels", labels)?.unwrap_or_default(),
        rules: rule::rules(&fields)?,
    })
}

/// Names and values of labels, as Prometheus has them.
fn labels(field: &Field<'_>) -> Result<BTreeMap<String, String>, ConfigError> {
    let mut labels = BTreeMap::new();
    for (name, value) in field.named()? {
        if OWN_LABELS.contains(&name) {
            let message = format!("label `{name}` is reserved: the relay sets it on every alert");
            return Err(ConfigError::invalid(value.key_location, message));
        }
        if !is_name(name) {
            let message = format!("invalid label name `{name}`: use only letters, digits and `_`");
            return Err(ConfigError::invalid(value.key_location, message));
        }
        labels.insert(name.to_owned(), value.filled_text()?);
    }
    Ok(labels)
}

/// Whether Prometheus accepts it as a label's name; a rule's name must be as plain.
fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    (1..=100).contains(&name.len())
        && name.chars().all(plain)
        && !name.starts_with(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests;
