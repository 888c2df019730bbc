//! The document with one entry per table.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use serde::{Deserialize, Serialize};

use super::{ClosedGap, Deployment, Exemption, ReceiptPeriod, TableHorizon};
use crate::config::{PostgresConfig, Shard};
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::{Leftovers, Mark, Progress, ShardKey, Table};
use crate::primitives::sabotage::{self, Fault};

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
    /// `None` for a relay that has never been sharded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<Membership>,
    /// `None` while no row needs a receipt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<ReceiptPeriod>,
    /// The OIDs and names of dropped and pruned tables, until their receipts have expired.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retired: BTreeMap<u32, String>,
    /// `None` if an earlier release wrote the registry last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
}

/// A relay's place in a set of shards.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Membership {
    /// The configured `slot`.
    pub set: String,
    pub index: u32,
    pub of: u32,
    /// `reshard` has created the relay, but has not handed the outbox over to it.
    pub is_pending: bool,
    /// The previous set, until its slots and publications are dropped.
    pub replaces: Option<ReplacedSet>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReplacedSet {
    pub of: u32,
    pub has_slots: bool,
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
    /// See [`Table::xid_number`]. `None` if an earlier release wrote the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xid_column: Option<i16>,
    /// The partitions that polling has read and a pattern matches. Any other read that advances `progress` clears them,
    /// because it may have missed one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partitions: Partitions,
    /// The OID and name of the table whose partition it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detached_from: Option<(u32, TableName)>,
    /// The row filter in SQL. It outlives the publication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// What `filter` hashes, if it is a shard's predicate. It is never replaced by a key that assigns rows differently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<ShardKey>,
    /// The status column that defines what is published, in place of `progress`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<Mark>,
    /// Published rows that were locked when `mark` was adopted, as [`Table::identity`] and [`Table::event_hash`]. They are not sent again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmarked: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_gap: Option<Box<ClosedGap>>,
    /// How often `recover` has asked for published rows again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoveries: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<Leftovers>,
    /// `None` while none of its rows needs a receipt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub horizon: Option<TableHorizon>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exemptions: Vec<Exemption>,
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
    /// Replaces the table's progress for some of its partitions or children.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<Inherited>,
}

/// By OID: the progress of a partition that is being detached, or `None` while that of its table holds.
pub type Partitions = BTreeMap<u32, Option<Progress>>;

/// The progress of a table that has become a partition or child of another.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Inherited {
    /// The OIDs of that table and of its own partitions or children.
    pub members: Vec<u32>,
    pub progress: Progress,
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
    /// Some rows have no `xid`, so an update may have made a published one look new. The rest of its key then follows it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeats_keys: bool,
    /// The writers of all rows within `range` precede this transaction.
    pub writers_before: u64,
    /// The number of rows to send, only for reporting progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
    /// Moves to the entry when the target is stored.
    #[serde(skip)]
    pub leftovers: Option<Leftovers>,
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

    pub fn add_patterns(&mut self, source: &PostgresConfig) {
        let expressions = source.patterns.iter().map(crate::config::TablePattern::expressions);
        self.patterns
            .extend(expressions.map(|(schema, table)| (schema.to_owned(), table.to_owned())));
    }
}

impl Membership {
    /// `None` without a slot.
    pub fn of(source: &PostgresConfig, is_pending: bool) -> Option<Self> {
        let set = source.sharding.set.clone()?;
        let Shard { index, of } = source.sharding.own;
        Some(Self { set, index, of, is_pending, replaces: None })
    }
}

impl Entry {
    pub fn new(table: &Table, progress: Progress, pin: Option<Pin>) -> Self {
        let fingerprint = table.fingerprint.clone();
        let filter = table.filter.clone();
        Self {
            name: table.name.clone(),
            progress,
            pin,
            fingerprint,
            order: table.order_number(),
            xid_column: Some(table.xid_number()),
            partitions: Partitions::new(),
            detached_from: None,
            filter,
            key: table.valid_shard_key().cloned(),
            mark: None,
            unmarked: Vec::new(),
            recoveries: None,
            closed_gap: None,
            leftovers: Vec::new(),
            horizon: None,
            exemptions: Vec::new(),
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
            inherited: Vec::new(),
        }
    }
}

impl Target {
    /// The order values that the backfill reads. It leaves later rows to the source, which has them in commit order.
    pub fn bounds(&self) -> Option<(i64, i64)> {
        let is_unbounded = sabotage::active(Fault::UnboundedBackfill);
        self.range.map(|(first, last)| (first, if is_unbounded { i64::MAX } else { last }))
    }

    pub fn is_empty(&self) -> bool {
        self.range.is_none() && !self.has_unordered
    }
}
