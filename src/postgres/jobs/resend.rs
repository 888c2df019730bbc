//! Events that are sent again because an operator wants it (`pgoutbox resend`).
//!
//! What is asked for, and how far it is, stands in the relay's row in `pgoutbox.relay`: so it goes on after a restart, and can
//! be asked for while no relay runs.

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
    ResendFilter, ResendJob, SelectedRow, ask_all, cancel, read,
};
pub use force::force_cancel;
pub use rows::{ResendTable, ResendTotals};
pub use status::IncompleteStatus;
