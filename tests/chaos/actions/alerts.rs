//! Defines chaos actions that must fire an alert, because they stop delivery, and one that must
//! not. Each begins at a settle point, so that no other fault explains what the relay reports.

use rand::seq::IndexedRandom;

use super::{ActionFn, deployment, outage, pausing, replicas, tables};
use crate::Result;
use crate::common::blocking::RUNTIME;
use crate::faults::Fault;
use crate::ledger::{Exposure, Kind};
use crate::reporting::{EXEMPTIONS, Stopped};
use crate::walk::Walk;

/// How many events are written behind a fault.
const BACKLOG_EVENTS: usize = 8;

/// How many of the [`ORDINARY_OPERATIONS`] one action performs.
const OPERATIONS_PER_ROUTINE: usize = 3;

const ORDINARY_OPERATIONS: [(&str, ActionFn); 6] = [
    ("rolling_restart", deployment::rolling_restart),
    ("reload", deployment::reload),
    ("add_standby", replicas::await_standbys),
    ("pause", pausing::pause),
    ("alter_table", tables::alter_table),
    ("add_partition", tables::add_partition),
];

/// Makes the relay's sink refuse connections. The outage then overlaps the next few steps.
pub fn stop_sink(walk: &mut Walk, relay: usize) -> Result<bool> {
    let table = settle_and_pick_table(walk, relay)?;
    outage::refuse_connections(walk, relay)?;
    write_backlog_and_check(walk, relay, table, Stopped::Relay)
}

/// Makes the relay's sink hang without an error. The stall then overlaps the next few steps.
pub fn hang_sink(walk: &mut Walk, relay: usize) -> Result<bool> {
    let table = settle_and_pick_table(walk, relay)?;
    let link = walk.relays[relay].sink;
    walk.keep_fault_active(Fault::Stalled { link });
    walk.link_proxy(link).freeze();
    write_backlog_and_check(walk, relay, table, Stopped::Relay)
}

/// Makes PostgreSQL refuse the relays' connections, while the application keeps writing.
pub fn stop_database(walk: &mut Walk, relay: usize) -> Result<bool> {
    // PgBouncer would queue the relay's statements. The relay then stays active until their
    // timeout of over half a minute, which no setting shortens.
    if walk.pooler.is_some() && walk.relays[relay].has_only_polled {
        walk.totals.add(EXEMPTIONS, "stoppage: stop_database is omitted behind the pooler", 1);
        return Ok(false);
    }
    let table = settle_and_pick_table(walk, relay)?;
    RUNTIME.block_on(walk.postgres_proxy.close());
    write_backlog_and_check(walk, relay, table, Stopped::Relay)?;
    RUNTIME.block_on(walk.postgres_proxy.listen());
    Ok(true)
}

/// Drops a table from the publications of all shards. The gap then overlaps the next few steps.
pub fn stop_table(walk: &mut Walk, relay: usize) -> Result<bool> {
    if walk.relays[relay].polls {
        return Ok(false);
    }
    let table = settle_and_pick_table(walk, relay)?;
    let name = walk.tables[table].name.clone();
    // A publication has the name of its slot.
    for publication in walk.slots(relay) {
        let alter = format!("ALTER PUBLICATION {publication}");
        let repair = format!("{alter} {}", tables::add_table_clause(walk, &publication, &name)?);
        // This fails for a publication `FOR ALL TABLES`.
        if !walk.execute_unless_locked(&format!("{alter} DROP TABLE {name}")).unwrap_or(false) {
            return Ok(false);
        }
        walk.record_exposure(relay, Some(table), Exposure::Gap);
        walk.keep_fault_active(Fault::Publication { repair });
    }
    write_backlog_and_check(walk, relay, table, Stopped::Table)
}

/// Performs a few ordinary operations while events flow.
pub fn routine(walk: &mut Walk, relay: usize) -> Result<bool> {
    settle_and_pick_table(walk, relay)?;
    let operations = ORDINARY_OPERATIONS.sample(&mut walk.rng, OPERATIONS_PER_ROUTINE);
    let operations = Vec::from_iter(operations.copied());
    walk.check_no_false_alarm(|walk| {
        for (name, operation) in operations {
            walk.log_detail(name);
            let was_possible = operation(walk, relay)?;
            walk.totals.add("ordinary operations", name, was_possible.into());
            walk.write()?;
            // This ends a pause.
            walk.end_all_faults()?;
        }
        walk.await_delivery_without_operator("routine")?;
        Ok(true)
    })
}

fn settle_and_pick_table(walk: &mut Walk, relay: usize) -> Result<usize> {
    walk.run_settle_point()?;
    walk.log_step(&format!("{} r{relay}", walk.action));
    Ok(walk.pick_any_table().ok_or("no table is available")?)
}

/// Always returns true, which the caller uses as its action's result.
fn write_backlog_and_check(
    walk: &mut Walk,
    relay: usize,
    table: usize,
    stopped: Stopped,
) -> Result<bool> {
    let first = walk.events.len();
    walk.write_to(Some(table), Kind::Plain, BACKLOG_EVENTS)?;
    let backlog = Vec::from_iter(first..walk.events.len());
    walk.check_stoppage_is_reported(relay, stopped, walk.action, &backlog)?;
    Ok(true)
}
