//! Rows that the relay's source will not deliver, as `status`, `check` and alerts report them.

use serde::{Deserialize, Serialize};

/// A table whose unpublished rows wait for a backfill or an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct TableGap {
    /// `schema.table`; `None` if the gap concerns the slot as a whole.
    pub table: Option<String>,
    /// Unpublished rows, counted up to 100,000; `None` if they cannot be counted.
    pub rows: Option<u64>,
    pub reason: String,
    /// What the operator must run; `None` if the relay repairs the gap automatically.
    pub fix: Option<String>,
}
