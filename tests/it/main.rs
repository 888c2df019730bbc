//! Tests on real servers: one binary, so that the servers and what is built for them are shared.
//!
//! `support` starts and reaches servers and relays, `checker` writes a known history and judges what
//! arrived, the rest are tests. `dev/test` provides the servers.

// A test that meets the unexpected shall end there, with a backtrace.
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
mod release;
