//! The replication connection, and what the catalogue says about it.
//!
//! *On an ordinary connection*: slot, marker and publication.
//!
//! *The connection itself*: a client of its own, since no published PostgreSQL crate speaks CopyBoth. It
//! blocks, on an OS thread that alone writes to the socket: tokio's timer is too coarse for the pauses in
//! which bytes gather while the relay is behind, and nothing else must ever delay a status update.
//!
//! ```text
//!  socket (TCP, unix; pacing) ─▶ TLS ─▶ connection (startup, SCRAM, queries) ─▶ stream (CopyBoth)
//! ```

pub mod quote;
pub mod rows;
pub mod slot;
pub mod publication;
mod encrypted;
mod pacing;
mod socket;
mod protocol;
mod connection;
mod stream;
pub mod pgoutput;
pub(super) mod walsender;
pub mod standbys;
#[cfg(feature = "internals")]
pub mod fuzz;

pub use connection::{Connection, Identity};
pub use pacing::Gathering;
pub use protocol::Frame;
pub use stream::{Filled, Stream};
