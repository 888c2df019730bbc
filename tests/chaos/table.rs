//! The variations of an outbox table.

use rand::Rng;
use rand::rngs::StdRng;

/// Relays per walk, including dropped ones. Each has its own status column.
pub const MAX_RELAYS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    Plain,
    Partitioned,
    Inherited,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mark {
    None,
    Timestamp,
    Status,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Ids {
    Uuid,
    /// Unique only within an aggregate.
    Composite,
    /// Counted from 1 in each table, and again after a truncation.
    Serial,
}

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub xid: bool,
    pub seq: bool,
    pub mark: Mark,
    pub ids: Ids,
    /// Any name but `created_at` is configured as `retention.column`.
    pub time_column: &'static str,
    /// Rows that predate `init` have NULL in `xid` and `seq`.
    pub nulls: bool,
    pub layout: Layout,
}

impl Shape {
    /// With `for_old_binary`, avoids the shapes on which released versions lose events.
    pub fn random(rng: &mut StdRng, polled: bool, for_old_binary: bool) -> Self {
        let layouts = [Layout::Plain, Layout::Plain, Layout::Partitioned, Layout::Inherited];
        let mark = [Mark::None, Mark::None, Mark::None, Mark::Timestamp, Mark::Status]
            [rng.random_range(0..5)];
        let by_snapshot = polled && mark == Mark::None;
        let ids = [Ids::Uuid, Ids::Composite, Ids::Serial, Ids::Serial][rng.random_range(0..4)];
        let nulls = rng.random_bool(0.25) && !for_old_binary;
        Self {
            xid: rng.random_bool(0.6) || by_snapshot,
            seq: rng.random_bool(0.8) || by_snapshot,
            mark,
            ids: if for_old_binary { Ids::Uuid } else { ids },
            // Only `created_at` keeps updated rows with a NULL `xid` from being sent again.
            time_column: if rng.random() && !nulls { "inserted_at" } else { "created_at" },
            nulls,
            layout: layouts[rng.random_range(0..4 - usize::from(for_old_binary))],
        }
    }

    pub fn is_pollable(self) -> bool {
        self.mark != Mark::None || self.xid && self.seq
    }

    fn primary_key(self) -> String {
        let aggregate = if self.ids == Ids::Composite { "aggregate_id, " } else { "" };
        let part = if self.layout == Layout::Partitioned { ", part" } else { "" };
        format!("PRIMARY KEY ({aggregate}id{part})")
    }
}

#[derive(Debug)]
pub struct Table {
    pub index: usize,
    pub name: String,
    pub shape: Shape,
    /// Partitions or children, not counting the default partition.
    pub children: usize,
    pub has_cached_sequence: bool,
    /// The length of the ledger when the table was created or last truncated.
    pub first_event: usize,
    /// The length of the ledger when the table or its schema was last renamed, or 0.
    pub events_before_rename: usize,
}

impl Table {
    /// The index of the table that has or had this name. It is the first number in all names that the walk gives.
    pub fn index_in(name: &str) -> Option<usize> {
        name.split(['_', '.']).find_map(|word| word.parse().ok())
    }

    pub fn is_tenant(&self) -> bool {
        self.name.starts_with("tenant_")
    }

    pub fn create_sql(&self, is_backdated: bool) -> String {
        let Self { name, shape, .. } = self;
        let id = if shape.ids == Ids::Uuid { "uuid" } else { "bigint" };
        let time = shape.time_column;
        // Only their delivery protects backdated rows from retention. They precede the horizon, and so need no receipt.
        let age = if is_backdated { "10 min" } else { "0" };
        let mut sql = format!(
            "CREATE TABLE {name} (id {id}, aggregate_type text NOT NULL DEFAULT 'order', \
             aggregate_id text, event_type text NOT NULL, payload text, part int, note int, \
             trace text DEFAULT '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01', \
             record_time timestamptz, {time} timestamptz NOT NULL DEFAULT clock_timestamp() - interval '{age}', "
        );
        if shape.xid {
            let constraint = if shape.nulls { "" } else { "NOT NULL" };
            sql += &format!("xid xid8 {constraint} DEFAULT pg_current_xact_id(), ");
        }
        if shape.seq {
            sql += "seq bigserial, ";
        }
        for relay in 0..MAX_RELAYS {
            match shape.mark {
                Mark::None => {}
                Mark::Timestamp => sql += &format!("mark_{relay} timestamptz, "),
                Mark::Status => sql += &format!("mark_{relay} text NOT NULL DEFAULT 'new', "),
            }
        }
        sql += &format!("{})", shape.primary_key());
        if shape.layout == Layout::Partitioned {
            let default = self.child(0);
            sql += &format!(
                " PARTITION BY LIST (part); CREATE TABLE {default} PARTITION OF {name} DEFAULT"
            );
        }
        sql
    }

    /// Makes a plain table, whose primary key is named `key`, the default partition of a new table with its name.
    pub fn conversion_sql(&self, key: &str) -> String {
        let Self { name, index, .. } = self;
        let old = self.converted();
        let new = self.child(1);
        let new_key = Shape { layout: Layout::Partitioned, ..self.shape }.primary_key();
        format!(
            "ALTER TABLE {name} DROP CONSTRAINT {key}, ALTER part SET NOT NULL; \
             ALTER TABLE {name} RENAME TO child_{index}_0; \
             CREATE TABLE {name} (LIKE {old} INCLUDING DEFAULTS, {new_key}) \
             PARTITION BY LIST (part); \
             ALTER TABLE {name} ATTACH PARTITION {old} DEFAULT; \
             CREATE TABLE {new} PARTITION OF {name} FOR VALUES IN (1)"
        )
    }

    /// The name of the original table after a conversion.
    pub fn converted(&self) -> String {
        let (schema, _) = self.name.split_once('.').unwrap_or_default();
        format!("{schema}.child_{}_0", self.index)
    }

    pub fn child(&self, number: usize) -> String {
        format!("public.child_{}_{number}", self.index)
    }

    pub fn next_child_sql(&self) -> String {
        let name = &self.name;
        let number = self.children + 1;
        let child = self.child(number);
        if self.shape.layout == Layout::Partitioned {
            format!("CREATE TABLE {child} PARTITION OF {name} FOR VALUES IN ({number})")
        } else {
            format!("CREATE TABLE {child} ({}) INHERITS ({name})", self.shape.primary_key())
        }
    }
}
