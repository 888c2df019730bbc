//! A `resend` request and its progress, stored in the relay's row.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::incomplete::{
    self, IncompleteCause, IncompleteEdit, IncompleteEntry, IncompleteKey, MissingEvents,
};
use super::parked::{OTHER_HOLDER, ParkingHolder};
use super::write::Edit;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::report::resend::{ResendCursor, ResendProgress};
use crate::routing::ResendTarget;

const DOING: &str = "writing to `pgoutbox.relay`";

/// Which events are meant. Whatever is given must hold; without anything it is all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendFilter {
    pub ids: Vec<String>,
    /// The aggregate id, or all parts of the ordering key joined with `/`.
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    /// Written at this time or later, and before that one.
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// With or without its schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// Narrows `ids`, which is all that earlier releases read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<SelectedRow>>,
}

/// One row, among others with the same ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedRow {
    pub table: String,
    pub id: String,
    pub created_at: Option<Timestamp>,
}

/// A request as it is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendJob {
    pub filter: ResendFilter,
    /// Not what follows them in their keys.
    pub only: bool,
    pub to: Option<ResendTarget>,
    /// Most events a second.
    pub rate: Option<usize>,
    pub asked_at: Timestamp,
    /// Where the WAL was then. It stands in for the events' own positions, which are not known any more.
    pub lsn: Lsn,
    /// How many there were then.
    pub events: u64,
    pub keys: u64,
    #[serde(default)]
    pub is_canceled: bool,
    #[serde(flatten)]
    pub progress: ResendProgress,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<ResendLayout>,
}

/// What a job's cursor refers to. Earlier releases preserve it without updating it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResendLayout {
    /// The progress for which it was written.
    pub cursor: Option<ResendCursor>,
    pub started: Option<(String, i64)>,
    /// An earlier release wrote `started`, so further keys may have begun.
    pub is_lagging: bool,
    /// The table of the cursor, until it is complete.
    pub table: Option<TableLayout>,
    /// A hash of each of its routes, in order.
    pub routes: Vec<u32>,
    /// The keys up to this one began under other routes.
    pub rerouted: Option<i64>,
    /// The database in which the OIDs are valid.
    pub database: String,
    pub completed_tables: BTreeSet<u32>,
    /// The rejected rows beyond the cursor, which a deduplicating receiver must not get later.
    pub rejected: BTreeSet<RejectedRow>,
    /// The cursor's key while it is unfinished, and what it lacks before the cursor.
    pub key: Option<IncompleteKey>,
    pub missing: Vec<MissingEvents>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RejectedRow {
    pub key: i64,
    pub place: i64,
    pub id: String,
    /// Its route drops or dead-letters it.
    pub is_discarded: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLayout {
    pub oid: u32,
    /// When the job reached the table. The job's filter may use this name.
    pub name: TableName,
    /// The SQL expressions for a row's key and place.
    pub signature: String,
}

impl SelectedRow {
    /// An SQL condition for those of `rows` that are in `table`.
    pub fn condition(rows: &[Self], table: &Table) -> String {
        let name = table.name.to_string();
        let column = table.creation_time();
        let own = rows.iter().filter(|it| it.table == name);
        let time = |row: &Self| row.created_at.map_or("NULL".to_owned(), |it| format!("'{it}'"));
        let values: Vec<_> =
            own.map(|it| format!("({}, {}::timestamptz)", literal(&it.id), time(it))).collect();
        if values.is_empty() {
            return "false".to_owned();
        }
        // An unknown time on either side makes the comparison NULL.
        format!(
            "((concat({}), {}::timestamptz) IN (VALUES {})) IS NOT FALSE",
            escape_identifier(&table.id),
            column.map_or("NULL".to_owned(), |it| it.sql),
            values.join(", ")
        )
    }
}

impl ResendJob {
    pub fn is_open(&self) -> bool {
        self.progress.ended_at.is_none()
    }

    /// The layout, unless an earlier release has advanced the job since it was written.
    pub fn current_layout(&self) -> Option<&ResendLayout> {
        self.layout
            .as_ref()
            .filter(|it| it.cursor == self.progress.cursor && it.started == self.progress.started)
    }

    /// Whether a key after the cursor may have received some of its events.
    pub fn has_open_range(&self) -> bool {
        let ResendProgress { cursor, started, .. } = &self.progress;
        let started = started.as_ref().map(|(table, key)| (table, *key));
        cursor.as_ref().is_some_and(|it| it.place < i64::MAX)
            || started > cursor.as_ref().map(|it| (&it.table, it.key))
    }

    /// The entry that records all of `table` as left incomplete by this job.
    pub fn table_entry(
        &self,
        table: &TableLayout,
        database: &str,
        slot: &str,
        cause: IncompleteCause,
    ) -> IncompleteEntry {
        IncompleteEntry {
            table: table.name.clone(),
            oid: table.oid,
            database: database.to_owned(),
            slot: slot.to_owned(),
            asked_at: self.asked_at,
            to: self.to.clone(),
            key: None,
            missing: MissingEvents::unknown(cause),
        }
    }

    /// The totals of two shards' jobs, which end with the later one.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let progress = self.progress.merge(other.progress);
        let events = self.events + other.events;
        let keys = self.keys + other.keys;
        Self { events, keys, is_canceled: self.is_canceled || other.is_canceled, progress, ..self }
    }
}

/// What was asked for last.
pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<ResendJob>, Failure> {
    let doing = "reading `pgoutbox.relay`";
    let sql = "SELECT resend::text FROM pgoutbox.relay WHERE slot = $1 AND resend IS NOT NULL";
    let Some(row) = session.query_opt(doing, sql, &[&slot]).await? else { return Ok(None) };
    parse(row.get(0)).map(Some)
}

fn parse(text: &str) -> Result<ResendJob, Failure> {
    serde_json::from_str(text).map_err(|error| {
        Failure::definite("`pgoutbox.relay` contains an invalid `resend` value").cause(error)
    })
}

fn json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::definite(DOING).cause(error))
}

/// Stores all jobs, or none and returns the slot of a relay that does not take its job.
pub async fn ask_all<'a>(
    session: &SqlSession,
    jobs: &'a [(String, ResendJob)],
) -> Result<Option<&'a str>, Failure> {
    session.begin(DOING, Limits::INHERITED, "").await?;
    for (slot, job) in jobs {
        if !ask(session, slot, job).await? {
            return session.rollback(DOING).await.map(|()| Some(&**slot));
        }
    }
    session.commit(DOING).await.map(|()| None)
}

/// Leaves a request for the relay; `false` if an earlier one is not done yet.
async fn ask(session: &SqlSession, slot: &str, job: &ResendJob) -> Result<bool, Failure> {
    // A commit that waited for a missing standby would keep the relay's row locked.
    let sql = "UPDATE pgoutbox.relay SET resend = $2::text::jsonb
               WHERE slot = $1 AND (resend IS NULL OR resend ->> 'ended_at' IS NOT NULL)
               RETURNING set_config('synchronous_commit', 'local', true)";
    Ok(session.query_opt(DOING, sql, &[&slot, &json(job)?]).await?.is_some())
}

/// Has the relay end it once the last key that it has begun is whole; `false` if there is nothing to end.
pub async fn cancel(session: &SqlSession, slot: &str) -> Result<bool, Failure> {
    // The commit must not wait for a missing standby, which may be the reason for the cancellation.
    let sql = "UPDATE pgoutbox.relay SET resend = resend || '{\"is_canceled\": true}'
               WHERE slot = $1 AND resend ->> 'ended_at' IS NULL AND resend IS NOT NULL
               RETURNING set_config('synchronous_commit', 'local', true)";
    Ok(session.query_opt(DOING, sql, &[&slot]).await?.is_some())
}

/// Stores the progress of `job` unless it has ended or was replaced. The caller has locked the row.
pub async fn save(session: &SqlSession, slot: &str, job: &ResendJob) -> Result<JobState, Failure> {
    let sql = "UPDATE pgoutbox.relay SET resend = resend || $2::text::jsonb || jsonb_build_object('layout', $3::text::jsonb)
               WHERE slot = $1 AND resend ->> 'ended_at' IS NULL AND resend -> 'asked_at' = $4::text::jsonb
               RETURNING resend @> '{\"is_canceled\": true}'";
    let saved = session
        .query_opt(
            DOING,
            sql,
            &[&slot, &json(&job.progress)?, &json(&job.layout)?, &json(&job.asked_at)?],
        )
        .await?;
    Ok(JobState::of(saved.map(|row| row.get(0))))
}

/// The same with edits of the incomplete keys, in one transaction that requires the session's epoch. After a failure, drop the session.
pub async fn save_fenced(
    session: &SqlSession,
    holder: &ParkingHolder,
    set: &str,
    job: Option<&ResendJob>,
    edits: &[IncompleteEdit],
) -> Result<JobState, Failure> {
    let edit = Edit::begin(session, &holder.slot).await?;
    if session
        .query_opt(DOING, &format!("SELECT WHERE {}", holder.has_epoch()), &[])
        .await?
        .is_none()
    {
        return Err(Failure::transient("another relay holds the slot").code(OTHER_HOLDER));
    }
    let state = match job {
        Some(job) => save(session, &holder.slot, job).await?,
        None => JobState::Ended,
    };
    incomplete::edit(session, set, edits).await?;
    edit.end().await.map(|()| state)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    Open,
    Canceled,
    Ended,
}

impl JobState {
    /// `None` if the job is not open.
    pub fn of(is_canceled: Option<bool>) -> Self {
        is_canceled.map_or(Self::Ended, |it| if it { Self::Canceled } else { Self::Open })
    }
}

/// An SQL condition that any relay's open job has begun to resend `table`, one of its partitions or one of its parents.
pub fn is_resending(table: &Table) -> String {
    format!(
        "EXISTS (SELECT FROM pgoutbox.relay AS job
                 WHERE CASE WHEN job.slot LIKE '%/state' THEN false
                       ELSE job.resend ->> 'ended_at' IS NULL AND job.resend ->> 'only' = 'false' AND job.resend #>> '{{started,1}}' <> '{}'
                        AND ({} IN (job.resend #>> '{{started,0}}', job.resend #>> '{{cursor,table}}')
                             OR (job.resend #>> '{{layout,table,oid}}')::oid
                                = ANY (ARRAY{:?}::oid[] || ARRAY(SELECT relid::oid FROM pg_partition_ancestors({}::oid)))) END)",
        i64::MIN,
        literal(&table.name.sql()),
        table.members,
        table.oid
    )
}
