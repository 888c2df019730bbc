//! Defines chaos actions that use an active instance and its standby as one relay. If the relay
//! has no standby instances, they sometimes start them, and are otherwise impossible.

use std::time::Duration;

use rand::Rng;
use tokio::time::Instant;

use super::outage::wait_up_to_seconds;
use super::{commands, parking};
use crate::Result;
use crate::faults::{Fault, POSTGRES_LINK};
use crate::ledger::Kind;
use crate::operator::LONG_TIMEOUT_MS;
use crate::relay::{Instance, Shard};
use crate::walk::Walk;

/// How often an action gives standbys to a relay without any. This is low, so that a walk also
/// keeps testing lone instances.
const ADD_STANDBYS_PROBABILITY: f64 = 0.15;

/// A reload that takes this long may have outlasted the lease with which it keeps the stream.
const SLOW_RELOAD: Duration = Duration::from_secs(10);

/// An instance logs this when it has lost its session or cannot open one.
const SESSION_FAILURE_MESSAGE: &str = "cannot stream; retrying";

/// Runs `pgoutbox reload` against the active instance of one shard, and not against its standby.
///
/// Half of the reloads follow a settle point, and must keep the stream. The others meet the active
/// faults, any of which may move the stream, so only the guarantees of delivery apply to them.
pub fn reload_beside_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    if !await_standbys(walk, relay)? {
        return Ok(false);
    }
    let is_undisturbed: bool = walk.rng.random();
    if is_undisturbed {
        walk.run_settle_point()?;
        walk.log_step(&format!("r{relay} reloads"));
        // The settle point may have restarted the instances.
        if !await_standbys(walk, relay)? {
            return Ok(false);
        }
    }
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

/// Sends `parked retry --all` to the standbys. A retry does no harm even if it runs much later.
pub fn retry_on_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    with_commands_sent_to_standbys(walk, relay, parking::retry)
}

/// Starts a resend, and sends its notification to the standbys.
pub fn resend_on_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    with_commands_sent_to_standbys(walk, relay, commands::resend)
}

/// Writes an event that no route matches, and skips it through the standbys.
///
/// The next action may make the event deliverable, and a skip that ran only then could not stop it.
/// The command is therefore never killed, and does not run while a fault can delay the request.
pub fn skip_on_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    let table = walk.pick_any_table();
    if table.is_none() || can_delay_request(walk) {
        return Ok(false);
    }
    with_commands_sent_to_standbys(walk, relay, |walk, relay| {
        if !walk.write_to(table, Kind::Unrouted(walk.generation), /* count */ 1)? {
            return Ok(false);
        }
        let mut candidates = walk.pending_deliveries();
        candidates.retain(|&(owner, number)| {
            owner == relay && walk.events[number].is_undeliverable(walk.generation)
        });
        let Some((_, number)) = walk.pick(&candidates) else { return Ok(false) };

        // `parked list` makes the relay park the events that it still holds in memory.
        walk.run_command(relay, &["parked", "list"], LONG_TIMEOUT_MS)?;
        let has_succeeded = walk.skip_event(relay, number, LONG_TIMEOUT_MS)?;
        walk.totals.add(
            "skips on a standby",
            if has_succeeded { "succeeded" } else { "failed" },
            1,
        );
        Ok(true)
    })
}

/// Pauses all sinks for a few steps with `POST /pause` to a standby, as its console does.
///
/// This does not run while a fault can delay the request. The pause could then be stored after the
/// walk has resumed the sinks, and would never end.
pub fn pause_on_standby(walk: &mut Walk, relay: usize) -> Result<bool> {
    let is_paused = walk
        .has_fault(|fault| matches!(fault, Fault::Paused { relay: paused } if *paused == relay));
    // An earlier release ignores pauses.
    let has_old_binary = walk.options.old_binary.is_some();
    if is_paused || has_old_binary || can_delay_request(walk) || !await_standbys(walk, relay)? {
        return Ok(false);
    }
    let instances = &walk.relays[relay].instances;
    let Some(standby) = instances.iter().find(|it| it.is_in_state("standby")) else {
        return Ok(false);
    };
    let status_code = standby.http_post("/pause", "{}");
    walk.log_detail(format!("HTTP status {status_code:?}"));

    // Even a request that fails may have stored the pause.
    walk.relays[relay].was_ever_paused = true;
    walk.keep_fault_active(Fault::Paused { relay });
    walk.write()?;
    Ok(true)
}

/// Runs `action`, whose commands then contact the standby of each shard instead of its active
/// instance. Returns false if a shard has no standby, or if the action was impossible.
fn with_commands_sent_to_standbys(
    walk: &mut Walk,
    relay: usize,
    action: impl FnOnce(&mut Walk, usize) -> Result<bool>,
) -> Result<bool> {
    if !await_standbys(walk, relay)? {
        return Ok(false);
    }
    walk.relays[relay].commands_go_to_standby = true;
    let was_possible = action(walk, relay);
    walk.relays[relay].commands_go_to_standby = false;
    was_possible
}

/// Starts the missing standbys, and returns whether each shard has one after a short wait.
fn await_standbys(walk: &mut Walk, relay: usize) -> Result<bool> {
    if !walk.relays[relay].has_standby && !walk.rng.random_bool(ADD_STANDBYS_PROBABILITY) {
        return Ok(false);
    }
    walk.relays[relay].has_standby = true;
    walk.start_missing_instances(relay)?;

    let relay = &walk.relays[relay];
    let has_standbys = || {
        let has_standby = |shard| relay.instances_of(shard).any(|it| it.is_in_state("standby"));
        relay.all_shards().into_iter().all(has_standby)
    };
    // An active fault may keep a standby from starting, so the wait is shorter then.
    let seconds = if walk.faults.is_empty() { 5 } else { 1 };
    wait_up_to_seconds(seconds, || Ok(has_standbys()))?;
    Ok(has_standbys())
}

fn streaming_instance<'a>(walk: &'a Walk, relay: usize, shard: Shard) -> Option<&'a Instance> {
    walk.relays[relay].instances_of(shard).find(|it| it.is_in_state("streaming"))
}

fn count_session_failures(instance: &Instance) -> Result<usize> {
    Ok(instance.log()?.matches(SESSION_FAILURE_MESSAGE).count())
}

/// Returns whether a fault can hold up a request until after its caller has given up.
fn can_delay_request(walk: &Walk) -> bool {
    walk.has_fault(|fault| {
        matches!(fault, Fault::Frozen { .. } | Fault::Stalled { link: POSTGRES_LINK })
    })
}
