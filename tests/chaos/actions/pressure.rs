//! Defines chaos actions for outages that exceed `wal_budget`, the catch-up after them, and
//! invalidated slots.
//!
//! A relay that is started with `has_short_waits` shortens its timers, so that an outage need not
//! last long. Relays reach each sink through a `proxy`, whose `close` begins an outage and whose
//! `listen` ends it.

use rand::RngExt;

use super::outage::wait_up_to_seconds;
use super::{deployment, processes};
use crate::Result;
use crate::common::blocking::{RUNTIME, pause_ms};
use crate::ledger::Kind;
use crate::operator::LONG_TIMEOUT_MS;
use crate::walk::Walk;
use crate::writer::KEYS_PER_SOURCE;

/// Writes 2 MiB of WAL without events, which is twice the relays' `wal_budget`, and returns its
/// LSN.
const WRITE_UNRELATED_WAL: &str =
    "SELECT pg_logical_emit_message(true, 'other', repeat('x', 2 << 20))";

/// Enough transactions for a backlog to have more keys than the relay loads from the parked table
/// at once. Each spreads its events randomly over `KEYS_PER_SOURCE` new keys. A tenth of those get
/// no event, which leaves about 115 keys.
const BACKLOG_TRANSACTIONS: usize = 32;
const EVENTS_PER_TRANSACTION: usize = 2 * KEYS_PER_SOURCE;
/// The rate limit of all shards together. Delivering the backlog's 256 events then takes about 4 s.
const CATCH_UP_EVENTS_PER_SECOND: usize = 60;

/// Exceeds the WAL budget during a sink outage, and checks that the slot advances without a broker.
/// The walk then continues while events may still be parked.
pub fn wal_pressure(walk: &mut Walk, relay: usize) -> Result<bool> {
    if walk.relays[relay].polls {
        return Ok(false);
    }
    // The short waits apply only to a new process, so stop the relay. The settle point starts it
    // again.
    walk.stop(relay);
    walk.relays[relay].has_short_waits = true;
    walk.run_settle_point()?;

    let sink = walk.relays[relay].sink;
    walk.log_step(&format!("sink {sink} refuses connections under WAL pressure"));
    RUNTIME.block_on(walk.destinations[sink].proxy.close());
    force_parking_by_wal_pressure(walk, relay)?;
    walk.write()?;
    reload_or_kill(walk, relay)?;
    if walk.rng.random() {
        force_parking_by_wal_pressure(walk, relay)?;
    } else if walk.rng.random() {
        invalidate_slots(walk, relay)?;
    }

    RUNTIME.block_on(walk.destinations[sink].proxy.listen());
    pause_ms(walk.rng.random_range(0..2000));
    walk.relays[relay].has_short_waits = false;
    walk.restart(relay)?;
    Ok(true)
}

/// Parks a backlog over many keys, ends the outage, and disturbs the relay while it delivers that
/// backlog.
pub fn disturb_catch_up(walk: &mut Walk, relay: usize) -> Result<bool> {
    // A polling relay retains no WAL, and so has no `wal_budget`.
    if walk.relays[relay].polls {
        return Ok(false);
    }
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    // The rate limit is set after the settle point, so that it does not slow down earlier events
    // and resends.
    walk.run_settle_point()?;
    let shards = usize::from(walk.relays[relay].shards);
    walk.relays[relay].max_rate = Some(CATCH_UP_EVENTS_PER_SECOND / shards);
    walk.relays[relay].has_short_waits = true;
    walk.restart(relay)?;
    walk.await_delivery()?;

    let sink = walk.relays[relay].sink;
    walk.log_step(&format!("sink {sink} refuses connections until a backlog is parked"));
    RUNTIME.block_on(walk.destinations[sink].proxy.close());
    park_backlog(walk, relay, table)?;
    let backlog = count_undelivered(walk, relay)?;
    RUNTIME.block_on(walk.destinations[sink].proxy.listen());

    // Wait until only 60% to 90% of the backlog is left.
    let target = backlog * walk.rng.random_range(60..90) / 100;
    wait_up_to_seconds(30, || Ok(count_undelivered(walk, relay)? <= target))?;
    let left = count_undelivered(walk, relay)?;
    walk.log_step(&format!("the catch-up has {left} of {backlog} events left"));
    let disturbance = apply_catch_up_disturbance(walk, relay)?;
    let timing = if (1..backlog).contains(&left) { "in the middle" } else { "too early or late" };
    walk.totals.add("disturbed catch-ups", format!("{disturbance}, {timing}"), 1);
    walk.write()?;
    walk.await_delivery()?;

    walk.relays[relay].max_rate = None;
    walk.relays[relay].has_short_waits = false;
    walk.restart(relay)?;
    Ok(true)
}

fn park_backlog(walk: &mut Walk, relay: usize, table: usize) -> Result {
    for _ in 0..BACKLOG_TRANSACTIONS {
        // Switch to unused keys. The walk writes to the `KEYS_PER_SOURCE` keys that follow the
        // first `retired_keys`.
        walk.retired_keys += KEYS_PER_SOURCE;
        walk.write_to(Some(table), Kind::Plain, EVENTS_PER_TRANSACTION)?;
    }
    force_parking_by_wal_pressure(walk, relay)
}

fn count_undelivered(walk: &mut Walk, relay: usize) -> Result<usize> {
    walk.read_available_deliveries()?;
    Ok(walk.events.iter().filter(|event| event.is_pending(relay)).count())
}

/// Stops, kills or reloads all instances of the relay, or starts a resend. Returns the name of its
/// choice.
fn apply_catch_up_disturbance(walk: &mut Walk, relay: usize) -> Result<&'static str> {
    match walk.rng.random_range(0..4) {
        0 => {
            walk.restart(relay)?;
            Ok("stop")
        }
        1 => {
            walk.log_detail(format!("kill r{relay}"));
            walk.relays[relay].kill_instances();
            walk.start_missing_instances(relay)?;
            Ok("kill")
        }
        2 => {
            // The reloaded configuration lifts the rate limit.
            walk.relays[relay].max_rate = None;
            deployment::reload(walk, relay)?;
            Ok("reload")
        }
        _ => {
            walk.run_command(relay, &["resend", "--all", "--no-wait"], LONG_TIMEOUT_MS)?;
            Ok("resend")
        }
    }
}

/// Writes events and then more WAL than the budget. Fails unless the relay's slots advance beyond
/// all of it.
fn force_parking_by_wal_pressure(walk: &mut Walk, relay: usize) -> Result {
    for _ in 0..6 {
        walk.write()?;
    }
    let end = walk.sql.value(WRITE_UNRELATED_WAL)?;

    let slots = walk.slots(relay).join("', '");
    let lagging_slots_sql = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_name IN ('{slots}') AND confirmed_flush_lsn < '{end}'"
    );
    wait_up_to_seconds(120, || Ok(walk.sql.rows(&lagging_slots_sql)?.is_empty()))?;
    if !walk.sql.rows(&lagging_slots_sql)?.is_empty() {
        return Err(format!(
            "stuck: r{relay} retains WAL above its budget: {}",
            walk.reported_problems(relay)
        )
        .into());
    }

    let parked = walk.read_parked_events()?.len();
    walk.totals.add("WAL pressure", "events parked", parked);
    Ok(())
}

fn reload_or_kill(walk: &mut Walk, relay: usize) -> Result {
    if walk.rng.random() {
        return deployment::reload(walk, relay).map(drop);
    }
    processes::kill(walk, relay)?;
    // `kill` may have added a fault that keeps the relay down for a few steps.
    walk.end_all_faults()?;
    walk.start_missing_instances(relay)
}

/// Makes PostgreSQL invalidate the slots through `max_slot_wal_keep_size`. A relay recovers
/// automatically if its tables allow that. Otherwise the walk later runs `recover`.
pub fn invalidate_slots(walk: &mut Walk, relay: usize) -> Result<bool> {
    // The checkpoint would wait for the walsender of a frozen relay.
    if walk.is_relay_frozen_for_postgres() {
        walk.end_all_faults()?;
    }
    exceed_slot_limit(walk)?;
    walk.write()?;
    pause_ms(walk.rng.random_range(0..1500));

    // Despite its name, the column `polled` holds the stored state of every relay, as JSON. An
    // automatic recovery adds `was_invalidated`.
    let recovered =
        walk.sql.rows("SELECT 1 FROM pgoutbox.relay WHERE polled LIKE '%was_invalidated%'")?;
    walk.totals.add("WAL pressure", "relays that have recovered a slot", recovered.len());
    reload_or_kill(walk, relay)?;
    Ok(true)
}

/// Writes more WAL than `max_slot_wal_keep_size`, and checks that the checkpoint completes which
/// invalidates the slots that lag.
pub fn exceed_slot_limit(walk: &mut Walk) -> Result {
    let set_wal_limit = |walk: &Walk, size: &str| {
        walk.sql.execute(&format!("ALTER SYSTEM SET max_slot_wal_keep_size = '{size}'"))?;
        walk.sql.execute("SELECT pg_reload_conf()")
    };
    set_wal_limit(walk, "1MB")?;
    for _ in 0..3 {
        walk.write()?;
    }
    // Give the server time to apply the limit. Then move the WAL past it, so that the checkpoint
    // invalidates the slots that lag.
    pause_ms(100);
    walk.sql.execute(&format!(
        "{WRITE_UNRELATED_WAL}; SELECT pg_switch_wal(); {WRITE_UNRELATED_WAL}"
    ))?;
    walk.check_checkpoint()?;
    let unlimited = "-1";
    set_wal_limit(walk, unlimited)?;

    // Tell the walk's checks not to expect the events that existed only in a lost slot.
    for relay in walk.live_relays() {
        walk.record_slot_loss(relay);
    }
    Ok(())
}
