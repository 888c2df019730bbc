//! Compares published rows with their receipts (docs/audit.md).
//!
//! ```text
//!  Expectation ─▶ Comparison: some blocks at a time ─▶ ReceiptSearch ─▶ unaccounted rows
//!  which rows need a receipt
//! ```
//!
//! Retention compares the rows that it is about to delete. A relay's [`Auditor`] compares new rows, and those whose receipts
//! are about to expire. An operator compares all rows with an [`Audit`].

mod expectation;
mod search;
mod comparison;
mod scope;
mod pass;
mod table_audit;
mod expiry;
mod round;
mod auditor;

pub use auditor::Auditor;
pub use comparison::Comparison;
pub use expectation::Expectation;
pub use pass::Audit;
pub use scope::{omission, postponement};
