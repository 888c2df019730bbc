//! A `resend` request and its progress, stored in the relay's row.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::parked::ParkingHolder;
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::report::resend::ResendProgress;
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
}

impl SelectedRow {
    /// An SQL condition for those of `rows` that are in `table`.
    pub fn condition(rows: &[Self], table: &Table) -> String {
        let (name, column) = (table.name.to_string(), table.creation_time());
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

    /// The totals of two shards' jobs, which end with the later one.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let progress = self.progress.merge(other.progress);
        let (events, keys) = (self.events + other.events, self.keys + other.keys);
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
    session.begin(DOING, "").await?;
    for (slot, job) in jobs {
        if !ask(session, slot, job).await? {
            return session.rollback(DOING).await.map(|()| Some(&**slot));
        }
    }
    session.commit(DOING).await.map(|()| None)
}

/// Leaves a request for the relay; `false` if an earlier one is not done yet.
async fn ask(session: &SqlSession, slot: &str, job: &ResendJob) -> Result<bool, Failure> {
    let sql = "UPDATE pgoutbox.relay SET resend = $2::text::jsonb
               WHERE slot = $1 AND (resend IS NULL OR resend ->> 'ended_at' IS NOT NULL)
               RETURNING slot";
    Ok(session.query_opt(DOING, sql, &[&slot, &json(job)?]).await?.is_some())
}

/// Has the relay end it once the last key that it has begun is whole; `false` if there is nothing to end.
pub async fn cancel(session: &SqlSession, slot: &str) -> Result<bool, Failure> {
    let sql = "UPDATE pgoutbox.relay SET resend = resend || '{\"is_canceled\": true}'
               WHERE slot = $1 AND resend ->> 'ended_at' IS NULL AND resend IS NOT NULL
               RETURNING slot";
    Ok(session.query_opt(DOING, sql, &[&slot]).await?.is_some())
}

/// Notes how far it is, and gives it as it stands then. `None` if another relay has taken over.
pub async fn note(
    session: &SqlSession,
    holder: &ParkingHolder,
    progress: &ResendProgress,
) -> Result<Option<ResendJob>, Failure> {
    let sql = &format!(
        "UPDATE pgoutbox.relay SET resend = resend || $3::text::jsonb
         WHERE slot = $1 AND epoch = $2 AND {} RETURNING resend::text",
        holder.incarnation.condition()
    );
    let (slot, epoch, progress) = (&holder.slot, &holder.epoch, json(progress)?);
    let noted = session.query_opt(DOING, sql, &[slot, epoch, &progress]).await?;
    noted.map(|row| parse(row.get(0))).transpose()
}
