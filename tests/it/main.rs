//! Tests on real servers: one binary, so that the servers and what is built for them are shared.
//!
//! `support` starts and reaches servers and relays, `checker` writes a known history and judges what
//! arrived, the rest are tests. `make test` provides the servers.

// A test that meets the unexpected shall end there, with a backtrace.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::large_futures,
    clippy::unused_async,
    reason = "tests panic and print on purpose"
)]

#[macro_use]
mod support;
mod checker;
mod harness;
mod checked;
mod cases;
mod connection;
mod life;
mod monitor;
mod events;
mod source;
mod created;
mod schema;
mod parity;
mod kafka_sink;
mod rabbitmq_sink;
mod mixed;
mod parking;
mod resend;
mod inbox;
mod connectors;
mod verify;
mod polling;
mod backfill;
mod losses;
mod state_format;
mod setup;
mod cleaning;
mod doctor;
mod start;
mod direct;
mod history;
mod parked_table;
mod alerts;
mod status;
mod page;
mod tail;
mod deploy;
mod installed;
mod upgrade;
mod surface;
mod recorded;
mod layering;
