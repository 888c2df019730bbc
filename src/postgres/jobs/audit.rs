//! Finds *unaccounted* rows: processed rows whose events have no receipt and are not parked either (docs/audit.md).
//!
//! An [`Expectation`] says which rows of a table need a receipt. A [`Comparison`] scans those rows, one range of blocks
//! at a time, and looks up their receipts. It has three users:
//!
//! - Retention compares the rows that it is about to delete.
//! - A relay's [`Auditor`] compares new rows in the background, and those whose receipts are about to expire.
//! - An operator compares all rows with an [`Audit`].
//!
//! Besides the submodules that define these types, there are:
//!
//! - `search`, which looks up the receipts of many rows at once.
//! - `round`, which runs one periodic pass of the background audit.
//! - `table_audit`, which chooses the rows of one table that a pass compares, and records how far it got.
//! - `expiry`, which deletes old receipts during a pass.
//! - `scope`, which reads the tables and stored states to audit. It also words two messages for operators: [`omission_reason`] says why a
//!   table is not audited at all, and [`postponement_reason`] says why its audit starts late, if its creation time has no time zone.

mod expectation;
mod search;
mod comparison;
mod scope;
mod full_audit;
mod table_audit;
mod expiry;
mod round;
mod auditor;

pub use auditor::Auditor;
pub use comparison::Comparison;
pub use expectation::Expectation;
pub use full_audit::Audit;
pub use scope::{omission_reason, postponement_reason};
