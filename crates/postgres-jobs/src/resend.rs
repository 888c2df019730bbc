//! Replays delivered events at an operator's request (`pgoutbox resend`).
//!
//! A *job* is a request with its progress, and is stored in the relay's row in `pgoutbox.relay`. A
//! resend therefore resumes after a restart, and can be requested while no relay runs.
//!
//! [`machine`] makes every decision without I/O, and [`worker`] runs its queries and passes the
//! events to the core. All submodules share these terms:
//!
//! - A key's *number* (the field `key`) is a hash that SQL computes. A job resends a table's keys
//!   in the order of their numbers. The core knows the same key by another hash, `ordering_key`.
//! - A row's *place* is its position among the rows of its key. It is unrelated to an event's place
//!   in its source's stream.
//! - The job's *cursor* is the key and place from which it resumes. Its *layout* describes the
//!   table and routes that the cursor refers to.
//! - The *open range* consists of the keys that may have been partly sent. It reaches from the
//!   cursor to the key in the job's `progress.started`.
//! - *Live* events are those that the relay delivers normally during the resend.
//! - An *earlier release* is an older version of pgoutbox that has run the job. Such a release does
//!   not maintain the layout, and may have sent keys beyond `started`. The layout is then absent or
//!   *lagging*.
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

pub use force::force_cancel;
pub use pgoutbox_postgres_store::resend_job::{
    ResendFilter, ResendJob, SelectedRow, cancel, read, submit_all,
};
pub use rows::{ResendTable, ResendTotals};
pub use status::{IncompleteStatus, OpenResend};
pub use worker::ResendSignal;
