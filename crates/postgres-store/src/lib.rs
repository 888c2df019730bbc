//! Reads and writes the tables in the schema `pgoutbox` (docs/internals/design.md).
//!
//! The running relay and the commands both go through this module. Its submodules share the
//! following terms.
//!
//! - A relay has two rows in `pgoutbox.relay`. The *relay row* is named after the slot, and the
//!   *state row* is `<slot>/state`.
//! - The *epoch* is a fencing token in the relay row, which each session raises when it takes the
//!   relay over. A *fenced* write has no effect after a change of epoch, a server restart or a
//!   failover.
//! - Only the process that holds the *lease* may send rows from the tables, until the lease
//!   expires.
//! - State is *trusted* if it was written in this database, and not restored from a dump. It is
//!   *current* unless the relay's latest progress is in *format 1*, which has only the relay row.
//!   The first releases wrote that format, and the script of `init --print` still does.
//! - Reads sort a table's rows by its order column. [`table`](pgoutbox_postgres_table) defines that
//!   column and the `xid` column.
//! - A write's *barrier* is the WAL position that must be durable before the relay may confirm the
//!   events that depend on the write.
//! - The *members* of a set are its shards that have stored state. To change their number,
//!   `reshard` creates *pending shards*, which do not run yet. Its *handover* activates them in
//!   place of the *replaced* set.
//! - A *printing trial* is a trial that only prints events to standard output.
//!
//! Each module below uses only those before it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `schema` | Which state tables exist, and the fixes for missing tables or privileges |
//! | `format` | The versions of the stored state |
//! | `process` | The name of this process as the holder of a lease |
//! | `parked` | Parked events, and the claim to an epoch |
//! | `lease` | The time-limited right to poll |
//! | `latest_session` | Whether this process ran the latest session, and may therefore delete in the background |
//! | `extra_row` | The further rows of `pgoutbox.relay`, such as the one for pauses |
//! | `relay_row` | A relay's two rows, which hold its [`State`](pgoutbox_postgres_state::State) |
//! | `receipts` | Receipts |
//! | `resend_job` | A resend's request and progress |
//! | `session` | The writes of a running session |
//! | `backlog` | What has not been sent |
//! | `deployment` | Whether a trial or a fleet's member may use a slot and its state |
//! | `shards` | The members of a set of shards, and their consistency |
//! | `sample` | All that the monitor reads from `pgoutbox.relay`, in one statement |

mod schema;
pub mod format;
mod process;
pub mod parked;
pub mod lease;
pub mod latest_session;
pub mod extra_row;
pub mod relay_row;
pub mod receipts;
pub mod resend_job;
pub mod session;
mod backlog;
pub mod deployment;
pub mod shards;
pub mod sample;

pub use backlog::committed::CommittedRows;
pub use backlog::gaps::{TableGap, describe_gap, list_gaps, may_have_gaps, superseded_table_fix};
pub use backlog::pending::PendingEvents;
pub use backlog::skipped::{SkipNotice, SkippedRows};
pub use backlog::unsent::{
    UnprocessedRows, count_rows, publication_newer_than_slot, tables_with_event,
};
pub use deployment::NamedRelay;
pub use relay_row::missing::no_relay_failure;
pub use relay_row::stored::StoredState;
pub use relay_row::view::RelayView;
pub use relay_row::write::{
    StateTransaction, amend_state, check_writable, create_relay, record_slot, set_timeline,
};
pub use schema::access::explain_state_failure;
pub use schema::{TableState, table_states};
pub use session::own_transactions::OwnTransactions;
pub use session::owner::StateOwner;
