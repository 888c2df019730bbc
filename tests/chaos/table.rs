//! Describes the variants of an outbox table in the chaos test, and generates their DDL.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

/// The most relays that a walk can have, including dropped ones. Each has its own status column.
pub const MAX_RELAYS: usize = 6;

/// How many columns a table has only to make some of its rows large.
pub const PADDING_COLUMNS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    Plain,
    Partitioned,
    Inherited,
}

/// The kind of status column that a table has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StatusColumn {
    None,
    /// The column is NULL until the relay stores the time.
    Timestamp,
    /// The column's text changes from `new` to `done`.
    Status,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum IdKind {
    Uuid,
    /// IDs are unique only within an aggregate.
    Composite,
    /// IDs count from 1 in each table, and again after a truncation.
    Serial,
}

/// A column from which events are built, and which migrations may rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventColumn {
    Key,
    Payload,
    /// The source of the header `traceparent`.
    Trace,
}

impl EventColumn {
    pub const ALL: [Self; 3] = [Self::Key, Self::Payload, Self::Trace];

    /// Returns the name that the column has in a new table, and in the configuration.
    pub fn original_name(self) -> &'static str {
        match self {
            Self::Key => "aggregate_id",
            Self::Payload => "payload",
            Self::Trace => "trace",
        }
    }
}

/// The columns and layout that vary between outbox tables. This is unrelated to the relay's own
/// type `Shape`.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Whether the table has the column `xid`, with the ID of the inserting transaction.
    pub xid: bool,
    /// Whether the table has the order column `seq`.
    pub seq: bool,
    pub mark: StatusColumn,
    pub ids: IdKind,
    /// The column with the insertion time. Any name but `created_at` is configured as
    /// `retention.column`.
    pub time_column: &'static str,
    /// Whether the rows that predate `init` have NULL in `xid` and `seq`.
    pub nulls: bool,
    pub layout: Layout,
}

impl Shape {
    /// Draws a shape, which is pollable if `polled` is set.
    pub fn random(rng: &mut StdRng, polled: bool) -> Self {
        let layouts = [Layout::Plain, Layout::Plain, Layout::Partitioned, Layout::Inherited];
        let mark = [
            StatusColumn::None,
            StatusColumn::None,
            StatusColumn::None,
            StatusColumn::Timestamp,
            StatusColumn::Status,
        ][rng.random_range(0..5)];
        // Without a status column, polling needs both `xid` and `seq`.
        let polls_by_snapshot = polled && mark == StatusColumn::None;
        let ids = [IdKind::Uuid, IdKind::Composite, IdKind::Serial, IdKind::Serial]
            [rng.random_range(0..4)];
        let nulls = rng.random_bool(0.25);

        Self {
            xid: rng.random_bool(0.6) || polls_by_snapshot,
            seq: rng.random_bool(0.8) || polls_by_snapshot,
            mark,
            ids,
            // A table with NULLs in `xid` always uses `created_at`, the name by which the relay
            // detects a creation time. Without that time, the relay cannot tell an updated old row
            // from a new one, and sends it again.
            time_column: if rng.random() && !nulls { "inserted_at" } else { "created_at" },
            nulls,
            layout: layouts[rng.random_range(0..layouts.len())],
        }
    }

    /// Returns the usual table of an ORM, in the same layout: a UUID key and `created_at`, but no
    /// `xid`, order column or status column.
    pub fn with_only_uuid_and_time(self) -> Self {
        Self {
            xid: false,
            seq: false,
            mark: StatusColumn::None,
            ids: IdKind::Uuid,
            time_column: "created_at",
            nulls: false,
            layout: self.layout,
        }
    }

    pub fn is_pollable(self) -> bool {
        self.mark != StatusColumn::None || (self.xid && self.seq)
    }

    fn primary_key(self, key_column: &str) -> String {
        let aggregate =
            if self.ids == IdKind::Composite { format!("{key_column}, ") } else { String::new() };
        let part = if self.layout == Layout::Partitioned { ", part" } else { "" };
        format!("PRIMARY KEY ({aggregate}id{part})")
    }
}

#[derive(Debug)]
pub struct Table {
    pub index: usize,
    pub name: String,
    pub shape: Shape,
    /// The number of partitions or inheritance children, not counting the default partition.
    pub children: usize,
    /// Whether the sequence of `seq` has a `CACHE`, so that its values do not follow insertion
    /// order.
    pub has_cached_sequence: bool,
    /// How many events the walk had written when the table was created or last truncated.
    pub events_before_creation_or_truncation: usize,
    /// How many events the walk had written when the table or its schema was last renamed, or 0.
    pub events_before_rename: usize,
    /// Whether the relays are certain to have seen the table's columns, through `init` or at a
    /// settle point.
    pub is_known_to_relays: bool,
    /// The current names of the columns that have been renamed or replaced.
    pub new_column_names: BTreeMap<EventColumn, String>,
    /// The table's setting `former_columns`, once a printed fix has supplied it.
    pub former_columns: Option<Value>,
}

impl Table {
    /// Returns the index of the table that has or had this name. The index is the first number in a
    /// name, such as the 2 in `public.outbox_2` or `tenant_2_17.outbox`.
    pub fn index_from_name(name: &str) -> Option<usize> {
        name.split(['_', '.']).find_map(|word| word.parse().ok())
    }

    pub fn column_name(&self, column: EventColumn) -> &str {
        self.new_column_names.get(&column).map_or(column.original_name(), String::as_str)
    }

    pub fn is_tenant(&self) -> bool {
        self.name.starts_with("tenant_")
    }

    /// Returns the DDL of the table. With `is_backdated`, new rows look ten minutes old.
    ///
    /// The column `part` selects the partition, `note` exists for actions to change, `trace` is a
    /// W3C trace context, and `record_time` is the timestamp of the Kafka record.
    pub fn create_sql(&self, is_backdated: bool) -> String {
        let Self { name, shape, .. } = self;
        let id = if shape.ids == IdKind::Uuid { "uuid" } else { "bigint" };
        let time = shape.time_column;
        // Backdated rows are older than the test's retention period of one minute. They also
        // precede the receipt horizon, and so need no receipt. Retention may therefore
        // delete them as soon as they are processed.
        let age = if is_backdated { "10 min" } else { "0" };
        let mut sql = format!(
            "CREATE TABLE {name} (id {id}, aggregate_type text NOT NULL DEFAULT 'order', \
             aggregate_id text, event_type text NOT NULL, payload text, part int, note int, \
             trace text, \
             record_time timestamptz, {time} timestamptz NOT NULL DEFAULT clock_timestamp() - interval '{age}', "
        );

        for column in 0..PADDING_COLUMNS {
            sql += &format!("padding_{column} text, ");
        }
        if shape.xid {
            let constraint = if shape.nulls { "" } else { "NOT NULL" };
            sql += &format!("xid xid8 {constraint} DEFAULT pg_current_xact_id(), ");
        }
        if shape.seq {
            sql += "seq bigserial, ";
        }
        for relay in 0..MAX_RELAYS {
            match shape.mark {
                StatusColumn::None => {}
                StatusColumn::Timestamp => sql += &format!("mark_{relay} timestamptz, "),
                StatusColumn::Status => {
                    sql += &format!("mark_{relay} text NOT NULL DEFAULT 'new', ");
                }
            }
        }
        sql += &format!("{})", shape.primary_key(self.column_name(EventColumn::Key)));
        if shape.layout == Layout::Partitioned {
            let default = self.child_name(0);
            sql += &format!(
                " PARTITION BY LIST (part); CREATE TABLE {default} PARTITION OF {name} DEFAULT"
            );
        }
        sql
    }

    /// Returns SQL that makes this plain table the default partition of a new table with its name.
    /// The SQL drops the old primary key, `primary_key_name`, and also creates partition 1.
    pub fn conversion_sql(&self, primary_key_name: &str) -> String {
        let Self { name, index, .. } = self;
        let old = self.name_after_conversion();
        let new = self.child_name(1);
        let new_key = Shape { layout: Layout::Partitioned, ..self.shape }
            .primary_key(self.column_name(EventColumn::Key));
        format!(
            "ALTER TABLE {name} DROP CONSTRAINT {primary_key_name}, ALTER part SET NOT NULL; \
             ALTER TABLE {name} RENAME TO child_{index}_0; \
             CREATE TABLE {name} (LIKE {old} INCLUDING DEFAULTS, {new_key}) \
             PARTITION BY LIST (part); \
             ALTER TABLE {name} ATTACH PARTITION {old} DEFAULT; \
             CREATE TABLE {new} PARTITION OF {name} FOR VALUES IN (1)"
        )
    }

    /// Returns the name that [`Self::conversion_sql`] gives the original table.
    pub fn name_after_conversion(&self) -> String {
        let (schema, _) = self.name.split_once('.').unwrap_or_default();
        format!("{schema}.child_{}_0", self.index)
    }

    /// Returns the name of a partition or an inheritance child. They count from 1, and 0 is the
    /// default partition.
    pub fn child_name(&self, number: usize) -> String {
        format!("public.child_{}_{number}", self.index)
    }

    pub fn next_child_sql(&self) -> String {
        let name = &self.name;
        let number = self.children + 1;
        let child = self.child_name(number);
        if self.shape.layout == Layout::Partitioned {
            format!("CREATE TABLE {child} PARTITION OF {name} FOR VALUES IN ({number})")
        } else {
            let primary_key = self.shape.primary_key(self.column_name(EventColumn::Key));
            format!("CREATE TABLE {child} ({primary_key}) INHERITS ({name})")
        }
    }
}
