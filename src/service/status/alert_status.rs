//! An alert rule with its state, as `/alerts` and `/status` show it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct AlertStatus {
    pub name: String,
    /// `inactive`, `pending` or `firing`.
    pub state: Cow<'static, str>,
    /// `info`, `warning` or `critical`.
    pub severity: Cow<'static, str>,
    pub metric: Cow<'static, str>,
    /// The whole rule in words, as `above 1GiB for 5m`.
    pub rule: String,
    /// The metric's present value, as people write it; `None` if it is not known.
    pub value: Option<String>,
    /// Since when it is pending or fires.
    pub since: Option<Timestamp>,
    pub labels: BTreeMap<String, String>,
    /// What is wrong; this and the next two are `None` unless the alert fires.
    pub summary: Option<String>,
    /// The summary with its cause.
    pub description: Option<String>,
    /// What to type.
    pub fix: Option<String>,
    pub runbook_url: Option<String>,
    /// The summary without the relay's name. `None` unless the alert fires and its condition is known to hold now.
    #[serde(skip)]
    pub condition: Option<String>,
}
