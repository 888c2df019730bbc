//! Defines how `status`, `check` and alerts report a gap: unprocessed rows that the relay's source
//! will not deliver.

use serde::{Deserialize, Serialize};

use crate::relay::report::state::ReportedFailure;

/// A table whose unprocessed rows wait for a backfill or an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct TableGap {
    /// The table's name as `schema.table`, or `None` if the gap concerns the slot as a whole.
    pub table: Option<String>,
    /// The number of unprocessed rows, counted up to a limit, or `None` if they cannot be counted.
    pub rows: Option<u64>,
    pub reason: String,
    /// What the operator must run; `None` if the relay repairs the gap automatically.
    pub fix: Option<String>,
    /// The failure that keeps the table from being read, if `reason` ends with one.
    #[serde(skip)]
    pub failure: Option<ReportedFailure>,
}
