//! Implements the replication protocol, and inspects slots, publications and standby servers.
//!
//! `slot`, `publication`, `walsender` and `standbys` query the catalogs through ordinary SQL
//! sessions. `quote` quotes names and literals for SQL, and `rows` has SQL for the code that scans
//! or changes rows of the application's tables. `pgoutput` decodes the streamed messages, and
//! `fuzz` has the fuzz targets. `sender_timeout` decides how long the server waits for a silent
//! relay.
//!
//! The private modules form the WAL reader's replication client, which exists because no released
//! PostgreSQL crate supports CopyBoth. The client uses blocking I/O on a dedicated thread, for two
//! reasons:
//!
//! - The thread is the socket's only writer, so no other task can delay a status update.
//! - The client *paces* its reads: it pauses briefly so that one read gets many messages. Tokio's
//!   timer is too coarse for these pauses.
//!
//! ```text
//!  socket (TCP, unix; pacing) ─▶ encrypted (TLS) ─▶ connection (startup, SCRAM, queries) ─▶ stream (CopyBoth)
//! ```
//!
//! `protocol` parses each of the server's messages into a [`Frame`].

pub mod quote;
pub mod rows;
pub mod slot;
pub mod publication;
mod encrypted;
mod pacing;
mod receive_buffer;
mod socket;
mod protocol;
pub mod sender_timeout;
mod connection;
mod stream;
pub mod pgoutput;
pub mod walsender;
pub mod standbys;
#[cfg(feature = "internals")]
pub mod fuzz;

pub use connection::{Connection, Identity};
pub use pacing::PacingMode;
pub use protocol::Frame;
pub use stream::{FillOutcome, Stream};
