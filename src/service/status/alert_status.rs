//! Defines how `/alerts` and `/status` show an alert rule and its state. The task that evaluates the rules fills it in.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::primitives::timestamp::Timestamp;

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
    /// One line that says what is wrong. Like `description` and `fix`, it is `None` unless the alert is firing.
    pub summary: Option<String>,
    /// The summary, followed by details about its cause.
    pub description: Option<String>,
    /// The instruction that resolves the alert.
    pub fix: Option<String>,
    pub runbook_url: Option<String>,
    /// The summary without the relay's name, for the list of problems. It is `None` unless the alert is firing and the
    /// metric is known to be past its threshold now.
    #[serde(skip)]
    pub condition: Option<String>,
}
