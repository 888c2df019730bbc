//! Compares published rows with their receipts (docs/receipts.md).
//!
//! ```text
//!  Expectation ─▶ Comparison: some blocks at a time ─▶ ReceiptSearch ─▶ unaccounted rows
//!  which rows need a receipt
//! ```
//!
//! Retention compares the rows that it is about to delete. An [`Audit`] compares the rest; a relay runs one regularly in
//! its [`Auditor`], and an operator with `pgoutbox audit`.

mod expectation;
mod search;
mod comparison;
mod pass;
mod auditor;

pub use auditor::Auditor;
pub use comparison::{Comparison, TableSize};
pub use expectation::Expectation;
pub use pass::{Audit, omission, postponement};
pub use search::CLOCK_SKEW;
