//! Events that are parked or skipped while their broker is unreachable.

#![allow(clippy::enum_glob_use, reason = "histories are written as the simulation prints them")]

use crate::actions::{Action, Action::*, Broker::*, History, Kind::*, Setting::*};
use crate::checks::Check;
use crate::regressions::replay;
use crate::world;

/// Kafka goes down with events in its client, and they are parked because the window is half full.
#[rustfmt::skip]
const PARKED: &[Action] = &[
    Insert(0, 0, Valid), Run, Run, Run, BrokerDown(Kafka), Insert(0, 0, Valid), Insert(0, 0, Valid), RunSource,
    ExpectInFlight(Kafka, 2), Reports, Wait(250), Reports, Wait(250), RunStore, RunStore,
];

#[test]
fn a_client_that_keeps_withdrawn_events_is_caught() {
    for (then, check) in [(&[][..], Check::Duplicate), (&[Skip(0), RunStore][..], Check::Skip)] {
        // A takeover that does not involve these events is no excuse.
        for start in [&[][..], &[Takeover]] {
            let actions = [start, PARKED, then].concat();
            replay(&[SmallWindow], &actions);
            let history = History { settings: vec![SmallWindow, LeakyClient], actions };
            assert_eq!(world::run_verbose(&history).unwrap_err().check, check);
        }
    }
}

#[test]
#[rustfmt::skip]
fn a_skip_withdraws_a_retry_from_an_unreachable_broker() {
    for policy in ["park", "halt"] {
        replay(&[Refused(policy)], &[
            Insert(0, 0, Poison), Run, Run, Refresh, RunStore, RunStore, AcceptPoison(true), Wait(60_000), RunStore,
            Wait(250), ExpectInFlight(Kafka, 1), BrokerDown(Kafka), Reports, Skip(0), ExpectInFlight(Kafka, 0), Reports,
            Wait(3000), RunStore,
        ]);
    }
}
