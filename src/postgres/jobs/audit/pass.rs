//! An operator's audit of all rows of a relay's tables, for all its shards.

use super::scope::{AuditScope, omission, postponement};
use super::search::{ReceiptSearch, WantedKeys};
use super::{Comparison, Expectation};
use crate::config::PostgresConfig;
use crate::postgres::client::{RenewedSession, is_lasting};
use crate::postgres::jobs::resend::SelectedRow;
use crate::postgres::store::receipts::{AuditProgress, Findings, UnaccountedRow};
use crate::postgres::table::scan::TableFile;
use crate::postgres::table::sql::Condition;
use crate::primitives::failure::Failure;

pub struct Audit {
    pub(super) session: RenewedSession,
    pub(super) source: PostgresConfig,
}

impl Audit {
    pub fn new(session: RenewedSession, source: &PostgresConfig) -> Self {
        Self { session, source: source.clone() }
    }

    pub async fn findings(&mut self) -> Result<Findings<'_>, Failure> {
        let relay = self.source.sharding.set.as_deref().unwrap_or_default();
        Ok(Findings { session: self.session.get().await?, relay })
    }

    /// Lists the unaccounted rows. Returns how many rows it has compared, and why it has omitted tables.
    pub async fn run(&mut self) -> Result<(u64, Vec<String>), Failure> {
        let listed = self.resolve().await?;
        let scope = self.scope().await?;
        let mut compared = 0;
        let mut omitted = Vec::new();
        let mut is_complete = listed.is_empty();
        for expected in scope.catalog.tables.values().filter_map(|it| scope.expectation(it)) {
            if expected.since.is_none() {
                omitted.extend(omission(&expected.state, &expected.table));
                continue;
            }
            omitted.extend(postponement(&expected.state, &expected.table));
            match self.compare(expected, &listed).await {
                Ok(comparison) => {
                    compared += comparison.compared;
                    is_complete &= comparison.found.is_empty();
                }
                Err(failure) if is_lasting(&failure) => {
                    omitted.push(failure.to_string());
                    is_complete = false;
                }
                Err(failure) => return Err(failure),
            }
        }
        let accounted_until = scope.published_until().filter(|_| is_complete);
        if accounted_until > scope.stored.accounted_until {
            self.findings()
                .await?
                .store(&AuditProgress { accounted_until, ..AuditProgress::default() })
                .await?;
        }
        Ok((compared, omitted))
    }

    /// Takes the rows off the list that have a receipt by now, and returns the others.
    pub async fn resolve(&mut self) -> Result<Vec<UnaccountedRow>, Failure> {
        let mut listed = self.findings().await?.list().await?;
        if listed.is_empty() {
            return Ok(listed);
        }
        let scope = self.scope().await?;
        for table in scope.catalog.tables.values().filter(|it| it.creation_time().is_some()) {
            let Some(expected) = scope.expectation(table) else { continue };
            let is_own = |row: &UnaccountedRow| row.may_be_in(table, &expected.state);
            let mut wanted = WantedKeys::default();
            listed
                .iter()
                .filter(|row| is_own(row))
                .for_each(|row| wanted.insert(row.key, row.created_at));
            ReceiptSearch::default().run(self.session.get().await?, &expected, &mut wanted).await?;
            let resolved: Vec<_> =
                listed.extract_if(.., |row| is_own(row) && !wanted.contains(row.key)).collect();
            self.findings().await?.remove(&resolved).await?;
        }
        Ok(listed)
    }

    /// Selects listed rows for a resend, under the current names of their tables.
    pub async fn locate(&mut self, rows: &[UnaccountedRow]) -> Result<Vec<SelectedRow>, Failure> {
        let scope = self.scope().await?;
        let mut selected = Vec::new();
        let Some(state) = scope.states().next() else { return Ok(selected) };
        for table in scope.catalog.tables.values().filter(|it| state.entry(it.oid).is_some()) {
            selected.extend(rows.iter().filter(|row| row.may_be_in(table, state)).map(|row| {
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

    async fn compare(
        &mut self,
        expected: Expectation,
        listed: &[UnaccountedRow],
    ) -> Result<Comparison, Failure> {
        let session = self.session.get().await?;
        let files = TableFile::all(session, &expected.table, expected.table.oid).await?;
        let mut comparison =
            Comparison::begin(session, expected, &files, |_| Some(Condition::all([])), listed)
                .await?;
        while comparison.step(self.session.get().await?).await? {}
        comparison.list_found(self.session.get().await?).await?;
        Ok(comparison)
    }
}
