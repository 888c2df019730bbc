//! Runs the generated histories under the limit on large parked events. Simulated rows are small,
//! so the core is told to treat each as large. `Core::check_invariants` checks the limit.

#![allow(clippy::enum_glob_use, reason = "histories are written as the simulation prints them")]

use pgoutbox_primitives::sabotage::{Fault, THREAD_FAULT};

use crate::actions::{Action::*, Broker::*, Kind::*};
use crate::regressions::replay;
use crate::{DEFAULT_HISTORIES, generate, run_and_shrink};

#[test]
fn large_events_keep_the_guarantees() {
    THREAD_FAULT.set(Some(Fault::TreatEventsAsLarge));
    for seed in 0..DEFAULT_HISTORIES / 4 {
        let is_verbose = false;
        if let Err(failure) = run_and_shrink(generate::history(seed), is_verbose) {
            panic!("seed {seed}: {failure}");
        }
    }
}

#[test]
#[rustfmt::skip]
fn a_large_event_for_an_unreachable_broker_makes_room_for_that_of_another() {
    THREAD_FAULT.set(Some(Fault::TreatEventsAsLarge));
    let retry_rabbitmq_first = [
        Insert(0, 0, Poison), Run, Run, Insert(1, 2, Poison), Run, Run, Refresh, RunStore, RunStore, ExpectStored(2),
        AcceptPoison(true), Wait(60_000), RunStore, Wait(250), RunStore, ExpectInFlight(RabbitMq, 1), ExpectInFlight(Kafka, 0),
    ];
    let ten_seconds = [Wait(250), Updates, RunStore, RunSink(Kafka)].repeat(40);
    replay(&[], &[&retry_rabbitmq_first[..], &[BrokerDown(RabbitMq)], &ten_seconds, &[ExpectStored(1)]].concat());
}
