//! Reads and writes `pgoutbox.receipts`, `pgoutbox.unaccounted` and `pgoutbox.audit` (docs/receipts.md).
//!
//! Their rows belong to a relay's configured slot name, which all its shards share.

pub mod schema;
mod write;
mod read;
mod findings;
mod writer;

pub use findings::{AuditProgress, Findings, MAX_UNACCOUNTED, ReceiptStatus, UnaccountedRow};
pub use read::{ReceiptFilter, ReceiptSource, may_be_table};
pub use write::{current_horizon, expire, insert};
pub use writer::{MissingReceipts, ReceiptWriter};
