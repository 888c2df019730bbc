//! Failovers and broker outages on real Patroni, Kafka and RabbitMQ clusters. See docs/cluster-test.md.

#![allow(clippy::print_stdout, clippy::indexing_slicing)]

#[path = "../chaos/system.rs"]
mod system;

#[expect(dead_code, reason = "shared with the integration tests")]
#[path = "../it/support/http.rs"]
mod http;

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

use options::Options;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let result = Options::from_env().and_then(|options| {
        server::clear_logs()?;
        phases::run(&options)
    });
    if let Err(error) = result {
        report::fail(&format!("the run was aborted: {error}"));
    }
    report::conclude()
}
