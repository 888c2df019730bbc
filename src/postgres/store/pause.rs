//! Stores the pauses of sinks, for the commands that change them and the relays that follow them.
//!
//! Two kinds of extra rows in `pgoutbox.relay` have JSON in the column `polled`. Their names end in `/state`, so no release
//! takes them for a relay. They do not depend on the server's identity, so a restored dump keeps its pauses.
//!
//! | Row | Writer | Content |
//! |---|---|---|
//! | `<set>/pause/state` | `pause` and `resume` | The [`Pauses`] of all shards |
//! | `<slot>/owner/state` | The active relay | Its *acknowledgement*: its epoch, and the revision that it has applied with nothing in flight |
//!
//! Neither row exists before the first pause.

mod follower;

use serde::Deserialize;

pub use self::follower::PauseFollower;
use super::incomplete::to_ascii;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::pause::Pauses;

const READING: &str = "reading the pauses in `pgoutbox.relay`";
const WRITING: &str = "writing the pauses in `pgoutbox.relay`";

/// Selects the pauses of the set `$1`, and the server's time in microseconds. The row is converted to JSON, because the table of
/// an earlier release may lack `polled`.
const READ_SQL: &str = "\
SELECT (SELECT to_jsonb(relay) ->> 'polled' FROM pgoutbox.relay WHERE slot = $1 || '/pause/state'),
       (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// Creates the row of the set `$1` if necessary, and locks it. The columns that describe a relay get placeholders.
const LOCK_SQL: &str = "\
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home)
VALUES ($1 || '/pause/state', '', 0, '0/0', NULL) ON CONFLICT (slot) DO UPDATE SET updated_at = now()";

/// Selects the epoch of the relay `$1`, and its latest acknowledgement.
const ACKNOWLEDGEMENT_SQL: &str = "\
SELECT epoch, (SELECT polled FROM pgoutbox.relay WHERE slot = $1 || '/owner/state')
FROM pgoutbox.relay WHERE slot = $1";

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
        let row = session.query_one(READING, READ_SQL, &[&set]).await?;
        let json: Option<&str> = row.get(0);
        let now = Timestamp::from_micros(row.get(1));

        let mut pauses: Pauses = serde_json::from_str(json.unwrap_or("{}")).map_err(|error| {
            let name = literal(&format!("{set}/pause/state"));
            Failure::fixable(READING).cause(error).fix(format!(
                "resume every sink: `UPDATE pgoutbox.relay SET polled = NULL WHERE slot = {name}`"
            ))
        })?;
        pauses.remove_expired(now);
        Ok(Self { pauses, now })
    }

    /// Begins a transaction, and reads the pauses under a lock, so that concurrent commands keep each other's changes. Either
    /// call [`Self::commit`], or drop the session to roll back.
    pub async fn lock(session: &SqlSession, set: &str) -> Result<Self, Failure> {
        // An unavailable synchronous standby must not keep an operator from pausing or resuming.
        session.begin(WRITING, Limits::INHERITED, "SET LOCAL synchronous_commit = local").await?;
        session.query(WRITING, LOCK_SQL, &[&set]).await?;
        Self::read(session, set).await
    }

    /// Stores the locked pauses under a new revision, and returns that.
    pub async fn commit(mut self, session: &SqlSession, set: &str) -> Result<u64, Failure> {
        // A failover can lose the latest revisions. Following the clock avoids reusing one that a relay has already applied.
        let now_millis = self.now.as_micros().unsigned_abs() / 1000;
        self.pauses.revision = now_millis.max(self.pauses.revision.saturating_add(1));

        let json = serde_json::to_string(&self.pauses)
            .map_err(|error| Failure::definite(WRITING).cause(error))?;
        let sql = "UPDATE pgoutbox.relay SET polled = $2 WHERE slot = $1 || '/pause/state'";
        session.query(WRITING, sql, &[&set, &to_ascii(&json)]).await?;
        session.commit(WRITING).await?;
        Ok(self.pauses.revision)
    }
}

#[derive(Deserialize)]
struct Acknowledgement {
    epoch: i64,
    revision: u64,
}

/// Returns the revision that the latest session of the relay `slot` has acknowledged, if any.
pub async fn acknowledged_revision(
    session: &SqlSession,
    slot: &str,
) -> Result<Option<u64>, Failure> {
    let Some(row) = session.query_opt(READING, ACKNOWLEDGEMENT_SQL, &[&slot]).await? else {
        return Ok(None);
    };
    let epoch: i64 = row.get(0);
    let json: Option<&str> = row.get(1);
    let latest = json.and_then(|json| serde_json::from_str::<Acknowledgement>(json).ok());
    Ok(latest.filter(|it| it.epoch == epoch).map(|it| it.revision))
}
