//! Runs the relay's production core against a simulated source, store and sinks. See `docs/simulation.md`.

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
mod resender;
mod checks;
mod world;
mod session;
mod shrink;

mod batching;
mod conformance;
mod regressions;
mod withdrawal;
#[cfg(feature = "sabotage")]
mod sabotage;

use std::collections::{BTreeMap, HashSet};
use std::{env, thread};

use self::coverage::Coverage;

const DEFAULT_HISTORIES: u64 = 1000;
/// A thread stops after this many failed histories.
const MAX_FAILURES: usize = 10;

fn setting(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect(name))
}

#[test]
fn generated_histories_keep_the_guarantees() {
    let first = setting("SIMULATION_SEED");
    let count = setting("SIMULATION_HISTORIES").unwrap_or(first.map_or(DEFAULT_HISTORIES, |_| 1));
    let seeds = (first.unwrap_or(0)..).take(count as usize);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let (mut coverage, mut failures) = (Coverage::default(), BTreeMap::new());
    thread::scope(|scope| {
        let shares = (0..threads).map(|nth| seeds.clone().skip(nth).step_by(threads));
        let workers: Vec<_> =
            shares.map(|seeds| scope.spawn(|| explore(seeds, count == 1))).collect();
        for worker in workers {
            let (covered, failed) = worker.join().unwrap();
            coverage.add(&covered);
            failures.extend(failed);
        }
    });

    assert!(failures.is_empty(), "\n{}", failures.into_values().collect::<String>());

    if count >= DEFAULT_HISTORIES {
        println!("{count} histories\n{coverage}");
        coverage.assert_each_at_least(count / 500);
    }
}

fn explore(
    seeds: impl Iterator<Item = u64>,
    is_verbose: bool,
) -> (Coverage, BTreeMap<u64, String>) {
    let (mut coverage, mut failures) = (Coverage::default(), BTreeMap::new());
    for seed in seeds {
        let history = generate::history(seed);
        match world::run(&history) {
            Ok(summary) => coverage.add(&summary.coverage),
            Err(violation) => {
                let (history, violation) = shrink::shrink(history, violation);
                if is_verbose {
                    drop(world::run_verbose(&history));
                }
                failures
                    .insert(seed, format!("SIMULATION_SEED={seed}: {violation}\n{history}\n\n"));
            }
        }
        if failures.len() == MAX_FAILURES {
            break;
        }
    }
    (coverage, failures)
}

#[test]
fn a_seed_determines_the_trace() {
    let trace = |seed| world::run(&generate::history(seed)).unwrap().trace;
    let traces = move || (0..200).map(trace).collect::<Vec<_>>();
    // Another thread has other keys for the standard hasher.
    let (there, here) = (thread::spawn(traces), traces());
    assert_eq!(here, there.join().unwrap());
    assert!(HashSet::<u64>::from_iter(here).len() > 190);
}
