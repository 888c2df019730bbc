//! The end-to-end tests, which run the `pgoutbox` binary against real servers. They form one
//! program, so that they share servers and build output, and they use none of the product's code.
//! The script `dev/test` provides the binary and the servers, and `tests/kit` the fixtures.
//!
//! Most test modules are named after the layer that they cover. `harness` tests the fixtures
//! themselves, and `release` covers what concerns a release as a whole, such as upgrades from
//! earlier versions.

// A test should panic with a backtrace as soon as something unexpected happens.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::large_futures,
    clippy::unused_async,
    reason = "tests panic and print on purpose"
)]

#[macro_use]
extern crate pgoutbox_testkit;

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

use pgoutbox_testkit::{checker, common, support};
