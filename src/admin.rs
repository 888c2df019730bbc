//! Implements the administrative commands. `cli` calls them, and does all parsing, prompting and printing.
//!
//! A command that changes the database has a read-only `plan` and an `apply`. Progress is reported through callbacks.
//! Most submodules have the name of the command that they implement.

// Opens the commands' SQL sessions.
mod connection;
pub mod check;
pub mod validate;
// Implements `pgoutbox config test`, which routes sample rows and compares the messages with the expected ones.
pub mod route_test;
pub mod verify;
pub mod import;
// Inspects a database for the commands that have no configuration file.
pub mod discover;
// Checks whether a database role can use logical replication.
mod replication;
pub mod trial;
pub mod init;
pub mod drop;
pub mod reshard;
// Reads the state of a set of shards, for `pgoutbox status`.
pub mod shards;
pub mod recover;
pub mod resend;
pub mod clean;
pub mod parked;
pub mod pause;
pub mod audit;
pub mod trace;
pub mod tail;
#[cfg(feature = "cassandra")]
pub mod cassandra;
pub mod wait;

// This returns a warning if an administrator's `--url` leads to another server than the configuration does.
pub use connection::other_server_warning;
