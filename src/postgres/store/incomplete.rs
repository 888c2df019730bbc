//! The keys that a resend may have left on an old event.
//!
//! All shards share the list. It is JSON in `polled` of the row `<slot>/keys/state`, which earlier releases ignore.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::{cut, escape};
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Destination, ResendTarget};

const DOING: &str = "accessing the incomplete keys in `pgoutbox.relay`";

/// Further keys are recorded as their table.
pub const MAX_ENTRIES: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteEntry {
    pub table: TableName,
    /// It follows a rename within `database`.
    pub oid: u32,
    pub database: String,
    /// The shard, the request time and the target of the resend.
    pub slot: String,
    pub asked_at: Timestamp,
    pub to: Option<ResendTarget>,
    /// `None` stands for any key of the table.
    pub key: Option<IncompleteKey>,
    #[serde(flatten)]
    pub missing: MissingEvents,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteKey {
    pub parts: Vec<Option<String>>,
    /// As in a resend's cursor.
    pub number: i64,
}

/// The final events of a key that a destination has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingEvents {
    /// `None` if it is unknown.
    pub destination: Option<String>,
    /// The ID of the first one. Empty if it is unknown, as for a table.
    pub event: String,
    /// A repair must reach this place.
    pub place: i64,
    pub cause: IncompleteCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncompleteCause {
    Failed,
    Rejected,
    Deleted,
    Parked,
    Canceled,
    TableChanged,
    Rerouted,
    TooManyKeys,
}

/// Idempotent, and independent of the edits of other shards.
#[derive(Clone, Debug)]
pub enum IncompleteEdit {
    Add(IncompleteEntry),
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
    /// As `resend --key` takes it.
    pub fn key_name(&self) -> Option<String> {
        let parts = self.key.as_ref()?.parts.iter().map(|it| it.as_deref().unwrap_or_default());
        Some(Vec::from_iter(parts).join("/"))
    }

    /// It concerns a former destination, so only a dismissal removes it.
    pub fn is_rerouted(&self) -> bool {
        self.missing.cause == IncompleteCause::Rerouted
    }

    /// One printable line.
    pub fn describe(&self) -> String {
        let key =
            self.key_name().map_or("any key".to_owned(), |it| format!("key `{}`", cut(&it, 100)));
        let destination = self
            .missing
            .destination
            .as_ref()
            .map(|it| format!(" at `{}`", Destination::label(it)))
            .unwrap_or_default();
        escape(&format!(
            "{key} of `{}`{destination} ({})",
            self.table,
            self.missing.cause.describe()
        ))
        .into_owned()
    }

    /// Whether both describe the same records. An entry's table may have been renamed since it was stored.
    fn has_subject_of(&self, other: &Self) -> bool {
        (self.oid, &self.key, &self.database, &self.to, &self.missing.destination)
            == (other.oid, &other.key, &other.database, &other.to, &other.missing.destination)
            && self.is_rerouted() == other.is_rerouted()
            && (self.key.is_some() || self.slot == other.slot)
    }
}

impl IncompleteEdit {
    pub fn apply(&self, list: &mut Vec<IncompleteEntry>) {
        match self {
            Self::Remove(entry) => list.retain(|it| {
                !it.has_subject_of(entry)
                    || (it.asked_at, it.missing.cause) != (entry.asked_at, entry.missing.cause)
            }),
            Self::Add(entry) => {
                let is_full = list.len() >= MAX_ENTRIES && entry.key.is_some();
                match list.iter_mut().find(|it| it.has_subject_of(entry)) {
                    // A newer row that is gone stays missing.
                    Some(known) if known.missing.place > entry.missing.place => {
                        known.asked_at = entry.asked_at;
                    }
                    Some(known) => known.clone_from(entry),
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

/// Identifies the database for as long as its OIDs are certain to be valid.
pub async fn database_id(session: &SqlSession) -> Result<String, Failure> {
    let sql = "SELECT concat(system_identifier, '/', to_regclass('pgoutbox.relay')::oid) FROM pg_control_system()";
    Ok(session.query_one(DOING, sql, &[]).await?.get(0))
}

/// The list of the relay or set of shards `set`, with the current names of its tables.
pub async fn read(session: &SqlSession, set: &str) -> Result<Vec<IncompleteEntry>, Failure> {
    // By way of JSON, because the columns depend on the format.
    let sql = "SELECT nullif(to_jsonb(relay) ->> 'polled', '[]') FROM pgoutbox.relay WHERE slot = $1 || '/keys/state'";
    let row = session.query_opt(DOING, sql, &[&set]).await?;
    let Some(text) = row.as_ref().and_then(|row| row.get(0)) else { return Ok(Vec::new()) };
    let mut list: Vec<IncompleteEntry> =
        serde_json::from_str(text).map_err(|error| Failure::definite(DOING).cause(error))?;
    let database = database_id(session).await?;
    let oids = BTreeSet::from_iter(list.iter().map(|it| i64::from(it.oid)));
    let sql = "SELECT known.oid, nspname::text, relname::text
               FROM unnest($1::bigint[]::oid[]) AS known (oid)
               JOIN pg_class AS class ON class.oid IN (known.oid, pg_partition_root(known.oid)::oid)
               JOIN pg_namespace AS schema ON schema.oid = relnamespace ORDER BY class.oid <> known.oid";
    let rows = session.query(DOING, sql, &[&Vec::from_iter(oids)]).await?;
    for entry in list.iter_mut().filter(|it| it.database == database) {
        let own = rows.iter().filter(|row| row.get::<_, u32>(0) == entry.oid);
        let names: Vec<_> =
            own.map(|row| TableName { schema: row.get(1), table: row.get(2) }).collect();
        // A conversion to partitions gives the table's name to its new parent.
        if let Some(name) = names.first().filter(|_| !names.contains(&entry.table)) {
            entry.table.clone_from(name);
        }
    }
    Ok(list)
}

/// Applies the edits in the caller's transaction.
pub async fn edit(
    session: &SqlSession,
    set: &str,
    edits: &[IncompleteEdit],
) -> Result<(), Failure> {
    if edits.is_empty() {
        return Ok(());
    }
    let lock = "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home)
                VALUES ($1 || '/keys/state', '', 0, '0/0', NULL) ON CONFLICT (slot) DO UPDATE SET updated_at = now()";
    session.query(DOING, lock, &[&set]).await?;
    let mut list = read(session, set).await?;
    edits.iter().for_each(|edit| edit.apply(&mut list));
    let json =
        serde_json::to_string(&list).map_err(|error| Failure::definite(DOING).cause(error))?;
    let sql = "UPDATE pgoutbox.relay SET polled = $2 WHERE slot = $1 || '/keys/state'";
    session.query(DOING, sql, &[&set, &to_ascii(&json)]).await.map(drop)
}

/// An SQL condition for the lists in `pgoutbox.relay` whose relays are gone, or meet the condition `is_leaving`.
pub(super) fn is_orphaned(is_leaving: &str) -> String {
    format!(
        "CASE WHEN slot LIKE '%/keys/state' THEN NOT EXISTS (
             SELECT FROM pgoutbox.relay AS member
             WHERE NOT ({is_leaving}) AND coalesce(to_jsonb(member) #>> '{{resend,shard,set}}', member.slot) || '/keys/state' = relay.slot) END"
    )
}

/// Empties the lists that the `drop` of an earlier release has left behind, so that a new relay does not inherit one.
pub(super) async fn clear_orphans(session: &SqlSession) -> Result<(), Failure> {
    for row in session
        .query(
            DOING,
            &format!("SELECT slot FROM pgoutbox.relay WHERE {}", is_orphaned("false")),
            &[],
        )
        .await?
    {
        session
            .query(
                DOING,
                "UPDATE pgoutbox.relay SET polled = NULL WHERE slot = $1",
                &[&row.get::<_, &str>(0)],
            )
            .await?;
    }
    Ok(())
}

/// The same JSON for a database of any encoding.
fn to_ascii(json: &str) -> String {
    let mut ascii = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit).ok().filter(u8::is_ascii) {
            Some(byte) => ascii.push(byte.into()),
            None => write!(ascii, "\\u{unit:04x}").unwrap_or_default(),
        }
    }
    ascii
}
