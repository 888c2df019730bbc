//! Replays delivered events at an operator's request (`pgoutbox resend`).
//!
//! The request and its progress are stored in the relay's row in `pgoutbox.relay`. A resend therefore resumes after a restart,
//! and can be requested while no relay runs.
//!
//! [`machine`] makes every decision without I/O, and [`worker`] runs its queries and passes the events to the core.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `filter` | Translates the operator's filter into an SQL condition |
//! | `rows` | Counts and lists the keys and row IDs that must be resent |
//! | `routes` | Hashes a table's routes, so that a resumed resend notices if they have changed |
//! | `read` | Reads the listed rows in full, one page at a time |
//! | `visible` | Waits until SQL queries see the transactions that the slot has already streamed |
//! | `delivered` | Keeps resent rows from overtaking earlier rows that the relay has not delivered yet |
//! | `force` | Ends a canceled resend without waiting for its relay, for `resend --cancel --force` |
//! | `status` | Describes the open job and the incomplete keys for `pgoutbox status` and the alerts |

pub mod machine;
mod filter;
mod rows;
mod routes;
mod read;
mod visible;
mod delivered;
mod force;
mod status;
pub mod worker;

// A *job* is a stored request with its progress. `submit_all` stores the jobs of several shards in one transaction. `read` returns a
// relay's latest job, and `cancel` asks the relay to end it. A `SelectedRow` is a row that a request names by its table and ID.
pub use crate::postgres::store::resend_job::{
    ResendFilter, ResendJob, SelectedRow, cancel, read, submit_all,
};
pub use force::force_cancel;
pub use rows::{ResendTable, ResendTotals};
pub use status::{IncompleteStatus, OpenResend};
pub use worker::ResendSignal;
