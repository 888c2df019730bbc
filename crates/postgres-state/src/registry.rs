//! Defines the registry: the part of a relay's state that has one entry per table, and rarely
//! changes. It is stored as JSON in `pgoutbox.relay`, so the field names must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, Shard};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{
    ColumnHistory, Leftovers, Progress, ShardKey, StatusColumn, Table, TimeType,
};
use pgoutbox_primitives::sabotage::{self, Fault};
use regex::Regex;
use serde::{Deserialize, Serialize};

use super::messages::MessageSettings;
use super::{
    ClosedGap, DeletionWatch, Deployment, Exemption, GapGuard, GrantWait, PossibleLoss,
    ReceiptPeriod, TableHorizon,
};

/// The reason of a pin with [`Pin::is_rename_only`]. Earlier releases recognize such a pin by this
/// text, so it must not change.
pub(super) const REASON_RENAMED: &str = "it was renamed while the relay ran";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Registry {
    pub publication: String,
    /// The table names of every configuration since the last `init --prune`. They accumulate,
    /// because the instances of a relay have different configurations during a rollout.
    pub names: BTreeSet<TableName>,
    /// The table patterns of those configurations, each as regular expressions for the schema and
    /// for the table.
    pub patterns: BTreeSet<(String, String)>,
    /// The logical message prefixes that were last streamed.
    pub prefixes: Vec<String>,
    /// The latest settings of every prefix that the relay has streamed. An earlier release erases
    /// them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub message_settings: BTreeMap<String, MessageSettings>,
    /// The entry of each table that the relay tracks, by its OID.
    pub tables: BTreeMap<u32, TableEntry>,
    /// The relay's membership in a set of shards, or `None` if it has never been sharded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<Membership>,
    /// The period in which the relay has stored receipts, or `None` while no row needs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<ReceiptPeriod>,
    /// The OIDs and names of the tables that were dropped, or removed with `init --prune`, until
    /// their receipts have expired.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retired: BTreeMap<u32, String>,
    /// Whether the relay runs from a configuration file or is a trial, and which sinks it has. It
    /// is `None` if an earlier release wrote the registry last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// The deletions from each table that the slot streams, by the table's OID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deletions: BTreeMap<u32, DeletionWatch>,
    /// The incidents that wait for an operator's acknowledgement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub possible_losses: Vec<PossibleLoss>,
}

/// Says which shard of which set a relay is.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Membership {
    /// The name of the set, which is the `slot` in the configuration that its shards share.
    pub set: String,
    pub index: u32,
    /// The number of shards in the set.
    pub of: u32,
    /// Whether `reshard` has created the relay, but has not handed the outbox over to it yet.
    pub is_pending: bool,
    /// The previous set, until its slots and publications are dropped.
    pub replaces: Option<ReplacedSet>,
}

/// The set of shards that `reshard` has replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReplacedSet {
    /// The number of shards that it had.
    pub of: u32,
    /// Whether they streamed from slots, rather than polled.
    pub has_slots: bool,
}

/// What the relay has recorded about one outbox table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct TableEntry {
    /// The name under which the table's events are parked. It is outdated after a rename, until
    /// the next session starts.
    pub name: TableName,
    /// The rows that are processed in this table. Unless it is pinned, those of the shared
    /// progress are processed as well.
    pub progress: Progress,
    #[serde(
        default,
        deserialize_with = "deserialize_pin",
        skip_serializing_if = "Option::is_none"
    )]
    pub pin: Option<Pin>,
    /// A summary of the catalog rows that put the table in the publication, or `None` if the
    /// publication does not cover the table. If the summary changes, the slot may have omitted
    /// rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// The `attnum` of the sort column, if there is one. Cursors and extents refer to this column.
    /// A release that sorts by another column finds a different number here, and discards them.
    pub order: Option<i16>,
    /// The type of the sort column, if that is a creation time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order_time_type: Option<TimeType>,
    /// The `attnum` of the `xid` column, or 0 if there is none. It is `None` if an earlier release
    /// wrote the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xid_column: Option<i16>,
    /// This table's partitions whose own names match a configured pattern. A detached one becomes
    /// an outbox table of its own, and this list says which of its rows are already processed.
    /// Only polling checks that a partition stayed attached during a read, so any other read
    /// that advances `progress` clears the list.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partitions: Partitions,
    /// If this table is a detached partition, the OID and name of its former parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detached_from: Option<(u32, TableName)>,
    /// Whether a migration has given this table's name to another table, and the relay reads that
    /// one without waiting for this one's rows to be sent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_superseded: bool,
    /// The SQL condition for the rows that are this relay's events. It still applies after the
    /// publication is dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// The `attnum` of each column that `filter` names. It is `None` if an earlier release stored
    /// the filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_columns: Option<BTreeMap<String, i16>>,
    /// If `filter` is a shard's predicate, the column and hash function that it uses. The recorded
    /// key is kept even if the table or the configuration now assigns rows to shards
    /// differently, so that such a change can be detected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<ShardKey>,
    /// The status column by which the table is polled. If this is set, it decides which rows are
    /// processed, not `progress`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<StatusColumn>,
    /// While `mark` is set, this transaction ID is older than the commits of all unread rows.
    /// [`State::caught_up_xid`](super::State::caught_up_xid) returns it to tell which migrations
    /// can still affect such rows. It is `None` if an earlier release wrote the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caught_up_xid: Option<u64>,
    /// When a relay switches to polling by the status column, it marks the rows that it has
    /// already processed. These are the rows that it could not mark because they were locked.
    /// They are not sent again. Each pair is the text that identifies the row, and a hash of
    /// its event.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmarked: Vec<(String, String)>,
    /// What is needed to repeat the table's latest backfill. The slot may still stream some of the
    /// backfilled rows. If it sends an old row but lacks the later rows of its key, consumers
    /// receive the old event last, and only a repeat corrects that. The record is kept for
    /// as long as this can happen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_gap: Option<Box<ClosedGap>>,
    /// How many times `recover` has requested the table's processed rows again, or `None` if it
    /// never has. Sinks put the count into their deduplication IDs, so that receivers do not
    /// discard those rows as duplicates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoveries: Option<u32>,
    /// Records of the leftovers. The progress has passed these rows, so if one is later reset to
    /// unsent, it looks like a delivered row that only awaits marking. These records keep it from
    /// being marked or deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<Leftovers>,
    /// The table's receipt horizon, or `None` while none of its rows needs a receipt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub horizon: Option<TableHorizon>,
    /// The rows that the audit ignores, because their receipts were lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exemptions: Vec<Exemption>,
    /// The names that the columns have had, and which of them the configuration means. It is empty
    /// if an earlier release wrote the entry.
    #[serde(default, with = "shared_history", skip_serializing_if = "ColumnHistory::is_empty")]
    pub columns: Arc<ColumnHistory>,
}

/// Says why a table is pinned, and how its missed rows will be read.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Pin {
    pub repair: Repair,
    /// The text that tells operators why the table is pinned.
    pub reason: String,
    /// Whether the table is pinned only because it was renamed to a name that is not configured.
    /// Unlike every other cause, that does not imply a gap in the slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rename_only: bool,
    /// The error message and the fix, if the last read failed.
    pub error: Option<(String, String)>,
    /// The conditions that limit the backfill. A row must pass all of them.
    pub selections: Vec<Selection>,
    /// The extent of the backfill. It is `None` until that has been measured, and the backfill
    /// cannot start before.
    #[serde(rename = "target")]
    pub extent: Option<BackfillExtent>,
    /// The progress of the former outbox tables that have become partitions or children of this
    /// one. For their rows, it applies instead of this table's progress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<InheritedProgress>,
    /// How long the stream waits for the `SELECT` privilege that the backfill needs. It is set
    /// only for a new table that matches a pattern.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant_wait: Option<GrantWait>,
    /// The OID of the table whose name this new table has taken, and whose events must be settled
    /// before this one is read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<u32>,
    /// What the table's new events wait for if it has no order column. It is `None` if they may
    /// have overtaken the gap already, as when an earlier release wrote the pin. They then keep
    /// streaming.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guard: Option<GapGuard>,
}

/// Maps a partition's OID to the progress at which it left its parent, or to `None` while the
/// parent's progress holds for it.
pub type Partitions = BTreeMap<u32, Option<Progress>>;

/// The progress of a table that has become a partition or child of another.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct InheritedProgress {
    /// The OIDs of that table and of its own partitions or children.
    pub members: Vec<u32>,
    pub progress: Progress,
}

/// The kind of read that removes a pin. If a table is pinned for several reasons, the variant that
/// is declared last among them applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Repair {
    /// One round, which starts at the table's own progress.
    Poll,
    /// A backfill, which starts automatically only if that is safe.
    Backfill,
    /// A backfill that starts even if it may reorder events or repeat old ones, as after `recover`.
    Requested,
}

/// Limits a backfill to the rows that an operator has chosen, or that an interrupted read had not
/// reached.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Selection {
    /// An SQL condition for the rows to send.
    pub condition: String,
    /// The `attnum` that each column name in the condition had when it was written. Earlier
    /// releases did not store this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub columns: Option<BTreeMap<String, i16>>,
    /// The rows to which the condition applies. Rows that were written after this progress are
    /// sent whether or not they meet the condition. With `None`, it applies to all rows.
    pub scope: Option<Progress>,
}

/// The extent of a backfill.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BackfillExtent {
    /// The progress that the table will have once the backfill is settled.
    pub progress: Progress,
    /// The lowest and highest sort key among the rows to send, or `None` if none of them has one.
    pub range: Option<(i64, i64)>,
    /// Whether some rows to send have no sort key.
    pub has_unordered: bool,
    /// Whether each row is followed by all later rows of its key, even processed ones. This is
    /// needed if some rows have no `xid`, because such a row is dated by its `xmin`. An update
    /// then makes a processed row look new, and if it were sent alone, consumers would receive
    /// that old event last.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeats_keys: bool,
    /// Every transaction that can have inserted a row within `range` has an ID below this one.
    pub writers_before: u64,
    /// The number of rows to send, only for reporting progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
    /// The leftovers that the backfill's survey has found. They move to [`TableEntry::leftovers`]
    /// when the extent is stored.
    #[serde(skip)]
    pub leftovers: Option<Leftovers>,
}

impl Registry {
    /// Whether some configuration of the relay reads a table of this name.
    pub fn matches(&self, name: &TableName) -> bool {
        // An invalid pattern matches everything. That is the safe choice, because retention keeps
        // the rows that this relay may still read.
        let is_match = |pattern: &str, text: &str| {
            Regex::new(pattern).map_or(true, |regex| regex.is_match(text))
        };
        self.names.contains(name)
            || self.patterns.iter().any(|(schema, table)| {
                is_match(schema, &name.schema) && is_match(table, &name.table)
            })
    }

    pub fn add_patterns(&mut self, source: &PostgresConfig) {
        let expressions = source.patterns.iter().map(pgoutbox_config::TablePattern::expressions);
        self.patterns
            .extend(expressions.map(|(schema, table)| (schema.to_owned(), table.to_owned())));
    }
}

impl Membership {
    /// Returns the membership that `source` configures, or `None` if it has no slot name.
    pub fn from_config(source: &PostgresConfig, is_pending: bool) -> Option<Self> {
        let set = source.sharding.set_name.clone()?;
        let Shard { index, count: of } = source.sharding.own_shard;
        Some(Self { set, index, of, is_pending, replaces: None })
    }
}

impl TableEntry {
    pub fn new(table: &Table, progress: Progress, pin: Option<Pin>) -> Self {
        let fingerprint = table.fingerprint.clone();
        let filter = table.filter.clone();
        Self {
            name: table.name.clone(),
            progress,
            pin,
            fingerprint,
            order: table.sort_attnum(),
            order_time_type: table.sorting_time_type(),
            xid_column: Some(table.xid_attnum()),
            partitions: Partitions::new(),
            detached_from: None,
            is_superseded: false,
            filter,
            filter_columns: table.filter_columns(),
            key: table.valid_shard_key().cloned(),
            mark: None,
            // Zero says that the table's unread rows can be of any age.
            caught_up_xid: Some(0),
            unmarked: Vec::new(),
            recoveries: None,
            closed_gap: None,
            leftovers: Vec::new(),
            horizon: None,
            exemptions: Vec::new(),
            columns: Arc::clone(table.resolver.history()),
        }
    }

    /// Whether the stored sort keys of the table still mean the same.
    pub(super) fn has_sort_column_of(&self, table: &Table) -> bool {
        self.order == table.sort_attnum() && self.order_time_type == table.sorting_time_type()
    }
}

impl Pin {
    /// The reason of the pin with which a table is added to an existing relay.
    pub const REASON_NEW_TABLE: &str = "it is new to the relay";
    /// The reason of a table whose events were parked, because it had no ID or payload column.
    pub(super) const REASON_LACKED_COLUMN: &str = "it has lacked its ID or payload column";
    /// The reason of a table to which both of the above apply.
    pub(super) const REASON_NEW_AND_LACKED_COLUMN: &str =
        "it is new to the relay, and has lacked its ID or payload column";

    pub fn new(repair: Repair, reason: &str) -> Self {
        Self {
            repair,
            reason: reason.to_owned(),
            is_rename_only: false,
            error: None,
            selections: Vec::new(),
            extent: None,
            inherited: Vec::new(),
            grant_wait: None,
            predecessor: None,
            guard: Some(GapGuard::BackfillFirst { since: None }),
        }
    }
}

impl BackfillExtent {
    /// Returns the first and last sort key that the backfill reads. Later rows are left to the
    /// regular streaming or polling, which has them in commit order. The sabotage
    /// `UnboundedBackfill` removes the upper bound.
    pub fn bounds(&self) -> Option<(i64, i64)> {
        let is_unbounded = sabotage::active(Fault::UnboundedBackfill);
        self.range.map(|(first, last)| (first, if is_unbounded { i64::MAX } else { last }))
    }

    pub fn is_empty(&self) -> bool {
        self.range.is_none() && !self.has_unordered
    }
}

/// Reads a table's pin, and restores [`Pin::is_rename_only`], which earlier releases omit when they
/// write the registry.
fn deserialize_pin<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Pin>, D::Error> {
    let mut pin = Option::<Pin>::deserialize(deserializer)?;
    if let Some(pin) = &mut pin
        && pin.reason == REASON_RENAMED
    {
        pin.is_rename_only = true;
    }
    Ok(pin)
}

/// Serializes a column history without its `Arc`, which only makes the frequent copies of the
/// registry cheap.
mod shared_history {
    use super::{Arc, ColumnHistory, Deserialize, Serialize};

    pub(super) fn serialize<S: serde::Serializer>(
        history: &ColumnHistory,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        history.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<ColumnHistory>, D::Error> {
        ColumnHistory::deserialize(deserializer).map(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Other releases read and write the same JSON, so these names must never change.
    #[test]
    fn a_stored_pin_is_written_back_unchanged() {
        let text = r#"{
            "repair": "backfill",
            "reason": "it is new to the relay",
            "is_rename_only": true,
            "error": ["42501", "permission denied"],
            "selections": [{"condition": "kind = 1", "columns": {"kind": 2}, "scope": null}],
            "target": {
                "progress": {"snapshot": "750:750:", "horizon": 740},
                "range": [1, 100],
                "has_unordered": true,
                "repeats_keys": true,
                "writers_before": 750,
                "rows": 100
            },
            "inherited": [
                {"members": [16401], "progress": {"snapshot": "700:700:", "horizon": 690}}
            ],
            "grant_wait": "undecided",
            "predecessor": 16400,
            "guard": {"hold": "history_looks_new"}
        }"#;
        let pin: Pin = serde_json::from_str(text).unwrap();
        assert_eq!(json!(pin), text.parse::<Value>().unwrap());
    }
}
