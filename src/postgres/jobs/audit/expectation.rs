//! Derives from the stored state which rows of a table must have a receipt, as SQL conditions for the audit and
//! retention. Those are the rows that a shard of the relay has processed, unless they are exempt or precede the receipt
//! horizon.

use std::sync::Arc;

use crate::postgres::store::Stored;
use crate::postgres::store::state::{Horizon, State};
use crate::postgres::table::Table;
use crate::postgres::table::sql::Condition;
use crate::primitives::timestamp::Timestamp;

/// The rows of one table for which one relay, with all its shards, must have a receipt.
#[derive(Clone, Debug)]
pub struct Expectation {
    /// The name that the relay's shards share.
    pub relay: String,
    pub table: Arc<Table>,
    /// The state of any one shard. Its list of tables is used to decide which table a receipt belongs to.
    pub state: State,
    /// The slots of all shards, under which the relay's parked events are stored.
    pub(super) slots: Vec<String>,
    shards: Vec<ShardRows>,
    /// No row created before this time needs a receipt; `None` if no row does.
    pub since: Option<Timestamp>,
}

/// The rows for which one shard is responsible.
#[derive(Clone, Debug)]
struct ShardRows {
    /// The OID of the table that the shard reads, which may be a parent or a partition of the audited one.
    entry: u32,
    /// Selects the shard's rows that need a receipt once they are processed.
    events: Condition,
    published: Condition,
}

impl Expectation {
    /// Creates an expectation without any rows. `relays` has the stored states of all relays in the database.
    pub fn new(relay: &str, table: &Arc<Table>, state: &State, relays: &[Stored]) -> Self {
        let slots = relays.iter().filter(|it| it.set() == relay).map(|it| it.row.slot.clone());
        Self {
            relay: relay.to_owned(),
            table: Arc::clone(table),
            state: state.clone(),
            slots: slots.collect(),
            shards: Vec::new(),
            since: None,
        }
    }

    /// Adds the rows of the shard that has this `state`. The shard reads `source_table`, which is the audited table, its
    /// parent or one of its partitions. Without a receipt horizon, nothing is added.
    pub fn add(&mut self, state: &State, source_table: &Table) {
        let Some(horizon) = state.horizon(source_table.oid, &self.table) else { return };
        self.since = Some(self.since.map_or(horizon.time, |since| since.min(horizon.time)));

        // The row needs a receipt, lies in the source table or one of its partitions, and is an event of this shard.
        let events = Condition::from_sql(format!(
            "{} AND tableoid = ANY (ARRAY{:?}::oid[]) AND {} IS TRUE",
            state.needs_receipt(source_table.oid, &self.table),
            source_table.members,
            state.events(source_table)
        ));
        let processed = state.published(source_table);
        self.shards.push(ShardRows { entry: source_table.oid, events, published: processed });
    }

    /// Adds what another shard of the relay expects.
    pub fn merge(&mut self, other: &Self) {
        // The earlier of the known times applies.
        self.since = self.since.into_iter().chain(other.since).min();
        self.shards.extend_from_slice(&other.shards);
    }

    /// Exempts the rows created before `time`, whose receipts may have expired. `None` exempts nothing.
    pub fn exempt_before(&mut self, time: Option<Timestamp>) {
        if let Some(time) = time
            && let Some(since) = self.since
            && time > since
        {
            // With a transaction ID of 0, the horizon exempts rows by their creation time alone.
            let later = Condition::from_sql(Horizon { xid: 0, time }.later_rows(&self.table));
            for shard in &mut self.shards {
                shard.events = later.and(&shard.events);
            }
            self.since = Some(time);
        }
    }

    /// Returns whether a scan that began with this expectation can continue under the `later` one.
    pub(super) fn is_like(&self, later: &Self) -> bool {
        (&self.table.name, &self.slots, self.since)
            == (&later.table.name, &later.slots, later.since)
    }

    /// Selects the processed rows that must have a receipt. The condition is never NULL.
    pub fn rows(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.and(&it.published)))
    }

    /// Selects the rows that need a receipt now, or will need one once they are processed.
    pub(super) fn events(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.clone()))
    }

    /// Returns whether a row with this creation time no longer needs a receipt in the `later` state. Either the receipt
    /// horizon has advanced past the row, or an exemption covers its discarded parked event.
    pub(super) fn is_released(&self, later: &State, created: Timestamp) -> bool {
        let Some(column) = self.table.creation_time() else { return false };
        self.shards.iter().any(|shard| {
            let horizon_time =
                |state: &State| state.horizon(shard.entry, &self.table).map(|horizon| horizon.time);
            let old_horizon = horizon_time(&self.state);
            if let Some(new_horizon) = horizon_time(later)
                && old_horizon.is_none_or(|old_horizon| new_horizon > old_horizon)
                && created < column.surely_after(new_horizon)
            {
                return true;
            }
            let Some(entry) = later.entry(shard.entry) else { return false };
            entry.exemptions.iter().any(|exemption| exemption.covers_parked(created))
        })
    }
}
