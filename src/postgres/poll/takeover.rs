//! From the WAL to the tables: what the slot has brought is not read again.

use postgres_protocol::escape::escape_identifier;
use tracing::{debug, info};

use super::ledger::{Polled, Progress};
use super::polled_table::{PolledTable, PollingWay};
use super::snapshot::snapshot;
use super::status_column::RowMark;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::parked::ParkingHolder;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// The slot is not looked into if it is further behind than so many bytes: the server would have to read all of that.
const NEAR: u64 = 64 << 20;

const NOW: &str = "\
SELECT pg_current_snapshot()::text, now()::text, pg_current_wal_insert_lsn()::text";

// From here on the tables are read, and the slot no longer counts.
const TAKE_OVER: &str = "\
UPDATE pgoutbox.relay
SET polled = $3, published_to = $4::text::pg_snapshot, published_at = $5::text::timestamptz,
    published_of = NULL, slot_limit = NULL, updated_at = now()
WHERE slot = $1 AND epoch = $2
RETURNING set_config('synchronous_commit', 'local', true)";

/// The slot that the tables are read in place of.
#[derive(Clone, Copy, Debug)]
pub struct Takeover<'a> {
    pub holder: &'a ParkingHolder,
    /// Where the slot stands.
    pub position: Lsn,
    /// If it has brought every row since its marker was written.
    pub publication: Option<&'a str>,
}

impl Takeover<'_> {
    /// Writes how far the slot has got. Rows that it has brought get their mark.
    pub async fn write(
        self,
        session: &SqlSession,
        tables: &[PolledTable],
    ) -> Result<Progress, Failure> {
        let ParkingHolder { slot, epoch, .. } = self.holder;
        let mut progress = Progress::read(session, slot).await?;
        match self.look_into_slot(session).await {
            Ok(Some((seen, seen_at))) => {
                info!(slot, seen, "polling starts from the slot's position");
                (progress.seen, progress.seen_at) = (seen, seen_at);
            }
            Ok(None) => {}
            Err(failure) => {
                debug!(%failure, "cannot determine the slot's position; using the slightly older relay state");
            }
        }
        for table in tables {
            mark_sent(session, table, &progress.seen).await?;
        }
        let polled = Polled { lsn: self.position, ..Polled::default() };
        let doing = "writing `pgoutbox.relay`";
        let json = serde_json::to_string(&polled);
        let json = json.map_err(|error| Failure::definite(doing).cause(error))?;
        let Progress { seen, seen_at, .. } = &progress;
        session.query(doing, TAKE_OVER, &[slot, epoch, &json, seen, seen_at]).await?;
        Ok(Progress { polled: Some(polled), ..progress })
    }

    /// A snapshot that sees exactly what was confirmed to the slot: of all that is committed by now, what the slot would not
    /// send. The marker's own is some seconds older.
    async fn look_into_slot(
        &self,
        session: &SqlSession,
    ) -> Result<Option<(String, String)>, Failure> {
        let Some(publication) = self.publication else { return Ok(None) };
        let doing = "peeking at the slot's changes";
        let row = session.query_one(doing, NOW, &[]).await?;
        let (seen, seen_at, end): (String, String, String) = (row.get(0), row.get(1), row.get(2));
        let behind = end.parse().map_or(u64::MAX, |end: Lsn| end.bytes_since(self.position));
        if behind > NEAR {
            return Ok(None);
        }
        // What has not reached the disk would not be there.
        let is_flushed = "SELECT pg_current_wal_flush_lsn() >= $1::text::pg_lsn";
        while !session.query_one(doing, is_flushed, &[&end]).await?.get::<_, bool>(0) {
            tokio::time::sleep(super::poller::FLUSHING).await;
        }
        let sql = format!(
            "SELECT ('x' || encode(substr(data, 18, 4), 'hex'))::bit(32)::bigint FROM pg_logical_slot_peek_binary_changes({}, NULL, NULL, \
             'proto_version', '1', 'publication_names', {}) \
             WHERE get_byte(data, 0) = ascii('B')",
            literal(&self.holder.slot),
            literal(&escape_identifier(publication))
        );
        let rows = session.texts(doing, &sql).await?;
        // A Begin message ends with its transaction.
        let unsent = rows.iter().map(|row| row.get(0)?.parse().ok());
        let Some(unsent) = unsent.collect::<Option<Vec<u32>>>() else { return Ok(None) };
        Ok(Some((snapshot(&seen)?.without(unsent).to_string(), seen_at)))
    }
}

async fn mark_sent(session: &SqlSession, table: &PolledTable, seen: &str) -> Result<(), Failure> {
    let PollingWay::Mark(RowMark { is_unsent, set, .. }) = &table.way else { return Ok(()) };
    let sql = format!(
        "SET LOCAL timezone = 'UTC'; SET LOCAL statement_timeout = 0; \
         UPDATE {} SET {set} WHERE {is_unsent} AND age(xmin) > age(pg_snapshot_xmin({})::xid)",
        table.name.sql(),
        literal(seen)
    );
    session.texts(&format!("updating the status column of `{}`", table.name), &sql).await.map(drop)
}
