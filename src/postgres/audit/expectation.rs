//! The rows of a table for which a relay must have a receipt.

use std::sync::Arc;

use crate::postgres::store::Stored;
use crate::postgres::store::state::{Horizon, State};
use crate::postgres::table::Table;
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
    /// An SQL condition per shard.
    rows: Vec<String>,
    /// No row created before this time needs a receipt; `None` if no row does.
    pub since: Option<Timestamp>,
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
            rows: Vec::new(),
            since: None,
        }
    }

    /// Adds the events that a shard has published by reading `read`, which is the table or its parent or partition.
    pub fn add(&mut self, state: &State, read: &Table) {
        let Some(horizon) = state.horizon(read.oid, &self.table) else { return };
        self.since = self.since.into_iter().chain([horizon.time]).min();
        self.rows.push(format!(
            "({} AND tableoid = ANY (ARRAY{:?}::oid[]) AND {} IS TRUE AND {})",
            horizon.later_rows(&self.table),
            read.members,
            state.events(read),
            state.published(read)
        ));
    }

    /// Adds what another shard of the relay expects.
    pub fn merge(&mut self, other: &Self) {
        self.since = self.since.into_iter().chain(other.since).min();
        self.rows.extend_from_slice(&other.rows);
    }

    /// Exempts the rows whose receipts may have expired.
    pub fn exempt_before(&mut self, time: Option<Timestamp>) {
        let Some((time, since)) = time.zip(self.since).filter(|(time, since)| time > since) else {
            return;
        };
        let later = Horizon { xid: 0, time }.later_rows(&self.table);
        (self.rows, self.since) =
            (vec![format!("({later} AND {})", self.rows())], Some(since.max(time)));
    }

    /// An SQL condition that is never NULL.
    pub fn rows(&self) -> String {
        if self.rows.is_empty() {
            "false".to_owned()
        } else {
            format!("({})", self.rows.join(" OR "))
        }
    }
}
