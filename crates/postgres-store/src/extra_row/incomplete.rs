//! Stores the list of incomplete keys, whose consumers may have received an old event last. Resends
//! edit the list, and `resend --incomplete` repairs the keys in it.
//!
//! All shards share the list. It is stored as JSON in the [extra
//! row](crate::extra_row) `<slot>/keys/state`.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::{escape, truncate_with_ellipsis};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, ResendRedirect};
use serde::{Deserialize, Serialize};

use super::{ExtraRow, ExtraRowContent, ExtraRowKind, ExtraRowSnapshot};

const ERROR_CONTEXT: &str = "accessing the incomplete keys in `pgoutbox.relay`";

/// Once the list has this many entries, a further key is recorded by an entry that stands for its
/// whole table.
pub const MAX_ENTRIES: usize = 1000;

/// One incomplete key at one destination, or a table in which any key may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteEntry {
    pub table: TableName,
    /// The table's OID, which identifies it after a rename.
    pub oid: u32,
    /// The [`database_id`] of the database in which `oid` is valid.
    pub database: String,
    /// The slot of the relay or shard that ran the resend.
    pub slot: String,
    /// When the resend was requested.
    pub asked_at: Timestamp,
    /// Where the operator redirected the resend, or `None` if it followed the routes.
    pub to: Option<ResendRedirect>,
    /// `None` stands for any key of the table.
    pub key: Option<IncompleteKey>,
    #[serde(flatten)]
    pub missing: MissingEvents,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteKey {
    /// The values of the ordering key's columns, with `None` for NULL.
    pub parts: Vec<Option<String>>,
    /// The key's hash, by which a resend orders the keys.
    pub number: i64,
}

/// The final events of a key that a destination has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingEvents {
    /// The destination's name, or `None` if it is unknown.
    pub destination: Option<String>,
    /// The ID of the first missing event. It is empty if that is unknown, as in an entry for a
    /// whole table.
    pub event: String,
    /// A repair must resend the key's rows up to this position in their order. A higher value
    /// stands for a newer event, and 0 means unknown.
    pub place: i64,
    pub cause: IncompleteCause,
}

/// Why a key is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncompleteCause {
    /// Delivery kept failing.
    Failed,
    /// The key's newest event was rejected.
    Rejected,
    /// The row of the key's newest event was deleted.
    Deleted,
    /// The key had parked events.
    Parked,
    /// An operator canceled the resend.
    Canceled,
    /// The table or its ordering key changed during the resend.
    TableChanged,
    /// The routes changed during the resend.
    Rerouted,
    /// The list was full, so the entry stands for a whole table.
    TooManyKeys,
}

/// A change to the list. It is idempotent, and independent of the edits of other shards.
#[derive(Clone, Debug)]
pub enum IncompleteEdit {
    /// Adds the entry, or updates the one for the same key and destination.
    Add(IncompleteEntry),
    /// Removes the entry, unless it has since been recorded by another resend or for another cause.
    Remove(IncompleteEntry),
}

impl MissingEvents {
    pub fn unknown(cause: IncompleteCause) -> Self {
        Self { destination: None, event: String::new(), place: 0, cause }
    }
}

impl IncompleteCause {
    /// Whether `resend --incomplete` can send what is missing.
    pub fn is_repairable(self) -> bool {
        !matches!(self, Self::Deleted | Self::Rerouted)
    }

    pub fn describe(self) -> &'static str {
        match self {
            Self::Failed => "delivery kept failing",
            Self::Rejected => "its newest event was rejected",
            Self::Deleted => "the row of its newest event was deleted",
            Self::Parked => "it had parked events",
            Self::Canceled => "the resend was canceled",
            Self::TableChanged => "the table or its ordering key changed during the resend",
            Self::Rerouted => "the routes changed during the resend",
            Self::TooManyKeys => "too many keys to list; the relay has logged them",
        }
    }
}

impl IncompleteEntry {
    /// Whether the entry stands for a whole table, which a resend sent to another destination.
    pub fn is_redirected_table(&self) -> bool {
        self.key.is_none() && self.to.is_some()
    }

    /// Formats the key as `resend --key` takes it. Returns `None` if the entry stands for a whole
    /// table.
    pub fn key_name(&self) -> Option<String> {
        let parts = self.key.as_ref()?.parts.iter().map(|it| it.as_deref().unwrap_or_default());
        Some(Vec::from_iter(parts).join("/"))
    }

    /// Whether the entry concerns a former destination. No resend can repair that, so an operator
    /// must dismiss it.
    pub fn is_rerouted(&self) -> bool {
        self.missing.cause == IncompleteCause::Rerouted
    }

    /// Describes the entry in one line that is safe to print. The key is truncated to 100
    /// characters.
    pub fn describe(&self) -> String {
        let key = self.key_name().map_or("any key".to_owned(), |it| {
            format!("key `{}`", truncate_with_ellipsis(&it, 100))
        });
        let destination = self
            .missing
            .destination
            .as_ref()
            .map_or_default(|it| format!(" at `{}`", Destination::label(it)));
        escape(&format!(
            "{key} of `{}`{destination} ({})",
            self.table,
            self.missing.cause.describe()
        ))
        .into_owned()
    }

    /// Whether both entries concern the same key and destination. Each shard has its own entry for
    /// a whole table. Tables are compared by OID, because one may have been renamed since its
    /// entry was stored.
    fn has_same_key_and_destination(&self, other: &Self) -> bool {
        (self.oid, &self.key, &self.database, &self.to, &self.missing.destination)
            == (other.oid, &other.key, &other.database, &other.to, &other.missing.destination)
            // An entry about a former destination stays separate from the others, because no resend
            // can repair it.
            && self.is_rerouted() == other.is_rerouted()
            && (self.key.is_some() || self.slot == other.slot)
    }
}

impl IncompleteEdit {
    pub fn apply(&self, list: &mut Vec<IncompleteEntry>) {
        match self {
            Self::Remove(entry) => list.retain(|listed| {
                let is_same = listed.has_same_key_and_destination(entry)
                    && listed.asked_at == entry.asked_at
                    && listed.missing.cause == entry.missing.cause;
                !is_same
            }),
            Self::Add(entry) => {
                let is_full = list.len() >= MAX_ENTRIES && entry.key.is_some();
                match list.iter_mut().find(|it| it.has_same_key_and_destination(entry)) {
                    // An earlier resend missed a newer event than this one did, perhaps one whose
                    // row has since been deleted. That event is still missing, so keep the entry
                    // and update only its time.
                    Some(known) if known.missing.place > entry.missing.place => {
                        known.asked_at = entry.asked_at;
                    }
                    Some(known) => known.clone_from(entry),
                    // There is no room for this key, so add an entry for its whole table instead.
                    None if is_full => {
                        let missing = MissingEvents::unknown(if entry.is_rerouted() {
                            IncompleteCause::Rerouted
                        } else {
                            IncompleteCause::TooManyKeys
                        });
                        Self::Add(IncompleteEntry { key: None, missing, ..entry.clone() })
                            .apply(list);
                    }
                    None => list.push(entry.clone()),
                }
            }
        }
    }
}

impl ExtraRowContent for Vec<IncompleteEntry> {
    const KIND: ExtraRowKind = ExtraRowKind::IncompleteKeys;
}

/// Returns an identifier of the database that changes whenever its OIDs may have, for example after
/// a restore.
pub async fn database_id(session: &SqlSession) -> Result<String, Failure> {
    let sql = "SELECT concat(system_identifier, '/', to_regclass('pgoutbox.relay')::oid) FROM pg_control_system()";
    Ok(session.query_one(ERROR_CONTEXT, sql, &[]).await?.get(0))
}

/// Reads the list, with the current names of its tables. `set_name` is the configured slot name,
/// which shards share.
#[boxed]
pub async fn read(session: &SqlSession, set_name: &str) -> Result<Vec<IncompleteEntry>, Failure> {
    let row =
        session.query_one(ERROR_CONTEXT, &format!("SELECT {}", json_sql(set_name)), &[]).await?;
    from_json(session, row.get(0)).await
}

/// Returns an SQL expression for the text that [`from_json`] reads.
pub(crate) fn json_sql(set_name: &str) -> String {
    ExtraRow::<Vec<IncompleteEntry>>::of(set_name).content_sql()
}

/// Parses the stored list. If it has entries, this also looks up their tables' current names.
pub(crate) async fn from_json(
    session: &SqlSession,
    json: Option<&str>,
) -> Result<Vec<IncompleteEntry>, Failure> {
    let parsed = ExtraRowSnapshot::<Vec<IncompleteEntry>>::new(json).parse();
    let mut list =
        parsed.map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?.unwrap_or_default();
    if list.is_empty() {
        return Ok(list);
    }

    let database = database_id(session).await?;
    let oids = BTreeSet::from_iter(list.iter().map(|it| i64::from(it.oid)));
    // This selects the current name of each table, followed by that of its partition root.
    let sql = "SELECT known.oid, nspname::text, relname::text
               FROM unnest($1::bigint[]::oid[]) AS known (oid)
               JOIN pg_class AS class ON class.oid IN (known.oid, pg_partition_root(known.oid)::oid)
               JOIN pg_namespace AS schema ON schema.oid = relnamespace ORDER BY class.oid <> known.oid";
    let rows = session.query(ERROR_CONTEXT, sql, &[&Vec::from_iter(oids)]).await?;
    for entry in list.iter_mut().filter(|it| it.database == database) {
        let table_rows = rows.iter().filter(|row| row.get::<_, u32>(0) == entry.oid);
        let names: Vec<_> =
            table_rows.map(|row| TableName { schema: row.get(1), table: row.get(2) }).collect();
        // Adopt the table's current name, unless the entry's name now belongs to its partition
        // root. That happens when an outbox table is converted to a partition, and its new
        // parent takes its name.
        if let Some(name) = names.first()
            && !names.contains(&entry.table)
        {
            entry.table.clone_from(name);
        }
    }
    Ok(list)
}

/// Applies the edits in the caller's transaction.
#[boxed]
pub async fn apply_edits(
    session: &SqlSession,
    set_name: &str,
    edits: &[IncompleteEdit],
) -> Result<(), Failure> {
    if edits.is_empty() {
        return Ok(());
    }

    // The lock keeps other shards from changing the list meanwhile.
    let row = ExtraRow::<Vec<IncompleteEntry>>::of(set_name);
    row.lock(session, ERROR_CONTEXT).await?;

    let mut list = read(session, set_name).await?;
    for edit in edits {
        edit.apply(&mut list);
    }
    row.write_locked(session, ERROR_CONTEXT, &list).await
}
