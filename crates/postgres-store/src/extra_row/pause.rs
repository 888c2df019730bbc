//! Stores the pauses of sinks, for the commands that change them and the relays that follow them.
//!
//! The pauses and their acknowledgements are [extra rows](crate::extra_row), so a
//! restored dump keeps its pauses. Each change gives the pauses a higher *revision* number.
//!
//! | Row | Writer | Content |
//! |---|---|---|
//! | `<set>/pause/state` | `pause` and `resume` | The [`Pauses`] of all shards |
//! | `<slot>/owner/state` | The active relay | Its *acknowledgement*: its epoch, and the revision that it has applied with nothing in flight |
//!
//! Neither row exists before the first pause.

mod follower;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::pause::Pauses;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

pub use self::follower::PauseFollower;
use super::{ExtraRow, ExtraRowContent, ExtraRowKind, ExtraRowSnapshot, NOW_MICROS_SQL};

const READING: &str = "reading the pauses in `pgoutbox.relay`";
const WRITING: &str = "writing the pauses in `pgoutbox.relay`";

impl ExtraRowContent for Pauses {
    const KIND: ExtraRowKind = ExtraRowKind::Pauses;
}

/// The unexpired pauses of a set.
#[derive(Debug)]
pub struct StoredPauses {
    pub pauses: Pauses,
    /// The time of the read, by the database's clock.
    pub now: Timestamp,
}

impl StoredPauses {
    /// Reads the pauses of `set`, which is the configured slot name.
    pub async fn read(session: &SqlSession, set: &str) -> Result<Self, Failure> {
        let sql = format!("SELECT {}", Self::columns_sql(set));
        Self::from_row(&session.query_one(READING, &sql, &[]).await?, set)
    }

    /// Returns the select list that [`Self::from_row`] reads.
    pub(crate) fn columns_sql(set: &str) -> String {
        let pauses = ExtraRow::<Pauses>::of(set).content_sql();
        format!("{pauses} AS pauses, {NOW_MICROS_SQL} AS now_micros")
    }

    pub(crate) fn from_row(row: &Row, set: &str) -> Result<Self, Failure> {
        let pause_row = ExtraRow::<Pauses>::of(set);
        let now = Timestamp::from_micros(row.get("now_micros"));

        let parsed = ExtraRowSnapshot::<Pauses>::new(row.get("pauses")).parse().map_err(|error| {
            // The column `polled` holds the pauses, so clearing it removes them all.
            let name = &pause_row.name_sql;
            Failure::fixable(READING).cause(error).fix(format!(
                "resume every sink: `UPDATE pgoutbox.relay SET polled = NULL WHERE slot = {name}`"
            ))
        });
        let mut pauses = parsed?.unwrap_or_default();
        pauses.remove_expired(now);
        Ok(Self { pauses, now })
    }

    /// Begins a transaction, and reads the pauses under a lock, so that concurrent commands keep
    /// each other's changes. Either call [`Self::commit`], or drop the session to roll back.
    #[boxed]
    pub async fn lock(session: &SqlSession, set: &str) -> Result<Self, Failure> {
        // An unavailable synchronous standby must not keep an operator from pausing or resuming.
        session.begin(WRITING, Limits::INHERITED, "SET LOCAL synchronous_commit = local").await?;
        ExtraRow::<Pauses>::of(set).lock(session, WRITING).await?;
        Self::read(session, set).await
    }

    /// Stores the locked pauses under a new revision, which it returns.
    pub async fn commit(mut self, session: &SqlSession, set: &str) -> Result<u64, Failure> {
        // A revision must never be reused, because a relay may have applied it already. A failover
        // can lose the latest revisions, so each is at least the current time in milliseconds.
        let now_millis = self.now.as_micros().unsigned_abs() / 1000;
        self.pauses.revision = now_millis.max(self.pauses.revision.saturating_add(1));

        ExtraRow::<Pauses>::of(set).write_locked(session, WRITING, &self.pauses).await?;
        session.commit(WRITING).await?;
        Ok(self.pauses.revision)
    }
}

#[derive(Deserialize, Serialize)]
struct Acknowledgement {
    epoch: i64,
    revision: u64,
}

impl ExtraRowContent for Acknowledgement {
    const KIND: ExtraRowKind = ExtraRowKind::Acknowledgement;
}

/// Returns the revision that the latest session of the relay `slot` has acknowledged, if any.
pub async fn acknowledged_revision(
    session: &SqlSession,
    slot: &str,
) -> Result<Option<u64>, Failure> {
    let content = ExtraRow::<Acknowledgement>::of(slot).content_sql();
    let sql = format!("SELECT epoch, {content} FROM pgoutbox.relay WHERE slot = $1");
    let Some(row) = session.query_opt(READING, &sql, &[&slot]).await? else {
        return Ok(None);
    };
    let epoch: i64 = row.get(0);
    let latest = ExtraRowSnapshot::<Acknowledgement>::new(row.get(1)).parse().ok().flatten();
    Ok(latest.filter(|it| it.epoch == epoch).map(|it| it.revision))
}
