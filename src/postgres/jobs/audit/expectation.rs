//! The rows of a table for which a relay must have a receipt.

use std::sync::Arc;

use crate::postgres::store::Stored;
use crate::postgres::store::state::{Horizon, State};
use crate::postgres::table::Table;
use crate::postgres::table::sql::Condition;
use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug)]
pub struct Expectation {
    /// The name that the relay's shards share.
    pub relay: String,
    pub table: Arc<Table>,
    /// The state of one of them, which tells the relay's tables apart.
    pub state: State,
    /// One of these has each parked event.
    pub(super) slots: Vec<String>,
    shards: Vec<ShardRows>,
    /// No row created before this time needs a receipt; `None` if no row does.
    pub since: Option<Timestamp>,
}

#[derive(Clone, Debug)]
struct ShardRows {
    /// The OID of the entry by which the shard reads the table.
    entry: u32,
    /// Its events that need a receipt once they are published.
    events: Condition,
    published: Condition,
}

impl Expectation {
    /// Expects nothing yet. `relays` are all those of the database.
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

    /// Adds the events that a shard has published by reading `read`, which is the table or its parent or partition.
    pub fn add(&mut self, state: &State, read: &Table) {
        let Some(horizon) = state.horizon(read.oid, &self.table) else { return };
        self.since = self.since.into_iter().chain([horizon.time]).min();
        let events = Condition::from_sql(format!(
            "{} AND tableoid = ANY (ARRAY{:?}::oid[]) AND {} IS TRUE",
            state.needs_receipt(read.oid, &self.table),
            read.members,
            state.events(read)
        ));
        let published = state.published(read);
        self.shards.push(ShardRows { entry: read.oid, events, published });
    }

    /// Adds what another shard of the relay expects.
    pub fn merge(&mut self, other: &Self) {
        self.since = self.since.into_iter().chain(other.since).min();
        self.shards.extend_from_slice(&other.shards);
    }

    /// Exempts the rows whose receipts may have expired.
    pub fn exempt_before(&mut self, time: Option<Timestamp>) {
        let Some((time, since)) = time.zip(self.since).filter(|(time, since)| time > since) else {
            return;
        };
        let later = Condition::from_sql(Horizon { xid: 0, time }.later_rows(&self.table));
        self.shards.iter_mut().for_each(|it| it.events = later.and(&it.events));
        self.since = Some(since.max(time));
    }

    /// Whether a scan that began with this expectation can continue now that `later` holds.
    pub(super) fn is_like(&self, later: &Self) -> bool {
        (&self.table.name, &self.slots, self.since)
            == (&later.table.name, &later.slots, later.since)
    }

    /// Never NULL.
    pub fn rows(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.and(&it.published)))
    }

    /// The same, with the rows that are not published yet.
    pub(super) fn events(&self) -> Condition {
        Condition::any(self.shards.iter().map(|it| it.events.clone()))
    }

    /// Whether a later state has released rows with this creation time from their receipts or parked copies.
    pub(super) fn is_released(&self, later: &State, created: Timestamp) -> bool {
        let Some(column) = self.table.creation_time() else { return false };
        self.shards.iter().any(|ShardRows { entry: oid, .. }| {
            let [before, now] =
                [&self.state, later].map(|it| it.horizon(*oid, &self.table).map(|it| it.time));
            let has_expired =
                now.is_some_and(|it| now > before && created < column.surely_after(it));
            has_expired
                || later
                    .entry(*oid)
                    .is_some_and(|it| it.exemptions.iter().any(|it| it.covers_parked(created)))
        })
    }
}
