//! Changes to tables and publications.

use rand::Rng;

use crate::Result;
use crate::faults::Fault;
use crate::ledger::{Exposure, Kind};
use crate::table::{Layout, Shape, Table};
use crate::walk::Walk;

const MAX_TABLES: usize = 6;

impl Walk<'_> {
    pub fn pick_table(&mut self, suits: impl Fn(&Table) -> bool) -> Option<usize> {
        let tables = self.tables.iter().filter(|it| suits(it) && !self.is_unavailable(it.index));
        self.pick(&Vec::from_iter(tables.map(|table| table.index)))
    }

    pub fn create_table(&mut self, is_tenant: bool, shape: Shape) -> Result<usize> {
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
        self.note(format!("t{index} is {name} {shape:?}"));
        let has_cached_sequence = shape.seq && self.scenario.database.sequence_cache;
        let first_event = self.events.len();
        let mut table = Table {
            index,
            name,
            shape,
            children: 0,
            has_cached_sequence,
            first_event,
            events_before_rename: 0,
        };
        let mut sql = table.create_sql(self.scenario.retention);
        if shape.layout != Layout::Plain {
            sql += &format!("; {}", table.next_child_sql());
            table.children = 1;
        }
        if has_cached_sequence {
            sql += &format!("; ALTER SEQUENCE {}_seq_seq CACHE 20", table.name);
        }
        self.sql.execute(&sql).map(|()| table)
    }

    /// Fills a table that no relay reads yet.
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
            self.events[first..].iter_mut().for_each(|event| event.has_sequence = false);
        }
        Ok(())
    }

    /// Adds `xid` and `seq` where polling needs them. Existing rows get a NULL `xid`.
    pub fn make_pollable(&mut self) -> Result<bool> {
        for table in 0..self.tables.len() {
            let Table { name, shape, .. } = &self.tables[table];
            if shape.is_pollable() {
                continue;
            }
            let seq = if shape.seq { "" } else { ", ADD seq bigserial" };
            if !self.alter(&format!(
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

    /// Publishes a new tenant or child before its first rows, after them, or not at all.
    pub fn publish_sometime(&mut self, table: usize, name: &str, gap: Exposure) -> Result<bool> {
        let is_late = self.rng.random();
        let mut listing = Vec::new();
        for relay in self.live_relays() {
            let sql = format!(
                "SELECT 1 FROM pg_publication WHERE pubname = '{}' AND puballtables",
                self.slots(relay)[0]
            );
            let is_listing = self.sql.rows(&sql)?.is_empty();
            listing.extend(is_listing.then_some(relay));
            self.expose(
                relay,
                Some(table),
                if is_late && is_listing { gap } else { Exposure::TableRead },
            );
        }
        if is_late {
            self.write_to(Some(table), Kind::Plain, 3)?;
        }
        for relay in listing {
            // Only `init` knows a shard's row filter. The operator runs it when a relay asks.
            if self.relays[relay].shards > 1 {
                let is_early = !is_late && !self.relays[relay].polls;
                if !is_early || self.cli(relay, &["init"], 3000)?.code != Some(0) {
                    self.expose(relay, Some(table), gap);
                }
                continue;
            }
            let repair = format!("ALTER PUBLICATION r{relay} ADD TABLE {name}");
            if !is_late && self.alter(&repair).unwrap_or(false) {
                continue;
            }
            self.expose(relay, Some(table), gap);
            if self.rng.random_bool(0.7) {
                self.hold(Fault::Publication { repair });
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
    // A relay that is leaving polling mode still reads its tables.
    let polled =
        walk.relays.iter().any(|it| !it.dropped && it.exposure(None) == Some(Exposure::Gap));
    let shape = Shape::random(&mut walk.rng, polled, walk.options.old_binary.is_some());
    let table = walk.create_table(false, shape)?;
    walk.write_existing_rows(table)?;
    for relay in walk.live_relays() {
        let send = walk.rng.random();
        walk.register(relay, &[table], send)?;
        walk.expose(relay, Some(table), Exposure::TableRead);
    }
    walk.write_to(Some(table), Kind::Plain, 3)?;
    walk.deploy_all()
}

pub fn add_tenant(walk: &mut Walk, _: usize) -> Result<bool> {
    let model = walk.pick_table(Table::is_tenant).filter(|_| walk.tables.len() < MAX_TABLES);
    let Some(model) = model else { return Ok(false) };
    let table = walk.create_table(true, walk.tables[model].shape)?;
    walk.publish_sometime(table, &walk.tables[table].name.clone(), Exposure::Gap)
}

pub fn lock_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|_| true) else { return Ok(false) };
    let session = walk.server.connect()?;
    let locked = session.attempt(&format!("BEGIN; LOCK {}", walk.tables[table].name))?;
    if locked {
        walk.note(format!("t{table}"));
        walk.hold(Fault::TableLock { session, table });
    }
    Ok(locked)
}

/// Renames a tenant within its pattern, or a table together with its configuration.
pub fn rename_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|_| true) else { return Ok(false) };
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
    if !walk.alter(&sql)? {
        return Ok(false);
    }
    walk.tables[table].name = name;
    walk.tables[table].events_before_rename = walk.events.len();
    let is_tenant = walk.tables[table].is_tenant();
    for relay in walk.live_relays() {
        walk.expose(
            relay,
            Some(table),
            if is_tenant { Exposure::TableRead } else { Exposure::Gap },
        );
    }
    Ok(is_tenant || walk.deploy_all()?)
}

/// Makes a table unreadable for a few steps, during which the application does not write to it.
pub fn rename_column(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|_| true) else { return Ok(false) };
    let name = &walk.tables[table].name;
    let renamed = walk.alter(&format!("ALTER TABLE {name} RENAME payload TO migrating"))?;
    if renamed {
        walk.hold(Fault::RenamedColumn { table });
    }
    Ok(renamed)
}

pub fn alter_table(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|_| true) else { return Ok(false) };
    let name = &walk.tables[table].name;
    let sql = match walk.rng.random_range(0..6) {
        0 => format!("ALTER TABLE {name} ADD extra_{} int DEFAULT 1", walk.step),
        1 => format!("ALTER TABLE {name} DROP note; ALTER TABLE {name} ADD note int"),
        2 => format!("ALTER TABLE {name} ALTER note TYPE bigint USING note + 1"),
        3 => format!("ALTER TABLE {name} ALTER payload TYPE varchar"),
        4 => format!("VACUUM FULL {name}"),
        _ => format!("VACUUM FREEZE {name}"),
    };
    walk.alter(&sql)
}

/// Leaves the existing rows with a NULL `xid`. Later rows must not overtake those that wait.
pub fn replace_xid(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|it| it.shape.xid) else { return Ok(false) };
    let name = &walk.tables[table].name;
    let replaced = walk.alter(&format!(
        "ALTER TABLE {name} DROP xid; ALTER TABLE {name} ADD xid xid8; \
         ALTER TABLE {name} ALTER xid SET DEFAULT pg_current_xact_id()"
    ))?;
    walk.write_to(Some(table), Kind::Plain, 3).map(|_| replaced)
}

fn extend(walk: &mut Walk, layout: Layout) -> Result<Option<usize>> {
    let Some(table) = walk.pick_table(|it| it.shape.layout == layout) else { return Ok(None) };
    let created = walk.alter(&walk.tables[table].next_child_sql())?;
    walk.tables[table].children += usize::from(created);
    Ok(created.then_some(table))
}

pub fn add_partition(walk: &mut Walk, _: usize) -> Result<bool> {
    Ok(extend(walk, Layout::Partitioned)?.is_some())
}

pub fn add_child(walk: &mut Walk, _: usize) -> Result<bool> {
    let Some(table) = extend(walk, Layout::Inherited)? else { return Ok(false) };
    let child = walk.tables[table].child(walk.tables[table].children);
    walk.publish_sometime(table, &child, Exposure::ChildGap)
}

pub fn change_publication(walk: &mut Walk, relay: usize) -> Result<bool> {
    let Some(table) = walk.pick_table(|_| true) else { return Ok(false) };
    let publication = walk.pick_slot(relay);
    let name = &walk.tables[table].name;
    let Ok(filter) = walk.sql.rows(&format!(
        "SELECT ' WHERE (' || pg_get_expr(prqual, prrelid) || ')' \
         FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
         WHERE pubname = '{publication}' AND prrelid = '{name}'::regclass"
    )) else {
        return Ok(false);
    };
    let (change, repair, scope, exposure) = match walk.rng.random_range(0..4) {
        0 => ("OWNER TO relay".into(), "OWNER TO postgres".into(), None, Exposure::TableRead),
        1 => ("SET (publish = '')".into(), "SET (publish = 'insert')".into(), None, Exposure::Gap),
        _ => {
            let repair = format!("ADD TABLE {name}{}", filter.concat().concat());
            (format!("DROP TABLE {name}"), repair, Some(table), Exposure::Gap)
        }
    };
    let [change, repair] =
        [change, repair].map(|it| format!("ALTER PUBLICATION {publication} {it}"));
    // The publication may not exist, or may lack the table already.
    if !walk.alter(&change).unwrap_or(false) {
        return Ok(false);
    }
    walk.expose(relay, scope, exposure);
    walk.write_to(Some(table), Kind::Plain, 2)?;
    // An immediate repair falls between two of the relay's checks.
    if walk.rng.random() || !walk.alter(&repair).unwrap_or(false) {
        walk.hold(Fault::Publication { repair });
    }
    walk.write_to(Some(table), Kind::Plain, 2)?;
    Ok(true)
}
