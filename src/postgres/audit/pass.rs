//! One audit of a relay's tables, for all its shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::search::{ReceiptSearch, WantedKeys};
use super::{Comparison, Expectation, TableSize};
use crate::config::PostgresConfig;
use crate::outbox::time_micros;
use crate::postgres::client::is_lasting;
use crate::postgres::store::receipts::{
    self, AuditProgress, Findings, MAX_UNACCOUNTED, ReceiptSource, UnaccountedRow,
};
use crate::postgres::store::state::{Horizon, State};
use crate::postgres::store::{RenewedSession, Stored};
use crate::postgres::table::{Catalog, PgSnapshot, Progress, Table};
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// The relay does not scan a larger table again and again unless retention does so anyway.
const LARGE_TABLE: u64 = 1 << 30;
/// Receipts outlive a table's retention by this much. A daily partition is dropped up to a day late.
const RETENTION_MARGIN: Duration = Duration::from_secs(26 * 3600);

/// Successive audits. Each compares only the rows that were published since the previous one.
pub struct Audit {
    session: RenewedSession,
    source: PostgresConfig,
    relay: String,
    /// It omits large tables, continues from the stored cursors, and leaves half of the time to others.
    is_background: bool,
    /// By table; `None` until they are read.
    cursors: Option<BTreeMap<u32, AuditCursor>>,
}

/// The progress of a table when it was last audited.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct AuditCursor {
    snapshot: PgSnapshot,
    /// A new partition or horizon can bring rows with an old `xmin`.
    members: Vec<u32>,
    horizons: Vec<Option<Horizon>>,
}

/// The stored states of a relay's shards, and its tables.
struct AuditScope {
    relays: Vec<Stored>,
    states: Vec<State>,
    catalog: Catalog,
}

impl Audit {
    pub fn new(session: RenewedSession, source: &PostgresConfig, is_background: bool) -> Self {
        let relay = source.sharding.set.clone().unwrap_or_default();
        let cursors = (!is_background).then(BTreeMap::new);
        Self { session, source: source.clone(), relay, is_background, cursors }
    }

    pub fn session(&mut self) -> &mut RenewedSession {
        &mut self.session
    }

    pub async fn findings(&mut self) -> Result<Findings<'_>, Failure> {
        Ok(Findings { session: self.session.get().await?, relay: &self.relay })
    }

    /// Lists the unaccounted rows. Returns how many rows it has compared, and why it has omitted tables.
    pub async fn run(&mut self) -> Result<(u64, Vec<String>), Failure> {
        let listed = self.resolve().await?;
        let (scope, stored) = (self.scope().await?, self.findings().await?.progress().await?);
        let known = || serde_json::from_str(stored.cursors.as_deref()?).ok();
        let mut cursors = self.cursors.clone().or_else(known).unwrap_or_default();
        cursors.retain(|oid, _| scope.catalog.tables.contains_key(oid));
        let (mut compared, mut omitted, mut is_complete) = (0, Vec::new(), listed.is_empty());
        for table in scope.catalog.tables.values() {
            let Some(mut expected) =
                self.expectation(&scope, table).filter(|it| it.since.is_some())
            else {
                omitted.extend(scope.states.first().and_then(|state| omission(state, table, None)));
                continue;
            };
            omitted.extend(postponement(&expected.state, table));
            expected.exempt_before(stored.expired_before);
            let cursor = AuditCursor::of(&scope.states, table);
            let previous = cursors.get(&table.oid).filter(|it| it.precedes(&cursor));
            if previous == Some(&cursor) {
                continue;
            }
            match self.compare(expected, previous, &listed).await {
                Ok(Some(comparison)) => {
                    compared += comparison.compared;
                    is_complete &= comparison.found.is_empty();
                    // Rows that did not fit into the list must be compared again.
                    if self.findings().await?.list().await?.len() < MAX_UNACCOUNTED {
                        cursors.insert(table.oid, cursor);
                    }
                }
                Ok(None) => {}
                Err(failure) if is_lasting(&failure) => {
                    omitted.push(failure.to_string());
                    is_complete = false;
                }
                Err(failure) => return Err(failure),
            }
        }
        let accounted_until = scope.published_until().filter(|_| is_complete);
        if compared > 0 || accounted_until > stored.accounted_until {
            let cursors = serde_json::to_string(&cursors).ok().filter(|_| self.is_background);
            self.findings()
                .await?
                .store(&AuditProgress { accounted_until, cursors, expired_before: None })
                .await?;
        }
        self.cursors = Some(cursors);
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
            let Some(expected) = self.expectation(&scope, table) else { continue };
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

    /// Deletes old receipts. Call it after [`Audit::run`], because their rows cannot be compared afterwards.
    pub(super) async fn expire(&mut self) -> Result<(), Failure> {
        let periods = self
            .source
            .kinds()
            .filter_map(|it| Some(it.retention.as_ref()?.keep + RETENTION_MARGIN));
        let keep = periods.fold(self.source.receipt_retention, Duration::max);
        let findings = self.findings().await?;
        let now = receipts::current_horizon(findings.session).await?.time.as_micros();
        let before = Timestamp::from_micros(
            now.saturating_sub(keep.as_micros().try_into().unwrap_or(i64::MAX)).max(0),
        );
        let mut expired = Vec::new();
        for source in ReceiptSource::all(findings.session, findings.relay).await? {
            expired.extend(source.has_expired(findings.session, before).await?.then_some(source));
        }
        if expired.is_empty() || findings.list().await?.len() >= MAX_UNACCOUNTED {
            return Ok(());
        }
        findings
            .store(&AuditProgress { expired_before: Some(before), ..AuditProgress::default() })
            .await?;
        for source in expired {
            while let began = Instant::now()
                && receipts::expire(self.session.get().await?, &source, before).await?
            {
                sleep(began.elapsed()).await;
            }
        }
        Ok(())
    }

    /// `None` for a table that is omitted.
    async fn compare(
        &mut self,
        expected: Expectation,
        previous: Option<&AuditCursor>,
        listed: &[UnaccountedRow],
    ) -> Result<Option<Comparison>, Failure> {
        let size = TableSize::read(self.session.get().await?, &expected.table).await?;
        if self.is_background && omission(&expected.state, &expected.table, Some(&size)).is_some() {
            return Ok(None);
        }
        let horizon = previous.map_or(0, |it| it.snapshot.xmin());
        let (name, is_new) =
            (expected.table.name.clone(), Progress { horizon, ..Progress::default() }.is_recent());
        let mut comparison = Comparison::new(expected, &is_new, size, listed);
        while let began = Instant::now()
            && comparison.step(self.session.get().await?).await?
        {
            sleep(if self.is_background { began.elapsed() } else { Duration::ZERO }).await;
        }
        self.findings().await?.add(&comparison.found).await?;
        if let Some(first) = comparison.found.first().filter(|_| self.is_background) {
            warn!(table = %name, rows = comparison.found.len(), event = first.id, fix = format!("`{AUDIT}`"), "published rows have no receipt");
        }
        Ok(Some(comparison))
    }

    /// The states are read first: whatever they call published has its receipt or its parked row by then.
    async fn scope(&mut self) -> Result<AuditScope, Failure> {
        let session = self.session.get().await?;
        let relays = Stored::all(session).await?;
        let shards = relays.iter().filter(|it| it.set() == self.relay && it.is_trusted);
        let states =
            shards.filter_map(Stored::current).filter(|it| !it.is_pending()).cloned().collect();
        Ok(AuditScope {
            states,
            relays,
            catalog: Catalog::read(session, &self.source, Vec::new()).await?,
        })
    }

    fn expectation(&self, scope: &AuditScope, table: &Arc<Table>) -> Option<Expectation> {
        let mut expected =
            Expectation::new(&self.relay, table, scope.states.first()?, &scope.relays);
        scope.states.iter().for_each(|state| expected.add(state, table));
        Some(expected)
    }
}

impl AuditScope {
    /// The time before which every committed row counts as published.
    fn published_until(&self) -> Option<Timestamp> {
        let of_shard = |state: &State| {
            let is_audited = state.registry.tables.values().any(|it| it.horizon.is_some());
            let at = state.checkpoint.at.as_ref().filter(|_| {
                is_audited && state.registry.tables.values().all(|it| it.pin.is_none())
            })?;
            time_micros(at.as_bytes()).map(Timestamp::from_micros)
        };
        self.states.iter().map(of_shard).min().flatten()
    }
}

impl AuditCursor {
    fn of(states: &[State], table: &Table) -> Self {
        let snapshots = states.iter().map(|state| state.progress(table.oid).snapshot);
        Self {
            snapshot: snapshots.reduce(|all, next| all.intersection(&next)).unwrap_or_default(),
            members: table.members.clone(),
            horizons: states.iter().map(|state| state.horizon(table.oid, table)).collect(),
        }
    }

    /// Whether the rows that were published between the two have a recent `xmin`.
    fn precedes(&self, later: &Self) -> bool {
        later.members.iter().all(|oid| self.members.contains(oid))
            && self.horizons == later.horizons
            && later.snapshot.xmin() >= self.snapshot.xmin()
    }
}

/// Why the audit omits a table. With its `size`, that of the relay's own audit.
pub fn omission(state: &State, table: &Table, size: Option<&TableSize>) -> Option<String> {
    let reason = if state.mark(table).is_some() {
        "it is polled by a status column, which others can set too"
    } else if table.creation_time().is_none() {
        "it has no `created_at` column, which tells new rows from updated ones"
    } else if table.receipt_columns().is_none() {
        "its ID is a timestamp"
    } else if state.horizon(table.oid, table).is_none() {
        "the relay has not started to expect receipts for it"
    } else if table.config.retention.is_none() && size.is_some_and(|it| it.bytes > LARGE_TABLE) {
        "it exceeds 1 GiB and has no `retention`, so only `pgoutbox audit` scans it"
    } else {
        return None;
    };
    Some(format!("table `{}` is not audited: {reason}", table.name))
}

/// Why the audit exempts even the newest rows of a table for now.
pub fn postponement(state: &State, table: &Table) -> Option<String> {
    let column = table.creation_time().filter(|it| it.lead > 0)?;
    let from = column.surely_after(state.horizon(table.oid, table)?.time);
    // Local time can be behind UTC too.
    (Timestamp::now() < column.surely_after(from)).then(|| {
        format!("table `{}` is audited only where {} is {from} or later, because that column has no time zone", table.name, column.sql)
    })
}
