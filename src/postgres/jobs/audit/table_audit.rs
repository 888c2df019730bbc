//! The background audit of one table. It reads only the changed partitions, unless receipts are about to expire.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::scope::AuditScope;
use super::{Comparison, Expectation};
use crate::postgres::client::SqlSession;
use crate::postgres::store::receipts::UnaccountedRow;
use crate::postgres::store::state::Horizon;
use crate::postgres::table::Progress;
use crate::postgres::table::scan::{FileVersion, TableFile};
use crate::postgres::table::sql::Condition;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// What the completed audits of a table have covered. It is stored, and losing it costs one full scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct AuditCursor {
    /// By OID.
    files: BTreeMap<u32, FileCursor>,
    /// The rows committed before this time are compared.
    pub(super) until: Option<Timestamp>,
    /// The latest expiry for which the table was scanned.
    pub(super) cutoff: Option<Timestamp>,
    /// Until then, the table is scanned only for an expiry.
    pub(super) next_scan: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct FileCursor {
    /// The row versions of all earlier transactions are compared.
    xid: u64,
    /// `None` if the file must be read again even if it does not change.
    version: Option<FileVersion>,
}

/// An audit in progress, which may take several rounds.
#[derive(Debug)]
pub(super) struct TableAudit {
    pub(super) comparison: Comparison,
    /// Holds once the comparison is complete.
    cursor: AuditCursor,
    cutoff: Option<Timestamp>,
}

impl TableAudit {
    /// With a `cutoff`, it also compares all rows created before that time, whatever the cursor and the statistics say.
    pub(super) async fn begin(
        session: &SqlSession,
        scope: &AuditScope,
        expected: Expectation,
        previous: &AuditCursor,
        cutoff: Option<Timestamp>,
        listed: &[UnaccountedRow],
    ) -> Result<Self, Failure> {
        let table = &expected.table;
        let mut files = TableFile::all(session, table, table.oid).await?;
        // The expectation does not cover a partition that was attached just now.
        files.retain(|it| table.members.contains(&it.oid));
        let xid = scope
            .states()
            .map(|it| it.least_progress(table.oid).snapshot.xmin())
            .min()
            .unwrap_or(0);
        // After `recover`, the progress can be behind the cursor.
        let known =
            |file: &TableFile| previous.files.get(&file.oid).copied().filter(|it| it.xid <= xid);
        let unchanged = |file: &TableFile| {
            known(file).filter(|it| it.version.is_some() && it.version == file.version())
        };
        let expiring = cutoff
            .map(|time| Condition::from_sql(Horizon { xid: 0, time }.later_rows(table)).negated());
        let select = |file: &TableFile| {
            let horizon = known(file).map_or(0, |it| it.xid);
            let is_new =
                Condition::from_sql(Progress { horizon, ..Progress::default() }.is_recent());
            match &expiring {
                Some(expiring) => Some(is_new.or(expiring)),
                None => unchanged(file).is_none().then_some(is_new),
            }
        };
        let next = |file: &TableFile| {
            (file.oid, unchanged(file).unwrap_or(FileCursor { xid, version: file.version() }))
        };
        let cursor = AuditCursor {
            files: files.iter().map(next).collect(),
            until: scope.published_until().max(previous.until),
            cutoff: cutoff.or(previous.cutoff),
            next_scan: previous.next_scan,
        };
        Ok(Self {
            comparison: Comparison::begin(session, expected, &files, select, listed).await?,
            cursor,
            cutoff,
        })
    }

    /// The new cursor, and the time to which the table's horizon may move. It never passes an unpublished or parked row.
    pub(super) fn finish(self) -> (AuditCursor, Option<Timestamp>) {
        let Self { comparison, mut cursor, cutoff } = self;
        for oid in comparison.unpublished.keys() {
            cursor.files.entry(*oid).and_modify(|it| it.version = None);
        }
        let lead = comparison.expected.table.creation_time().map_or(0, |it| it.lead);
        let unsent = comparison.unpublished.values().chain(&comparison.search.oldest_parked);
        let limits = unsent.map(|it| it.plus_micros(-lead));
        (cursor, cutoff.map(|time| limits.fold(time, Timestamp::min)))
    }
}
