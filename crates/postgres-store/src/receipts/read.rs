//! Scans `pgoutbox.receipts`.
//!
//! Batches are indexed by table and by the time of their write. A batch is usually written soon
//! after its outbox rows were created.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptBatch;
use serde::Deserialize;
use tokio_postgres::Row;

use super::write::time_literal;

pub(super) const ERROR_CONTEXT: &str = "reading `pgoutbox.receipts`";

/// How many batches one query reads. Each can have tens of KiB of keys.
const BATCHES_PER_PAGE: usize = 64;

/// Selects the distinct sources of the relay `$1`. The recursion is a loose index scan, with one
/// lookup per source.
const SOURCES_SQL: &str = "\
WITH RECURSIVE source AS (
    (SELECT table_oid, table_name FROM pgoutbox.receipts WHERE relay = $1 ORDER BY 1, 2 LIMIT 1)
    UNION ALL
    SELECT next.* FROM source, LATERAL (
        SELECT table_oid, table_name FROM pgoutbox.receipts
        WHERE relay = $1 AND (table_oid, table_name) > (source.table_oid, source.table_name) ORDER BY 1, 2 LIMIT 1) AS next)
SELECT $1::text AS relay, table_oid AS oid, table_name AS name FROM source";

/// The OID and name that an outbox table had when receipts were written for it. A rename or restore
/// starts a new source.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ReceiptSource {
    pub(super) relay: String,
    /// The table's OID, or 0 for logical messages and for a table that no longer existed.
    pub oid: u32,
    pub name: String,
}

/// An inclusive lower and an exclusive upper bound on the time at which a batch was written. `None`
/// is unbounded.
pub type WrittenRange = (Option<Timestamp>, Option<Timestamp>);

#[derive(Clone, Copy, Debug, Default)]
pub struct ReceiptFilter {
    pub written: WrittenRange,
    /// The oldest and the newest creation time of the wanted events.
    pub created: Option<(Timestamp, Timestamp)>,
}

/// A batch's position in a scan: the time of its write, and its serial `number`, which breaks ties.
pub type ScanPosition = (Timestamp, i64);

impl ReceiptSource {
    #[boxed]
    pub async fn all(session: &SqlSession, relay: &str) -> Result<Vec<Self>, Failure> {
        session.read(ERROR_CONTEXT, SOURCES_SQL, &[&relay]).await
    }

    /// Returns the source under which new receipts of `table` are stored.
    pub fn current(relay: &str, table: &Table) -> Self {
        Self { relay: relay.to_owned(), oid: table.oid, name: table.name.to_string() }
    }

    /// Returns the period that the stored receipts of `sources` cover, from the start of the oldest
    /// batch to the write of the newest. Returns `None` if there are no receipts.
    pub async fn stored_period(
        session: &SqlSession,
        sources: &[Self],
    ) -> Result<Option<(Timestamp, Timestamp)>, Failure> {
        let mut period: Option<(Timestamp, Timestamp)> = None;
        for source in sources {
            let batches = format!(
                "FROM pgoutbox.receipts WHERE {}",
                source.condition(ReceiptFilter::default())
            );
            let sql = format!(
                "SELECT {}, (SELECT {} {batches}) {batches} ORDER BY written_at, number LIMIT 1",
                epoch_micros_sql("settled_from"),
                epoch_micros_sql("max(written_at)")
            );
            let Some(row) = session.query_opt(ERROR_CONTEXT, &sql, &[]).await? else { continue };
            let start = Timestamp::from_micros(row.get(0));
            let end = Timestamp::from_micros(row.get(1));
            let (first, last) = period.unwrap_or((start, end));
            period = Some((first.min(start), last.max(end)));
        }
        Ok(period)
    }

    /// Reads the position and packed keys of the next batches after `after`, oldest first. The
    /// result is empty at the end.
    #[boxed]
    pub async fn read_keys(
        &self,
        session: &SqlSession,
        filter: ReceiptFilter,
        after: Option<ScanPosition>,
    ) -> Result<Vec<(ScanPosition, Vec<u8>)>, Failure> {
        let rows = self.read_page(session, "keys", filter, after).await?;
        Ok(rows.iter().map(|row| (scan_position(row), row.get("keys"))).collect())
    }

    /// Like [`Self::read_keys`], but reads the whole receipts.
    #[boxed]
    pub async fn read_batches(
        &self,
        session: &SqlSession,
        filter: ReceiptFilter,
        after: Option<ScanPosition>,
    ) -> Result<Vec<(ScanPosition, ReceiptBatch)>, Failure> {
        let columns =
            format!("{} AS settled, outcomes, details, keys", epoch_micros_sql("settled_from"));
        let mut batches = Vec::new();
        for row in self.read_page(session, &columns, filter, after).await? {
            let dispositions = serde_json::from_slice(row.get("outcomes"))
                .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
            let batch = ReceiptBatch {
                settled_from: Timestamp::from_micros(row.get("settled")),
                dispositions,
                details: row.get("details"),
                keys: row.get("keys"),
                ..ReceiptBatch::default()
            };
            batches.push((scan_position(&row), batch));
        }
        Ok(batches)
    }

    /// Reads the next batches after `after`, each with its [`scan_position`] followed by `columns`.
    async fn read_page(
        &self,
        session: &SqlSession,
        columns: &str,
        filter: ReceiptFilter,
        after: Option<ScanPosition>,
    ) -> Result<Vec<Row>, Failure> {
        let after = after.map_or("true".to_owned(), |(time, number)| {
            format!("(written_at, number) > ({}, {number})", time_literal(Some(time)))
        });
        let sql = format!(
            "SELECT {}, number, {columns} FROM pgoutbox.receipts WHERE {} AND {after} ORDER BY written_at, number LIMIT {BATCHES_PER_PAGE}",
            epoch_micros_sql("written_at"),
            self.condition(filter)
        );
        session.query(ERROR_CONTEXT, &sql, &[]).await
    }

    /// Whether this source has a batch that can be deleted once the rows created before `before` no
    /// longer need their receipts.
    pub async fn has_expired(
        &self,
        session: &SqlSession,
        before: Timestamp,
    ) -> Result<bool, Failure> {
        let sql = format!(
            "SELECT FROM pgoutbox.receipts WHERE {} ORDER BY written_at LIMIT 1",
            self.expired_sql(before)
        );
        Ok(session.query_opt(ERROR_CONTEXT, &sql, &[]).await?.is_some())
    }

    /// Returns an SQL condition for the batches that were written before `before`, and whose rows
    /// were all created before it.
    ///
    /// If the application's clock is ahead, a row's creation time can be later than the write of
    /// its receipt. Unknown creation times are therefore assumed to be an hour after the write.
    pub(super) fn expired_sql(&self, before: Timestamp) -> String {
        format!(
            "{} AND coalesce(newest_created, written_at + interval '1 hour') < {}",
            self.condition(ReceiptFilter { written: (None, Some(before)), created: None }),
            time_literal(Some(before))
        )
    }

    /// Returns an SQL condition for this source's batches that pass the filter. Unknown creation
    /// times always pass.
    pub(super) fn condition(
        &self,
        ReceiptFilter { written: (from, until), created }: ReceiptFilter,
    ) -> String {
        // Without `created`, both bounds are NULL, which `IS NOT FALSE` lets pass.
        let (oldest, newest) = created.unzip();
        let bound = |time: Option<Timestamp>, otherwise: &str| {
            format!("coalesce({}, '{otherwise}'::timestamptz)", time_literal(time))
        };
        format!(
            "relay = {} AND table_oid = {} AND table_name = {} AND written_at >= {} AND written_at < {}
             AND (newest_created >= {} AND oldest_created <= {}) IS NOT FALSE",
            literal(&self.relay),
            self.oid,
            literal(&self.name),
            bound(from, "-infinity"),
            bound(until, "infinity"),
            time_literal(oldest),
            time_literal(newest)
        )
    }
}

fn scan_position(row: &Row) -> ScanPosition {
    (Timestamp::from_micros(row.get(0)), row.get(1))
}

pub(super) fn epoch_micros_sql(column: &str) -> String {
    format!("(extract(epoch FROM {column}) * 1000000)::bigint")
}
