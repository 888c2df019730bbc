//! Reads and writes the tables behind receipts and their audit (docs/audit.md).
//!
//! - `pgoutbox.receipts` has the outcome of each event, packed into batches. A receipt's *source* is its event's table.
//! - `pgoutbox.unaccounted` lists the *unaccounted* rows: processed outbox rows for which the audit found no receipt.
//! - `pgoutbox.audit` records how far the audit has come.
//!
//! Their rows are keyed by the relay's configured slot name, so all shards of a set share them.

pub mod schema;
mod write;
mod read;
mod latest;
mod sinks;
mod findings;
mod status;
mod discarded;
mod writer;

pub use discarded::DiscardedReceipts;
pub use findings::{AuditProgress, AuditStore, MAX_UNACCOUNTED, UnaccountedRow};
pub use latest::{WantedReceipt, latest_receipts};
pub use read::{ReceiptFilter, ReceiptSource, is_retired_or_message, may_be_table};
pub use sinks::latest_sink_names;
pub use status::ReceiptStatus;
pub use write::{current_receipt_horizon, expire, insert};
pub use writer::{FailingSince, ReceiptWriter};
