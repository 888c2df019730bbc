//! Performs the periodic runs of the background audit.
//!
//! A run scans the tables for unaccounted rows, resends those that were certainly not sent, and
//! then expires old receipts. The tables share a budget of bytes to read, and an unfinished scan
//! continues in the next run.
//!
//! An audited table's receipt horizon advances to the cutoff only after a scan has compared the
//! earlier rows with their receipts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{CANCELED, LOCK_NOT_AVAILABLE, is_persistent};
use pgoutbox_postgres_store::latest_session::LatestSession;
use pgoutbox_postgres_store::receipts::{
    AuditProgress, MAX_UNACCOUNTED, UnaccountedRow, current_receipt_horizon,
};
use pgoutbox_postgres_table::scan::REWRITTEN;
use pgoutbox_postgres_table::{ServerRun, Table};
use pgoutbox_primitives::advice::AUDIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use super::Audit;
use super::automatic_resend::AutomaticResend;
use super::expiry::Expiry;
use super::repair::{RepairRecord, RepairSearch};
use super::scope::AuditScope;
use super::table_audit::{AuditCursor, TableAudit};

/// The pause after a run.
pub(super) const RUN_INTERVAL: Duration = Duration::from_secs(300);
const HOUR: Duration = Duration::from_secs(3600);
/// The longest pause between two scans of a changing table.
const MAX_SCAN_PAUSE_HOURS: f64 = 6.0;
/// How long a run waits for its resend. The rows of a longer one stay listed until the next run.
const MAX_RESEND_WAIT: Duration = Duration::from_secs(60);
/// The pause between two checks of that resend, which also suffices for its last receipts to be
/// stored.
const RESEND_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the background audit keeps in memory between runs.
pub(super) struct AuditRuns {
    pub(super) audit: Audit,
    resend: AutomaticResend,
    /// The unfinished scans, by table OID.
    running: BTreeMap<u32, TableAudit>,
    /// Identifies the server process on which those scans began. A restart or failover invalidates
    /// them.
    server_run: Option<ServerRun>,
    /// The OIDs of the tables whose failure is already logged.
    failing: BTreeSet<u32>,
}

/// The working state of a single run.
struct AuditRun {
    scope: AuditScope,
    now: Timestamp,
    /// What the completed scans have covered, by table OID. Every audited table has an entry, and
    /// no other does.
    cursors: BTreeMap<u32, AuditCursor>,
    /// The times to which receipt horizons advance at the end of the run, by table OID.
    horizons: BTreeMap<u32, Timestamp>,
}

impl AuditRuns {
    pub(super) fn new(audit: Audit, resend: AutomaticResend) -> Self {
        Self { audit, resend, running: BTreeMap::new(), server_run: None, failing: BTreeSet::new() }
    }

    /// Audits once. Receipts expire only while `latest_session` is current.
    pub(super) async fn run(&mut self, latest_session: &LatestSession) -> Result<(), Failure> {
        let server_run = ServerRun::read(self.audit.session.get().await?).await?;
        let previous_run = self.server_run.replace(server_run.clone());
        if previous_run != Some(server_run) {
            self.running.clear();
        }

        let unaccounted = self.audit.recheck_unaccounted().await?;
        let scope = self.audit.scope().await?;
        let session = self.audit.session.get().await?;
        // This call only serves to read the server's clock.
        let now = current_receipt_horizon(session).await?.time;
        let session_micros = i64::try_from(latest_session.age().as_micros()).unwrap_or(0);
        let session_start = now.plus_micros(-session_micros);
        let expiry = Expiry::plan(session, &self.audit.source, &scope, now, &unaccounted).await?;

        let mut run =
            AuditRun { scope, now, cursors: BTreeMap::new(), horizons: expiry.due_horizons() };
        self.begin_scans(&mut run, &unaccounted).await?;
        for cursor in run.cursors.values_mut() {
            // An earlier release may have run until this session began.
            cursor.repair.get_or_insert_with(|| RepairRecord::new(session_start));
        }
        self.continue_scans(&mut run).await?;
        let is_resending = self.repair(&mut run, latest_session).await?;
        expiry.apply(&mut self.audit, &run.horizons, latest_session).await?;
        self.store_progress(&run).await?;

        if is_resending {
            self.unlist_resent_rows().await?;
        }
        Ok(())
    }

    /// Resends the rows that need it, and returns whether there are any. A resend that cannot be
    /// submitted is left to the next run, so that receipts still expire.
    async fn repair(
        &mut self,
        run: &mut AuditRun,
        latest_session: &LatestSession,
    ) -> Result<bool, Failure> {
        let session = self.audit.session.get().await?;
        let repair = RepairSearch { session, scope: &run.scope, now: run.now };
        let result = Box::pin(repair.run(&self.resend, &mut run.cursors, latest_session)).await;
        match result {
            Ok(is_resending) => Ok(is_resending),
            Err(failure) => {
                warn!(%failure, "the audit cannot resend rows yet");
                // The failure may have left a transaction open.
                self.audit.session.close();
                Ok(false)
            }
        }
    }

    /// Waits for the run's resend, and takes its rows off the list, so that their alert does not
    /// last until the next run.
    async fn unlist_resent_rows(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + MAX_RESEND_WAIT.min(sabotage::max_wait());
        while Instant::now() < deadline {
            sleep(RESEND_CHECK_INTERVAL).await;
            let session = self.audit.session.get().await?;
            if !self.resend.has_job_within(session, RESEND_CHECK_INTERVAL).await? {
                break;
            }
        }
        self.audit.recheck_unaccounted().await.map(drop)
    }

    /// Begins a scan of each table that is due for one.
    ///
    /// It removes the audited tables from `run.horizons`, because their horizons may advance only
    /// after a scan. The tables that cannot be audited remain there, so their receipts expire
    /// without a scan.
    async fn begin_scans(
        &mut self,
        run: &mut AuditRun,
        unaccounted: &[UnaccountedRow],
    ) -> Result<(), Failure> {
        let AuditRun { scope, now, cursors, horizons } = run;
        let stored_cursors =
            scope.stored_progress.cursors.as_deref().and_then(|it| serde_json::from_str(it).ok());
        let mut stored_cursors: BTreeMap<u32, AuditCursor> = stored_cursors.unwrap_or_default();
        for (oid, table) in &scope.catalog.tables {
            // A table that was audited before still counts as audited if the privilege to read it
            // has since been revoked. Its receipts would otherwise expire without a
            // scan.
            let is_or_was_readable = table.may_select() || stored_cursors.contains_key(oid);
            let Some(expected) = scope.expectation(table) else { continue };
            if expected.receipts_needed_since.is_none() || !is_or_was_readable {
                continue;
            }

            let cursor =
                cursors.entry(*oid).or_insert(stored_cursors.remove(oid).unwrap_or_default());
            // A table is scanned only once for each cutoff.
            let cutoff = horizons.remove(oid).filter(|time| cursor.cutoff != Some(*time));
            // A running scan continues unless the table's name, the relay's slots or the time since
            // which receipts are needed has changed.
            let is_running = self
                .running
                .get(oid)
                .is_some_and(|it| it.comparison.expected.is_compatible_with(&expected));
            if is_running {
                continue;
            }

            self.running.remove(oid);
            // `finish_scan` sets a pause after the scan of a large table. Only receipts that are
            // due to expire cut that pause short.
            let is_paused = cursor.next_scan.is_some_and(|next_scan| next_scan > *now);
            if cutoff.is_none() && is_paused {
                continue;
            }
            let session = self.audit.session.get().await?;
            match TableAudit::begin(session, scope, expected, cursor, cutoff, unaccounted).await {
                Ok(scan) => {
                    self.running.insert(*oid, scan);
                }
                Err(failure) => self.on_failure(table, failure)?,
            }
        }
        self.running.retain(|oid, _| cursors.contains_key(oid));
        Ok(())
    }

    /// Divides the run's budget equally among the running scans. The smallest scan runs first, so
    /// that the larger ones can use the rest of its share.
    async fn continue_scans(&mut self, run: &mut AuditRun) -> Result<(), Failure> {
        let mut queue: Vec<_> = self
            .running
            .iter()
            .map(|(oid, it)| (it.comparison.scan.remaining_bytes(), *oid))
            .collect();
        queue.sort_unstable_by(|a, b| b.cmp(a));
        let mut budget = self.bytes_per_run();
        while let Some((remaining, oid)) = queue.pop() {
            let Some(mut scan) = self.running.remove(&oid) else { continue };
            let share = budget / (queue.len() as u64 + 1);
            let result = self.scan_until(&mut scan, remaining.saturating_sub(share)).await;
            budget = budget.saturating_sub(remaining - scan.comparison.scan.remaining_bytes());
            match result {
                Ok(has_ended) if has_ended => self.finish_scan(run, scan).await?,
                Ok(_) => {
                    self.running.insert(oid, scan);
                }
                Err(failure) => {
                    let table = Arc::clone(&scan.comparison.expected.table);
                    // The scan is abandoned if a retry would fail in the same way, or if the table
                    // was rewritten, which moves its rows and so invalidates
                    // the scan's position.
                    let can_resume =
                        !is_persistent(&failure) && failure.error_code() != Some(REWRITTEN);
                    if can_resume {
                        self.running.insert(oid, scan);
                    }
                    self.on_failure(&table, failure)?;
                }
            }
        }
        Ok(())
    }

    /// Continues a scan until at most `bytes_to_leave` are unread, and returns whether it has
    /// ended. It sleeps as long as each step took, which halves the load on the server.
    async fn scan_until(
        &mut self,
        TableAudit { comparison, .. }: &mut TableAudit,
        bytes_to_leave: u64,
    ) -> Result<bool, Failure> {
        loop {
            let began = Instant::now();
            let has_more = comparison.step(self.audit.session.get().await?).await?;
            if !has_more {
                return Ok(true);
            }
            if comparison.scan.remaining_bytes() <= bytes_to_leave {
                // Before the scan pauses, the rows that it has buffered are compared with their
                // receipts, which frees their memory.
                comparison.compare_batch(self.audit.session.get().await?).await?;
                return Ok(false);
            }
            sleep(began.elapsed()).await;
        }
    }

    /// Stores the unaccounted rows of an ended scan, and puts the table's new cursor and receipt
    /// horizon into `run`.
    async fn finish_scan(&mut self, run: &mut AuditRun, scan: TableAudit) -> Result<(), Failure> {
        let comparison = &scan.comparison;
        let table = &scan.comparison.expected.table;
        if let Some(first) = comparison.unaccounted.first()
            && let Some(server_run) = &self.server_run
        {
            // `findings` gives access to the audit's stored results.
            let audit_store = self.audit.findings().await?;
            // The rows are listed only if the server has not restarted or failed over since the
            // scan began.
            server_run.verify(audit_store.session).await?;
            comparison.store_unaccounted(audit_store.session).await?;
            warn!(table = %table.name, rows = comparison.unaccounted.len(), event = first.id, fix = format!("`{AUDIT}`"), "processed rows have no receipt");
            // The stored list of unaccounted rows has a size limit. If that is reached, some rows
            // may not have fit. The table then keeps its old cursor and receipt
            // horizon, so that a later scan finds those rows again.
            if audit_store.list_unaccounted().await?.len().max(comparison.unaccounted.len())
                >= MAX_UNACCOUNTED
            {
                return Ok(());
            }
        }

        let oid = table.oid;
        let bytes = comparison.scan.total_bytes();
        let (mut cursor, horizon) = scan.finish();
        // Large tables are scanned less often. For example, a scan that has used the budget of
        // three runs is followed by a pause of three hours.
        let pause_hours = (bytes as f64 / self.bytes_per_run() as f64).min(MAX_SCAN_PAUSE_HOURS);
        let pause = HOUR.mul_f64(pause_hours).min(sabotage::max_wait());
        if pause > RUN_INTERVAL {
            cursor.next_scan = Some(run.now.plus_micros(pause.as_micros().try_into().unwrap_or(0)));
        }
        cursor.repair = run.cursors.remove(&oid).and_then(|previous| previous.repair);
        run.cursors.insert(oid, cursor);
        if let Some(time) = horizon {
            run.horizons.insert(oid, time);
        }
        self.failing.remove(&oid);
        Ok(())
    }

    /// Stores the cursors, and the time until which all rows are accounted for, if either has
    /// advanced.
    async fn store_progress(
        &mut self,
        AuditRun { scope, cursors, .. }: &AuditRun,
    ) -> Result<(), Failure> {
        let audit_store = self.audit.findings().await?;
        // The rows committed before `until` are processed by every shard, and compared in every
        // table. `None` sorts first, so the result is `None` if any of those times is
        // unknown.
        let until = cursors.values().map(|it| it.until).fold(scope.processed_until(), Option::min);
        // The stored time does not advance while any row is listed as unaccounted.
        let accounted_until =
            if audit_store.list_unaccounted().await?.is_empty() { until } else { None };
        let cursors = serde_json::to_string(cursors).ok();
        let has_advanced = accounted_until.is_some_and(|until| {
            scope.stored_progress.accounted_until.is_none_or(|stored| until > stored)
        });
        if cursors == scope.stored_progress.cursors && !has_advanced {
            return Ok(());
        }
        // A field that is `None` keeps its stored value.
        audit_store
            .store_progress(&AuditProgress { accounted_until, cursors, expired_before: None })
            .await
    }

    /// Converts `audit_budget`, which is in bytes per hour, to the bytes that one run may read.
    fn bytes_per_run(&self) -> u64 {
        self.audit.source.audit_budget as u64 / (HOUR.as_secs() / RUN_INTERVAL.as_secs())
    }

    /// Logs a failure that concerns only this table, so that the other tables continue. Any other
    /// failure, such as a lost connection, is returned and ends the run.
    fn on_failure(&mut self, table: &Table, failure: Failure) -> Result<(), Failure> {
        let is_temporary =
            matches!(failure.error_code(), Some(LOCK_NOT_AVAILABLE | CANCELED | REWRITTEN));
        if !is_temporary && !is_persistent(&failure) {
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
