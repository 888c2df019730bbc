//! Provides the fixtures that the tests on real servers and the benchmarks share. It uses none of
//! the product's code, so an edit of the product never rebuilds it.
//!
//! `common` has the servers, proxies and process handling that every suite needs. `support` builds
//! the end-to-end tests' databases, topics and relays on it. `checker` writes a known history of
//! events and checks their delivery.

// A test should panic with a backtrace as soon as something unexpected happens.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::large_futures,
    clippy::unused_async,
    reason = "tests panic and print on purpose"
)]

pub mod common;
pub mod support;
pub mod checker;
