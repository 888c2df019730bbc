//! Runs the chaos test against the real binary, PostgreSQL and every kind of sink. See
//! docs/internals/fault-testing.md.
//!
//! Each seed gives one *walk*: a random sequence of faults, writes and commands, with checks of the
//! guarantees in between.
//!
//! | Module | Purpose |
//! |---|---|
//! | `ledger` | Lists the events that the test has written, and which relays must deliver them |
//! | `oracle` | Checks the delivery guarantees, by comparing the ledger with the brokers and the database |
//! | `operator` | Runs the fixes that pgoutbox prints, as an operator would |
//! | `delays` | Decides whether a frozen process or a stalled link explains why a record has arrived out of order |
//! | `harmless` | Checks that an action has neither made a relay need an operator, nor made it redeliver most of a table |
//! | `incomplete` | Checks that a relay lists a key as incomplete only if the walk has disturbed its resend |
//! | `last_record` | Checks that each key's last record is its newest event |
//! | `leaks` | Checks that no payload reaches a log, an alert, a span or an unauthenticated endpoint |
//! | `self_check` | Tests the checks themselves on fixed histories |

#![allow(clippy::print_stdout, clippy::indexing_slicing)]

#[path = "../common/mod.rs"]
mod common;

mod actions;
mod brokers;
mod config;
mod database;
mod delays;
mod faults;
mod harmless;
mod incomplete;
mod last_record;
mod leaks;
mod ledger;
mod operator;
mod options;
mod oracle;
mod pooler;
mod postgres;
mod receipts;
mod relay;
mod report;
mod resends;
mod self_check;
mod table;
mod walk;
mod writer;

use std::process::ExitCode;
use std::thread;

use parking_lot::Mutex;
use tokio::time::Instant;

use common::Result;
use options::Options;
use postgres::ClusterTemplates;
use report::Totals;

fn main() -> Result<ExitCode> {
    // Prove that the checks can fail, before relying on them.
    self_check::run();
    let options = Options::from_env()?;
    // Each walk copies one of these PostgreSQL clusters.
    let templates = ClusterTemplates::create()?;

    let started = Instant::now();
    let seeds = Mutex::new(options.seeds.iter());
    let next_seed = || seeds.lock().next().copied();
    let totals = Mutex::new(Totals::default());
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..options.jobs {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    if let Err(error) = report::run_walk(seed, &options, &templates, &totals) {
                        println!("seed {seed} FAILED: {error}\n");
                        failed.lock().push(seed);
                    }
                }
            });
        }
    });

    let mut failed = failed.into_inner();
    failed.sort_unstable();
    totals.lock().print();
    let walks = options.seeds.len();
    let seconds = started.elapsed().as_secs();
    println!("{} of {walks} walks passed in {seconds} s", walks - failed.len());
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("failed seeds: {failed:?}");
    Ok(ExitCode::FAILURE)
}
