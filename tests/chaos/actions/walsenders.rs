//! Defines chaos actions that make PostgreSQL end a *blocked* walsender. Such a walsender waits for
//! room in its socket, which the relay does not read because its window is full.
//!
//! Each action leaves the outage that has filled the window active for a few more steps.

use rand::RngExt;

use super::outage::{refuse_connections, wait_up_to_seconds};
use super::pressure::exceed_slot_limit;
use crate::Result;
use crate::checkpoints::WALSENDER_EXIT_SECONDS;
use crate::common::blocking::pause_ms;
use crate::ledger::Kind;
use crate::walk::Walk;
use crate::writer::KEYS_PER_SOURCE;

/// The limit of each shard's window, and of its parked events.
const MAX_HELD_EVENTS: usize = 4;
/// The walk looks for a blocked walsender after each round of this many transactions.
const TRANSACTIONS_PER_ROUND: usize = 16;
const MAX_ROUNDS: usize = 40;
/// A walsender that waits for its socket counts as blocked once it has sent nothing for this long.
const STANDSTILL_MS: u64 = 700;

const TOTALS_SECTION: &str = "blocked walsenders";

struct Walsender {
    pid: String,
    slot: String,
}

/// Terminates a blocked walsender, as an administrator does before dropping a slot, and checks that
/// it exits. Half of the time, the relay's role lacks `pg_monitor` meanwhile.
pub fn terminate_blocked_walsender(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(Walsender { pid, .. }) = block_walsender(walk, relay)? else { return Ok(false) };
    let lacks_monitor: bool = walk.rng.random();
    if lacks_monitor {
        walk.sql.execute("REVOKE pg_monitor FROM relay")?;
    }

    let role = if lacks_monitor { "without `pg_monitor`" } else { "with `pg_monitor`" };
    walk.log_detail(format!("terminate walsender {pid}, {role}"));
    walk.sql.execute(&format!("SELECT pg_terminate_backend({pid})"))?;
    let wait_event_sql = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}");
    wait_up_to_seconds(WALSENDER_EXIT_SECONDS, || Ok(walk.sql.rows(&wait_event_sql)?.is_empty()))?;
    if let Some(wait_event) = walk.sql.rows(&wait_event_sql)?.concat().first() {
        let what = format!("the terminated walsender {pid} of r{relay} waits in `{wait_event}`");
        return Err(format!("blocked: {what}").into());
    }

    if lacks_monitor {
        walk.sql.execute("GRANT pg_monitor TO relay")?;
    }
    let version = walk.server.cluster.version;
    walk.totals.add(TOTALS_SECTION, format!("terminated, {version:?} PostgreSQL, {role}"), 1);
    Ok(true)
}

/// Exceeds `max_slot_wal_keep_size` while a walsender is blocked, and checks that its slot is
/// invalidated. The walk then recovers as from any lost slot.
pub fn invalidate_blocked_slot(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(Walsender { slot, .. }) = block_walsender(walk, relay)? else { return Ok(false) };
    let limit_passed_at = walk.sql.value("SELECT pg_current_wal_lsn()")?;
    walk.log_detail(format!("exceed the WAL limit of slot {slot}"));
    exceed_slot_limit(walk)?;

    // An invalidated slot has no `restart_lsn`. The relay may already have replaced it with a new
    // one, which has a later position.
    let surviving_slot_sql = format!(
        "SELECT 1 FROM pg_replication_slots \
         WHERE slot_name = '{slot}' AND wal_status <> 'lost' AND restart_lsn <= '{limit_passed_at}'"
    );
    if !walk.sql.rows(&surviving_slot_sql)?.is_empty() {
        return Err(format!("blocked: slot {slot} retains WAL above the server's limit").into());
    }
    let version = walk.server.cluster.version;
    walk.totals.add(TOTALS_SECTION, format!("slot invalidated, {version:?} PostgreSQL"), 1);
    Ok(true)
}

/// Begins an outage, and writes events until one of the relay's walsenders is blocked. Returns
/// `None` if the action is impossible.
fn block_walsender(walk: &mut Walk, relay: usize) -> Result<Option<Walsender>> {
    if walk.relays[relay].polls {
        return Ok(None);
    }
    let Some(table) = walk.pick_any_table() else { return Ok(None) };
    // With an available sink, the relay would keep reading to look for that sink's events.
    walk.relays[relay].keeps_unused_sink = false;
    walk.relays[relay].window = Some(MAX_HELD_EVENTS);
    walk.relays[relay].max_parked_events = Some(MAX_HELD_EVENTS);
    walk.run_settle_point()?;
    // The running instances keep the limits until their next restart or reload.
    walk.relays[relay].window = None;
    walk.relays[relay].max_parked_events = None;

    walk.log_step(&format!("r{relay} fills its window and its socket"));
    refuse_connections(walk, relay)?;
    for _ in 0..MAX_ROUNDS {
        for _ in 0..TRANSACTIONS_PER_ROUND {
            walk.write_to(Some(table), Kind::Padded, /* count */ 1)?;
        }
        if let Some(walsender) = find_blocked_walsender(walk, relay)? {
            // Let the keys fall idle, so that the check of last records covers them.
            walk.retired_keys += KEYS_PER_SOURCE;
            return Ok(Some(walsender));
        }
    }
    Err(format!("unbounded: r{relay} keeps reading although its window is full").into())
}

fn find_blocked_walsender(walk: &Walk, relay: usize) -> Result<Option<Walsender>> {
    let slots = walk.slots(relay).join("', '");
    // The wait event is `WalSenderWriteData` or, in some versions, `WalSenderWrite`.
    let waiting_sql = format!(
        "SELECT pid, slot_name, sent_lsn FROM pg_replication_slots \
         JOIN pg_stat_replication ON pid = active_pid JOIN pg_stat_activity USING (pid) \
         WHERE slot_name IN ('{slots}') AND wait_event ILIKE 'WalSenderWrite%'"
    );
    let earlier = walk.sql.rows(&waiting_sql)?;
    if earlier.is_empty() {
        return Ok(None);
    }
    // The kernel wakes a writer only once much of its socket is free, so a waiting walsender may
    // still have room for its last error. The signal of a reload makes it use that room.
    pause_ms(STANDSTILL_MS / 2);
    walk.sql.execute("SELECT pg_reload_conf()")?;
    pause_ms(STANDSTILL_MS / 2);
    let unchanged = walk.sql.rows(&waiting_sql)?.into_iter().find(|row| earlier.contains(row));
    Ok(unchanged.map(|row| Walsender { pid: row[0].clone(), slot: row[1].clone() }))
}
