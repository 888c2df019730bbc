//! What `wal_budget` does at the moment.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::primitives::unit::show_bytes;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct BudgetStatus {
    pub bytes: u64,
    pub state: BudgetState,
    /// The WAL that can be written until parking is full, at the current share of events. `None` unless parking can release
    /// the slot.
    #[serde(skip)]
    pub parking_headroom: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BudgetState {
    /// An event waits for an unavailable destination, but there is no pressure yet.
    Waiting,
    Parking,
    /// Parking would cost more than its share of the WAL.
    Capped,
    /// The store is full, unwritable or missing.
    StoreUnavailable,
    /// A `refused: halt` event holds the position.
    Halted,
    #[default]
    #[serde(other)]
    Idle,
}

impl BudgetState {
    pub fn is_pressure(self) -> bool {
        !matches!(self, Self::Idle | Self::Waiting)
    }
}

impl fmt::Display for BudgetStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let budget = show_bytes(self.bytes as f64);
        let effect = match self.state {
            BudgetState::Idle | BudgetState::Waiting => {
                return write!(
                    f,
                    "waiting events are parked once the lag exceeds {budget} (`wal_budget`)"
                );
            }
            BudgetState::Parking => "so waiting events are parked to release the slot",
            BudgetState::Capped => "but parking is capped at a tenth of the WAL written",
            BudgetState::StoreUnavailable => "but `pgoutbox.parked` is full or unwritable",
            BudgetState::Halted => "but an event with `refused: halt` holds the slot",
        };
        write!(f, "the lag exceeded {budget} (`wal_budget`), {effect}")
    }
}
