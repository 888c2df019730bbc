//! Describes the effect of the setting `wal_budget`, as part of the relay's status.
//!
//! Events that wait in memory for an unavailable destination keep the slot from advancing. Once the
//! slot's lag exceeds the budget, the relay is under *pressure*, and parks them so that PostgreSQL
//! can free the WAL.

use std::fmt;

use pgoutbox_primitives::unit::{show_bytes, show_seconds};
use serde::{Deserialize, Serialize};

const CATCH_UP_CONDITION: &str = "the slot catches up only if they all fit into parking";
const LOST_SLOT_OUTLOOK: &str = "the WAL grows, and if the slot is lost, the events can be \
                                 recovered as long as their rows stay in the outbox table";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct BudgetStatus {
    /// The budget, in bytes of lag.
    pub bytes: u64,
    /// The length of an outage after which events are parked whatever the lag, if the server
    /// limits the age of a slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_outage_seconds: Option<u64>,
    pub state: BudgetState,
    /// An estimate of how many more bytes of WAL the database can write before the parking table
    /// is full. It assumes that all events are parked, and keep their current fraction of the WAL:
    /// at 10%, room for 1 GB of events lasts for 10 GB of WAL. It is `None` unless parking can
    /// let the slot catch up.
    #[serde(skip)]
    pub parking_headroom: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BudgetState {
    /// An event waits for an unavailable destination, but there is no pressure yet.
    Waiting,
    /// The budget is exceeded, and waiting events are being parked.
    Parking,
    /// The budget is exceeded, but parking has reached `parking.max_events` or `parking.max_bytes`.
    Capped,
    /// The budget is exceeded, but the parking table is unwritable or missing.
    StoreUnavailable,
    /// The budget is exceeded, but parking cannot help. A halted event, which must not be parked,
    /// holds back the confirmed position.
    Halted,
    /// No event waits for an unavailable destination. An unknown state from a newer release is also
    /// read as this.
    #[default]
    #[serde(other)]
    Idle,
}

impl BudgetState {
    pub fn is_under_pressure(self) -> bool {
        !matches!(self, Self::Idle | Self::Waiting)
    }
}

impl fmt::Display for BudgetStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let budget = show_bytes(self.bytes as f64);
        let time_limit = match self.max_outage_seconds {
            Some(seconds) => format!(" or {}", show_seconds(seconds as f64)),
            None => String::new(),
        };
        let effect = match self.state {
            BudgetState::Idle | BudgetState::Waiting => {
                return write!(
                    f,
                    "waiting events are parked once the lag exceeds {budget} (`wal_budget`){time_limit}; \
                     {CATCH_UP_CONDITION}"
                );
            }
            BudgetState::Parking => "so waiting events are parked",
            BudgetState::Capped => "but parking is full",
            BudgetState::StoreUnavailable => "but `pgoutbox.parked` is missing or unwritable",
            BudgetState::Halted => "but an event with `refused: halt` holds the slot",
        };
        let outlook =
            if self.state == BudgetState::Parking { CATCH_UP_CONDITION } else { LOST_SLOT_OUTLOOK };
        write!(f, "the lag exceeded {budget} (`wal_budget`){time_limit}, {effect}; {outlook}")
    }
}
