//! Finds receipts. They are indexed by table and by the time of their write, which usually follows the row's creation closely.

use serde::Deserialize;
use tokio_postgres::Row;

use super::write::time_literal;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::state::{Registry, State};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptBatch;

pub(super) const DOING: &str = "reading `pgoutbox.receipts`";

/// Stored rows per query, each with at most 40 KiB of keys.
const PAGE: usize = 64;

// One index lookup per table.
const SOURCES: &str = "\
WITH RECURSIVE source AS (
    (SELECT table_oid, table_name FROM pgoutbox.receipts WHERE relay = $1 ORDER BY 1, 2 LIMIT 1)
    UNION ALL
    SELECT next.* FROM source, LATERAL (
        SELECT table_oid, table_name FROM pgoutbox.receipts
        WHERE relay = $1 AND (table_oid, table_name) > (source.table_oid, source.table_name) ORDER BY 1, 2 LIMIT 1) AS next)
SELECT $1::text AS relay, table_oid AS oid, table_name AS name FROM source";

/// A table as it was when receipts were written for it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ReceiptSource {
    relay: String,
    /// 0 for logical messages, and for a table that no longer existed.
    pub oid: u32,
    pub name: String,
}

/// The times of write to search: from the first up to, but excluding, the second.
pub type WrittenRange = (Option<Timestamp>, Option<Timestamp>);

#[derive(Clone, Copy, Debug, Default)]
pub struct ReceiptFilter {
    pub written: WrittenRange,
    /// The oldest and the newest creation time of the wanted events.
    pub created: Option<(Timestamp, Timestamp)>,
}

/// The time and number of a stored row.
pub type ScanPosition = (Timestamp, i64);

impl ReceiptSource {
    pub async fn all(session: &SqlSession, relay: &str) -> Result<Vec<Self>, Failure> {
        session.read(DOING, SOURCES, &[&relay]).await
    }

    /// The source that new receipts of `table` have.
    pub fn current(relay: &str, table: &Table) -> Self {
        Self { relay: relay.to_owned(), oid: table.oid, name: table.name.to_string() }
    }

    /// The sources that can have receipts of `table`, the likeliest first.
    pub fn of_table(all: &[Self], table: &Table, state: &State) -> Vec<Self> {
        let mut sources = all.to_vec();
        sources.retain(|it| may_be_table(it.oid, &it.name, table, state));
        sources.sort_by_key(|it| (it.oid != table.oid, it.name != table.name.to_string()));
        sources
    }

    /// The keys of the next stored rows after `after`, in the order of their writes. Empty at the end.
    pub async fn keys(
        &self,
        session: &SqlSession,
        filter: ReceiptFilter,
        after: Option<ScanPosition>,
    ) -> Result<Vec<(ScanPosition, Vec<u8>)>, Failure> {
        let rows = self.page(session, "keys", filter, after).await?;
        Ok(rows.iter().map(|row| (position(row), row.get("keys"))).collect())
    }

    /// Like [`ReceiptSource::keys`], with the whole receipts.
    pub async fn batches(
        &self,
        session: &SqlSession,
        filter: ReceiptFilter,
        after: Option<ScanPosition>,
    ) -> Result<Vec<(ScanPosition, ReceiptBatch)>, Failure> {
        let columns = format!("{} AS settled, outcomes, details, keys", micros("settled_from"));
        let mut batches = Vec::new();
        for row in self.page(session, &columns, filter, after).await? {
            let dispositions = serde_json::from_slice(row.get("outcomes"))
                .map_err(|error| Failure::definite(DOING).cause(error))?;
            let batch = ReceiptBatch {
                settled_from: Timestamp::from_micros(row.get("settled")),
                dispositions,
                details: row.get("details"),
                keys: row.get("keys"),
                ..ReceiptBatch::default()
            };
            batches.push((position(&row), batch));
        }
        Ok(batches)
    }

    /// The next stored rows after `after`, each with its [`position`] and these columns.
    async fn page(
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
            "SELECT {}, number, {columns} FROM pgoutbox.receipts WHERE {} AND {after} ORDER BY written_at, number LIMIT {PAGE}",
            micros("written_at"),
            self.condition(filter)
        );
        session.query(DOING, &sql, &[]).await
    }

    pub async fn has_expired(
        &self,
        session: &SqlSession,
        before: Timestamp,
    ) -> Result<bool, Failure> {
        let sql = format!(
            "SELECT FROM pgoutbox.receipts WHERE {} ORDER BY written_at LIMIT 1",
            self.expired(before)
        );
        Ok(session.query_opt(DOING, &sql, &[]).await?.is_some())
    }

    /// A row can be dated after its receipt. If that date is unknown, an hour allows for the clock of the application.
    pub(super) fn expired(&self, before: Timestamp) -> String {
        format!(
            "{} AND coalesce(newest_created, written_at + interval '1 hour') < {}",
            self.condition(ReceiptFilter { written: (None, Some(before)), created: None }),
            time_literal(Some(before))
        )
    }

    pub(super) fn condition(
        &self,
        ReceiptFilter { written: (from, until), created }: ReceiptFilter,
    ) -> String {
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

/// Whether a table that had this OID and name can be `table` or part of it. A rename changes the name, and a restore the
/// OID; both can change, so only the relay's other tables, present or past, are ruled out. Tenants repeat serial IDs.
pub fn may_be_table(oid: u32, name: &str, table: &Table, state: &State) -> bool {
    let is_other = || {
        state.registry.tables.iter().any(|(other, entry)| {
            !table.members.contains(other) && (*other == oid || entry.name.to_string() == name)
        })
    };
    // Without an entry of its own, the table is read through its parent.
    table.members.contains(&oid)
        || state.entry(table.oid).is_none()
        // Not its parked events, which have no OID: retention must keep a row whose values they can no longer read.
        || oid != 0 && state.was_partition_of(table, oid, name)
        || name == table.name.to_string() && !state.registry.retired.contains_key(&oid)
        || !(is_foreign(oid, name, state) || is_other())
}

/// Whether this OID or name is that of a retired table or of logical messages.
pub fn is_foreign(oid: u32, name: &str, state: &State) -> bool {
    let Registry { retired, prefixes, .. } = &*state.registry;
    retired.contains_key(&oid) || retired.values().chain(prefixes).any(|it| it == name)
}

fn position(row: &Row) -> ScanPosition {
    (Timestamp::from_micros(row.get(0)), row.get(1))
}

pub(super) fn micros(column: &str) -> String {
    format!("(extract(epoch FROM {column}) * 1000000)::bigint")
}
