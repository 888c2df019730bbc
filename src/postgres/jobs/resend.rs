//! Replays delivered events at an operator's request (`pgoutbox resend`).
//!
//! The request and its progress are stored in the relay's row in `pgoutbox.relay`. A resend therefore resumes after a restart,
//! and can be requested while no relay runs.
//!
//! [`machine`] makes every decision without I/O, and [`worker`] runs its queries and passes the events to the core.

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

pub use crate::postgres::store::resend_job::{
    ResendFilter, ResendJob, SelectedRow, cancel, read, submit_all,
};
pub use force::force_cancel;
pub use rows::{ResendTable, ResendTotals};
pub use status::IncompleteStatus;
