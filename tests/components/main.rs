//! Tests that call the product's code, such as one sink or the store, against real servers, or that
//! compare it with the files of a release. A test that only runs the binary belongs in `tests/it`,
//! whose modules and conventions this program shares.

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

mod sink;
mod postgres;
mod admin;
mod release;

use pgoutbox_testkit::{common, support};
