//! Defines chaos actions that write undeliverable events, and actions that resolve them.
//!
//! An undeliverable event's `Kind` records the generation under which it fails.

use rand::RngExt;

use super::{outage, schemas};
use crate::Result;
use crate::common::blocking::pause_ms;
use crate::ledger::Kind;
use crate::walk::Walk;

impl Walk<'_> {
    /// Runs `parked skip` for the event `number`, and returns whether the command succeeded within
    /// `timeout_ms`.
    pub fn skip_event(&mut self, relay: usize, number: usize, timeout_ms: u64) -> Result<bool> {
        self.give_up_event("skip", relay, number, timeout_ms)
    }

    /// Like [`Self::skip_event`], with `subcommand` as either `skip` or `erase`.
    fn give_up_event(
        &mut self,
        subcommand: &str,
        relay: usize,
        number: usize,
        timeout_ms: u64,
    ) -> Result<bool> {
        let event = &mut self.events[number];
        // Record the request, so that the checks accept the skip.
        event.obligations.entry(relay).or_default().skip_requested = true;
        let id = event.id.clone();
        let key = event.key.clone();
        // The checks identify a stored event by its type, which an erasure leaves only in the
        // reason.
        let reason = event.event_type();
        let args = ["parked", subcommand, "--id", &id, "--key", &key, "--reason", &reason];
        let has_succeeded = self.run_command(relay, &args, timeout_ms)?.code == Some(0);
        // Record the skip now, because retention may soon delete the stored event. It may even
        // have done so already, so the command's success counts too.
        self.read_parked_events().unwrap_or_default();
        if has_succeeded {
            self.events[number].obligations.entry(relay).or_default().skipped = true;
        }
        Ok(has_succeeded)
    }
}

fn write_one_event(walk: &mut Walk, kind: Kind) -> Result<bool> {
    let table = walk.pick_any_table();
    let event_count = 1;
    Ok(table.is_some() && walk.write_to(table, kind, event_count)?)
}

/// Writes an event that no route matches.
pub fn unrouted(walk: &mut Walk, _: usize) -> Result<bool> {
    write_one_event(walk, Kind::Unrouted(walk.generation))
}

/// Writes an event that exceeds `max_event_size`.
pub fn oversized(walk: &mut Walk, _: usize) -> Result<bool> {
    write_one_event(walk, Kind::Oversized(walk.generation))
}

/// Writes an event that exceeds `max_event_size`, and deletes its row once every relay has parked
/// it with its payload. The event gets no exemption, so it must later arrive from that copy.
pub fn delete_oversized(walk: &mut Walk, _: usize) -> Result<bool> {
    // Earlier releases cannot read the copy.
    if walk.options.old_binary.is_some() {
        return Ok(false);
    }
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let number = walk.events.len();
    if !walk.write_to(Some(table), Kind::Oversized(walk.generation), /* count */ 1)? {
        return Ok(false);
    }

    let relays = walk.live_relays();
    let mut is_copied = false;
    // A fault can keep a relay from parking the event.
    let seconds = if walk.faults.is_empty() { 10 } else { 2 };
    outage::wait_up_to_seconds(seconds, || {
        let has_payload = walk.read_parked_events().unwrap_or_default();
        is_copied = relays.iter().all(|&relay| has_payload.get(&(relay, number)) == Some(&true));
        Ok(is_copied)
    })?;
    if !is_copied {
        return Ok(false);
    }

    let name = &walk.tables[table].name;
    let event_type = walk.events[number].event_type();
    let delete = format!("DELETE FROM {name} WHERE event_type = '{event_type}'");
    let is_deleted = walk.run_as_application(&delete)?;
    walk.events[number].is_row_deleted = is_deleted;
    Ok(is_deleted)
}

/// Writes an event that violates its JSON Schema.
pub fn invalid(walk: &mut Walk, _: usize) -> Result<bool> {
    write_one_event(walk, Kind::Invalid(walk.generation))
}

/// Deploys the next generation of the configuration, which makes the parked events deliverable.
pub fn unpark(walk: &mut Walk, _: usize) -> Result<bool> {
    if !walk.events.iter().any(|event| event.is_undeliverable(walk.generation)) {
        return Ok(false);
    }
    walk.generation += 1;
    walk.deploy_config_to_all()
}

/// Skips an event that is still undeliverable. Any other event could be in flight, and so be
/// delivered despite the skip.
pub fn skip(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(number) = pick_undeliverable(walk, relay)? else { return Ok(false) };
    let timeout_ms = walk.random_command_timeout_ms();
    walk.skip_event(relay, number, timeout_ms)?;
    Ok(true)
}

/// Erases an event that is still undeliverable, and then tries to revive it. The event counts as
/// skipped, so no later backfill, resend or replay may deliver it.
pub fn erase(walk: &mut Walk, relay: usize) -> Result<bool> {
    // A backfill of an earlier release does not recognize the row of an erased event.
    if walk.options.old_binary.is_some() {
        return Ok(false);
    }
    let Some(number) = pick_undeliverable(walk, relay)? else { return Ok(false) };
    let timeout_ms = walk.random_command_timeout_ms();
    if !walk.give_up_event("erase", relay, number, timeout_ms)? {
        return Ok(true);
    }

    // The key is erased, so only the ID can select the event. Another event may have that ID too,
    // and its skip must not be undone.
    let id = walk.events[number].id.clone();
    if walk.events.iter().filter(|event| event.id == id).count() == 1 {
        walk.run_interruptible_command(relay, &["parked", "retry", "--id", &id, "--skipped"])?;
    }
    Ok(true)
}

/// Picks an event that the relay cannot deliver, and makes the relay park it.
fn pick_undeliverable(walk: &mut Walk, relay: usize) -> Result<Option<usize>> {
    // Each entry has the index of a relay, and the number of an event that it has yet to deliver.
    let mut candidates = walk.pending_deliveries();
    candidates.retain(|&(owner, number)| {
        owner == relay && walk.events[number].is_undeliverable(walk.generation)
    });
    let candidate = walk.pick(&candidates);
    if !walk.relays[relay].is_streaming() {
        return Ok(None);
    }
    let Some((_, number)) = candidate else { return Ok(None) };

    // `parked list` makes the relay park the events that it still holds in memory.
    walk.run_interruptible_command(relay, &["parked", "list"])?;
    Ok(Some(number))
}

/// Runs `parked retry --all`, if the relay has parked events. The command may be killed before it
/// ends.
pub fn retry(walk: &mut Walk, relay: usize) -> Result<bool> {
    let parked_events = walk.read_parked_events().unwrap_or_default();
    let has_parked = parked_events.keys().any(|&(owner, _event_number)| owner == relay);
    Ok(has_parked && walk.run_interruptible_command(relay, &["parked", "retry", "--all"])?)
}

/// Sets `parking.max_attempts` to 2, and retries valid events more often than that while their
/// schema cannot be fetched. A webhook also fails one event repeatedly, and then rejects it once.
/// Every event must still be delivered.
pub fn attempt_limit(walk: &mut Walk, relay: usize) -> Result<bool> {
    let table = walk.pick_any_table();
    if table.is_none() {
        return Ok(false);
    }
    // The first settle point resolves the undeliverable events of earlier actions, which would
    // rightly reach the limit. The second one deploys the limit.
    walk.run_settle_point()?;
    walk.relays[relay].max_attempts = Some(2);
    walk.run_settle_point()?;

    let sink = walk.relays[relay].sink;
    if let Some(server) = walk.destinations[sink].webhook_server() {
        let event_type = format!("event-{}", walk.events.len());
        let mut failures = [503, 404, 404, 422].into_iter();
        server.respond_with(move |request| {
            let is_chosen = request.headers["eventtype"] == event_type;
            if is_chosen { failures.next().unwrap_or(204) } else { 204 }
        });
    }
    walk.write_to(table, Kind::Plain, /* count */ 4)?;

    walk.schema_registry.set_down(true);
    schemas::evolve(walk, relay)?;
    // Events stop waiting for the registry after 5 s.
    pause_ms(6000);
    for _ in 0..3 {
        walk.run_command(relay, &["parked", "retry", "--all"], /* timeout_ms */ 10_000)?;
        pause_ms(500);
    }
    if walk.rng.random() {
        walk.relays[relay].kill_instances();
    }
    walk.schema_registry.set_down(false);
    walk.await_delivery()?;

    walk.relays[relay].max_attempts = None;
    walk.run_settle_point()?;
    Ok(true)
}

/// Restarts the relay so that it treats every parked event as large, or no longer does, and then
/// parks events in an outage.
pub fn large_events(walk: &mut Walk, relay: usize) -> Result<bool> {
    walk.relays[relay].treats_events_as_large = !walk.relays[relay].treats_events_as_large;
    walk.stop(relay);
    walk.start_missing_instances(relay)?;
    outage::sink_outage(walk, relay)?;
    Ok(true)
}
