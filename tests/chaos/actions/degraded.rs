//! Sinks that are slow or partly failing rather than down.

use std::time::Duration;

use rand::Rng;

use crate::Result;
use crate::common::webhook_server::HANG;
use crate::faults::Fault;
use crate::ledger::Kind;
use crate::walk::Walk;

pub fn slow_sink(walk: &mut Walk, relay: usize) -> Result<bool> {
    let link = walk.relays[relay].sink;
    let delay = walk.rng.random_range(50..400);
    walk.link(link).slow_down(Duration::from_millis(delay));
    walk.hold(Fault::Stalled { link });
    Ok(true)
}

pub fn throttle(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    let Some(server) = walk.destinations[sink].webhook_server() else { return Ok(false) };
    server.limit_rate(5);
    load(walk, sink)
}

/// Half of the events or all of them fail or hang at every attempt, which blocks their keys.
pub fn fail_events(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    let every = walk.rng.random_range(1..=2);
    let status = [500, 503, HANG][walk.rng.random_range(0..3)];
    let Some(server) = walk.destinations[sink].webhook_server() else { return Ok(false) };
    server.respond_with(move |it| {
        if it.headers["webhook-id"].as_bytes()[0] % every == 0 { status } else { 204 }
    });
    load(walk, sink)
}

fn load(walk: &mut Walk, sink: usize) -> Result<bool> {
    walk.hold(Fault::Degraded { sink });
    if let Some(table) = walk.pick_table(|_| true) {
        walk.write_to(Some(table), Kind::Plain, 8)?;
    }
    Ok(true)
}
