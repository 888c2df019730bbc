//! The way back from a slot that is of no use any more: the tables are read up to the next one.

use std::collections::BTreeMap;

use super::ledger::{NOTHING_SEEN, Polled, Progress};
use super::polled_table::ReadOnce;
use crate::postgres::client::SqlSession;
use crate::postgres::store::marker::{self, Server};
use crate::primitives::failure::Failure;

// A session that still reads the slot writes nothing here from now on: neither its limit nor what is published.
const READ_TABLES: &str = "\
UPDATE pgoutbox.relay
SET system_identifier = $2, timeline = $3, home = 'pgoutbox.relay'::regclass, epoch = epoch + 1,
    published_to = $4::text::pg_snapshot, published_at = coalesce(published_at, created_at, now()),
    polled = $5, slot_limit = NULL, held_by = NULL, held_until = NULL, updated_at = now()
WHERE slot = $1
RETURNING set_config('synchronous_commit', 'local', true)";

/// Has the next session of a relay begin with the rows that a snapshot does not see. If it reads the WAL, it makes its slot
/// then.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// A `pg_snapshot`; without one, no row counts as sent.
    pub from: Option<String>,
    /// The numbers of transactions in the rows are those of another server.
    pub is_copy: bool,
    /// For some tables, by their names in SQL, a condition for the rows that are there.
    pub only: BTreeMap<String, String>,
}

impl Recovery {
    pub async fn write(self, session: &SqlSession, name: &str) -> Result<(), Failure> {
        let Self { from, is_copy, only } = self;
        let from = from.unwrap_or_else(|| NOTHING_SEEN.to_owned());
        let doing = "writing `pgoutbox.relay`";
        let Server { system_identifier, timeline, .. } = marker::server(session).await?;
        // Of a recovery that is not over.
        let before = Progress::read(session, name).await.ok();
        let is_copy = is_copy || before.is_some_and(|it| it.once().is_some_and(|it| it.is_copy));
        let polled = Polled {
            lsn: marker::wal_end(session).await?,
            once: Some(ReadOnce { is_copy, from: from.clone(), only }),
            ..Polled::default()
        };
        let polled = serde_json::to_string(&polled);
        let polled = polled.map_err(|error| Failure::definite(doing).cause(error))?;
        let timeline = i64::from(timeline);
        session
            .query(doing, READ_TABLES, &[&name, &system_identifier, &timeline, &from, &polled])
            .await
            .map(drop)
    }
}
