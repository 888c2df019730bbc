//! The tables that an audit covers, and why it omits others.

use std::sync::Arc;

use super::Expectation;
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::postgres::store::Stored;
use crate::postgres::store::receipts::{AuditProgress, Findings};
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, Table};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

/// The stored states of a relay's shards, and its tables.
pub(super) struct AuditScope {
    pub(super) relay: String,
    /// All those of the database.
    relays: Vec<Stored>,
    pub(super) catalog: Catalog,
    pub(super) stored: AuditProgress,
}

impl AuditScope {
    /// The states are read first: whatever they call published has its receipt or its parked row by then.
    pub(super) async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Self, Failure> {
        let relay = source.sharding.set.clone().unwrap_or_default();
        Ok(Self {
            relays: Stored::all(session).await?,
            catalog: Catalog::read(session, source, Vec::new()).await?,
            stored: Findings { session, relay: &relay }.progress().await?,
            relay,
        })
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = (&Stored, &State)> {
        let own = self.relays.iter().filter(|it| it.set() == self.relay && it.is_trusted);
        own.filter_map(|it| Some((it, it.current().filter(|state| !state.is_pending())?)))
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &State> {
        self.shards().map(|(_, state)| state)
    }

    /// Whether a shard awaits `recover`, so that it is unknown which receipts it needs.
    pub(super) fn has_untrusted_shard(&self) -> bool {
        self.relays.iter().any(|it| it.set() == self.relay && !it.is_trusted)
    }

    pub(super) fn expectation(&self, table: &Arc<Table>) -> Option<Expectation> {
        let mut expected =
            Expectation::new(&self.relay, table, self.states().next()?, &self.relays);
        self.states().for_each(|state| expected.add(state, table));
        expected.exempt_before(self.stored.expired_before);
        Some(expected)
    }

    /// The time before which every committed row counts as published.
    pub(super) fn published_until(&self) -> Option<Timestamp> {
        self.states().map(State::published_until).min().flatten()
    }
}

/// Why the audit omits a table.
pub fn omission(state: &State, table: &Table) -> Option<String> {
    let reason = if state.mark(table).is_some() {
        "it is polled by a status column, which others can set too"
    } else if table.creation_time().is_none() {
        "it has no `created_at` column, which tells new rows from updated ones"
    } else if table.receipt_columns().is_none() {
        "its ID is a timestamp"
    } else if state.horizon(table.oid, table).is_none() {
        "the relay has not started to expect receipts for it"
    } else if !table.may_select() {
        "the relay's role cannot read all its rows"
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
