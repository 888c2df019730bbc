//! Defines chaos actions that make a sink slow or partly failing for a few steps.

use std::time::Duration;

use rand::RngExt;
use serde_json::json;

use super::outage::wait_up_to_seconds;
use crate::Result;
use crate::brokers::Broker;
use crate::common::webhook_server::HANG;
use crate::faults::Fault;
use crate::ledger::Kind;
use crate::relay::Instance;
use crate::walk::Walk;

/// At this rate, a request of [`SLOW_PATH_BATCH_BYTES`] takes longer than
/// [`SLOW_PATH_TIMEOUT_MS`], and the relay's smallest request does not.
const SLOW_PATH_BYTES_PER_SECOND: usize = 4000;
const SLOW_PATH_BATCH_BYTES: usize = 16 * 1024;
const SLOW_PATH_TIMEOUT_MS: usize = 2000;
/// These events fill more than two requests.
const SLOW_PATH_EVENTS: usize = 160;
/// The longest wait for smaller requests. It allows for two timeouts and a reconnection.
const SLOW_PATH_SECONDS: u32 = 7;

/// Adds latency to the link to the relay's sink.
pub fn slow_sink(walk: &mut Walk, relay: usize) -> Result<bool> {
    let link = walk.relays[relay].sink;
    let delay_ms = walk.rng.random_range(50..400);
    walk.link_proxy(link).slow_down(Duration::from_millis(delay_ms));
    // The walk ends the fault a few steps later. `Stalled` covers both slow and stopped links.
    walk.keep_fault_active(Fault::Stalled { link });
    Ok(true)
}

/// Limits the bandwidth to Kafka until the relay's requests time out, so that it must make them
/// smaller. The limit then overlaps the next few steps.
pub fn slow_path(walk: &mut Walk, relay: usize) -> Result<bool> {
    let link = walk.relays[relay].sink;
    let is_down =
        walk.has_fault(|fault| matches!(fault, Fault::Down { relay: down } if *down == relay));
    if walk.scenario.sinks[link] != Broker::Kafka || is_down {
        return Ok(false);
    }
    let Some(table) = walk.pick_any_table() else { return Ok(false) };

    // With the defaults, two timeouts would take most of a minute. Only these instances get other
    // settings, and the next settle point replaces them.
    let mut config = walk.config(relay);
    config["sinks"][walk.relays[relay].sink_name(link)]["kafka"]["properties"] = json!({
        "socket.timeout.ms": SLOW_PATH_TIMEOUT_MS.to_string(),
        "batch.size": SLOW_PATH_BATCH_BYTES.to_string(),
    });
    walk.stop(relay);
    let instances = walk.start_instances(relay, walk.relays[relay].all_shards(), &config)?;
    walk.relays[relay].instances = instances;
    wait_up_to_seconds(3, || Ok(walk.relays[relay].is_streaming()))?;

    walk.keep_fault_active(Fault::Stalled { link });
    walk.link_proxy(link).limit_bandwidth(SLOW_PATH_BYTES_PER_SECOND);
    walk.write_to(Some(table), Kind::Plain, SLOW_PATH_EVENTS)?;

    // Another fault may keep the relay from sending, and shards may send too little, so the result
    // is only counted.
    let has_shrunk =
        |it: &Instance| it.log().is_ok_and(|log| log.contains("because requests time out"));
    wait_up_to_seconds(SLOW_PATH_SECONDS, || {
        Ok(walk.relays[relay].instances.iter().any(has_shrunk))
    })?;
    let result =
        if walk.relays[relay].instances.iter().any(has_shrunk) { "shrank" } else { "stayed" };
    walk.totals.add("slow paths", format!("the requests {result}"), 1);
    Ok(true)
}

/// Makes the relay's webhook, if it has one, accept only five requests per second.
pub fn throttle(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    let Some(server) = walk.destinations[sink].webhook_server() else { return Ok(false) };
    server.limit_rate(5);
    write_while_degraded(walk, sink)
}

/// Makes the relay's webhook fail or hang at every attempt for about half or all of the events,
/// which blocks their keys.
pub fn fail_events(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    // One in this many events fails.
    let one_in = walk.rng.random_range(1..=2);
    // `HANG` is a pseudo-status with which the webhook does not answer.
    let status = [500, 503, HANG][walk.rng.random_range(0..3)];
    let Some(server) = walk.destinations[sink].webhook_server() else { return Ok(false) };
    server.respond_with(move |request| {
        // The ID stays the same across attempts, so the same events fail each time.
        let first_id_byte = request.headers["webhook-id"].as_bytes()[0];
        if first_id_byte % one_in == 0 { status } else { 204 }
    });
    write_while_degraded(walk, sink)
}

/// Schedules the sink's repair, and writes eight events that run into the fault.
fn write_while_degraded(walk: &mut Walk, sink: usize) -> Result<bool> {
    walk.keep_fault_active(Fault::Degraded { sink });
    if let Some(table) = walk.pick_any_table() {
        walk.write_to(Some(table), Kind::Plain, /* count */ 8)?;
    }
    Ok(true)
}
