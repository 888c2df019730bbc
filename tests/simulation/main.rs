//! Runs the relay's production core against a simulated source, store and sinks. See
//! `docs/internals/fault-testing.md`.
//!
//! A seed determines a *history*: a configuration and a list of actions, such as inserts and
//! faults. A history that violates a guarantee is shrunk, and printed as a regression test.
//! `SIMULATION_SEED` sets the first seed, and `SIMULATION_HISTORIES` the number of seeds. If only
//! the seed is set, just that one runs, and a failure prints a trace.
//!
//! After a history's last action comes the *drain*: all faults end, and the relay must finish its
//! work. `replay` takes settings and actions, runs them and the drain, and panics if a guarantee is
//! violated.
//!
//! | Term | Meaning |
//! |---|---|
//! | `World` | The simulated clock, database and brokers. Its `conditions` are the brokers' current faults, its `messages` what they have stored, and its `facts` what the checks know about each event, by ID |
//! | Event ID | The event's index in commit order |
//! | `ensure!`, `Checked` | `ensure!(Order, condition, …)` returns a violation of the check `Order` unless the condition holds. `Checked` is the result that can carry a violation |
//! | Situation | A case that the histories are meant to exercise. `Coverage` counts how often each was `Reached`, and how many events were exempted from a check |
//! | Superseded | Another process has taken over from this relay |
//! | Table read | A simulated backfill |
//! | Degraded | The destination hangs, is slow, throttles or fails some keys, while its broker is up |
//! | Ends on | A key ends on the event that is its last record at the destination, which should be its newest event |
//!
//! Most scripted histories of the core use these actions:
//!
//! | Action | Meaning |
//! |---|---|
//! | `Insert(key, topic, kind)` | Writes an event. Key 4 is NULL. Topics 0 and 1 are Kafka's, and 2 and 3 RabbitMQ's or the webhook's |
//! | `RunSource`, `RunSink`, `RunStore`, `Run` | One component, or each of them, does its pending work. `RunSource` first commits the inserts |
//! | `Wait(n)` | n milliseconds pass |
//! | `Updates` | The core takes the sinks' updates |
//! | `Deny`, `Unavailable`, `Allow` | The topic starts or stops failing |
//! | `Takeover` | The relay freezes and is superseded. It resumes when its successor exits |
//! | `Supersede` | The same for a relay that keeps running, and so must send nothing late |
//! | `ExpectInFlight`, `ExpectStored` | Assert the number of a sink's unacknowledged messages, or of the stored events |
//!
//! An event's `Kind` decides how it is treated. The broker rejects `Poison`, and the sink's client
//! rejects `Unsendable`, both until `AcceptPoison(true)`. The router rejects `Oversized`.
//! `Unmatched` has no route, `Filtered` is dropped by its route, and `Evolved` needs a newer schema
//! version. `Setting::Refused` is the routes' policy for rejected events. A message without a topic
//! went to the dead-letter topic.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `actions`, `generate`, `shrink` | Define histories, derive them from seeds, and shorten those that fail |
//! | `world`, `session` | Run a history. `world` has the state that outlives a relay process, and `session` replaces the driver |
//! | `source`, `sinks`, `store`, `worker` | Model the WAL, the brokers, the store, and the task that runs the store's jobs |
//! | `routing`, `registry`, `resender` | Hold the current routes, model a schema registry, and drive the production resend code |
//! | `checks`, `incomplete`, `last_record` | Check the guarantees, the list of incomplete keys, and that keys end on their newest event |
//! | `postgres` | Runs a second simulation, of the tracker and the core against a model of PostgreSQL |
//! | `conformance` | Tests that the simulated store behaves like the real ones, which it reaches through `shared_servers` |
//! | `batching`, `catch_up` | Script histories for adaptive batching, and for the delivery of parked events after an outage |
//! | `attempt_limit`, `large_events` | Run histories with `parking.max_attempts` under outages, and with the limit on large parked events |
//! | `column_holds` | Scripts a history in which a migration leaves the columns of a row uncertain |
//! | `found_events` | Scripts histories in which a new session finds its events in Kafka, or fails to read them |
//! | `quota` | Measures the throughput of a sink that sends batches, with and without a quota on its calls |
//! | `pauses` | Scripts histories in which an operator pauses sinks |
//! | `producer_expiry`, `withdrawal` | Script histories in which Kafka forgets a producer, or the relay takes events back from a sink |

#![cfg(test)]

mod actions;
mod generate;
mod fixtures;
mod coverage;
mod source;
mod routing;
mod store;
mod worker;
mod sinks;
mod incomplete;
mod last_record;
mod resender;
mod checks;
mod world;
mod session;
mod shrink;
mod postgres;

mod attempt_limit;
mod batching;
mod catch_up;
mod column_holds;
mod conformance;
mod found_events;
#[cfg(feature = "sabotage")]
mod large_events;
mod pauses;
mod producer_expiry;
mod quota;
mod registry;
mod regressions;
mod withdrawal;
#[cfg(feature = "sabotage")]
mod sabotage;

use std::collections::{BTreeMap, HashSet};
use std::{env, thread};

use pgoutbox_testkit::common::shared_servers;

use self::actions::{Action, History};
use self::coverage::{Coverage, Situation};

const DEFAULT_HISTORIES: u64 = 1000;
/// One in this many seeds also runs a history that models the Kafka producer's batches and sequence
/// numbers.
const SEEDS_PER_KAFKA_HISTORY: u64 = 6;
/// One in this many seeds also runs a history in which some rows have a column hold.
const SEEDS_PER_COLUMN_HOLD_HISTORY: u64 = 4;
/// One in this many seeds also runs a history in which sinks are paused and resumed.
const SEEDS_PER_PAUSE_HISTORY: u64 = 3;
/// One in this many seeds also runs a history in which a sink sends several events per request.
const SEEDS_PER_REQUEST_BATCH_HISTORY: u64 = 3;
/// One in this many seeds also runs a history in which Kafka's sink reads its partitions' tails.
const SEEDS_PER_TAIL_HISTORY: u64 = 2;
/// A thread stops after this many failed histories.
const MAX_FAILURES: usize = 10;

fn number_from_env(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect(name))
}

#[test]
fn generated_histories_keep_the_guarantees() {
    run_seeds(|seed, is_verbose| {
        let mut coverage = run_and_shrink(generate::history(seed), is_verbose)?;
        if seed.is_multiple_of(SEEDS_PER_KAFKA_HISTORY) {
            coverage.add(&run_and_shrink(generate::kafka_history(seed), is_verbose)?);
        }
        if seed.is_multiple_of(SEEDS_PER_COLUMN_HOLD_HISTORY) {
            coverage.add(&run_and_shrink(generate::column_hold_history(seed), is_verbose)?);
        }
        if seed.is_multiple_of(SEEDS_PER_PAUSE_HISTORY) {
            coverage.add(&run_and_shrink(generate::pause_history(seed), is_verbose)?);
        }
        if seed.is_multiple_of(SEEDS_PER_REQUEST_BATCH_HISTORY) {
            coverage.add(&run_and_shrink(generate::request_batch_history(seed), is_verbose)?);
        }
        if seed.is_multiple_of(SEEDS_PER_TAIL_HISTORY) {
            coverage.add(&run_and_shrink(generate::tail_history(seed), is_verbose)?);
        }
        Ok(coverage)
    });
}

/// Runs a history, and returns the situations that it reached. An error describes the violation and
/// the shrunk history.
fn run_and_shrink(history: History, is_verbose: bool) -> Result<Coverage, String> {
    world::run(&history).map(|summary| summary.coverage).map_err(|violation| {
        let (history, violation) = shrink::shrink(history, violation);
        if is_verbose {
            // This run only prints the trace.
            drop(world::run_verbose(&history));
        }
        format!("{violation}\n{history}")
    })
}

/// This test removes the faults from random histories, which otherwise rarely finish a resend
/// before their first fault. `world::run` fails if a resend records a key as incomplete without a
/// fault that explains it.
#[test]
fn a_resend_without_faults_leaves_nothing_incomplete() {
    let mut resends = 0;
    for seed in 0..DEFAULT_HISTORIES / 4 {
        let mut history = generate::history(seed);
        history.actions.retain(|action| !action.is_fault());
        if history.actions.iter().any(|action| matches!(action, Action::Resend(_))) {
            resends += 1;
            if let Err(violation) = world::run(&history) {
                panic!("{violation}\n{history}");
            }
        }
    }
    // The generator devotes every fifth history to resends, which makes 50 of these 250.
    assert!(resends >= 50, "only {resends} histories had a resend");
}

/// Runs the configured seeds on all CPU cores, and asserts that none fails and that they reach
/// every situation. `run` takes a seed and whether to print a trace. Its error describes the
/// failure.
fn run_seeds<S: Situation>(run: impl Fn(u64, bool) -> Result<Coverage<S>, String> + Sync) {
    let first_seed = number_from_env("SIMULATION_SEED");
    let default_count = if first_seed.is_some() { 1 } else { DEFAULT_HISTORIES };
    let count = number_from_env("SIMULATION_HISTORIES").unwrap_or(default_count);
    let seeds = (first_seed.unwrap_or(0)..).take(count as usize);
    let threads = thread::available_parallelism().map_or(1, usize::from);

    let run_thread = |thread_index| {
        let mut coverage = Coverage::default();
        let mut failures = BTreeMap::new();
        for seed in seeds.clone().skip(thread_index).step_by(threads) {
            let is_verbose = count == 1;
            match run(seed, is_verbose) {
                Ok(covered) => coverage.add(&covered),
                Err(failure) => {
                    _ = failures.insert(seed, format!("SIMULATION_SEED={seed}: {failure}\n\n"));
                }
            }
            if failures.len() == MAX_FAILURES {
                break;
            }
        }
        (coverage, failures)
    };

    let mut coverage = Coverage::default();
    let mut failures = BTreeMap::new();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|thread_index| scope.spawn(move || run_thread(thread_index)))
            .collect();
        for worker in workers {
            let (covered, failed) = worker.join().unwrap();
            coverage.add(&covered);
            failures.extend(failed);
        }
    });

    assert!(failures.is_empty(), "\n{}", failures.into_values().collect::<String>());

    println!("{count} histories");
    // This prints how many events a check has excused for each reason, such as having been in
    // flight at a takeover.
    coverage.print_exemptions();
    if count >= DEFAULT_HISTORIES {
        println!("{coverage}");
        // Each situation must occur at least once per 2,000 histories, and at least twice in total.
        // The rarest occurs about once per 600.
        coverage.assert_each_at_least((count / 2000).max(2));
    }
}

#[test]
fn a_seed_determines_the_trace() {
    let trace = |seed| world::run(&generate::history(seed)).unwrap().trace;
    let traces = move || (0..200).map(trace).collect::<Vec<_>>();
    // Another thread seeds its hash maps differently, which exposes any dependence on their
    // iteration order.
    let other_thread = thread::spawn(traces);
    let own_traces = traces();
    assert_eq!(own_traces, other_thread.join().unwrap());
    // A trace is a hash of all that happened, so nearly every seed must give a different one.
    assert!(HashSet::<u64>::from_iter(own_traces).len() > 190);
}
