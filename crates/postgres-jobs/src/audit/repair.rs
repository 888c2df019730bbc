//! Decides which rows the background audit resends, together with the later events of their keys.
//!
//! There are two kinds:
//!
//! - An unaccounted row that was certainly not sent. A lost receipt makes a delivered row look the
//!   same, so a row that leaves any doubt stays listed for an operator.
//! - A *moved* row: a [copy](CopiedRows) whose event was also sent for the original, so that its
//!   key may end on an old event.
//!
//! Each row is resent at most once, so a resend that fails or is canceled is not repeated.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_postgres_store::receipts::{
    AuditStore, CopiedRows, MAX_UNACCOUNTED, ReceiptSource, UnaccountedRow,
};
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::Expectation;
use super::automatic_resend::AutomaticResend;
use super::scope::AuditScope;
use super::search::{count_deliveries, ids_with_receipts, receipt_sources};
use super::table_audit::AuditCursor;
use crate::resend::SelectedRow;

/// How many rows one audit selects for its resend. The later events of their keys do not count.
const MAX_RESENT_ROWS: usize = 1000;

/// Which of a table's unaccounted rows the audit may still resend. It is stored in the table's
/// [`AuditCursor`].
///
/// A release that does not resend erases this record. The rows that are listed by the time of the
/// next upgrade are then left to the operator again.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct RepairRecord {
    /// Rows that were listed before this time are not resent, because an operator may have dealt
    /// with them in another way.
    listed_since: Timestamp,
    /// The ID digests of the listed rows that were already resent, or whose ID has had a receipt.
    decided: BTreeSet<u64>,
}

impl RepairRecord {
    pub(super) fn new(listed_since: Timestamp) -> Self {
        Self { listed_since, decided: BTreeSet::new() }
    }
}

/// The search of one audit run for rows to resend.
pub(super) struct RepairSearch<'a> {
    pub(super) session: &'a SqlSession,
    pub(super) scope: &'a AuditScope,
    /// The server's time at the start of the run.
    pub(super) now: Timestamp,
}

/// The rows that a [`RepairSearch`] has chosen.
#[derive(Default)]
struct RepairPlan {
    rows: Vec<SelectedRow>,
    /// The table OID and ID digest of each unaccounted row in `rows`. The other rows have moved.
    unsent: Vec<(u32, u64)>,
    /// The copies that need no further attention once `rows` are resent.
    finished_copies: Vec<UnaccountedRow>,
}

impl RepairPlan {
    /// Selects `row` for the resend, or returns `false` if there is no room.
    fn select(&mut self, expected: &Expectation, row: &UnaccountedRow) -> bool {
        if self.rows.len() >= MAX_RESENT_ROWS {
            return false;
        }
        let table = expected.table.name.to_string();
        self.rows.push(SelectedRow { table, id: row.id.clone(), created_at: row.created_at });
        true
    }
}

impl RepairSearch<'_> {
    /// Submits at most one resend, and returns whether it did. It notes its decisions in `cursors`,
    /// which the caller must store.
    pub(super) async fn run(
        &self,
        resend: &AutomaticResend,
        cursors: &mut BTreeMap<u32, AuditCursor>,
        latest_session: &LatestSession,
    ) -> Result<bool, Failure> {
        let Self { session, scope, .. } = *self;
        let list_name = CopiedRows::list_name(&scope.relay);
        let copy_list = AuditStore { session, relay: &list_name };
        let copies = copy_list.list_unaccounted().await?;
        let listed = AuditStore { session, relay: &scope.relay }.list_unaccounted().await?;

        let listed_ids: BTreeSet<u64> = listed.iter().map(|row| row.key.id).collect();
        for record in cursors.values_mut().filter_map(|cursor| cursor.repair.as_mut()) {
            record.decided.retain(|id| listed_ids.contains(id));
        }
        let has_rows = !listed.is_empty() || !copies.is_empty();
        if !has_rows || scope.has_untrusted_shard() || resend.must_wait(session).await? {
            return Ok(false);
        }

        let mut plan = RepairPlan::default();
        for (oid, cursor) in &mut *cursors {
            let expected = scope.catalog.get(*oid).and_then(|table| scope.expectation(table));
            if let Some(expected) = expected
                && let Some(record) = &mut cursor.repair
            {
                self.select_unsent(&mut plan, &expected, record, &listed).await?;
            }
        }
        let is_copy_list_full = copies.len() >= MAX_UNACCOUNTED;
        self.select_moved(&mut plan, copies).await?;

        let unsent = plan.unsent.len();
        let moved = plan.rows.len() - unsent;
        let jobs = resend.plan(session, plan.rows).await?;
        if let Some((_, job)) = jobs.first() {
            // Planning can take long, and an operator may have accepted a chosen row meanwhile.
            let still_listed =
                AuditStore { session, relay: &scope.relay }.list_unaccounted().await?;
            if has_unlisted_row(&plan.unsent, &listed, &still_listed) {
                return Ok(false);
            }
            if !resend.submit(session, &jobs, latest_session).await? {
                return Ok(false);
            }
            let event = job.filter.ids.first().map(String::as_str);
            warn!(
                unsent,
                moved, event, "the audit resends rows and the later events of their keys"
            );
        }
        if moved > 0 && is_copy_list_full {
            let fix = format!("`{RESEND} --since TIME`, from the creation of the oldest moved row");
            warn!(fix, "too many rows have moved between partitions to repair all their keys");
        }

        for (oid, id) in plan.unsent {
            if let Some(record) = cursors.get_mut(&oid).and_then(|cursor| cursor.repair.as_mut()) {
                record.decided.insert(id);
            }
        }
        copy_list.remove_unaccounted(&plan.finished_copies).await?;
        Ok(!jobs.is_empty())
    }

    /// Adds to `plan` those `listed` rows of one table that were certainly not sent, oldest first.
    async fn select_unsent(
        &self,
        plan: &mut RepairPlan,
        expected: &Expectation,
        record: &mut RepairRecord,
        listed: &[UnaccountedRow],
    ) -> Result<(), Failure> {
        let mut rows = Vec::new();
        for row in listed {
            if row.found_at >= record.listed_since
                && !record.decided.contains(&row.key.id)
                && is_in_table(row, expected)
            {
                rows.push(row);
            }
        }
        if rows.is_empty() {
            return Ok(());
        }

        let sources = receipt_sources(self.session, expected).await?;
        let Some((from, until)) = self.resendable_period(expected, &sources).await? else {
            return Ok(());
        };
        rows.retain(|row| row.created_at.is_some_and(|time| (from..=until).contains(&time)));

        // A delivered row is also listed if its creation time was changed, so the ID alone decides.
        let ids = rows.iter().map(|row| row.key.id).collect();
        let delivered = ids_with_receipts(self.session, &sources, ids).await?;
        for row in rows {
            if !delivered.contains(&row.key.id) && plan.select(expected, row) {
                plan.unsent.push((expected.table.oid, row.key.id));
            }
        }
        // Those receipts will expire, which must not make their rows look unsent.
        record.decided.extend(delivered);
        Ok(())
    }

    /// Returns the earliest and the latest creation time of a row that may be resent, or `None` if
    /// the table has no receipts.
    async fn resendable_period(
        &self,
        expected: &Expectation,
        sources: &[ReceiptSource],
    ) -> Result<Option<(Timestamp, Timestamp)>, Failure> {
        let table = &expected.table;
        let Some((column, horizon)) = table.creation_time().zip(expected.receipts_needed_since)
        else {
            return Ok(None);
        };
        let Some((first, last)) = ReceiptSource::stored_period(self.session, sources).await? else {
            return Ok(None);
        };

        // Single batches can outlive the horizon, but the receipts before it are incomplete.
        let mut from = column.surely_after(first.max(horizon));
        // Retention may have deleted the later events of an older row's key, which would then end
        // on that row.
        if let Some(retention) = &table.config.retention {
            let keep_micros = i64::try_from(retention.keep.as_micros()).unwrap_or(i64::MAX);
            from = from.max(self.now.plus_micros(-keep_micros));
        }
        Ok(Some((from, last.plus_micros(column.max_lead_micros))))
    }

    /// Adds the moved rows among `copies` to `plan`.
    async fn select_moved(
        &self,
        plan: &mut RepairPlan,
        mut copies: Vec<UnaccountedRow>,
    ) -> Result<(), Failure> {
        let mut others = Vec::new();
        for table in self.scope.catalog.tables.values() {
            if copies.is_empty() {
                break;
            }
            let Some(expected) = self.scope.expectation(table) else { continue };
            let rows: Vec<_> = copies.extract_if(.., |row| is_in_table(row, &expected)).collect();
            let counts = count_deliveries(self.session, &expected, &rows).await?;
            for row in rows {
                // One delivery is that of the copy itself.
                let has_moved = counts.get(&row.key).is_some_and(|count| *count > 1);
                if !has_moved {
                    others.push(row);
                } else if plan.select(&expected, &row) {
                    plan.finished_copies.push(row);
                }
            }
        }

        // A copy that is still in flight may yet turn out to be a moved row.
        let processed_until = self.scope.processed_until();
        others.extend(copies);
        others.retain(|row| processed_until.is_some_and(|until| row.found_at < until));
        plan.finished_copies.extend(others);
        Ok(())
    }
}

/// Whether a row of the list `before` has one of the `chosen` IDs, and is missing from the list
/// `after`. `chosen` has the form of [`RepairPlan::unsent`].
fn has_unlisted_row(
    chosen: &[(u32, u64)],
    before: &[UnaccountedRow],
    after: &[UnaccountedRow],
) -> bool {
    let chosen_ids: BTreeSet<u64> = chosen.iter().map(|(_oid, id)| *id).collect();
    let remaining: BTreeSet<_> = after.iter().map(|row| (row.table_oid, row.key)).collect();
    let mut chosen_rows = before.iter().filter(|row| chosen_ids.contains(&row.key.id));
    chosen_rows.any(|row| !remaining.contains(&(row.table_oid, row.key)))
}

/// Whether `row` is in the table of `expected`, and its listed ID still identifies it.
fn is_in_table(row: &UnaccountedRow, expected: &Expectation) -> bool {
    row.may_be_in(&expected.table, &expected.known) && !row.has_other_id_column(&expected.table)
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::receipt::ReceiptKey;

    use super::*;

    fn listed_row(id: u64) -> UnaccountedRow {
        let mut key = ReceiptKey::default();
        key.id = id;
        UnaccountedRow {
            table_oid: 1,
            table: "public.outbox".to_owned(),
            id: id.to_string(),
            id_column: String::new(),
            created_at: None,
            found_at: Timestamp::default(),
            key,
        }
    }

    #[test]
    fn only_the_removal_of_a_chosen_row_stops_the_resend() {
        let chosen = [(1, 7)];
        let before = [listed_row(7), listed_row(8)];
        assert!(!has_unlisted_row(&chosen, &before, &before));
        assert!(!has_unlisted_row(&chosen, &before, &[listed_row(7)]));
        assert!(has_unlisted_row(&chosen, &before, &[listed_row(8)]));
    }
}
