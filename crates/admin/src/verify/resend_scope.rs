//! Builds the `pgoutbox resend` commands that `pgoutbox verify` suggests for missing or
//! out-of-order events and stale keys.
//!
//! The commands cover every affected event, and as few others as the filters of `resend` allow. A
//! few events are selected by their IDs. More are selected by creation time and event category.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::timestamp::Timestamp;

use super::categories::EventCategories;
use super::compared::ComparedEvent;

/// Up to this many events are selected by their IDs.
const MAX_IDS: usize = 50;

/// The maximum number of commands for one [`ResendScope`]. Beyond that, a single wider command
/// covers all events.
const MAX_COMMANDS: usize = 5;

/// The events to resend.
#[derive(Clone, Debug, Default)]
pub(super) struct ResendScope {
    event_count: usize,
    /// All the events, or none if there are more than [`MAX_IDS`].
    pub(super) listed: Vec<ListedEvent>,
    /// The period in which the events were created, by the number of their event category.
    periods: BTreeMap<u32, CreationPeriod>,
}

/// An event that is selected by its ID.
#[derive(Clone, Debug)]
pub(super) struct ListedEvent {
    /// The event's identity, which `verify` keeps in memory instead of the ID.
    pub(super) identity: u64,
    category: u32,
    /// The event's ID. It is `None` until the final scan of the tables has found the row with this
    /// identity.
    pub(super) id: Option<String>,
}

/// The range of the creation times of some rows, including both ends.
#[derive(Clone, Copy, Debug)]
enum CreationPeriod {
    Between {
        oldest: Timestamp,
        newest: Timestamp,
    },
    /// At least one row has no creation time.
    Unknown,
}

/// The filters of a command that does not list IDs.
struct CategorySelection<'a> {
    table: Option<&'a str>,
    aggregate_type: Option<&'a str>,
    period: CreationPeriod,
}

impl ResendScope {
    pub(super) fn add(&mut self, event: &ComparedEvent) {
        self.event_count += 1;
        if self.event_count <= MAX_IDS {
            self.listed.push(ListedEvent {
                identity: event.identity,
                category: event.category,
                id: None,
            });
        } else {
            self.listed.clear();
        }

        let event_period = match event.created() {
            Some(time) => CreationPeriod::Between { oldest: time, newest: time },
            None => CreationPeriod::Unknown,
        };
        let period = self.periods.entry(event.category).or_insert(event_period);
        *period = period.union(event_period);
    }

    /// Returns the commands that resend the events. `tables` are the names of the compared tables,
    /// by index.
    pub(super) fn commands(&self, categories: &EventCategories, tables: &[String]) -> Vec<String> {
        // A relay with one table needs no `--table`.
        let table_of = |category: u32| match tables {
            [_] => None,
            _ => tables.get(categories.table(category)).map(String::as_str),
        };
        if let Some(commands) = self.commands_by_id(table_of) {
            return commands;
        }

        let selections = self.periods.iter().map(|(category, period)| CategorySelection {
            table: table_of(*category),
            aggregate_type: categories.aggregate_type(*category),
            period: *period,
        });
        if self.periods.len() <= MAX_COMMANDS {
            return selections.map(|it| it.command()).collect();
        }
        match selections.reduce(CategorySelection::union) {
            Some(combined) => vec![combined.command()],
            None => Vec::new(),
        }
    }

    /// Returns commands that list the IDs, one per table because tables can share IDs, or `None`
    /// unless every ID is known. `table_of` gives an event category's `--table` argument, if it
    /// needs one.
    fn commands_by_id<'a>(&self, table_of: impl Fn(u32) -> Option<&'a str>) -> Option<Vec<String>> {
        if self.listed.len() < self.event_count {
            return None;
        }
        let mut ids_by_table: BTreeMap<Option<&str>, BTreeSet<&str>> = BTreeMap::new();
        for event in &self.listed {
            ids_by_table.entry(table_of(event.category)).or_default().insert(event.id.as_deref()?);
        }
        if ids_by_table.len() > MAX_COMMANDS {
            // There are too many tables, so use one command without `--table`.
            let all_ids = ids_by_table.into_values().flatten().collect();
            ids_by_table = BTreeMap::from([(None, all_ids)]);
        }

        let mut commands = Vec::new();
        for (table, ids) in ids_by_table {
            let table = table.into_iter().flat_map(|name| ["--table", name]);
            let ids = ids.into_iter().flat_map(|id| ["--id", id]);
            commands.push(RESEND.with_args(table.chain(ids)));
        }
        Some(commands)
    }
}

impl CreationPeriod {
    fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Between { oldest, newest }, Self::Between { oldest: from, newest: to }) => {
                Self::Between { oldest: oldest.min(from), newest: newest.max(to) }
            }
            _ => Self::Unknown,
        }
    }
}

impl CategorySelection<'_> {
    /// Returns a selection that covers both: it keeps only their common filters, and spans both
    /// periods.
    fn union(self, other: Self) -> Self {
        Self {
            table: self.table.filter(|it| Some(*it) == other.table),
            aggregate_type: self.aggregate_type.filter(|it| Some(*it) == other.aggregate_type),
            period: self.period.union(other.period),
        }
    }

    fn command(&self) -> String {
        let mut arguments = Vec::new();
        if let Some(aggregate_type) = self.aggregate_type {
            arguments.extend(["--aggregate-type".to_owned(), aggregate_type.to_owned()]);
        }
        if let CreationPeriod::Between { oldest, newest } = self.period {
            arguments.extend(["--since".to_owned(), oldest.to_string()]);
            // `--until` is exclusive.
            arguments.extend(["--until".to_owned(), newest.plus_micros(1).to_string()]);
        }
        if arguments.is_empty() {
            arguments.push("--all".to_owned());
        }
        if let Some(table) = self.table {
            arguments.extend(["--table".to_owned(), table.to_owned()]);
        }
        RESEND.with_args(arguments)
    }
}
