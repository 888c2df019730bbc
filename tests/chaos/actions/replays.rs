//! Situations in which a relay could send an old event after the newer ones of its key.

use std::time::Duration;

use rand::Rng;

use super::outage::wait_up_to;
use crate::Result;
use crate::incomplete::Disturbance;
use crate::ledger::{Exposure, Kind};
use crate::walk::Walk;
use crate::writer::KEYS_PER_SOURCE;

const PAGE: usize = 8;

/// Restarts a relay in the middle of a backfill whose events are also in the slot. Their keys then fall idle.
pub fn long_backfill(walk: &mut Walk, relay: usize) -> Result<bool> {
    let table = walk.pick_table(|it| it.shape.seq && !it.has_cached_sequence);
    if table.is_none() || walk.relays[relay].polls {
        return Ok(false);
    }
    walk.settle()?;
    walk.begin_step(&format!("r{relay} backfills {table:?}"));
    walk.stop(relay);
    let publication = walk.pick_slot(relay);
    for owner in ["relay", "postgres"] {
        walk.alter(&format!("ALTER PUBLICATION {publication} OWNER TO {owner}"))?;
    }
    walk.expose(relay, None, Exposure::TableRead);
    walk.write_to(table, Kind::Plain, 15 * PAGE)?;
    walk.retired_keys += KEYS_PER_SOURCE;
    let sink = walk.relays[relay].sink;
    walk.relays[relay].window = Some(PAGE);
    walk.link(sink).slow_down(Duration::from_millis(30));
    walk.supervise(relay)?;
    wait_up_to(20, || {
        walk.consume(false)?;
        Ok(walk.pending().iter().filter(|it| it.0 == relay).count() < 12 * PAGE)
    })?;
    walk.stop(relay);
    walk.link(sink).resume();
    walk.relays[relay].window = None;
    Ok(true)
}

/// A webhook rejects an event, and its dead letter waits until the webhook would accept both.
pub fn dead_letter(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    let table = walk.pick_table(|_| true);
    if walk.destinations[sink].webhook_server().is_none()
        || table.is_none()
        || walk.live_relays().len() > 1
    {
        return Ok(false);
    }
    // With the dead-letter path, earlier undeliverable events would not be parked.
    walk.settle()?;
    walk.destinations[sink].route["dead_letter"] = serde_json::json!({"path": "/dead"});
    walk.settle()?;
    let number = walk.events.len();
    let status = [404, 503][walk.rng.random_range(0..2)];
    walk.begin_step(&format!("event {number} is rejected, and its dead letter gets {status}"));
    walk.destinations[sink].webhook_server().ok_or("no webhook")?.respond_with(
        move |it| match &*it.destination {
            "/dead" => status,
            _ if it.headers["eventtype"] == format!("event-{number}") => 422,
            _ => 204,
        },
    );
    walk.write_to(table, Kind::Plain, 8)?;
    walk.events[number].duties.entry(relay).or_default().is_dead_letter = true;
    wait_up_to(60, || Ok(walk.parked()?.contains_key(&(relay, number))))?;
    if walk.rng.random() {
        walk.relays[relay].instances.clear();
    }
    walk.destinations[sink].webhook_server().ok_or("no webhook")?.respond_with(|_| 204);
    walk.await_delivery()?;
    wait_up_to(60, || Ok(!walk.parked()?.contains_key(&(relay, number))))?;
    walk.destinations[sink].route.as_object_mut().ok_or("no route")?.remove("dead_letter");
    walk.settle().map(|()| true)
}

/// The resend takes a few seconds, so that the next actions interrupt it.
pub fn resend_all(walk: &mut Walk, relay: usize) -> Result<bool> {
    let rate = (walk.events.len() / 3).max(10).to_string();
    walk.try_command(relay, &["resend", "--all", "--no-wait", "--rate", &rate])
}

/// Cancels a resend once it has sent something, possibly after a kill or by force.
pub fn cancel_resend(walk: &mut Walk, relay: usize) -> Result<bool> {
    let resends = |walk: &Walk| {
        walk.events.iter().filter_map(|it| Some(it.duties.get(&relay)?.resends)).sum::<usize>()
    };
    let before = resends(walk);
    resend_all(walk, relay)?;
    wait_up_to(3, || walk.consume(false).map(|()| resends(walk) > before))?;
    if walk.rng.random() {
        walk.relays[relay].instances.clear();
    }
    // The entries of this resend can replace those of an earlier one that has just ended.
    walk.check_incomplete_lists()?;
    walk.relays[relay].incomplete.note(Disturbance::Cancellation);
    let command = ["resend", "--cancel", "--no-wait", "--force"];
    let words = walk.rng.random_range(3..=4);
    walk.try_command(relay, &command[..words])
}

/// A webhook rejects the resent copy of a key's newest event. The key must be reported until it is repaired.
pub fn rejected_resend(walk: &mut Walk, relay: usize) -> Result<bool> {
    let sink = walk.relays[relay].sink;
    let table = walk.pick_table(|it| it.shape.seq);
    if walk.destinations[sink].webhook_server().is_none() || table.is_none() {
        return Ok(false);
    }
    walk.settle()?;
    walk.write_to(table, Kind::Plain, 2 * PAGE)?;
    let (number, key) =
        walk.events.last().map(|it| (it.number, it.key.clone())).ok_or("no event")?;
    walk.retired_keys += KEYS_PER_SOURCE;
    walk.await_delivery()?;
    walk.begin_step(&format!("event {number} is rejected in a resend"));
    walk.destinations[sink].webhook_server().ok_or("no webhook")?.respond_with(move |it| {
        let is_resent = it.headers.contains_key("pgoutbox-resent");
        if is_resent && it.headers["eventtype"] == format!("event-{number}") { 422 } else { 204 }
    });
    walk.relays[relay].incomplete.note(Disturbance::Rejection(key.clone()));
    walk.cli(relay, &["resend", "--key", &key], 20_000)?;
    walk.check_last_records()?;
    walk.destinations[sink].webhook_server().ok_or("no webhook")?.respond_with(|_| 204);
    walk.cli(relay, &["resend", "--incomplete"], 20_000).map(|_| true)
}
