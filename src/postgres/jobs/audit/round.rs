//! One round of the background audit. The tables share its read budget, and an unfinished scan continues in the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Audit;
use super::expiry::Expiry;
use super::scope::AuditScope;
use super::table_audit::{AuditCursor, TableAudit};
use crate::postgres::client::{CANCELED, LOCKED, is_lasting};
use crate::postgres::store::receipts::{
    AuditProgress, MAX_UNACCOUNTED, UnaccountedRow, current_horizon,
};
use crate::postgres::table::scan::REWRITTEN;
use crate::postgres::table::{Incarnation, Table};
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;
use crate::primitives::timestamp::Timestamp;

/// The pause after a round.
pub(super) const INTERVAL: Duration = Duration::from_secs(300);
const HOUR: Duration = Duration::from_secs(3600);
/// The longest pause between two scans of a changing table, in hours.
const MAX_PAUSE: f64 = 6.0;

pub(super) struct AuditRounds {
    pub(super) audit: Audit,
    /// The unfinished scans by table, which hold only for the server on which they began.
    running: BTreeMap<u32, TableAudit>,
    incarnation: Option<Incarnation>,
    /// The tables whose failure is already logged.
    failing: BTreeSet<u32>,
}

struct AuditRound {
    scope: AuditScope,
    now: Timestamp,
    /// Has exactly the audited tables.
    cursors: BTreeMap<u32, AuditCursor>,
    /// The horizons to move.
    horizons: BTreeMap<u32, Timestamp>,
}

impl AuditRounds {
    pub(super) fn new(audit: Audit) -> Self {
        Self { audit, running: BTreeMap::new(), incarnation: None, failing: BTreeSet::new() }
    }

    pub(super) async fn run(&mut self) -> Result<(), Failure> {
        let incarnation = Incarnation::read(self.audit.session.get().await?).await?;
        if self.incarnation.replace(incarnation.clone()) != Some(incarnation) {
            self.running.clear();
        }
        let listed = self.audit.resolve().await?;
        let scope = self.audit.scope().await?;
        let session = self.audit.session.get().await?;
        let now = current_horizon(session).await?.time;
        let expiry = Expiry::plan(session, &self.audit.source, &scope, now, &listed).await?;
        let mut round = AuditRound { scope, now, cursors: BTreeMap::new(), horizons: expiry.due() };
        self.begin_scans(&mut round, &listed).await?;
        self.continue_scans(&mut round).await?;
        expiry.apply(&mut self.audit, &round.horizons).await?;
        self.store(&round).await
    }

    /// Leaves in `horizons` only the tables that cannot be audited.
    async fn begin_scans(
        &mut self,
        round: &mut AuditRound,
        listed: &[UnaccountedRow],
    ) -> Result<(), Failure> {
        let AuditRound { scope, now, cursors, horizons } = round;
        let stored = scope.stored.cursors.as_deref().and_then(|it| serde_json::from_str(it).ok());
        let mut stored: BTreeMap<u32, AuditCursor> = stored.unwrap_or_default();
        for (oid, table) in &scope.catalog.tables {
            // A revoked privilege must not expire the receipts of a table that was audited before.
            let is_readable = table.may_select() || stored.contains_key(oid);
            let Some(expected) =
                scope.expectation(table).filter(|it| it.since.is_some() && is_readable)
            else {
                continue;
            };
            let cursor = cursors.entry(*oid).or_insert(stored.remove(oid).unwrap_or_default());
            let cutoff = horizons.remove(oid).filter(|time| cursor.cutoff != Some(*time));
            let is_running =
                self.running.get(oid).is_some_and(|it| it.comparison.expected.is_like(&expected));
            if is_running {
                continue;
            }
            self.running.remove(oid);
            if cutoff.is_none() && cursor.next_scan > Some(*now) {
                continue;
            }
            let session = self.audit.session.get().await?;
            match TableAudit::begin(session, scope, expected, cursor, cutoff, listed).await {
                Ok(scan) => drop(self.running.insert(*oid, scan)),
                Err(failure) => self.on_failure(table, failure)?,
            }
        }
        self.running.retain(|oid, _| cursors.contains_key(oid));
        Ok(())
    }

    /// The smallest scan comes first, and leaves the rest of its share to the larger ones.
    async fn continue_scans(&mut self, round: &mut AuditRound) -> Result<(), Failure> {
        let mut queue: Vec<_> = self
            .running
            .iter()
            .map(|(oid, it)| (it.comparison.scan.remaining_bytes(), *oid))
            .collect();
        queue.sort_unstable_by(|a, b| b.cmp(a));
        let mut budget = self.budget();
        while let Some((remaining, oid)) = queue.pop() {
            let Some(mut scan) = self.running.remove(&oid) else { continue };
            let share = budget / (queue.len() as u64 + 1);
            let result = self.read(&mut scan, remaining.saturating_sub(share)).await;
            budget = budget.saturating_sub(remaining - scan.comparison.scan.remaining_bytes());
            match result {
                Ok(true) => self.finish(round, scan).await?,
                Ok(false) => drop(self.running.insert(oid, scan)),
                Err(failure) => {
                    let table = Arc::clone(&scan.comparison.expected.table);
                    if !is_lasting(&failure) && failure.peer_code() != Some(REWRITTEN) {
                        self.running.insert(oid, scan);
                    }
                    self.on_failure(&table, failure)?;
                }
            }
        }
        Ok(())
    }

    /// Reads until only `leave` bytes remain, during half of the time. Returns whether the scan has ended.
    async fn read(
        &mut self,
        TableAudit { comparison, .. }: &mut TableAudit,
        leave: u64,
    ) -> Result<bool, Failure> {
        while let began = Instant::now()
            && comparison.step(self.audit.session.get().await?).await?
        {
            if comparison.scan.remaining_bytes() <= leave {
                return comparison.look_up(self.audit.session.get().await?).await.map(|()| false);
            }
            sleep(began.elapsed()).await;
        }
        Ok(true)
    }

    async fn finish(&mut self, round: &mut AuditRound, scan: TableAudit) -> Result<(), Failure> {
        let comparison = &scan.comparison;
        let table = &scan.comparison.expected.table;
        if let Some((first, incarnation)) = comparison.found.first().zip(self.incarnation.as_ref())
        {
            let findings = self.audit.findings().await?;
            incarnation.verify(findings.session).await?;
            comparison.list_found(findings.session).await?;
            warn!(table = %table.name, rows = comparison.found.len(), event = first.id, fix = format!("`{AUDIT}`"), "published rows have no receipt");
            // Rows that did not fit into the list must be compared again.
            if findings.list().await?.len().max(comparison.found.len()) >= MAX_UNACCOUNTED {
                return Ok(());
            }
        }
        let oid = table.oid;
        let bytes = comparison.scan.total_bytes();
        let (mut cursor, horizon) = scan.finish();
        // Scans for new rows may cost one table the budget of one round per hour.
        let pause = HOUR
            .mul_f64((bytes as f64 / self.budget() as f64).min(MAX_PAUSE))
            .min(sabotage::max_wait());
        if pause > INTERVAL {
            cursor.next_scan =
                Some(round.now.plus_micros(pause.as_micros().try_into().unwrap_or(0)));
        }
        round.cursors.insert(oid, cursor);
        round.horizons.extend(horizon.map(|time| (oid, time)));
        self.failing.remove(&oid);
        Ok(())
    }

    async fn store(
        &mut self,
        AuditRound { scope, cursors, .. }: &AuditRound,
    ) -> Result<(), Failure> {
        let findings = self.audit.findings().await?;
        let until = cursors.values().map(|it| it.until).fold(scope.published_until(), Option::min);
        let accounted_until = if findings.list().await?.is_empty() { until } else { None };
        let cursors = serde_json::to_string(cursors).ok();
        if cursors == scope.stored.cursors && accounted_until <= scope.stored.accounted_until {
            return Ok(());
        }
        findings.store(&AuditProgress { accounted_until, cursors, expired_before: None }).await
    }

    /// In bytes per round.
    fn budget(&self) -> u64 {
        self.audit.source.audit_budget as u64 / (HOUR.as_secs() / INTERVAL.as_secs())
    }

    /// The failure of one table delays no other. A failure of the connection ends the round.
    fn on_failure(&mut self, table: &Table, failure: Failure) -> Result<(), Failure> {
        let is_temporary = matches!(failure.peer_code(), Some(LOCKED | CANCELED | REWRITTEN));
        if !is_temporary && !is_lasting(&failure) {
            return Err(failure);
        }
        if !is_temporary && self.failing.insert(table.oid) {
            warn!(table = %table.name, %failure, fix = format!("`{AUDIT}`"), "cannot audit a table; its receipts do not expire");
        } else {
            debug!(table = %table.name, %failure, "audit of a table postponed");
        }
        Ok(())
    }
}
