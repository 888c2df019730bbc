//! Compares a table's expired rows with the receipts before any of them is deleted.

use std::collections::{BTreeSet, VecDeque};

use postgres_protocol::escape::escape_identifier;

use super::readers::TableReader;
use super::table::CleanedTable;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::jobs::audit::{Comparison, Expectation};
use crate::postgres::replication::quote::{literal, text_array};
use crate::postgres::store::receipts::schema::{ReceiptAccess, require_unused};
use crate::postgres::store::receipts::{self, Findings, MAX_UNACCOUNTED};
use crate::postgres::table::Progress;
use crate::postgres::table::scan::TableFile;
use crate::postgres::table::sql::Condition;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

#[derive(Debug, Default)]
pub(super) struct ReceiptProof {
    comparisons: VecDeque<Comparison>,
    /// The IDs of the rows without a receipt.
    unaccounted: Vec<String>,
    /// The relays that lack them.
    pub(super) relays: BTreeSet<String>,
    /// The role can write the list of unaccounted rows.
    may_list: bool,
    /// More rows may lack one, or those IDs no longer identify their rows.
    is_incomplete: bool,
    /// SQL conditions for rows that need a receipt, but that the comparisons do not cover.
    uncompared: Vec<Condition>,
    /// The ID of the oldest transaction that was open when the pass began.
    pub(super) horizon: u64,
    /// An SQL condition for the expired rows that were written since that transaction began.
    recent: Option<Condition>,
}

/// SQL conditions for the rows that must stay. Never NULL.
#[derive(Clone, Debug)]
pub(super) struct KeptRows {
    pub(super) unaccounted: Condition,
    /// The next pass compares them.
    pub(super) uncompared: Condition,
    /// Those of them that wait for an open transaction.
    pub(super) behind_transaction: Condition,
}

impl ReceiptProof {
    /// This pass may delete rows from the tables or partitions with the OIDs in `parts`.
    pub(super) async fn begin(
        session: &SqlSession,
        table: &CleanedTable,
        readers: &[TableReader],
        parts: &[u32],
    ) -> Result<Self, Failure> {
        let access = ReceiptAccess::read(session, None).await?;
        let expectations = TableReader::expectations(readers);
        let progress = Progress::now(session).await?;
        let mut proof = Self {
            may_list: access == ReceiptAccess::Ready,
            horizon: progress.horizon,
            ..Self::default()
        };
        if access == ReceiptAccess::Denied {
            require_unused(session, expectations.iter().any(|it| it.since.is_some())).await?;
        }
        if !access.may_read() {
            return Ok(proof);
        }
        let keep = i64::try_from(table.keep.as_micros()).unwrap_or(i64::MAX);
        let now = receipts::current_horizon(session).await?.time;
        let expired_at = Timestamp::from_micros(now.as_micros().saturating_sub(keep).max(0));
        let is_expired =
            format!("{} < {}::timestamptz", table.time, literal(&expired_at.to_string()));
        // The rows that every later query sees, as they are now.
        let is_settled = format!("NOT {}", progress.is_recent());
        proof.recent =
            Some(Condition::from_sql(format!("({is_expired} AND NOT {is_settled}) IS TRUE")));
        let members: Vec<_> =
            parts.iter().filter(|oid| table.table.members.contains(oid)).collect();
        let is_member = format!("tableoid = ANY (ARRAY{members:?}::oid[])");
        for mut expected in expectations {
            let findings = Findings { session, relay: &expected.relay.clone() };
            // The audit lists a row before its receipt expires, so the list is read last.
            expected.exempt_before(findings.progress().await?.expired_before);
            let listed = findings.list().await?;
            proof.is_incomplete |= listed.len() >= MAX_UNACCOUNTED;
            let own = listed.iter().filter(|row| row.may_be_in(&table.table, &expected.state));
            for row in own {
                proof.is_incomplete |= row.has_other_id_column(&table.table);
                proof.unaccounted.push(row.id.clone());
                proof.relays.insert(expected.relay.clone());
            }
            if expected.since.is_none() {
                continue;
            }
            proof.uncompared.push(Condition::from_sql(format!(
                "NOT {is_member} OR ({is_expired} AND {is_settled}) IS NOT TRUE AND {}",
                expected.rows()
            )));
            if may_have_expired_rows(table, &expected, expired_at) {
                let files = TableFile::all(session, &table.table, table.table.oid).await?;
                let select = |file: &TableFile| {
                    parts.contains(&file.oid).then(|| Condition::from_sql(&is_expired))
                };
                proof.comparisons.push_back(
                    Comparison::begin(session, expected, &files, select, &listed).await?,
                );
            }
        }
        Ok(proof)
    }

    /// Returns false if there was nothing left to compare.
    pub(super) async fn step(
        &mut self,
        session: &SqlSession,
        is_dry: bool,
    ) -> Result<bool, Failure> {
        let Some(comparison) = self.comparisons.front_mut() else { return Ok(false) };
        if comparison.step(session).await? {
            return Ok(true);
        }
        if self.may_list && !is_dry {
            comparison.list_found(session).await?;
        }
        if !comparison.found.is_empty() {
            self.relays.insert(comparison.relay().to_owned());
        }
        self.is_incomplete |= comparison.found.len() >= MAX_UNACCOUNTED;
        self.unaccounted.extend(comparison.found.drain(..).map(|row| row.id));
        self.comparisons.pop_front();
        Ok(true)
    }

    /// Whether a row has arrived among `rows` since the comparisons. `pgoutbox.drop_partition` would miss one that has
    /// an old `xid`.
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

    /// Valid once [`ReceiptProof::step`] has returned false.
    pub(super) fn kept_rows(&self, table: &CleanedTable) -> KeptRows {
        let unaccounted = match (self.is_incomplete, &*self.unaccounted) {
            (true, _) => "true".to_owned(),
            (false, []) => "false".to_owned(),
            (false, ids) => format!(
                "(concat({}) = ANY ({}))",
                escape_identifier(&table.table.id),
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

/// Spares a scan while the horizon is younger than the retention period.
fn may_have_expired_rows(
    table: &CleanedTable,
    expected: &Expectation,
    expired_at: Timestamp,
) -> bool {
    let has_one_time = table.table.creation_time().is_some_and(|it| it.sql == table.time);
    !has_one_time || expected.since < Some(expired_at)
}
