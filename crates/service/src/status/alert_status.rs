//! Defines how `/alerts` and `/status` show an alert rule and its state, and lists the alert
//! receivers that cannot be notified. The tasks that evaluate the rules and notify the receivers
//! fill in these types.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::Explanation;

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct AlertStatus {
    pub name: String,
    /// The state is `inactive`, `pending` or `firing`, as in Prometheus.
    pub state: Cow<'static, str>,
    /// The severity is `info`, `warning` or `critical`.
    pub severity: Cow<'static, str>,
    pub metric: Cow<'static, str>,
    /// The rule's threshold and duration as text, such as `above 1GiB for 5m`.
    pub rule: String,
    /// The metric's current value, formatted with its unit, or `None` if it is unknown.
    pub value: Option<String>,
    /// When the alert became pending or started firing. It is `None` for an inactive alert.
    pub since: Option<Timestamp>,
    pub labels: BTreeMap<String, String>,
    /// One line that says what is wrong. Like `description` and `fix`, it is `None` unless the
    /// alert is firing.
    pub summary: Option<String>,
    /// The summary, followed by details about its cause.
    pub description: Option<String>,
    /// The instruction that resolves the alert.
    pub fix: Option<String>,
    pub runbook_url: Option<String>,
    /// The alert's text for the list of problems. It is `None` unless the alert is firing and the
    /// metric is known to be past its threshold now.
    #[serde(skip)]
    pub condition: Option<Explanation>,
}

/// What the views show of a firing alert. It has no text from rows, and does not change while the
/// alert fires, so the active instance can store it in its report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct FiringAlert {
    pub name: String,
    pub severity: String,
    pub metric: String,
    pub rule: String,
    pub since: Option<Timestamp>,
    pub runbook_url: Option<String>,
}

impl FiringAlert {
    pub(super) fn of(alert: &AlertStatus) -> Self {
        Self {
            name: alert.name.clone(),
            severity: alert.severity.clone().into_owned(),
            metric: alert.metric.clone().into_owned(),
            rule: alert.rule.clone(),
            since: alert.since,
            runbook_url: alert.runbook_url.clone(),
        }
    }
}

/// A receiver of alerts whose latest notification has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingReceiver {
    /// The receiver's kind and address, without its path and credentials.
    pub name: String,
    /// The error without the body of the response, which could quote a secret URL.
    pub error: String,
}

/// A shared list of the failing receivers, by their index in the configuration.
#[derive(Clone, Debug, Default)]
pub struct FailingReceivers(Arc<Mutex<BTreeMap<usize, FailingReceiver>>>);

impl FailingReceivers {
    pub fn insert(&self, index: usize, receiver: FailingReceiver) {
        self.0.lock().insert(index, receiver);
    }

    pub fn remove(&self, index: usize) {
        self.0.lock().remove(&index);
    }

    pub(super) fn list(&self) -> Vec<FailingReceiver> {
        self.0.lock().values().cloned().collect()
    }
}
