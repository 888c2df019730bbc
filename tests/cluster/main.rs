//! Tests failovers and broker outages on real Patroni, Kafka and RabbitMQ clusters.
//!
//! `make test-cluster` runs this program. It consists of *phases*, each of which injects one kind
//! of fault and checks the relay's response. See docs/internals/fault-testing.md.
//!
//! A `deployment` runs an active and a standby relay instance. `load` writes events as an
//! application would, and `deliveries` records what a consumer receives. `fix` applies the fixes
//! that `pgoutbox check` prints. `server` runs one server process with its log file, and `report`
//! collects the failures that determine the exit code.
//!
//! Events are numbered in commit order, and an event's payload is its number. The Patroni cluster
//! is named `shop`, its members `n1` and `n2`, and the relays' slot `orders`.
//!
//! `wait_until` and the `ensure` functions return an error unless their condition holds. The
//! `expect_` functions instead record a failure and let the run continue. The numeric argument of a
//! function that waits is a timeout in seconds, except that `wait_for_exit` takes milliseconds.

#![allow(clippy::print_stdout, clippy::indexing_slicing)]

mod options;
mod report;
mod server;
mod sql;
mod deliveries;
mod patroni;
mod kafka;
mod rabbit;
mod load;
mod relay;
mod fix;
mod deployment;
mod phases;

use std::process::ExitCode;

use common::{Result, http};
use options::Options;
use pgoutbox_testkit::common;

fn main() -> ExitCode {
    let result = Options::from_env().and_then(|options| {
        server::clear_logs()?;
        phases::run(&options)
    });
    if let Err(error) = result {
        report::record_failure(&format!("the run was aborted: {error}"));
    }
    report::print_summary()
}
