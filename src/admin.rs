//! Implements the administrative commands. `cli` calls them, and does all parsing, prompting and printing.
//!
//! A command that changes the database has a read-only `plan` and an `apply`. Progress is reported through callbacks.

mod connection;
pub mod check;
pub mod validate;
pub mod route_test;
pub mod verify;
pub mod import;
pub mod discover;
mod replication;
pub mod trial;
pub mod init;
pub mod drop;
pub mod reshard;
pub mod shards;
pub mod recover;
pub mod resend;
pub mod clean;
pub mod parked;
pub mod audit;
pub mod trace;
pub mod tail;
#[cfg(feature = "cassandra")]
pub mod cassandra;
pub mod wait;

pub use connection::other_server_warning;
