//! Audits all rows of a relay's tables, across all its shards, for `pgoutbox audit`.
//!
//! The background audit also uses [`Audit`], for its connection and to keep the list of unaccounted
//! rows up to date.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{RenewedSession, is_persistent};
use pgoutbox_postgres_store::receipts::{AuditProgress, AuditStore, UnaccountedRow};
use pgoutbox_postgres_table::scan::TableFile;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use super::scope::{AuditScope, omission_reason, postponement_reason};
use super::search::{ReceiptSearch, WantedKeys};
use super::{Comparison, Expectation};
use crate::resend::SelectedRow;

/// The connection and configuration with which a relay is audited.
pub struct Audit {
    pub(super) session: RenewedSession,
    pub(super) source: PostgresConfig,
}

impl Audit {
    pub fn new(session: RenewedSession, source: &PostgresConfig) -> Self {
        Self { session, source: source.clone() }
    }

    /// Gives access to the stored results of the relay's audit: the list of unaccounted rows, and
    /// the progress.
    #[boxed]
    pub async fn findings<'a>(&'a mut self) -> Result<AuditStore<'a>, Failure> {
        let relay = self.source.sharding.set_name.as_deref().unwrap_or_default();
        Ok(AuditStore { session: self.session.get().await?, relay })
    }

    /// Scans every table, and adds its unaccounted rows to the list. Returns the number of compared
    /// rows, and a message for each table that was omitted in whole or in part.
    #[boxed]
    pub async fn run(&mut self) -> Result<(u64, Vec<String>), Failure> {
        let listed = self.recheck_unaccounted().await?;
        let scope = self.scope().await?;
        let mut compared = 0;
        let mut omitted = Vec::new();
        let mut all_accounted = listed.is_empty();

        for expected in scope.catalog.tables.values().filter_map(|it| scope.expectation(it)) {
            if expected.receipts_needed_since.is_none() {
                omitted.extend(omission_reason(expected.known.state(), &expected.table));
                continue;
            }
            // The newest rows may be exempt for now, if their creation time has no time zone. The
            // table is then reported as partly omitted, and still compared.
            omitted.extend(postponement_reason(expected.known.state(), &expected.table));
            match self.compare(expected, &listed).await {
                Ok(comparison) => {
                    compared += comparison.compared;
                    if !comparison.unaccounted.is_empty() {
                        all_accounted = false;
                    }
                }
                // A retry would not help this table, but the others can still be audited.
                Err(failure) if is_persistent(&failure) => {
                    omitted.push(failure.to_string());
                    all_accounted = false;
                }
                Err(failure) => return Err(failure),
            }
        }

        // Every row committed before `processed_until` is processed, and so was compared above. If
        // none of them is unaccounted, store that time as the point up to which all rows
        // are accounted for, unless a later one is already stored.
        if all_accounted
            && let Some(until) = scope.processed_until()
            && scope.stored_progress.accounted_until.is_none_or(|stored| until > stored)
        {
            let progress =
                AuditProgress { accounted_until: Some(until), ..AuditProgress::default() };
            self.findings().await?.store_progress(&progress).await?;
        }
        Ok((compared, omitted))
    }

    /// Removes the listed rows that are accounted for by now, and returns the remaining ones.
    #[boxed]
    pub async fn recheck_unaccounted(&mut self) -> Result<Vec<UnaccountedRow>, Failure> {
        let mut listed = self.findings().await?.list_unaccounted().await?;
        if listed.is_empty() {
            return Ok(listed);
        }
        let scope = self.scope().await?;
        // The search for receipts needs the table to have a column with the creation time.
        for table in scope.catalog.tables.values().filter(|it| it.creation_time().is_some()) {
            let Some(expected) = scope.expectation(table) else { continue };
            let is_in_table = |row: &UnaccountedRow| row.may_be_in(table, &expected.known);
            let mut wanted = WantedKeys::default();
            for row in listed.iter().filter(|row| is_in_table(row)) {
                wanted.insert(row.key, row.created_at);
            }

            // The search removes from `wanted` the rows that now have a receipt or are parked.
            ReceiptSearch::default().run(self.session.get().await?, &expected, &mut wanted).await?;
            let resolved: Vec<_> = listed
                .extract_if(.., |row| is_in_table(row) && !wanted.contains(row.key))
                .collect();
            self.findings().await?.remove_unaccounted(&resolved).await?;
        }
        Ok(listed)
    }

    /// Selects listed rows for a resend, under the current names of their tables.
    #[boxed]
    pub async fn select_for_resend(
        &mut self,
        rows: &[UnaccountedRow],
    ) -> Result<Vec<SelectedRow>, Failure> {
        let scope = self.scope().await?;
        let mut selected = Vec::new();
        // The state of any one shard will do to match rows with tables.
        let Some(known) = scope.known.first() else { return Ok(selected) };
        for table in
            scope.catalog.tables.values().filter(|it| known.state().entry(it.oid).is_some())
        {
            selected.extend(rows.iter().filter(|row| row.may_be_in(table, known)).map(|row| {
                SelectedRow {
                    table: table.name.to_string(),
                    id: row.id.clone(),
                    created_at: row.created_at,
                }
            }));
        }
        Ok(selected)
    }

    pub(super) async fn scope(&mut self) -> Result<AuditScope, Failure> {
        AuditScope::read(self.session.get().await?, &self.source).await
    }

    /// Scans one whole table, and stores the unaccounted rows that are not `listed` yet.
    async fn compare(
        &mut self,
        expected: Expectation,
        listed: &[UnaccountedRow],
    ) -> Result<Comparison, Failure> {
        let session = self.session.get().await?;
        let files = TableFile::all(session, &expected.table, expected.table.oid).await?;
        let all_rows = |_: &TableFile| Some(Condition::all([]));
        let mut comparison = Comparison::begin(session, expected, &files, all_rows, listed).await?;
        while comparison.step(self.session.get().await?).await? {}
        comparison.store_unaccounted(self.session.get().await?).await?;
        Ok(comparison)
    }
}
