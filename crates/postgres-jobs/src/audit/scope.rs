//! Reads the tables and stored states on which an audit works. It also explains why a table is not
//! audited.
//!
//! A relay without shards counts as its own only shard.

use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::receipts::{AuditProgress, AuditStore, KnownTables};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::Expectation;

/// The stored states of a relay's shards, and its tables.
pub(super) struct AuditScope {
    /// The name that the relay's shards share.
    pub(super) relay: String,
    /// The stored states of all relays in the database.
    relays: Vec<StoredState>,
    /// The known tables of each of [`Self::shards`].
    pub(super) known: Vec<KnownTables>,
    /// The descriptions of the configured outbox tables.
    pub(super) catalog: Catalog,
    /// How far earlier audits have got, and the time before which receipts may have expired.
    pub(super) stored_progress: AuditProgress,
}

impl AuditScope {
    /// Reads the scope. The states come first, so that every row that they record as processed
    /// already has its receipt or parked event when later queries look for it.
    pub(super) async fn read(
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Self, Failure> {
        let relay = source.sharding.set_name.clone().unwrap_or_default();
        let additional_table_oids = Vec::new();
        let mut scope = Self {
            relays: StoredState::all(session).await?,
            known: Vec::new(),
            catalog: Catalog::read(session, source, additional_table_oids).await?,
            stored_progress: AuditStore { session, relay: &relay }.progress().await?,
            relay,
        };
        scope.known = scope.states().map(KnownTables::new).collect();
        Ok(scope)
    }

    /// Returns the stored record and the state of each of the relay's shards. It omits a shard that
    /// is untrusted, has a state in an old format, or is not active yet.
    pub(super) fn shards(&self) -> impl Iterator<Item = (&StoredState, &State)> {
        let own = self.relays.iter().filter(|it| it.set_name() == self.relay && it.is_trusted);
        own.filter_map(|stored| {
            let state = stored.current_state().filter(|state| !state.is_pending_shard())?;
            Some((stored, state))
        })
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &State> {
        self.shards().map(|(_, state)| state)
    }

    /// Returns whether a shard is *untrusted*: its state was copied from another database.
    pub(super) fn has_untrusted_shard(&self) -> bool {
        self.relays.iter().any(|it| it.set_name() == self.relay && !it.is_trusted)
    }

    /// Returns the rows of `table` that need a receipt, or `None` if no shard has a usable state.
    pub(super) fn expectation(&self, table: &Arc<Table>) -> Option<Expectation> {
        // Any shard's state will do here, because only `add_shard` adds rows.
        let mut expected =
            Expectation::new(&self.relay, table, self.known.first()?.clone(), &self.relays);
        for state in self.states() {
            expected.add_shard(state, table);
        }
        expected.exempt_before(self.stored_progress.expired_before);
        Some(expected)
    }

    /// Returns the time before which every committed row is processed, or `None` if that is unknown
    /// for any shard.
    pub(super) fn processed_until(&self) -> Option<Timestamp> {
        // `None` sorts first, so one unknown time makes the minimum unknown.
        self.states().map(State::processed_until).min().flatten()
    }
}

/// Returns a message that says why the audit omits this table, or `None` if the table is audited.
pub fn omission_reason(state: &State, table: &Table) -> Option<String> {
    let reason = if state.polled_status_column(table).is_some() {
        "it is polled by a status column, which others can set too"
    } else if table.creation_time().is_none() {
        "it has no `created_at` column, which tells new rows from updated ones"
    } else if table.receipt_signature().is_none() {
        // A timestamp ID cannot be matched with parked events; see `Table::receipt_signature`.
        "its ID is a timestamp"
    } else if state.receipt_horizon(table.oid, table).is_none() {
        "the relay has not started to expect receipts for it"
    } else if !table.may_select() {
        "the relay's role cannot read all its rows"
    } else {
        return None;
    };
    Some(format!("table `{}` is not audited: {reason}", table.name))
}

/// Returns a message if the audit must exempt even the table's newest rows for now.
///
/// A creation time without a time zone may be the writer's local time, and so be hours ahead of
/// UTC. Only a value that exceeds the receipt horizon by the largest such difference proves that
/// its row was written after the horizon.
pub fn postponement_reason(state: &State, table: &Table) -> Option<String> {
    let column = table.creation_time().filter(|it| it.max_lead_micros > 0)?;
    // A row is audited only if its creation time is `from` or later.
    let from = column.surely_after(state.receipt_horizon(table.oid, table)?.time);
    // The writer's time zone can instead be behind UTC. The values of new rows then reach `from`
    // hours after UTC does, so the same margin is added again.
    let postponed_until = column.surely_after(from);
    (Timestamp::now() < postponed_until).then(|| {
        format!("table `{}` is audited only where {} is {from} or later, because that column has no time zone", table.name, column.sql)
    })
}
