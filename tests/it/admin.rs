//! Tests the administrative commands `init`, `check`, `drop`, `recover` and `verify` against real
//! servers.
//!
//! - `setup` tests setting up, recovering and removing a relay.
//! - `diagnostics` tests the problems that `check` reports, and their fixes.
//! - `verify` tests the comparison of an outbox with the records in Kafka.
//! - `application_safety` tests that no command blocks the application's writes or makes them fail.
//! - `inbox` tests the table of `init --inbox`, with which a consumer handles each message only
//!   once.

pub(crate) mod setup;
pub(crate) mod diagnostics;
pub(crate) mod verify;
pub(crate) mod application_safety;
pub(crate) mod inbox;
