//! Reads and writes `pgoutbox.receipts`, `pgoutbox.unaccounted` and `pgoutbox.audit` (docs/audit.md).
//!
//! Their rows belong to a relay's configured slot name, which all its shards share.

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
pub use findings::{AuditProgress, Findings, MAX_UNACCOUNTED, UnaccountedRow};
pub use latest::{WantedReceipt, latest_receipts};
pub use read::{ReceiptFilter, ReceiptSource, is_foreign, may_be_table};
pub use sinks::latest_sink_names;
pub use status::ReceiptStatus;
pub use write::{current_horizon, expire, insert};
pub use writer::{FailingSince, ReceiptWriter};
