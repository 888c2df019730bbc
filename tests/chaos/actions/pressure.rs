//! Outages that exceed `wal_budget`, and slots that PostgreSQL invalidates.

use rand::Rng;

use super::outage::wait_up_to;
use super::{deployment, processes};
use crate::Result;
use crate::common::blocking::{RUNTIME, pause};
use crate::walk::Walk;

/// Twice the budget.
const OTHER_WAL: &str = "SELECT pg_logical_emit_message(true, 'other', repeat('x', 2 << 20))";

/// The slot must advance without a broker. The walk then continues with the events still parked.
pub fn wal_pressure(walk: &mut Walk, relay: usize) -> Result<bool> {
    if walk.relays[relay].polls {
        return Ok(false);
    }
    walk.stop(relay);
    walk.relays[relay].has_short_waits = true;
    walk.settle()?;
    let sink = walk.relays[relay].sink;
    walk.begin_step(&format!("sink {sink} refuses connections under WAL pressure"));
    RUNTIME.block_on(walk.destinations[sink].proxy.close());
    release_slots(walk, relay)?;
    walk.write()?;
    disturb(walk, relay)?;
    if walk.rng.random() {
        release_slots(walk, relay)?;
    } else if walk.rng.random() {
        invalidate_slots(walk, relay)?;
    }
    RUNTIME.block_on(walk.destinations[sink].proxy.listen());
    pause(walk.rng.random_range(0..2000));
    walk.relays[relay].has_short_waits = false;
    walk.restart(relay).map(|()| true)
}

fn release_slots(walk: &mut Walk, relay: usize) -> Result {
    (0..6).try_for_each(|_| walk.write().map(drop))?;
    let (end, slots) =
        (walk.sql.rows(OTHER_WAL)?.concat().concat(), walk.slots(relay).join("', '"));
    let behind = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_name IN ('{slots}') AND confirmed_flush_lsn < '{end}'"
    );
    wait_up_to(120, || Ok(walk.sql.rows(&behind)?.is_empty()))?;
    if !walk.sql.rows(&behind)?.is_empty() {
        return Err(format!(
            "stuck: r{relay} retains WAL above its budget: {}",
            walk.complaints(relay)
        )
        .into());
    }
    let parked = walk.parked()?.len();
    walk.totals.add("WAL pressure", "events parked", parked);
    Ok(())
}

fn disturb(walk: &mut Walk, relay: usize) -> Result {
    if walk.rng.random() {
        return deployment::reload(walk, relay).map(drop);
    }
    processes::kill(walk, relay)?;
    walk.end_all_faults()?;
    walk.supervise(relay)
}

/// Relays whose tables allow it recover by themselves, and the operator recovers the others.
pub fn invalidate_slots(walk: &mut Walk, relay: usize) -> Result<bool> {
    // A checkpoint waits for the walsender of a frozen relay.
    walk.end_all_faults()?;
    let limit = |walk: &Walk, size: &str| {
        walk.sql.execute(&format!("ALTER SYSTEM SET max_slot_wal_keep_size = '{size}'"))?;
        walk.sql.execute("SELECT pg_reload_conf()")
    };
    limit(walk, "1MB")?;
    (0..3).try_for_each(|_| walk.write().map(drop))?;
    pause(100);
    walk.sql.execute(&format!("{OTHER_WAL}; SELECT pg_switch_wal(); {OTHER_WAL}; CHECKPOINT"))?;
    limit(walk, "-1")?;
    for relay in walk.live_relays() {
        walk.record_slot_loss(relay);
    }
    walk.write()?;
    pause(walk.rng.random_range(0..1500));
    let recovered =
        walk.sql.rows("SELECT 1 FROM pgoutbox.relay WHERE polled LIKE '%was_invalidated%'")?;
    walk.totals.add("WAL pressure", "relays that have recovered a slot", recovered.len());
    disturb(walk, relay).map(|()| true)
}
