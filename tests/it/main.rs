//! The integration tests, which run against real servers. They form one binary, so that they share
//! servers and build output.
//!
//! `support` starts servers and relays and connects to them, with the utilities in `common`.
//! `checker` writes a known history of events and checks their delivery. The other modules are
//! tests. The script `dev/test` provides the servers.
//!
//! Most test modules are named after the folder of `src` that they cover. `harness` tests the test
//! utilities themselves, and `release` covers what concerns a release as a whole, such as upgrades
//! from earlier versions.

// A test should panic with a backtrace as soon as something unexpected happens.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::large_futures,
    clippy::unused_async,
    reason = "tests panic and print on purpose"
)]

#[path = "../common/mod.rs"]
mod common;
#[macro_use]
mod support;
mod checker;
mod harness;
mod routing;
mod sink;
mod relay;
mod postgres;
mod cassandra;
mod admin;
mod service;
mod cli;
mod fleet;
mod release;
