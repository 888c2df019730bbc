//! Compares a table's expired rows with the receipts, before a pass of retention deletes any of
//! them.
//!
//! The comparison can miss a row that has only just expired or been written, or whose partition has
//! only just been attached. If such a row needs a receipt, it is kept as uncompared.

use std::collections::{BTreeSet, VecDeque};

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{literal, text_array};
use pgoutbox_postgres_store::receipts::schema::{ReceiptAccess, require_unused};
use pgoutbox_postgres_store::receipts::{self, AuditStore, MAX_UNACCOUNTED};
use pgoutbox_postgres_table::Progress;
use pgoutbox_postgres_table::scan::TableFile;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use postgres_protocol::escape::escape_identifier;

use super::readers::TableReader;
use super::table::CleanedTable;
use crate::audit::{Comparison, Expectation};

/// The comparison of one table with the receipts of all relays that read it.
#[derive(Debug, Default)]
pub(super) struct ReceiptProof {
    /// The unfinished scans, one for each relay or set of shards.
    comparisons: VecDeque<Comparison>,
    /// The IDs of the rows without a receipt.
    unaccounted: Vec<String>,
    /// The names of the relays that lack those receipts.
    pub(super) relays_lacking_receipts: BTreeSet<String>,
    /// Whether the database role may write the list of unaccounted rows.
    may_list: bool,
    /// Whether `unaccounted` is unreliable, because it has reached its size limit or the table's
    /// ID column has changed.
    must_keep_all_rows: bool,
    /// SQL conditions for rows that need a receipt, but that the comparisons do not cover.
    uncompared: Vec<Condition>,
    /// The ID of the oldest transaction that was open when the pass began.
    pub(super) oldest_open_xid: u64,
    /// An SQL condition for the expired rows that `oldest_open_xid` or a later transaction wrote.
    recent: Option<Condition>,
}

/// SQL conditions for the rows that must not be deleted. None of them evaluates to NULL.
#[derive(Clone, Debug)]
pub(super) struct KeptRows {
    pub(super) unaccounted: Condition,
    /// The rows that this pass has not compared, and leaves to the next one.
    pub(super) uncompared: Condition,
    /// Those uncompared rows that were written since the oldest open transaction began.
    pub(super) behind_transaction: Condition,
}

impl ReceiptProof {
    /// Plans the comparisons. `cleaned_oids` are the tables or partitions from which this pass may
    /// delete rows.
    pub(super) async fn begin(
        session: &SqlSession,
        table: &CleanedTable,
        readers: &[TableReader],
        cleaned_oids: &[u32],
    ) -> Result<Self, Failure> {
        let connected_role = None;
        let access = ReceiptAccess::read(session, connected_role).await?;
        let expectations = TableReader::expectations(readers);
        let progress = Progress::now(session).await?;
        let mut proof = Self {
            may_list: access == ReceiptAccess::Ready,
            oldest_open_xid: progress.horizon,
            ..Self::default()
        };
        if access == ReceiptAccess::Denied {
            // A role that cannot read the receipts may clean only if they are unused: no row needs
            // a receipt, and the list of unaccounted rows is empty.
            let rows_need_receipts =
                expectations.iter().any(|it| it.receipts_needed_since.is_some());
            require_unused(session, rows_need_receipts).await?;
        }
        if !access.may_read() {
            return Ok(proof);
        }

        // `current_receipt_horizon` is called only to read the server's clock.
        let keep_micros = i64::try_from(table.expiry_age().as_micros()).unwrap_or(i64::MAX);
        let now = receipts::current_receipt_horizon(session).await?.time;
        let expired_at = Timestamp::from_micros(now.as_micros().saturating_sub(keep_micros).max(0));
        let is_expired =
            format!("{} < {}::timestamptz", table.time_column, literal(&expired_at.to_string()));
        // A row is *stable* if it is older than every open transaction, so that all later queries
        // see it.
        let is_stable = format!("NOT {}", progress.past_horizon_sql());
        proof.recent =
            Some(Condition::from_sql(format!("({is_expired} AND NOT {is_stable}) IS TRUE")));
        // A partition that was attached since the table was described is not among its members.
        let members: Vec<_> =
            cleaned_oids.iter().filter(|oid| table.table.member_oids.contains(oid)).collect();
        let is_in_known_partition = format!("tableoid = ANY (ARRAY{members:?}::oid[])");

        for mut expected in expectations {
            let audit_store = AuditStore { session, relay: &expected.relay.clone() };
            // Rows created before `expired_before` are not compared, because their receipts may
            // have been deleted. The audit lists the unaccounted ones among them before
            // it advances that time. Reading the time first and the list second thus misses none.
            expected.exempt_before(audit_store.progress().await?.expired_before);
            let listed = audit_store.list_unaccounted().await?;
            // A full list may omit further unaccounted rows.
            if listed.len() >= MAX_UNACCOUNTED {
                proof.must_keep_all_rows = true;
            }
            // The list covers all of the relay's tables.
            let listed_in_table =
                listed.iter().filter(|row| row.may_be_in(&table.table, &expected.known));
            for row in listed_in_table {
                // If the ID column was converted or replaced since then, the listed ID no longer
                // identifies the row to keep.
                if row.has_other_id_column(&table.table) {
                    proof.must_keep_all_rows = true;
                }
                proof.unaccounted.push(row.id.clone());
                proof.relays_lacking_receipts.insert(expected.relay.clone());
            }

            if expected.receipts_needed_since.is_none() {
                continue;
            }
            // A row is uncompared if it is outside the known partitions, or if it needs a receipt
            // but is not both expired and stable.
            proof.uncompared.push(Condition::from_sql(format!(
                "NOT {is_in_known_partition} OR ({is_expired} AND {is_stable}) IS NOT TRUE AND {}",
                expected.rows_needing_receipt()
            )));
            if may_have_expired_rows(table, &expected, expired_at) {
                let files = TableFile::all(session, &table.table, table.table.oid).await?;
                let select = |file: &TableFile| {
                    cleaned_oids.contains(&file.oid).then(|| Condition::from_sql(&is_expired))
                };
                proof.comparisons.push_back(
                    Comparison::begin(session, expected, &files, select, &listed).await?,
                );
            }
        }
        Ok(proof)
    }

    /// Advances the first unfinished comparison by one step. Returns `false` if there was nothing
    /// left to compare.
    pub(super) async fn step(
        &mut self,
        session: &SqlSession,
        is_dry_run: bool,
    ) -> Result<bool, Failure> {
        let Some(comparison) = self.comparisons.front_mut() else { return Ok(false) };
        let has_more = comparison.step(session).await?;
        if has_more {
            return Ok(true);
        }

        if self.may_list && !is_dry_run {
            comparison.store_unaccounted(session).await?;
        }
        if !comparison.unaccounted.is_empty() {
            self.relays_lacking_receipts.insert(comparison.relay().to_owned());
        }
        if comparison.unaccounted.len() >= MAX_UNACCOUNTED {
            self.must_keep_all_rows = true;
        }
        self.unaccounted.extend(comparison.unaccounted.drain(..).map(|row| row.id));
        self.comparisons.pop_front();
        Ok(true)
    }

    /// Returns whether any of `rows` is uncompared. This is checked just before a partition is
    /// dropped.
    ///
    /// The SQL function `pgoutbox.drop_partition` looks for new rows too, but would miss one that
    /// was inserted with an old value in the `xid` column.
    pub(super) async fn has_uncompared(
        &self,
        session: &SqlSession,
        table: &CleanedTable,
        rows: &Condition,
    ) -> Result<bool, Failure> {
        if self.uncompared.is_empty() {
            return Ok(false);
        }
        let name = table.table.name.sql();
        let uncompared = self.kept_rows(table).uncompared;
        let sql = format!("SELECT FROM {name} WHERE {rows} AND {uncompared} LIMIT 1");
        session.has_rows("checking a partition for new rows", Limits::SCAN, &sql).await
    }

    /// Returns the rows to keep. The result is valid only once [`ReceiptProof::step`] has returned
    /// `false`.
    pub(super) fn kept_rows(&self, table: &CleanedTable) -> KeptRows {
        // `concat` converts an ID of any type to text, and NULL to an empty string.
        let unaccounted = match (self.must_keep_all_rows, &*self.unaccounted) {
            (true, _) => "true".to_owned(),
            (false, []) => "false".to_owned(),
            (false, ids) => format!(
                "(concat({}) = ANY ({}))",
                escape_identifier(&table.table.id_column),
                text_array(ids)
            ),
        };
        let uncompared = Condition::any(self.uncompared.clone());
        KeptRows {
            unaccounted: Condition::from_sql(unaccounted),
            behind_transaction: Condition::any(self.recent.clone()).and(&uncompared),
            uncompared,
        }
    }
}

/// Returns whether any expired row may need a receipt. If receipts are needed only for rows created
/// at or after `expired_at`, none does, and the scan can be skipped. That reasoning requires that
/// retention and the audit use the same time column.
fn may_have_expired_rows(
    table: &CleanedTable,
    expected: &Expectation,
    expired_at: Timestamp,
) -> bool {
    let uses_same_column =
        table.table.creation_time().is_some_and(|it| it.sql == table.time_column);
    !uses_same_column || expected.receipts_needed_since.is_none_or(|since| since < expired_at)
}
