//! Chooses which rows of one table the background audit compares with their receipts, and records
//! what it has covered.
//!
//! A scan normally reads only the [files](TableFile) that have changed, and compares only their new
//! rows. When receipts are about to expire, it reads every file.

use std::collections::BTreeMap;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::ReceiptHorizon;
use pgoutbox_postgres_store::receipts::UnaccountedRow;
use pgoutbox_postgres_table::Progress;
use pgoutbox_postgres_table::scan::{FileVersion, TableFile};
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::repair::RepairRecord;
use super::scope::AuditScope;
use super::{Comparison, Expectation};

/// What the completed audits of a table have covered. It is stored, and losing it costs one full
/// scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct AuditCursor {
    /// How far each file was compared, by its OID.
    files: BTreeMap<u32, FileCursor>,
    /// The rows committed before this time have been compared.
    pub(super) until: Option<Timestamp>,
    /// The latest cutoff for which the table was scanned.
    pub(super) cutoff: Option<Timestamp>,
    /// Until this time, the table is scanned only if receipts are about to expire.
    pub(super) next_scan: Option<Timestamp>,
    /// This is `None` until a release that resends rows has audited the table.
    pub(super) repair: Option<RepairRecord>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct FileCursor {
    /// The row versions of all transactions before this one have been compared.
    xid: u64,
    /// The file's version at the last scan. It is `None` if the file must be read again even
    /// without a change.
    version: Option<FileVersion>,
}

/// An audit in progress, whose scan can be paused and continued.
#[derive(Debug)]
pub(super) struct TableAudit {
    pub(super) comparison: Comparison,
    /// The cursor to store once the comparison is complete.
    cursor: AuditCursor,
    cutoff: Option<Timestamp>,
}

impl TableAudit {
    /// Prepares a scan of the rows that the `previous` cursor does not cover, except those that are
    /// known to be `unaccounted` for. With a `cutoff`, it also compares all rows created before
    /// that time, even in unchanged files.
    pub(super) async fn begin(
        session: &SqlSession,
        scope: &AuditScope,
        expected: Expectation,
        previous: &AuditCursor,
        cutoff: Option<Timestamp>,
        unaccounted: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let table = &expected.table;
        let mut files = TableFile::all(session, table, table.oid).await?;
        // A partition that was attached since `expected` was built is left out.
        files.retain(|it| table.member_oids.contains(&it.oid));

        // Every shard has processed all transactions before this ID.
        let xid = scope
            .states()
            .map(|it| it.least_progress(table.oid).snapshot.xmin())
            .min()
            .unwrap_or(0);
        // A file's cursor is ignored if it is ahead of that progress, as it can be after `pgoutbox
        // recover`.
        let valid_cursor = |file: &TableFile| {
            previous.files.get(&file.oid).copied().filter(|cursor| cursor.xid <= xid)
        };
        let cursor_if_unchanged = |file: &TableFile| {
            valid_cursor(file)
                .filter(|cursor| cursor.version.is_some() && cursor.version == file.version())
        };

        // This selects the rows created before the cutoff, whose receipts are about to expire.
        let expiring = cutoff.map(|time| {
            // With a transaction ID of 0, the receipt horizon separates the rows by their creation
            // time alone.
            let created_since_cutoff = ReceiptHorizon { xid: 0, time }.later_rows_sql(table);
            Condition::from_sql(created_since_cutoff).negated()
        });
        // The closure returns `None` if the file need not be read.
        let rows_to_compare = |file: &TableFile| {
            let first_new_xid = valid_cursor(file).map_or(0, |cursor| cursor.xid);
            // Select the rows whose `xmin` is `first_new_xid` or later. `Progress` builds that SQL
            // from its `horizon`, which is unrelated to the receipt horizon.
            let compared = Progress { horizon: first_new_xid, ..Progress::default() };
            let is_new = Condition::from_sql(compared.past_horizon_sql());
            match &expiring {
                Some(expiring) => Some(is_new.or(expiring)),
                None if cursor_if_unchanged(file).is_some() => None,
                None => Some(is_new),
            }
        };

        let next_cursor = |file: &TableFile| {
            (
                file.oid,
                cursor_if_unchanged(file).unwrap_or(FileCursor { xid, version: file.version() }),
            )
        };
        let cursor = AuditCursor {
            files: files.iter().map(next_cursor).collect(),
            // `until` never moves back, even if `processed_until` is unknown (`None`).
            until: scope.processed_until().max(previous.until),
            cutoff: cutoff.or(previous.cutoff),
            next_scan: previous.next_scan,
            // The record can change during the scan, so the caller adds it afterwards.
            repair: None,
        };
        Ok(Self {
            comparison: Comparison::begin(session, expected, &files, rows_to_compare, unaccounted)
                .await?,
            cursor,
            cutoff,
        })
    }

    /// Returns the new cursor and, if the scan had a cutoff, the time to which the table's receipt
    /// horizon may advance. That time never passes an unprocessed or parked row.
    pub(super) fn finish(self) -> (AuditCursor, Option<Timestamp>) {
        let Self { comparison, mut cursor, cutoff } = self;
        // A file with unprocessed rows must be read again even if it does not change, because those
        // rows will need receipts later.
        for oid in comparison.oldest_unprocessed.keys() {
            cursor.files.entry(*oid).and_modify(|it| it.version = None);
        }

        // A creation time without a time zone can be `lead_micros` ahead of the real time. That
        // lead is subtracted below, so that it cannot make the receipt horizon pass an undelivered
        // row.
        let lead_micros =
            comparison.expected.table.creation_time().map_or(0, |column| column.max_lead_micros);
        let undelivered_times =
            comparison.oldest_unprocessed.values().chain(&comparison.search.oldest_parked);
        let horizon_limits = undelivered_times.map(|created| created.plus_micros(-lead_micros));
        let horizon = cutoff.map(|cutoff| horizon_limits.fold(cutoff, Timestamp::min));
        (cursor, horizon)
    }
}
