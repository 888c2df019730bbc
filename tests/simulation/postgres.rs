//! Runs the production tracker and core against a model of PostgreSQL. See
//! `docs/internals/fault-testing.md`.
//!
//! A seed determines a *history*: a list of actions, such as inserts, DDL and failovers. A history
//! that violates a guarantee is shrunk, and printed as a regression test.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `actions`, `generate` | Define the actions, and turn a seed into a history |
//! | `schema`, `server`, `receipts` | Model the outbox tables, the server with its WAL and slot, and the receipts with their audit |
//! | `world`, `checks` | Run one history, and check the guarantees |
//! | `surveys`, `guard`, `stream`, `backfill`, `session` | Replace the survey task, the WAL guard and reader, the backfill and the driver |
//! | `regressions`, `sabotage` | Replay histories that once failed, and prove that the checks detect deliberate bugs |

mod actions;
mod generate;
mod schema;
mod server;
mod world;
mod receipts;
mod checks;
mod surveys;
mod guard;
mod stream;
mod backfill;
mod session;

mod regressions;
#[cfg(feature = "sabotage")]
mod sabotage;

use std::collections::HashSet;
use std::thread;

use self::actions::Action;
use crate::checks::Violation;
use crate::shrink::shrink_list;

// These are the values for the parameter `prints_trace` of `world::run`.
const QUIET: bool = false;
const VERBOSE: bool = true;

#[test]
fn generated_histories_record_only_settled_rows_as_processed() {
    // `run_seeds` calls the closure for many seeds. It fails if any call does, or if the runs
    // together miss an interesting case.
    crate::run_seeds(|seed, is_verbose| {
        let history = generate::history(seed);
        // A successful run returns its coverage, which says which of those cases it has exercised.
        world::run(&history, QUIET).map(|summary| summary.coverage).map_err(|violation| {
            let (history, violation) = shrink(history, violation);
            if is_verbose {
                // This run only prints the steps of the shrunk history.
                drop(world::run(&history, VERBOSE));
            }
            // The `replay` call in this message can be pasted into the module `regressions`.
            format!("{violation}\nreplay(&{history:?});")
        })
    });
}

#[test]
fn a_seed_determines_the_trace() {
    let trace = |seed| world::run(&generate::history(seed), QUIET).unwrap().trace;
    let traces = move || (0..50).map(trace).collect::<Vec<_>>();
    // Another thread seeds its hash maps differently, which exposes any dependence on their
    // iteration order.
    let other_thread = thread::spawn(traces);
    let own_traces = traces();
    assert_eq!(own_traces, other_thread.join().unwrap());
    // A trace is a hash of all that happened, so nearly every seed must give a different one.
    assert!(HashSet::<u64>::from_iter(own_traces).len() > 45);
}

/// Removes actions from a failing history for as long as the same check fails. Returns the
/// remaining actions and their violation.
fn shrink(history: Vec<Action>, violation: Violation) -> (Vec<Action>, Violation) {
    shrink_list(history, violation, |actions| world::run(actions, QUIET).err())
}
