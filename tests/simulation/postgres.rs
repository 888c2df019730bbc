//! Runs the production tracker and core against a model of PostgreSQL. See `docs/internals/fault-testing.md`.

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

#[test]
fn generated_histories_publish_only_settled_rows() {
    crate::explore(|seed, is_verbose| {
        let history = generate::history(seed);
        world::run(&history, false).map(|summary| summary.coverage).map_err(|violation| {
            let (history, violation) = shrink(history, violation);
            drop(is_verbose.then(|| world::run(&history, true)));
            format!("{violation}\nreplay(&{history:?});")
        })
    });
}

#[test]
fn a_seed_determines_the_trace() {
    let trace = |seed| world::run(&generate::history(seed), false).unwrap().trace;
    let traces = move || (0..50).map(trace).collect::<Vec<_>>();
    let there = thread::spawn(traces);
    let here = traces();
    assert_eq!(here, there.join().unwrap());
    assert!(HashSet::<u64>::from_iter(here).len() > 45);
}

fn shrink(history: Vec<Action>, violation: Violation) -> (Vec<Action>, Violation) {
    shrink_list(history, violation, |actions| world::run(actions, false).err())
}
