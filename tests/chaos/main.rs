//! Runs the chaos test against the real binary, PostgreSQL and every kind of sink. See
//! docs/internals/fault-testing.md.
//!
//! Each seed gives one *walk*: a random sequence of faults, writes and commands, with checks of the
//! guarantees in between. A walk refers to its relays, tables and sinks by index.
//!
//! | Term | Meaning |
//! |---|---|
//! | Step | One action of a walk, after which the relays work and the guarantees are checked |
//! | Scenario | The setup that a walk's seed chooses before the first step |
//! | Settle point | A moment at which all faults end, the current configuration is deployed, and every event must be delivered or skipped |
//! | Ledger, number | The ledger, `Walk::events`, lists the events that the walk has written. An event's number is its index there |
//! | Source | The index of an event's outbox table, or `None` for a logical message |
//! | Obligation, exemption | An obligation records that one relay must deliver one event, and what it has delivered. An exemption excuses the event from the check of delivery or of order |
//! | Exposure | How far a fault or a command has weakened the guarantees for one source, which justifies exemptions |
//! | Generation | The version of the configuration. Some events are written to be undeliverable, and the next generation relaxes the size limit, the route and the schema for them |
//! | Disturbance | Something that the walk does, and that can keep a resend from completing a key |
//! | Shape | The test's own description of a table's columns and partitioning |
//! | Tenant | A table that matches the pattern `tenant_*.outbox` |
//! | Link | The proxy between the relays and PostgreSQL or a sink. A sink's link has the sink's index |
//! | Live relay | A relay that `pgoutbox drop` has not removed, whether or not it is running |
//! | Old binary | The previous release, in `CHAOS_OLD_BIN`, which a walk may upgrade from and roll back to |
//! | Totals | The counters of the final report, by section and name |
//!
//! | Module | Purpose |
//! |---|---|
//! | `ledger` | Lists the events that the test has written, and which relays must deliver them |
//! | `oracle` | Checks the delivery guarantees, by comparing the ledger with the brokers and the database |
//! | `operator` | Runs the fixes that pgoutbox prints, as an operator would |
//! | `checkpoints` | Checks that no relay blocks PostgreSQL's checkpoints |
//! | `delays` | Decides whether a frozen process or a stalled link to a sink explains why a record has arrived out of order |
//! | `duplicates` | Checks that every duplicate in Kafka has a cause that the guarantees allow |
//! | `harmless` | Checks that an action has neither made a relay need an operator, nor made it redeliver most of a table |
//! | `incomplete` | Checks that a relay lists a key as incomplete only if the walk has disturbed its resend |
//! | `last_record` | Checks that each key's last record is its newest event |
//! | `leaks` | Checks that no payload reaches a log, an alert, a span or an unauthenticated endpoint |
//! | `reporting` | Checks that the relays report a stoppage, forget an ended problem, and raise no false alarm |
//! | `self_check` | Tests the checks themselves on fixed histories |

#![allow(clippy::print_stdout, clippy::indexing_slicing)]

mod actions;
mod brokers;
mod checkpoints;
mod config;
mod database;
mod delays;
mod duplicates;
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
mod reporting;
mod resends;
mod self_check;
mod table;
mod walk;
mod writer;

use std::process::ExitCode;
use std::thread;

use common::Result;
use options::Options;
use parking_lot::Mutex;
use pgoutbox_testkit::common;
use postgres::ClusterTemplates;
use report::Totals;
use tokio::time::Instant;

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
