//! The document with one entry per table.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use serde::{Deserialize, Serialize};

use crate::config::SourceConfig;
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::{Mark, Progress, Table};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Registry {
    pub publication: String,
    /// The names and patterns of every configuration since the last `init --prune`: replicas differ during a rollout.
    pub names: BTreeSet<TableName>,
    /// Regular expressions for schema and table.
    pub patterns: BTreeSet<(String, String)>,
    /// The logical message prefixes that were last streamed.
    pub prefixes: Vec<String>,
    /// By OID.
    pub tables: BTreeMap<u32, Entry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Entry {
    /// The name under which its events are parked.
    pub name: TableName,
    /// Unless the table is pinned, the shared progress holds as well.
    pub progress: Progress,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<Pin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// The number of the order column, to which cursors and targets refer.
    pub order: Option<i16>,
    /// The row filter in SQL. It outlives the publication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// The status column that defines what is published, in place of `progress`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<Mark>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Pin {
    pub repair: Repair,
    pub reason: String,
    /// Why the last read failed, with the fix.
    pub error: Option<(String, String)>,
    pub selections: Vec<Selection>,
    /// Set once the backfill can start.
    pub target: Option<Target>,
}

/// What removes a pin, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Repair {
    /// A polling round from the table's own progress.
    Poll,
    /// A backfill, if it preserves order.
    Backfill,
    /// A backfill in any case.
    Requested,
}

/// Limits the rows to backfill: an operator's choice, or what an earlier pass has left.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Selection {
    /// An SQL condition for the rows to send.
    pub condition: String,
    /// The rows that it applies to; `None` for all.
    pub scope: Option<Progress>,
}

/// The extent of a backfill.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Target {
    /// Holds once the backfill is settled.
    pub progress: Progress,
    /// The lowest and highest value of the order column among the rows to send.
    pub range: Option<(i64, i64)>,
    /// Some rows have no order value.
    pub has_unordered: bool,
    /// The writers of all rows within `range` precede this transaction.
    pub writers_before: u64,
}

impl Registry {
    /// Whether some configuration of the relay reads a table of this name.
    pub fn matches(&self, name: &TableName) -> bool {
        let fits =
            |pattern: &str, text: &str| Regex::new(pattern).map_or(true, |it| it.is_match(text));
        self.names.contains(name)
            || self
                .patterns
                .iter()
                .any(|(schema, table)| fits(schema, &name.schema) && fits(table, &name.table))
    }

    pub fn add_patterns(&mut self, source: &SourceConfig) {
        let expressions = source.patterns.iter().map(crate::config::TablePattern::expressions);
        self.patterns
            .extend(expressions.map(|(schema, table)| (schema.to_owned(), table.to_owned())));
    }
}

impl Entry {
    pub fn new(table: &Table, progress: Progress, pin: Option<Pin>) -> Self {
        let (fingerprint, filter) = (table.fingerprint.clone(), table.filter.clone());
        Self {
            name: table.name.clone(),
            progress,
            pin,
            fingerprint,
            order: table.order_number(),
            filter,
            mark: None,
        }
    }
}

impl Pin {
    pub fn new(repair: Repair, reason: &str) -> Self {
        Self {
            repair,
            reason: reason.to_owned(),
            error: None,
            selections: Vec::new(),
            target: None,
        }
    }
}

impl Target {
    pub fn is_empty(&self) -> bool {
        self.range.is_none() && !self.has_unordered
    }
}
