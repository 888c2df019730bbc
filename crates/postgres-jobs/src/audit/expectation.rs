//! Derives from the stored state which rows of a table must have a receipt, as SQL conditions for
//! the audit and retention. Those are the rows that a shard of the relay has processed, unless they
//! are exempt or precede the receipt horizon.

use std::sync::Arc;

use pgoutbox_postgres_state::{ReceiptHorizon, State};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::receipts::KnownTables;
use pgoutbox_postgres_table::Table;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::timestamp::Timestamp;

/// The rows of one table for which one relay, with all its shards, must have a receipt.
#[derive(Clone, Debug)]
pub struct Expectation {
    /// The name that the relay's shards share.
    pub relay: String,
    pub table: Arc<Table>,
    /// The tables in the state of any one shard, which decide which table a receipt belongs to.
    pub known: KnownTables,
    /// The slots of all shards, under which the relay's parked events are stored.
    pub(super) slots: Vec<String>,
    shards: Vec<ShardRows>,
    /// The earliest creation time of a row that can need a receipt, or `None` if no row needs one.
    pub receipts_needed_since: Option<Timestamp>,
}

/// The rows for which one shard is responsible.
#[derive(Clone, Debug)]
struct ShardRows {
    /// The OID of the table that the shard reads, which may be a parent or a partition of the
    /// audited one.
    source_oid: u32,
    /// Selects the shard's rows that need a receipt once they are processed.
    events: Condition,
    processed: Condition,
}

impl Expectation {
    /// Creates an expectation without any rows. `relays` has the stored states of all relays in the
    /// database.
    pub fn new(
        relay: &str,
        table: &Arc<Table>,
        known: KnownTables,
        relays: &[StoredState],
    ) -> Self {
        let slots = relays.iter().filter(|it| it.set_name() == relay).map(|it| it.row.slot.clone());
        Self {
            relay: relay.to_owned(),
            table: Arc::clone(table),
            known,
            slots: slots.collect(),
            shards: Vec::new(),
            receipts_needed_since: None,
        }
    }

    /// Adds the rows of the shard that has this `state`. The shard reads `source_table`, which is
    /// the audited table, its parent or one of its partitions. Without a receipt horizon,
    /// nothing is added.
    pub fn add_shard(&mut self, state: &State, source_table: &Table) {
        let Some(horizon) = state.receipt_horizon(source_table.oid, &self.table) else { return };
        self.receipts_needed_since =
            Some(self.receipts_needed_since.map_or(horizon.time, |since| since.min(horizon.time)));

        let events = Condition::from_sql(format!(
            "{} AND tableoid = ANY (ARRAY{:?}::oid[]) AND {} IS TRUE",
            state.needs_receipt_sql(source_table.oid, &self.table),
            source_table.member_oids,
            state.row_filter_sql(source_table)
        ));
        let processed = state.processed_sql(source_table);
        self.shards.push(ShardRows { source_oid: source_table.oid, events, processed });
    }

    /// Adds what another shard of the relay expects.
    pub fn merge(&mut self, other: &Self) {
        self.receipts_needed_since =
            self.receipts_needed_since.into_iter().chain(other.receipts_needed_since).min();
        self.shards.extend_from_slice(&other.shards);
    }

    /// Exempts the rows created before `time`, whose receipts may have expired. `None` exempts
    /// nothing.
    pub fn exempt_before(&mut self, time: Option<Timestamp>) {
        if let Some(time) = time
            && let Some(since) = self.receipts_needed_since
            && time > since
        {
            // Select the later rows by their creation time alone. A horizon also tests each row's
            // `xmin`, but every row passes that test with `xid: 0`.
            let later =
                Condition::from_sql(ReceiptHorizon { xid: 0, time }.later_rows_sql(&self.table));
            for shard in &mut self.shards {
                shard.events = later.and(&shard.events);
            }
            self.receipts_needed_since = Some(time);
        }
    }

    /// Returns whether a scan that began with this expectation can continue under the `later` one.
    pub(super) fn is_compatible_with(&self, later: &Self) -> bool {
        (&self.table.name, &self.slots, self.receipts_needed_since)
            == (&later.table.name, &later.slots, later.receipts_needed_since)
    }

    /// Selects the processed rows that must have a receipt. The condition is never NULL.
    pub fn rows_needing_receipt(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.and(&it.processed)))
    }

    /// Selects the rows that need a receipt now, or will need one once they are processed.
    pub(super) fn candidate_rows(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.clone()))
    }

    /// Returns whether a row with this creation time no longer needs a receipt in `later`, a newer
    /// version of the stored state.
    ///
    /// There are two possible causes:
    ///
    /// - The receipt horizon has advanced past the row.
    /// - The row's event was parked, and its receipt could not be stored when it was finally
    ///   delivered or abandoned. The relay has then stored an exemption that covers the event's
    ///   creation time, which `covers_parked` tests.
    pub(super) fn has_become_exempt(&self, later: &State, created: Timestamp) -> bool {
        let Some(column) = self.table.creation_time() else { return false };
        self.shards.iter().any(|shard| {
            let horizon_time = |state: &State| {
                state.receipt_horizon(shard.source_oid, &self.table).map(|horizon| horizon.time)
            };
            let old_horizon = horizon_time(self.known.state());
            // A column without a time zone can be ahead of the real time, which `surely_after`
            // allows for.
            if let Some(new_horizon) = horizon_time(later)
                && old_horizon.is_none_or(|old_horizon| new_horizon > old_horizon)
                && created < column.surely_after(new_horizon)
            {
                return true;
            }
            let Some(entry) = later.entry(shard.source_oid) else { return false };
            entry.exemptions.iter().any(|exemption| exemption.covers_parked(created))
        })
    }
}
