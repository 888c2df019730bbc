//! Undeliverable events, and the ways to resolve them.

use crate::Result;
use crate::ledger::Kind;
use crate::walk::Walk;

impl Walk<'_> {
    /// Returns whether the command succeeded within `milliseconds`.
    pub fn skip_event(&mut self, relay: usize, number: usize, milliseconds: u64) -> Result<bool> {
        let event = &mut self.events[number];
        event.duties.entry(relay).or_default().skip_requested = true;
        let id = event.id.clone();
        let key = event.key.clone();
        let args = ["parked", "skip", "--id", &id, "--key", &key, "--reason", "chaos"];
        Ok(self.cli(relay, &args, milliseconds)?.code == Some(0))
    }
}

fn write(walk: &mut Walk, kind: Kind) -> Result<bool> {
    let table = walk.pick_table(|_| true);
    Ok(table.is_some() && walk.write_to(table, kind, 1)?)
}

pub fn unrouted(walk: &mut Walk, _: usize) -> Result<bool> {
    write(walk, Kind::Unrouted(walk.generation))
}

pub fn oversized(walk: &mut Walk, _: usize) -> Result<bool> {
    write(walk, Kind::Oversized(walk.generation))
}

pub fn invalid(walk: &mut Walk, _: usize) -> Result<bool> {
    Ok(walk.options.old_binary.is_none() && write(walk, Kind::Invalid(walk.generation))?)
}

pub fn unpark(walk: &mut Walk, _: usize) -> Result<bool> {
    if !walk.events.iter().any(|event| event.is_undeliverable(walk.generation)) {
        return Ok(false);
    }
    walk.generation += 1;
    walk.deploy_all()
}

/// Skips only events that no configuration so far could deliver, so none can be in flight.
pub fn skip(walk: &mut Walk, relay: usize) -> Result<bool> {
    let mut candidates = walk.pending();
    candidates.retain(|it| it.0 == relay && walk.events[it.1].is_undeliverable(walk.generation));
    let (Some((_, number)), true) = (walk.pick(&candidates), walk.relays[relay].is_streaming())
    else {
        return Ok(false);
    };
    // Listing flushes the events that still wait in memory.
    walk.try_command(relay, &["parked", "list"])?;
    let limit = walk.command_limit();
    walk.skip_event(relay, number, limit).map(|_| true)
}

pub fn retry(walk: &mut Walk, relay: usize) -> Result<bool> {
    let has_parked = walk.parked().unwrap_or_default().keys().any(|owed| owed.0 == relay);
    Ok(has_parked && walk.try_command(relay, &["parked", "retry", "--all"])?)
}
