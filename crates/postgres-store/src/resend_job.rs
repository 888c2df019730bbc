//! Stores a resend request and its progress, together called a *job*, as JSON in the column
//! `resend` of the relay's row in `pgoutbox.relay`. The command `resend` submits or cancels the
//! job, and the relay saves its progress. A relay has at most one job that is *open*, which means
//! that it has not ended.
//!
//! A job resends one table after another. It orders the rows by `key`, a hash of the ordering key,
//! and then by `place`, which here is a row's position within that key, and not in the stream. Its
//! progress has two bounds: all rows up to the `cursor` have been sent, and `started` is the last
//! key of which any event may have been sent.
//!
//! A *local* commit is one that does not wait for synchronous standbys.

use std::collections::BTreeSet;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_report::resend::{ResendCursor, ResendProgress};
use pgoutbox_routing::ResendRedirect;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::extra_row::incomplete;
use super::extra_row::incomplete::{
    IncompleteCause, IncompleteEdit, IncompleteEntry, IncompleteKey, MissingEvents,
};
use super::parked::{EPOCH_LOST, EpochClaim};
use super::relay_row::write::StateTransaction;

const ERROR_CONTEXT: &str = "writing to `pgoutbox.relay`";

/// Selects the events to resend. An event must meet every condition that is set, so an empty filter
/// selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendFilter {
    pub ids: Vec<String>,
    /// The aggregate id, or all parts of the ordering key joined with `/`.
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    /// Selects the rows written at or after this time.
    pub since: Option<Timestamp>,
    /// Selects the rows written before this time.
    pub until: Option<Timestamp>,
    /// A table's name, with or without its schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// Narrows `ids` down to exact rows. `ids` lists their IDs too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows: Option<Vec<SelectedRow>>,
}

/// Identifies one outbox row, even if others have the same ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedRow {
    pub table: String,
    pub id: String,
    pub created_at: Option<Timestamp>,
}

/// A resend request and its progress, as they are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResendJob {
    pub filter: ResendFilter,
    /// Whether to resend only the selected events (`--only`), without the later events of their
    /// keys.
    pub only: bool,
    /// Where to send the events, or `None` to follow the routes.
    pub to: Option<ResendRedirect>,
    /// The maximum number of events per second, if there is a limit.
    pub rate: Option<usize>,
    /// When the resend was requested. This also distinguishes the job from a later one.
    pub asked_at: Timestamp,
    /// The WAL position at the time of the request. It stands in for the events' own positions,
    /// which are no longer known.
    pub lsn: Lsn,
    /// The number of events to resend, as counted at the time of the request.
    pub events: u64,
    /// The number of ordering keys among those events.
    pub keys: u64,
    #[serde(default)]
    pub is_canceled: bool,
    #[serde(flatten)]
    pub progress: ResendProgress,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<ResendLayout>,
}

/// The table, routes and unfinished key that a job's cursor refers to, so that a resumed job can
/// detect changes to them.
///
/// After a downgrade, an earlier release of pgoutbox advances the job without updating the layout.
/// The layout therefore has copies of `cursor` and `started`, which show whether it is outdated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResendLayout {
    /// The job's `cursor` when this layout was written.
    pub cursor: Option<ResendCursor>,
    /// The job's `started` when this layout was written, as a table name and a key hash.
    pub started: Option<(String, i64)>,
    /// Whether `started` may lag behind the keys that were really sent. That is so if an earlier
    /// release wrote it, because those releases store it after sending instead of before.
    pub is_lagging: bool,
    /// The table that is being resent, or `None` once it is complete.
    pub table: Option<TableLayout>,
    /// A hash of each of that table's routes, in order.
    pub routes: Vec<u32>,
    /// If the routes have changed, the hash of the last key whose resend began under the previous
    /// ones.
    pub rerouted: Option<i64>,
    /// Identifies the database to which the OIDs in `table` and `completed_tables` refer. They
    /// mean nothing in any other database.
    pub database: String,
    /// The OIDs of the tables that the job has finished.
    pub completed_tables: BTreeSet<u32>,
    /// The rejected rows beyond the cursor. A resumed job must not send them again, because their
    /// keys could end on an old event. Suppose that event 1 was rejected, and event 2 was
    /// delivered. On a second attempt, the receiver could accept event 1, and discard event 2 as a
    /// duplicate.
    pub rejected: BTreeSet<RejectedRow>,
    /// The ordering key at the cursor, while it is unfinished.
    pub key: Option<IncompleteKey>,
    /// The events of that key before the cursor that a destination has not acknowledged.
    pub missing: Vec<MissingEvents>,
}

/// A row whose event was rejected during the resend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RejectedRow {
    pub key: i64,
    pub place: i64,
    pub id: String,
    /// Whether its route drops or dead-letters a rejected event.
    pub is_discarded: bool,
}

/// Identifies the table that a job is resending, and the order in which it reads the rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLayout {
    pub oid: u32,
    /// The name that the table had when the job reached it. The job's filter may still use this
    /// name after a rename.
    pub name: TableName,
    /// The SQL expressions for a row's key and place. The cursor is valid only while they stay the
    /// same.
    pub signature: String,
}

impl SelectedRow {
    /// Returns an SQL condition for those of `rows` that are in `table`.
    pub fn condition(rows: &[Self], table: &Table) -> String {
        let name = table.name.to_string();
        let time_column = table.creation_time();
        let table_rows = rows.iter().filter(|it| it.table == name);
        let time = |row: &Self| row.created_at.map_or("NULL".to_owned(), |it| format!("'{it}'"));
        let values: Vec<_> = table_rows
            .map(|row| format!("({}, {}::timestamptz)", literal(&row.id), time(row)))
            .collect();
        if values.is_empty() {
            return "false".to_owned();
        }
        // `concat` converts the ID to text. If the IDs match, an unknown time on either side makes
        // the comparison NULL, so such a row is selected by its ID alone.
        format!(
            "((concat({}), {}::timestamptz) IN (VALUES {})) IS NOT FALSE",
            escape_identifier(&table.id_column),
            time_column.map_or("NULL".to_owned(), |it| it.sql),
            values.join(", ")
        )
    }
}

impl ResendJob {
    pub fn is_open(&self) -> bool {
        self.progress.ended_at.is_none()
    }

    /// Returns the layout, unless an earlier release has advanced the job since it was written.
    pub fn current_layout(&self) -> Option<&ResendLayout> {
        self.layout
            .as_ref()
            .filter(|it| it.cursor == self.progress.cursor && it.started == self.progress.started)
    }

    /// Whether a key at or after the cursor may have received only some of its events.
    pub fn may_have_partial_keys(&self) -> bool {
        let ResendProgress { cursor, started, .. } = &self.progress;
        let Some(cursor) = cursor else { return started.is_some() };
        // The cursor's place is `i64::MAX` once its key is complete.
        let is_within_key = cursor.place < i64::MAX;
        let has_started_later_key = started
            .as_ref()
            .is_some_and(|(table, key)| (table, *key) > (&cursor.table, cursor.key));
        is_within_key || has_started_later_key
    }

    /// Returns the entry for the list of incomplete keys which says that this job may have left any
    /// key of `table` incomplete.
    pub fn incomplete_table_entry(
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

    /// Sums the jobs of two shards for reporting. The result has ended only if both have.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let progress = self.progress.merge(other.progress);
        let events = self.events + other.events;
        let keys = self.keys + other.keys;
        Self { events, keys, is_canceled: self.is_canceled || other.is_canceled, progress, ..self }
    }
}

/// Reads the relay's latest job, whether or not it has ended.
pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<ResendJob>, Failure> {
    let context = "reading `pgoutbox.relay`";
    let sql = "SELECT resend::text FROM pgoutbox.relay WHERE slot = $1 AND resend IS NOT NULL";
    let Some(row) = session.query_opt(context, sql, &[&slot]).await? else { return Ok(None) };
    parse(row.get(0)).map(Some)
}

pub(super) fn parse(text: &str) -> Result<ResendJob, Failure> {
    serde_json::from_str(text).map_err(|error| {
        Failure::definite("`pgoutbox.relay` contains an invalid `resend` value").cause(error)
    })
}

fn to_json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))
}

/// Submits each job to the relay with the given slot, in one transaction, and returns `None`. If
/// one of the relays still has an open job, it submits nothing and returns that relay's slot.
#[boxed]
pub async fn submit_all<'a>(
    session: &SqlSession,
    jobs: &'a [(String, ResendJob)],
) -> Result<Option<&'a str>, Failure> {
    session.begin(ERROR_CONTEXT, Limits::INHERITED, /* no initial statement */ "").await?;
    for (slot, job) in jobs {
        if !submit(session, slot, job).await? {
            session.rollback(ERROR_CONTEXT).await?;
            return Ok(Some(&**slot));
        }
    }
    session.commit(ERROR_CONTEXT).await?;
    Ok(None)
}

/// Stores a new job for the relay. Returns `false` if its previous job is still open.
async fn submit(session: &SqlSession, slot: &str, job: &ResendJob) -> Result<bool, Failure> {
    // The commit is local, because one that waited for an unavailable standby would keep the
    // relay's row locked.
    let sql = "UPDATE pgoutbox.relay SET resend = $2::text::jsonb
               WHERE slot = $1 AND (resend IS NULL OR resend ->> 'ended_at' IS NOT NULL)
               RETURNING set_config('synchronous_commit', 'local', true)";
    Ok(session.query_opt(ERROR_CONTEXT, sql, &[&slot, &to_json(job)?]).await?.is_some())
}

/// Asks the relay to end its job as soon as the keys that it has started are complete. Returns
/// `false` if no job is open.
pub async fn cancel(session: &SqlSession, slot: &str) -> Result<bool, Failure> {
    // The commit must not wait for a missing standby, which may be the reason for the cancellation.
    let sql = "UPDATE pgoutbox.relay SET resend = resend || '{\"is_canceled\": true}'
               WHERE slot = $1 AND resend ->> 'ended_at' IS NULL AND resend IS NOT NULL
               RETURNING set_config('synchronous_commit', 'local', true)";
    Ok(session.query_opt(ERROR_CONTEXT, sql, &[&slot]).await?.is_some())
}

/// Stores the progress of `job` unless it has ended or was replaced, and returns the stored job's
/// state. The progress is merged into the stored JSON, so that a concurrent cancellation is not
/// overwritten. The caller must have locked the relay's row.
pub async fn save(session: &SqlSession, slot: &str, job: &ResendJob) -> Result<JobState, Failure> {
    let sql = "UPDATE pgoutbox.relay SET resend = resend || $2::text::jsonb || jsonb_build_object('layout', $3::text::jsonb)
               WHERE slot = $1 AND resend ->> 'ended_at' IS NULL AND resend -> 'asked_at' = $4::text::jsonb
               RETURNING resend @> '{\"is_canceled\": true}'";
    let saved = session
        .query_opt(
            ERROR_CONTEXT,
            sql,
            &[&slot, &to_json(&job.progress)?, &to_json(&job.layout)?, &to_json(&job.asked_at)?],
        )
        .await?;
    Ok(JobState::from_canceled_flag(saved.map(|row| row.get(0))))
}

/// Saves `job`, if one is given, and applies `edits` to the incomplete keys of the shard set `set`,
/// in one transaction. Returns the result of [`save`], or `Ended` without a job.
///
/// The call fails if another session has taken the relay over from `claim`. After a failure, drop
/// the SQL session to roll back.
#[boxed]
pub async fn save_fenced(
    session: &SqlSession,
    claim: &EpochClaim,
    set: &str,
    job: Option<&ResendJob>,
    edits: &[IncompleteEdit],
) -> Result<JobState, Failure> {
    let transaction = StateTransaction::begin(session, &claim.slot).await?;
    check_epoch(session, claim).await?;

    let state = match job {
        Some(job) => save(session, &claim.slot, job).await?,
        None => JobState::Ended,
    };
    incomplete::apply_edits(session, set, edits).await?;
    // Commit these writes, and leave the relay's `State` unchanged.
    transaction.commit_without_saving().await?;
    Ok(state)
}

/// Fails if another session has taken over from `claim`.
pub async fn check_epoch(session: &SqlSession, claim: &EpochClaim) -> Result<(), Failure> {
    let ownership_check = format!("SELECT WHERE {}", claim.has_epoch_sql());
    let is_owner = session.query_opt(ERROR_CONTEXT, &ownership_check, &[]).await?.is_some();
    if !is_owner {
        return Err(Failure::transient("another relay holds the slot").code(EPOCH_LOST));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    Open,
    /// An operator has canceled the job, but the relay has not ended it yet.
    Canceled,
    /// The job has ended, or another has replaced it.
    Ended,
}

impl JobState {
    /// Converts the `is_canceled` flag of an open job. `None` means that no open job was found.
    pub fn from_canceled_flag(is_canceled: Option<bool>) -> Self {
        match is_canceled {
            Some(false) => Self::Open,
            Some(true) => Self::Canceled,
            None => Self::Ended,
        }
    }
}

/// Returns an SQL condition that any relay's open job has begun to resend `table`, one of its
/// partitions or one of its parents. A job with `--only` does not count, because it need not
/// complete its keys.
pub fn is_resending_sql(table: &Table) -> String {
    // The `CASE` skips the rows whose `slot` ends in `/state`, because their column `resend` does
    // not hold a job. A job counts if:
    // - it has not ended, and was not requested with `--only`;
    // - it may have sent an event. `started` is stored as `[table, key]`, and its key is `i64::MIN`
    //   until then;
    // - `started` or `cursor` names `table`, or the layout has the OID of `table`, of one of its
    //   partitions or of an ancestor.
    format!(
        "EXISTS (SELECT FROM pgoutbox.relay AS job
                 WHERE CASE WHEN job.slot LIKE '%/state' THEN false
                       ELSE job.resend ->> 'ended_at' IS NULL AND job.resend ->> 'only' = 'false' AND job.resend #>> '{{started,1}}' <> '{}'
                        AND ({} IN (job.resend #>> '{{started,0}}', job.resend #>> '{{cursor,table}}')
                             OR (job.resend #>> '{{layout,table,oid}}')::oid
                                = ANY (ARRAY{:?}::oid[] || ARRAY(SELECT relid::oid FROM pg_partition_ancestors({}::oid)))) END)",
        i64::MIN,
        literal(&table.name.sql()),
        table.member_oids,
        table.oid
    )
}
