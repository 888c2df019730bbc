//! Reads and writes the *extra rows* of `pgoutbox.relay`, which are neither relay rows nor state
//! rows.
//!
//! An extra row is a JSON document that a role without DDL privileges can add. It keeps its JSON in
//! the column `polled`, where a state row has its checkpoint, and has placeholders in the other
//! columns. Its name, in the column `slot`, ends in `/state` like that of a state row, so that no
//! query mistakes it for a relay row. The row does not depend on the server's identity, so it
//! survives the restore of a dump.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `orphans` | Which extra rows no relay uses any more |
//! | `incomplete` | The incomplete keys of resends |
//! | `cleaned` | How many rows retention has deleted |
//! | `forwarding` | The requests that a standby passes to the active instance |
//! | `pause` | The paused sinks, and each relay's acknowledgement of them |
//! | `instances` | The entries of a relay's instances |
//! | `token` | The generated token of the HTTP endpoint |

pub(super) mod orphans;
pub mod incomplete;
pub mod cleaned;
pub mod forwarding;
pub mod pause;
pub mod instances;
pub mod token;

use std::fmt::Write as _;
use std::marker::PhantomData;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::CLEANED_ROWS_SUFFIX;
use pgoutbox_primitives::failure::Failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// An SQL expression for the server's time, in microseconds since 1970.
pub(super) const NOW_MICROS_SQL: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// A short lock timeout, for a statement that is retried later or that an operator waits for.
pub(super) const BRIEF_LOCK_WAIT: Limits = Limits::INHERITED.with_lock(Duration::from_secs(1));

const WRITING: &str = "writing `pgoutbox.relay`";

#[derive(Clone, Copy, Debug)]
pub(super) enum ExtraRowKind {
    IncompleteKeys,
    Pauses,
    /// The numbers of rows that retention has deleted.
    CleanedRows,
    /// The columns of a schedule table. The row's name includes the table's name.
    Schedule,
    /// The active instance's confirmation that it has applied the pauses.
    Acknowledgement,
    /// The entries of a relay's instances.
    Instances,
    /// An operator's request that a standby forwards to the active instance.
    Request,
    /// The generated token of the HTTP endpoint.
    Token,
}

impl ExtraRowKind {
    /// The kinds whose rows are named after a set of shards.
    pub(super) const PER_SET: [Self; 5] =
        [Self::IncompleteKeys, Self::Pauses, Self::CleanedRows, Self::Schedule, Self::Token];
    /// The kinds whose rows are named after one relay's slot.
    pub(super) const PER_RELAY: [Self; 3] = [Self::Acknowledgement, Self::Instances, Self::Request];

    /// Returns the end of the row's name.
    pub(super) const fn suffix(self) -> &'static str {
        match self {
            Self::IncompleteKeys => "/keys/state",
            Self::Pauses => "/pause/state",
            Self::CleanedRows => CLEANED_ROWS_SUFFIX,
            Self::Schedule => "/schedule/state",
            Self::Acknowledgement => "/owner/state",
            Self::Instances => "/instances/state",
            Self::Request => "/request/state",
            Self::Token => "/token/state",
        }
    }
}

/// The type of an extra row's JSON.
pub(super) trait ExtraRowContent: Serialize + DeserializeOwned {
    const KIND: ExtraRowKind;
}

/// The extra row with the content `T`, which need not exist yet.
#[derive(Debug)]
pub(super) struct ExtraRow<T> {
    /// The row's name as an SQL literal.
    pub(super) name_sql: String,
    content: PhantomData<fn() -> T>,
}

/// What an extra row contained when it was read or written.
#[derive(Debug)]
pub(super) struct ExtraRowSnapshot<T> {
    /// This is `None` if the row is missing or empty.
    json: Option<String>,
    content: PhantomData<fn() -> T>,
}

impl<T: ExtraRowContent> ExtraRowSnapshot<T> {
    /// Wraps the value of [`ExtraRow::content_sql`].
    pub(super) fn new(json: Option<&str>) -> Self {
        Self { json: json.map(str::to_owned), content: PhantomData }
    }

    /// Returns `None` if the row is missing or empty.
    pub(super) fn parse(&self) -> serde_json::Result<Option<T>> {
        self.json.as_deref().map(serde_json::from_str).transpose()
    }

    fn of(content: Option<&T>) -> Result<Self, Failure> {
        let json = content.map(serde_json::to_string).transpose();
        let json = json.map_err(|error| Failure::definite(WRITING).cause(error))?;
        Ok(Self { json: json.as_deref().map(to_ascii), content: PhantomData })
    }

    fn sql(&self) -> String {
        self.json.as_deref().map_or_else(|| "NULL".to_owned(), literal)
    }
}

impl<T: ExtraRowContent> ExtraRow<T> {
    /// `owner` is the name of the set or the slot, whichever the row's kind is named after.
    pub(super) fn of(owner: &str) -> Self {
        let name_sql = literal(&format!("{owner}{}", T::KIND.suffix()));
        Self { name_sql, content: PhantomData }
    }

    /// Returns an SQL expression for the row's JSON as text. The expression reads `polled` through
    /// `to_jsonb`, because the table may lack that column until `init` has migrated it.
    pub(super) fn content_sql(&self) -> String {
        let name = &self.name_sql;
        format!("(SELECT to_jsonb(relay) ->> 'polled' FROM pgoutbox.relay WHERE slot = {name})")
    }

    /// Creates the row if necessary, and locks it until the caller's transaction ends. `doing`
    /// describes the operation in error messages.
    pub(super) async fn lock(&self, session: &SqlSession, doing: &str) -> Result<(), Failure> {
        // Insert a row with the content `NULL`, under the condition `true`. If the row exists, the
        // update locks it.
        let insert = self.insert_sql("NULL", "true");
        let sql = format!("{insert} ON CONFLICT (slot) DO UPDATE SET updated_at = now()");
        session.query(doing, &sql, &[]).await.map(drop)
    }

    /// Writes the row, which the caller's transaction has locked.
    pub(super) async fn write_locked(
        &self,
        session: &SqlSession,
        doing: &str,
        content: &T,
    ) -> Result<(), Failure> {
        let json = ExtraRowSnapshot::of(Some(content))?.json;
        let sql = format!("UPDATE pgoutbox.relay SET polled = $1 WHERE slot = {}", self.name_sql);
        session.query(doing, &sql, &[&json]).await.map(drop)
    }

    /// Returns a statement that writes the row if the SQL `condition` holds.
    pub(super) fn write_sql(&self, content: &T, condition: &str) -> Result<String, Failure> {
        Ok(self.upsert_sql(&ExtraRowSnapshot::of(Some(content))?, condition))
    }

    /// Writes the row if it still contains `expected`, and the SQL `condition` holds. A `content`
    /// of `None` empties it. Returns the new content, or `None` if nothing was written.
    ///
    /// The comparison and the write are sent as one transaction, so this also works through a
    /// connection pooler. The commit does not wait for a synchronous standby.
    pub(super) async fn replace(
        &self,
        session: &SqlSession,
        expected: &ExtraRowSnapshot<T>,
        content: Option<&T>,
        condition: &str,
    ) -> Result<Option<ExtraRowSnapshot<T>>, Failure> {
        let new = ExtraRowSnapshot::of(content)?;
        let write = if expected.json.is_none() {
            format!("{} WHERE relay.polled IS NULL", self.upsert_sql(&new, condition))
        } else {
            format!(
                "UPDATE pgoutbox.relay SET polled = {}, updated_at = now()
                 WHERE slot = {} AND polled = {} AND {condition}",
                new.sql(),
                self.name_sql,
                expected.sql()
            )
        };
        let sql = format!("SET LOCAL synchronous_commit = local; {write} RETURNING slot");
        let is_written = session.has_rows(WRITING, BRIEF_LOCK_WAIT, &sql).await?;
        Ok(is_written.then_some(new))
    }

    /// Builds SQL that stores `version` as the content if `condition` holds.
    fn upsert_sql(&self, version: &ExtraRowSnapshot<T>, condition: &str) -> String {
        let insert = self.insert_sql(&version.sql(), condition);
        format!(
            "{insert} ON CONFLICT (slot) DO UPDATE SET polled = excluded.polled, updated_at = now()"
        )
    }

    fn insert_sql(&self, content_sql: &str, condition: &str) -> String {
        format!(
            "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home, polled)
             SELECT {}, '', 0, '0/0'::pg_lsn, NULL::oid, {content_sql}::text WHERE {condition}",
            self.name_sql
        )
    }
}

/// Escapes the non-ASCII characters of `json`, so that a database of any encoding can store it.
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
