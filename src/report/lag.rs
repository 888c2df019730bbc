//! What every backend's monitor reports.

use serde::{Deserialize, Serialize};

use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct LagReport {
    /// When a sample last succeeded; `None` before the first one.
    pub looked_at: Option<Timestamp>,
    /// Why the last sample failed; everything else is then as of `looked_at`.
    pub failure: Option<String>,
    /// The age of the oldest unconfirmed WAL or unsent row, or how far a Cassandra group is behind without its delay.
    pub lag_seconds: Option<f64>,
}
