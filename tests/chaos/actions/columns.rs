//! Defines chaos actions that migrate the columns from which events are built. The application
//! keeps writing, under the new names, and every record must keep its key, headers and payload.

use rand::RngExt;
use serde_json::Value;

use super::deployment::reload;
use super::outage::wait_up_to_seconds;
use super::scheduling::SCHEDULE_TABLE;
use crate::Result;
use crate::common::blocking::pause_ms;
use crate::faults::Fault;
use crate::ledger::Kind;
use crate::relay::Instance;
use crate::reporting::Stopped;
use crate::table::{EventColumn, Table};
use crate::walk::Walk;

/// How many events are written on each side of a migration. That is enough for a key to have events
/// on both sides.
const EVENTS_PER_SIDE: usize = 5;

impl Walk<'_> {
    /// Runs an `ALTER TABLE` for each of `clauses` on an outbox and on its schedule table, in one
    /// transaction. Returns false if a lock prevented that.
    fn migrate(&mut self, table: usize, clauses: &[&str]) -> Result<bool> {
        let mut names = vec![self.tables[table].name.as_str()];
        // Only the first table has a schedule table.
        if table == 0 {
            names.insert(0, SCHEDULE_TABLE);
        }
        let mut sql = String::new();
        for name in names {
            for clause in clauses {
                sql += &format!("ALTER TABLE {name} {clause}; ");
            }
        }
        self.execute_unless_locked(sql.trim_end())
    }

    /// Gives a renamed column its original name. Returns false if a lock prevented that.
    pub fn revert_rename(&mut self, table: usize, column: EventColumn) -> Result<bool> {
        let current_name = self.tables[table].column_name(column);
        let rename = format!("RENAME {current_name} TO {}", column.original_name());
        let is_reverted = self.migrate(table, &[&rename])?;
        if is_reverted {
            self.tables[table].new_column_names.remove(&column);
        }
        Ok(is_reverted)
    }

    /// Renames a random column of `table` for a few steps, and returns whether that was possible.
    pub fn rename_random_column(&mut self, table: usize) -> Result<bool> {
        let column = self.pick(&EventColumn::ALL).ok_or("no column")?;
        // No relay can follow a rename in a table that it has never seen.
        if !self.tables[table].is_known_to_relays
            || self.tables[table].new_column_names.contains_key(&column)
        {
            return Ok(false);
        }

        let new_name = format!("renamed_{}", self.step);
        if !self.migrate(table, &[&format!("RENAME {} TO {new_name}", column.original_name())])? {
            return Ok(false);
        }
        self.tables[table].new_column_names.insert(column, new_name);
        self.keep_fault_active(Fault::RenamedColumn { table, column });
        Ok(true)
    }
}

/// Renames the column of the key, the payload or a header for a few steps. The configuration keeps
/// the original name.
pub fn rename_column(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    if !walk.rename_random_column(table)? {
        return Ok(false);
    }
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    Ok(true)
}

/// Changes the type of the payload or of a header's column. PostgreSQL refuses that for the key,
/// which is in the shards' row filters.
pub fn retype_column(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let column = walk.pick(&[EventColumn::Payload, EventColumn::Trace]).ok_or("no column")?;
    let new_type = if walk.rng.random() { "varchar" } else { "text" };
    let retype = format!("ALTER {} TYPE {new_type}", walk.tables[table].column_name(column));
    if !walk.migrate(table, &[&retype])? {
        return Ok(false);
    }
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    Ok(true)
}

/// Adds a copy of the column `trace`, which a header requires, and drops the original. The relays
/// must hold the table's later events, which would otherwise lack the header. The printed fix and
/// one reload must release them.
pub fn replace_column(walk: &mut Walk, relay: usize) -> Result<bool> {
    // Skip the tenants, because they share one entry in the configuration, so the fix would apply
    // to all of them. Also skip a table whose column has already been replaced.
    let suits = |table: &Table| !table.is_tenant() && table.former_columns.is_none();
    let Some(table) = walk.pick_table(suits) else { return Ok(false) };
    // In a walk with logical messages, the column is optional, so dropping it causes no column
    // hold.
    if walk.scenario.messages {
        return Ok(false);
    }
    // Let the relays record the columns that other actions have added. Otherwise the fix could
    // propose one of those, instead of `new_trace`, as the replacement for `trace`.
    walk.run_settle_point()?;
    walk.await_stored_progress()?;
    walk.log_step(&format!("replace_column t{table}"));

    kill_half_of_the_time(walk, relay);
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    // The type does not change. The second clause only copies the values into the new column.
    let clauses = ["ADD new_trace text", "ALTER new_trace TYPE text USING trace", "DROP trace"];
    if !walk.migrate(table, &clauses)? {
        walk.start_missing_instances(relay)?;
        return Ok(false);
    }
    walk.tables[table].new_column_names.insert(EventColumn::Trace, "new_trace".to_owned());

    // The hold must also survive a crash.
    let first_held = walk.events.len();
    write_during_hold(walk, relay, table)?;
    kill_half_of_the_time(walk, relay);
    write_during_hold(walk, relay, table)?;
    let is_held = |number: &usize| walk.events[*number].source == Some(table);
    let held = Vec::from_iter((first_held..walk.events.len()).filter(is_held));
    walk.check_stoppage_is_reported(relay, Stopped::Table, "replace_column", &held)?;

    walk.tables[table].former_columns = Some(printed_former_columns(walk, relay)?);
    for relay in walk.live_relays() {
        reload(walk, relay)?;
    }
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    walk.await_delivery_without_operator("replace_column")?;
    Ok(true)
}

fn kill_half_of_the_time(walk: &mut Walk, relay: usize) {
    if walk.rng.random() {
        walk.log_detail("kill all instances");
        walk.relays[relay].kill_instances();
    }
}

/// Writes events that the relay must hold, starts it if it is down, and checks what it delivers
/// within a second.
fn write_during_hold(walk: &mut Walk, relay: usize, table: usize) -> Result {
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_SIDE)?;
    walk.write()?;
    walk.start_missing_instances(relay)?;

    let has_started =
        |instance: &Instance| instance.status().is_some_and(|status| status["state"] != "starting");
    wait_up_to_seconds(30, || Ok(walk.relays[relay].instances.iter().all(has_started)))?;
    pause_ms(1000);
    walk.check_invariants()
}

/// Returns the value of the first `former_columns` setting that `pgoutbox check` prints.
fn printed_former_columns(walk: &mut Walk, relay: usize) -> Result<Value> {
    let fixes = walk.fixes_from_check(relay)?;
    let Some(yaml) = fixes.split('`').find_map(|span| span.strip_prefix("former_columns: ")) else {
        return Err(format!("stuck: `check` has no fix for a dropped column: {fixes}").into());
    };
    walk.log_detail(format!("former_columns: {yaml}"));
    Ok(serde_saphyr::from_str::<Value>(yaml).map_err(|error| error.to_string())?)
}
