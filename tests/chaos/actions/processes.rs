//! Defines chaos actions that kill or freeze processes and break network links.
//!
//! While a relay is down, a trial briefly runs under its name. The trial must not consume the
//! relay's events, or the walk's later checks report them as lost.

use rand::RngExt;
use rustix::process::Signal;

use super::trial::run_trial_under_relay_name;
use crate::Result;
use crate::faults::{Fault, POSTGRES_LINK};
use crate::incomplete::Disturbance;
use crate::walk::Walk;

/// Signals a random instance, and returns its index. Returns `None` if it is not running, or would
/// be frozen twice.
fn signal_random_instance(walk: &mut Walk, relay: usize, signal: Signal) -> Option<usize> {
    let index = walk.pick(&Vec::from_iter(0..walk.relays[relay].instances.len()))?;
    let instance = &mut walk.relays[relay].instances[index];
    if instance.frozen && signal == Signal::STOP {
        return None;
    }
    instance.process.try_signal(signal).then_some(index)
}

/// Kills an instance, and sometimes delays its restart for a few steps.
pub fn kill(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(index) = signal_random_instance(walk, relay, Signal::KILL) else { return Ok(false) };
    walk.relays[relay].instances.remove(index);
    if walk.rng.random_bool(0.3) {
        run_trial_under_relay_name(walk, relay)?;
        walk.keep_fault_active(Fault::Down { relay });
    }
    Ok(true)
}

/// Makes a worker of an instance panic, which must end the process. The instance is killed if that
/// worker does not run soon, as in a standby.
pub fn panic_worker(walk: &mut Walk, relay: usize) -> Result<bool> {
    let workers = ["relay_driver", "wal_reader", "wal_guard", "poller", "store_worker", "monitor"];
    let Some(worker) = walk.pick(&workers) else { return Ok(false) };
    let indexes = Vec::from_iter(0..walk.relays[relay].instances.len());
    let Some(index) = walk.pick(&indexes) else { return Ok(false) };
    // An instance that has already exited stays, so that the walk examines its log.
    if !walk.relays[relay].instances[index].process.is_running() {
        return Ok(false);
    }
    let mut instance = walk.relays[relay].instances.remove(index);
    walk.log_detail(format!("{worker} of process {}", instance.number));

    instance.request_panic(worker)?;
    instance.process.wait_for_exit(1000);
    let log = instance.log()?;
    if log.contains("panicked at") && instance.process.wait_for_exit(30_000).is_none() {
        return Err(format!("the process has survived a panic: {log}").into());
    }
    Ok(true)
}

/// Suspends an instance for a few steps.
pub fn freeze(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(index) = signal_random_instance(walk, relay, Signal::STOP) else { return Ok(false) };
    let instance = &mut walk.relays[relay].instances[index];
    instance.frozen = true;
    let process = instance.number;
    walk.log_detail(format!("process {process}"));
    walk.keep_fault_active(Fault::Frozen { relay, process });
    Ok(true)
}

/// Stops all instances gracefully, and keeps the relay down for a few steps.
pub fn stop(walk: &mut Walk, relay: usize) -> Result<bool> {
    if walk.relays[relay].instances.is_empty() {
        return Ok(false);
    }
    walk.stop(relay);
    run_trial_under_relay_name(walk, relay)?;
    walk.keep_fault_active(Fault::Down { relay });
    Ok(true)
}

/// Chooses the link to the relay's sink or to PostgreSQL. Returns `None` if the relay has no
/// instance.
fn pick_link(walk: &mut Walk, relay: usize) -> Option<usize> {
    if walk.relays[relay].instances.is_empty() {
        return None;
    }
    // A sink's link has the same index as the sink.
    let link = walk.pick(&[walk.relays[relay].sink, POSTGRES_LINK])?;
    walk.log_detail(format!(
        "link {link} ({})",
        if link == POSTGRES_LINK { "PostgreSQL" } else { "sink" }
    ));
    Some(link)
}

/// Resets the open connections of a link.
pub fn cut(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(link) = pick_link(walk, relay) else { return Ok(false) };
    walk.link_proxy(link).reset();
    if link != POSTGRES_LINK {
        // The reset can fail the requests of a running resend, so tell the walk's checks to accept
        // the keys that it leaves incomplete.
        walk.record_resend_disturbance(&Disturbance::SinkFailure);
    }
    Ok(true)
}

/// Stops a link from forwarding data for a few steps.
pub fn stall(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(link) = pick_link(walk, relay) else { return Ok(false) };
    walk.keep_fault_active(Fault::Stalled { link });
    let is_newly_stalled = walk.link_proxy(link).freeze();
    Ok(is_newly_stalled)
}

/// Terminates the server process of one random connection of any relay.
pub fn terminate_backend(walk: &mut Walk, _: usize) -> Result<bool> {
    let rows =
        walk.sql.rows("SELECT pid FROM pg_stat_activity WHERE usename = 'relay' ORDER BY pid")?;
    let Some(row) = walk.pick(&Vec::from_iter(&rows)) else { return Ok(false) };
    walk.execute_unless_locked(&format!("SELECT pg_terminate_backend({})", row[0]))
}

/// Shuts PostgreSQL down without a checkpoint, and starts it again. In half of the cases, the
/// relay's instances die with it, so that new processes find the slot moved back.
pub fn crash_postgres(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.server.stop(Signal::QUIT);
    if walk.rng.random_bool(0.5) {
        walk.relays[relay].kill_instances();
    }
    // Forget the walk's open transactions, which the crash has ended.
    walk.abort_transactions();
    walk.server.start()?;
    walk.reconnect()?;
    Ok(true)
}
