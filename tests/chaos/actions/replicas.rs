//! Defines chaos actions that use an active instance and its standby as one relay. If the relay
//! has no standby instances, an action starts some, and usually stops them afterwards.

use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use super::commands::newest_key_with_row;
use super::outage::wait_up_to_seconds;
use crate::Result;
use crate::common::blocking::pause_ms;
use crate::faults::Fault;
use crate::ledger::Kind;
use crate::operator::LONG_TIMEOUT_MS;
use crate::relay::{Instance, Shard};
use crate::walk::Walk;

/// The probability that a relay keeps the standbys that an action has given it. This is low, so
/// that a walk also keeps testing lone instances.
const KEEP_STANDBYS_PROBABILITY: f64 = 0.15;

/// How many times the walk runs `parked list`, which makes the relay park a new event. An attempt
/// has no effect if the relay has not read the event yet.
const MAX_PARKING_ATTEMPTS: u32 = 3;

/// A reloading instance keeps its standby from taking over by holding a lease. After a reload that
/// takes this long, the lease may have expired, so a takeover is not an error.
const SLOW_RELOAD: Duration = Duration::from_secs(10);

/// An instance logs this when it has lost its session or cannot open one.
const SESSION_FAILURE_MESSAGE: &str = "cannot stream; retrying";

/// Runs `pgoutbox reload` against the active instance of one shard, and not against its standby.
///
/// Half of the reloads follow a settle point, and the standby must not take over during those. The
/// others run while faults are active, any of which may cause a takeover, so only the guarantees of
/// delivery apply to them.
pub fn reload_beside_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    let is_undisturbed: bool = walk.rng.random();
    if is_undisturbed {
        walk.run_settle_point()?;
        walk.log_step(&format!("r{relay} reloads"));
    }
    with_standbys(walk, relay, |walk| reload_active_instance(walk, relay, is_undisturbed))
}

fn reload_active_instance(walk: &mut Walk, relay: usize, is_undisturbed: bool) -> Result<bool> {
    let shards = walk.relays[relay].all_shards();
    let shard = walk.pick(&shards).ok_or("no shard")?;
    let Some(active) = streaming_instance(walk, relay, shard) else { return Ok(false) };
    let process = active.number;
    let failures_before = count_session_failures(active)?;

    walk.write()?;
    let began = Instant::now();
    let timeout_ms =
        if is_undisturbed { LONG_TIMEOUT_MS } else { walk.random_command_timeout_ms() };
    let output = walk.run_reload_command(relay, process, timeout_ms)?;
    if !is_undisturbed || began.elapsed() >= SLOW_RELOAD {
        walk.totals.add("reloads beside a standby", "disturbed or slow", 1);
        return Ok(true);
    }

    wait_up_to_seconds(10, || Ok(streaming_instance(walk, relay, shard).is_some()))?;
    let streaming_process = streaming_instance(walk, relay, shard).map(|it| it.number);
    let reloaded = walk.relays[relay].instances.iter().find(|it| it.number == process);
    // Even without a fault, the server can end a session, for example if it invalidates the slot.
    let has_failed = count_session_failures(reloaded.ok_or("no instance")?)? > failures_before;
    let outcome = match streaming_process {
        Some(streaming) if streaming == process => "kept the stream",
        Some(streaming) if !has_failed => {
            let loss = format!("process {process} lost the stream to process {streaming}");
            return Err(format!("reload: {loss} (r{relay})\n{}", output.text).into());
        }
        _ => "disturbed or slow",
    };
    walk.totals.add("reloads beside a standby", outcome, 1);
    Ok(true)
}

/// Sends a resend, a retry, a skip and a pause to the standbys. They share one action, because
/// starting the standbys takes longer than the requests.
pub fn send_requests_to_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    with_standbys(walk, relay, |walk| {
        walk.relays[relay].commands_go_to_standby = true;
        resend(walk, relay)?;
        if let Some(number) = park_new_event(walk, relay)? {
            retry(walk, relay)?;
            skip(walk, relay, number)?;
        }
        pause(walk, relay)?;
        walk.relays[relay].commands_go_to_standby = false;
        Ok(true)
    })
}

/// Runs `pgoutbox resend`, which stores its request and then notifies the standbys of it.
fn resend(walk: &mut Walk, relay: usize) -> Result {
    let Some(key) = newest_key_with_row(walk) else { return Ok(()) };
    let timeout_ms = walk.random_command_timeout_ms();
    let output = walk.run_command(relay, &["resend", "--no-wait", "--key", &key], timeout_ms)?;
    count_request(walk, "resend", output.code == Some(0));
    Ok(())
}

/// Writes an event that no route matches, and gives the relay a moment to park it. Returns the
/// event's number, or `None` if it could not be written.
fn park_new_event(walk: &mut Walk, relay: usize) -> Result<Option<usize>> {
    let table = walk.pick_any_table();
    let number = walk.events.len();
    let kind = Kind::Unrouted(walk.generation);
    if table.is_none() || !walk.write_to(table, kind, /* count */ 1)? {
        return Ok(None);
    }
    for _ in 0..MAX_PARKING_ATTEMPTS {
        pause_ms(200);
        walk.run_interruptible_command(relay, &["parked", "list"])?;
        if walk.read_parked_events().unwrap_or_default().contains_key(&(relay, number)) {
            break;
        }
    }
    Ok(Some(number))
}

/// Runs `parked retry --all`. The command may be killed, because a late retry does no harm.
fn retry(walk: &mut Walk, relay: usize) -> Result {
    let timeout_ms = walk.random_command_timeout_ms();
    let output = walk.run_command(relay, &["parked", "retry", "--all"], timeout_ms)?;
    count_request(walk, "retry", output.code == Some(0));
    Ok(())
}

/// Skips the undeliverable event `number`.
///
/// The skip must be over before the walk's next action, which may make the event deliverable. A
/// skip that arrived after that could be too late to prevent the delivery. The command is therefore
/// never killed, and does not run while a fault can delay the request.
fn skip(walk: &mut Walk, relay: usize, number: usize) -> Result {
    if !can_delay_request(walk) {
        let has_succeeded = walk.skip_event(relay, number, LONG_TIMEOUT_MS)?;
        count_request(walk, "skip", has_succeeded);
    }
    Ok(())
}

/// Pauses all sinks for a few steps with `POST /pause` to a standby, as its console does.
///
/// This does not run while a fault can delay the request. The pause could then be stored after the
/// walk has resumed the sinks, and would never end.
fn pause(walk: &mut Walk, relay: usize) -> Result {
    let is_paused = walk
        .has_fault(|fault| matches!(fault, Fault::Paused { relay: paused } if *paused == relay));
    if is_paused || can_delay_request(walk) {
        return Ok(());
    }
    let instances = &walk.relays[relay].instances;
    let Some(standby) = instances.iter().find(|it| it.is_in_state("standby")) else {
        return Ok(());
    };
    let status_code = standby.http_post("/pause", "{}");
    walk.log_detail(format!("pause: HTTP status {status_code:?}"));
    count_request(walk, "pause", matches!(status_code, Some(200..300)));

    // Even a request that fails may have stored the pause.
    walk.relays[relay].was_ever_paused = true;
    walk.keep_fault_active(Fault::Paused { relay });
    walk.write()?;
    Ok(())
}

fn count_request(walk: &mut Walk, name: &str, has_succeeded: bool) {
    let outcome = if has_succeeded { "succeeded" } else { "failed or interrupted" };
    walk.totals.add("requests to a standby", format!("{name} {outcome}"), 1);
}

/// Runs `action` once each shard has a standby. Returns false if a shard gets none, or if the
/// action was impossible.
fn with_standbys(
    walk: &mut Walk,
    relay: usize,
    action: impl FnOnce(&mut Walk) -> Result<bool>,
) -> Result<bool> {
    let keeps_standbys =
        walk.relays[relay].has_standby || walk.rng.random_bool(KEEP_STANDBYS_PROBABILITY);
    let has_standbys = await_standbys(walk, relay)?;
    walk.totals.add("waits for standbys", if has_standbys { "succeeded" } else { "failed" }, 1);
    let was_possible = has_standbys && action(walk)?;
    if !keeps_standbys {
        stop_standbys(walk, relay);
    }
    Ok(was_possible)
}

/// Starts the missing standbys, and returns whether each shard has one after a wait.
pub fn await_standbys(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.relays[relay].has_standby = true;
    walk.start_missing_instances(relay)?;

    // These faults may keep an instance from starting, so the wait is shorter with them.
    let is_obstructed = walk.has_fault(|fault| {
        matches!(
            fault,
            Fault::Down { .. }
                | Fault::Frozen { .. }
                | Fault::Stalled { .. }
                | Fault::Outage { .. }
        )
    });
    let relay = &walk.relays[relay];
    let has_standbys = || {
        let has_standby = |shard| relay.instances_of(shard).any(|it| it.is_in_state("standby"));
        relay.all_shards().into_iter().all(has_standby)
    };
    let seconds = if is_obstructed { 2 } else { 10 };
    wait_up_to_seconds(seconds, || Ok(has_standbys() && relay.is_streaming()))?;
    Ok(has_standbys())
}

/// Leaves each shard one instance, which is the streaming one if there is any.
fn stop_standbys(walk: &mut Walk, relay: usize) {
    walk.log_detail(format!("stop the standbys of r{relay}"));
    let relay = &mut walk.relays[relay];
    relay.has_standby = false;
    for shard in relay.all_shards() {
        let is_spare = |it: &Instance| it.shard == shard && !it.is_in_state("streaming");
        if relay.instances_of(shard).count() > 1
            && let Some(newest_spare) = relay.instances.iter().rposition(is_spare)
        {
            relay.instances.remove(newest_spare).terminate();
        }
    }
}

fn streaming_instance<'a>(walk: &'a Walk, relay: usize, shard: Shard) -> Option<&'a Instance> {
    walk.relays[relay].instances_of(shard).find(|it| it.is_in_state("streaming"))
}

fn count_session_failures(instance: &Instance) -> Result<usize> {
    Ok(instance.log()?.matches(SESSION_FAILURE_MESSAGE).count())
}

/// Returns whether a fault can hold up a request until after its caller has given up.
fn can_delay_request(walk: &Walk) -> bool {
    walk.is_relay_frozen_for_postgres()
}
