//! Reads and writes the tables behind receipts and their audit (docs/audit.md).
//!
//! - `pgoutbox.receipts` has the outcome of each event, packed into batches. A receipt's *source*
//!   is its event's table.
//! - `pgoutbox.unaccounted` lists the *unaccounted* rows: processed outbox rows for which the audit
//!   found no receipt.
//! - `pgoutbox.audit` records how far the audit has come.
//!
//! Each row of `pgoutbox.receipts` is a *batch* of receipts from one source:
//!
//! | Columns | Content |
//! |---|---|
//! | `written_at`, `number` | The batch's *position*: the time of its write, and a serial number |
//! | `keys` | Each event's *receipt key*: a digest of its ID, followed by one of its creation time if that is known |
//! | `outcomes` | The distinct results of the events, which the code calls *dispositions* |
//! | `details` | The rest of each receipt, packed, with times relative to the column `settled_from` |
//! | `oldest_created`, `newest_created` | The bounds of the events' creation times, or NULL if those are unknown |
//!
//! A table is *retired* if it was dropped or removed from the relay. The state lists it until its
//! receipts have expired.
//!
//! The rows of all three tables are keyed by the relay's configured slot name, so all shards of a
//! set share them.
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `schema` | Builds the SQL with which `init` creates these tables, and `drop` empties them |
//! | `write` | Inserts batches of receipts (`insert`), and deletes old ones (`expire`) |
//! | `read` | Scans the receipts |
//! | `attribution` | Decides which receipts can belong to an outbox table, despite renames and restores |
//! | `lookup` | Finds the receipts of a few events, each of which is identified by a `WantedReceipt` |
//! | `offsets` | Finds the latest record of each Kafka partition, with which the sinks notice a loss |
//! | `sinks` | Finds the sinks to which the relay has delivered lately |
//! | `findings` | Stores the audit's progress, and a list of at most `MAX_UNACCOUNTED` unaccounted rows |
//! | `status` | Summarizes the receipts and the audit for `status`, `check` and the metrics |
//! | `discarded` | Remembers the receipts that could not be stored, until the stored state exempts their rows from the audit |
//! | `copies` | Lists the streamed rows that may have moved between partitions |
//! | `idle` | Extends a batch over the preceding period in which its table had no events |
//! | `writer` | Stores a running session's receipts. `FailingSince` records when those writes began to fail |

pub mod schema;
mod write;
mod read;
mod attribution;
mod lookup;
mod offsets;
mod sinks;
mod findings;
mod status;
mod discarded;
mod copies;
mod idle;
mod writer;

pub use attribution::{KnownTables, SourceIndex};
pub use copies::CopiedRows;
pub use discarded::DiscardedReceipts;
pub use findings::{AuditProgress, AuditStore, MAX_UNACCOUNTED, UnaccountedRow};
pub use lookup::{WantedReceipt, find_receipts};
pub use offsets::OffsetScan;
pub use read::{ReceiptFilter, ReceiptSource};
pub use sinks::latest_sink_names;
pub use status::ReceiptStatus;
pub use write::{current_receipt_horizon, expire, insert};
pub use writer::{FailingSince, ReceiptWriter};
