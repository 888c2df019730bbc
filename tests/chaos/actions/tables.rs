//! Defines chaos actions that change tables and publications, and the methods that create a walk's
//! tables.
//!
//! A table may have the column `xid`, with the writer's transaction ID, and the order column `seq`.
//!
//! `record_exposure` reports an exposure to the walk's checks, for one table or for all (`None`).
//! With the exposure `ChildGap`, the slot misses the events of one inheritance child.

use std::collections::BTreeMap;

use rand::RngExt;

use crate::Result;
use crate::faults::Fault;
use crate::ledger::{Exposure, Kind};
use crate::table::{EventColumn, Layout, Shape, Table};
use crate::walk::Walk;

const MAX_TABLES: usize = 6;

impl Walk<'_> {
    /// Returns the index of a random table that no fault has made unavailable.
    pub fn pick_any_table(&mut self) -> Option<usize> {
        self.pick_table(|_| true)
    }

    /// Returns the index of a random table that `suits`, and that no fault has made unavailable.
    pub fn pick_table(&mut self, suits: impl Fn(&Table) -> bool) -> Option<usize> {
        let tables =
            self.tables.iter().filter(|it| suits(it) && !self.is_table_unavailable(it.index));
        self.pick(&Vec::from_iter(tables.map(|table| table.index)))
    }

    /// Creates a table, adds it to the walk and returns its index.
    pub fn create_table(&mut self, is_tenant: bool, shape: Shape) -> Result<usize> {
        let shape =
            if self.options.has_uuid_tables { shape.with_only_uuid_and_time() } else { shape };
        let index = self.tables.len();
        let name = if is_tenant {
            self.sql.execute(&format!("CREATE SCHEMA tenant_{index}"))?;
            format!("tenant_{index}.outbox")
        } else {
            format!("public.outbox_{index}")
        };
        let table = self.build_table(index, name, shape)?;
        self.tables.push(table);
        Ok(index)
    }

    /// Creates a table in the database, without adding it to the walk.
    pub fn build_table(&mut self, index: usize, name: String, shape: Shape) -> Result<Table> {
        self.log_detail(format!("t{index} is {name} {shape:?}"));
        let has_cached_sequence = shape.seq && self.scenario.database.sequence_cache;
        let first_event = self.events.len();
        let mut table = Table {
            index,
            name,
            shape,
            children: 0,
            has_cached_sequence,
            events_before_creation_or_truncation: first_event,
            events_before_rename: 0,
            is_known_to_relays: false,
            new_column_names: BTreeMap::new(),
            former_columns: None,
        };

        // If the walk uses retention, the table backdates its new rows, so that they soon expire.
        let mut sql = table.create_sql(self.scenario.retention);
        // A partitioned or inherited table starts with one partition or child.
        if shape.layout != Layout::Plain {
            sql += &format!("; {}", table.next_child_sql());
            table.children = 1;
        }
        if has_cached_sequence {
            sql += &format!("; ALTER SEQUENCE {}_seq_seq CACHE 20", table.name);
        }
        self.sql.execute(&sql)?;
        Ok(table)
    }

    /// Fills a table that no relay reads yet. With `shape.nulls`, the rows look as if they predated
    /// `xid` and `seq`.
    pub fn write_existing_rows(&mut self, table: usize) -> Result {
        let first = self.events.len();
        let count = self.rng.random_range(0..8);
        self.write_to(Some(table), Kind::Plain, count)?;

        let Table { name, shape, .. } = &self.tables[table];
        if shape.nulls && shape.xid {
            self.sql.execute(&format!("UPDATE {name} SET xid = NULL"))?;
        }
        if shape.nulls && shape.seq {
            self.sql.execute(&format!("ALTER TABLE {name} ALTER seq DROP NOT NULL"))?;
            self.sql.execute(&format!("UPDATE {name} SET seq = NULL"))?;
            for event in &mut self.events[first..] {
                event.has_sequence = false;
            }
        }
        Ok(())
    }

    /// Adds `xid` and `seq` where polling needs them. Existing rows get a NULL `xid`. Returns false
    /// after a lock timeout, or if the tables must not get these columns.
    pub fn make_pollable(&mut self) -> Result<bool> {
        if self.options.has_uuid_tables {
            return Ok(false);
        }
        for table in 0..self.tables.len() {
            let Table { name, shape, .. } = &self.tables[table];
            if shape.is_pollable() {
                continue;
            }
            let seq = if shape.seq { "" } else { ", ADD seq bigserial" };
            if !self.execute_unless_locked(&format!(
                "ALTER TABLE {name} ADD IF NOT EXISTS xid xid8{seq}; \
                 ALTER TABLE {name} ALTER xid SET DEFAULT pg_current_xact_id()"
            ))? {
                return Ok(false);
            }
            let shape = &mut self.tables[table].shape;
            shape.xid = true;
            shape.seq = true;
        }
        Ok(true)
    }

    /// Writes the first rows of a new table, and adds it to the relays' publications before them,
    /// after them, or not at all.
    ///
    /// `name` is either the tenant with the index `table`, or a new inheritance child of that
    /// table. `gap` is the exposure to record for each relay whose publication misses rows.
    /// Always returns true, which the caller uses as its action's result.
    pub fn publish_at_random_time(
        &mut self,
        table: usize,
        name: &str,
        gap: Exposure,
    ) -> Result<bool> {
        let is_late = self.rng.random();
        let mut relays_with_table_list = Vec::new();
        for relay in self.live_relays() {
            // A publication has the name of its slot. It needs no change if it is `FOR ALL TABLES`.
            let sql = format!(
                "SELECT 1 FROM pg_publication WHERE pubname = '{}' AND puballtables",
                self.slots(relay)[0]
            );
            let has_table_list = self.sql.rows(&sql)?.is_empty();
            if has_table_list {
                relays_with_table_list.push(relay);
            }
            let exposure = if is_late && has_table_list { gap } else { Exposure::TableRead };
            self.record_exposure(relay, Some(table), exposure);
        }

        if is_late {
            self.write_to(Some(table), Kind::Plain, 3)?;
        }

        for relay in relays_with_table_list {
            // A shard's publication needs a row filter, so the table must be added by `pgoutbox
            // init`. If the walk does not run that command here, it does so later, when
            // the relay prints the command as a fix.
            if self.relays[relay].shards > 1 {
                let is_early = !is_late && !self.relays[relay].polls;
                let timeout_ms = 3000;
                let is_published =
                    is_early && self.run_command(relay, &["init"], timeout_ms)?.code == Some(0);
                if !is_published {
                    self.record_exposure(relay, Some(table), gap);
                }
                continue;
            }

            // The publication of an unsharded relay is named `r` followed by the relay's index.
            let repair = format!("ALTER PUBLICATION r{relay} ADD TABLE {name}");
            if !is_late && self.execute_unless_locked(&repair).unwrap_or(false) {
                continue;
            }
            self.record_exposure(relay, Some(table), gap);
            // Usually publish the table a few steps later. Otherwise the relay must report the fix.
            if self.rng.random_bool(0.7) {
                self.keep_fault_active(Fault::Publication { repair });
            }
        }
        self.write_to(Some(table), Kind::Plain, 2)?;
        Ok(true)
    }
}

pub fn add_table(walk: &mut Walk, _: usize) -> Result<bool> {
    if walk.tables.len() == MAX_TABLES {
        return Ok(false);
    }
    // The new table must be pollable if a relay polls, or has not finished leaving polling mode. In
    // both cases, that relay has the exposure `Gap` for all tables.
    let all_tables = None;
    let must_be_pollable = walk
        .relays
        .iter()
        .any(|relay| !relay.dropped && relay.exposure(all_tables) == Some(Exposure::Gap));
    let shape = Shape::random(&mut walk.rng, must_be_pollable);
    let is_tenant = false;
    let table = walk.create_table(is_tenant, shape)?;
    walk.write_existing_rows(table)?;

    for relay in walk.live_relays() {
        // Run `init` for the new table, and choose at random whether the relay must send or skip
        // its existing rows.
        let sends_existing = walk.rng.random();
        walk.init_new_tables(relay, &[table], sends_existing)?;
        walk.record_exposure(relay, Some(table), Exposure::TableRead);
    }
    walk.write_to(Some(table), Kind::Plain, 3)?;
    walk.deploy_config_to_all()
}

/// Adds a tenant. Sometimes a relay then restarts, perhaps while the tenant is still unpublished.
pub fn add_tenant(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(existing) = walk.pick_table(Table::is_tenant) else { return Ok(false) };
    if walk.tables.len() >= MAX_TABLES {
        return Ok(false);
    }

    let is_tenant = true;
    let table = walk.create_table(is_tenant, walk.tables[existing].shape)?;
    walk.publish_at_random_time(table, &walk.tables[table].name.clone(), Exposure::Gap)?;
    if walk.rng.random_bool(0.3) {
        walk.restart(relay)?;
        walk.write_to(Some(existing), Kind::Plain, 2)?;
    }
    Ok(true)
}

pub fn lock_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let session = walk.server.connect()?;
    let locked =
        session.execute_unless_locked(&format!("BEGIN; LOCK {}", walk.tables[table].name))?;
    if locked {
        walk.log_detail(format!("t{table}"));
        walk.keep_fault_active(Fault::TableLock { session, table });
    }
    Ok(locked)
}

/// Renames a tenant within its pattern, or a table together with its configuration.
pub fn rename_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let old = &walk.tables[table].name;
    let suffix = format!("{table}_{}", walk.step);
    let (sql, name) = match old.strip_suffix(".outbox") {
        Some(schema) => (
            format!("ALTER SCHEMA {schema} RENAME TO tenant_{suffix}"),
            format!("tenant_{suffix}.outbox"),
        ),
        None => (
            format!("ALTER TABLE {old} RENAME TO outbox_{suffix}"),
            format!("public.outbox_{suffix}"),
        ),
    };
    if !walk.execute_unless_locked(&sql)? {
        return Ok(false);
    }

    walk.tables[table].name = name;
    walk.tables[table].events_before_rename = walk.events.len();
    // A renamed tenant still matches its pattern. The relays ignore any other renamed table until
    // they get the new configuration.
    let is_tenant = walk.tables[table].is_tenant();
    for relay in walk.live_relays() {
        walk.record_exposure(
            relay,
            Some(table),
            if is_tenant { Exposure::TableRead } else { Exposure::Gap },
        );
    }
    if is_tenant { Ok(true) } else { walk.deploy_config_to_all() }
}

/// Alters or vacuums a table in a way that leaves its events unchanged. `note` is a spare column
/// that exists for this purpose.
pub fn alter_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let name = &walk.tables[table].name;
    let payload = walk.tables[table].column_name(EventColumn::Payload);
    let sql = match walk.rng.random_range(0..6) {
        0 => format!("ALTER TABLE {name} ADD extra_{} int DEFAULT 1", walk.step),
        1 => format!("ALTER TABLE {name} DROP note; ALTER TABLE {name} ADD note int"),
        2 => format!("ALTER TABLE {name} ALTER note TYPE bigint USING note + 1"),
        3 => format!("ALTER TABLE {name} ALTER {payload} TYPE varchar"),
        4 => format!("VACUUM FULL {name}"),
        _ => format!("VACUUM FREEZE {name}"),
    };
    walk.execute_unless_locked(&sql)
}

/// Recreates the column `xid`, which leaves it NULL in the existing rows. Later rows must not
/// overtake undelivered ones.
pub fn replace_xid(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|it| it.shape.xid) else { return Ok(false) };
    let name = &walk.tables[table].name;
    let replaced = walk.execute_unless_locked(&format!(
        "ALTER TABLE {name} DROP xid; ALTER TABLE {name} ADD xid xid8; \
         ALTER TABLE {name} ALTER xid SET DEFAULT pg_current_xact_id()"
    ))?;
    walk.write_to(Some(table), Kind::Plain, 3)?;
    Ok(replaced)
}

/// Adds a partition or an inheritance child to a table with this layout, and returns that table's
/// index on success.
fn create_child_table(walk: &mut Walk, layout: Layout) -> Result<Option<usize>> {
    let Some(table) = walk.pick_table(|it| it.shape.layout == layout) else { return Ok(None) };
    let created = walk.execute_unless_locked(&walk.tables[table].next_child_sql())?;
    if !created {
        return Ok(None);
    }
    walk.tables[table].children += 1;
    Ok(Some(table))
}

pub fn add_partition(walk: &mut Walk, _: usize) -> Result<bool> {
    Ok(create_child_table(walk, Layout::Partitioned)?.is_some())
}

pub fn add_child(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = create_child_table(walk, Layout::Inherited)? else { return Ok(false) };
    let child = walk.tables[table].child_name(walk.tables[table].children);
    walk.publish_at_random_time(table, &child, Exposure::ChildGap)
}

/// Changes a publication, writes events, and undoes the change either immediately or a few steps
/// later.
pub fn change_publication(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    // A publication has the name of its slot.
    let publication = walk.pick_slot(relay);
    let name = &walk.tables[table].name;
    let Ok(add_table) = add_table_clause(walk, &publication, name) else { return Ok(false) };

    // Changing the publication's owner loses no events, but may make the relay backfill. The other
    // changes cause a gap.
    let (change, repair, affected_table, exposure) = match walk.rng.random_range(0..4) {
        0 => ("OWNER TO relay".into(), "OWNER TO postgres".into(), None, Exposure::TableRead),
        1 => ("SET (publish = '')".into(), "SET (publish = 'insert')".into(), None, Exposure::Gap),
        _ => (format!("DROP TABLE {name}"), add_table, Some(table), Exposure::Gap),
    };
    let alter_publication = |clause: String| format!("ALTER PUBLICATION {publication} {clause}");
    let change = alter_publication(change);
    let repair = alter_publication(repair);

    // The publication may not exist, or may lack the table already.
    if !walk.execute_unless_locked(&change).unwrap_or(false) {
        return Ok(false);
    }
    walk.record_exposure(relay, affected_table, exposure);
    walk.write_to(Some(table), Kind::Plain, 2)?;

    // Half of the time, undo the change at once, so that the relay's periodic check of the
    // publication is unlikely to see it in effect.
    let postpones_repair: bool = walk.rng.random();
    let is_repaired = !postpones_repair && walk.execute_unless_locked(&repair).unwrap_or(false);
    if !is_repaired {
        walk.keep_fault_active(Fault::Publication { repair });
    }
    walk.write_to(Some(table), Kind::Plain, 2)?;
    Ok(true)
}

/// Returns the clause of `ALTER PUBLICATION` that adds the table `name` again, with the row filter
/// that it has now.
pub fn add_table_clause(walk: &Walk, publication: &str, name: &str) -> Result<String> {
    let filter = walk.sql.rows(&format!(
        "SELECT ' WHERE (' || pg_get_expr(prqual, prrelid) || ')' \
         FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
         WHERE pubname = '{publication}' AND prrelid = '{name}'::regclass"
    ))?;
    // The query has returned at most one value, which is empty for a table without a row filter.
    let where_clause = filter.concat().concat();
    Ok(format!("ADD TABLE {name}{where_clause}"))
}
