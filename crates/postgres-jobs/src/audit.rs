//! Finds *unaccounted* rows: processed rows whose events have no receipt and are not parked either
//! (docs/audit.md).
//!
//! An [`Expectation`] says which rows of a table need a receipt. A [`Comparison`] scans those rows,
//! one range of blocks at a time, and looks up their receipts. It has three users:
//!
//! - Retention compares the rows that it is about to delete.
//! - A relay's [`Auditor`] compares new rows in the background, and those whose receipts are about
//!   to expire. It resends the rows that were certainly not sent.
//! - An operator compares all rows with an [`Audit`].
//!
//! The submodules share these terms:
//!
//! - An unaccounted row is *listed* once it is stored in `pgoutbox.unaccounted`.
//! - A *receipt key* is the digest of a row's ID and creation time, by which a receipt identifies
//!   it.
//! - A *receipt source* is the OID and name that a table had when its receipts were stored.
//! - The *cutoff* is the time before which receipts are old enough to be deleted.
//! - A table's *receipt horizon* is the point from which its rows must have receipts.
//!
//! Besides the submodules that define the types above, there are:
//!
//! - `search`, which looks up the receipts of many rows at once.
//! - `run`, which audits once.
//! - `table_audit`, which chooses the rows of one table that a run compares, and records how far it
//!   got.
//! - `repair`, which chooses the rows that a run resends, and `automatic_resend`, which submits
//!   that resend.
//! - `expiry`, which deletes old receipts during a run.
//! - `scope`, which reads the tables and stored states to audit, and explains why a table is
//!   omitted.

mod expectation;
mod search;
mod comparison;
mod scope;
mod full_audit;
mod table_audit;
mod automatic_resend;
mod repair;
mod expiry;
mod run;
mod auditor;

pub use auditor::Auditor;
pub use comparison::Comparison;
pub use expectation::Expectation;
pub use full_audit::Audit;
pub use scope::{omission_reason, postponement_reason};
