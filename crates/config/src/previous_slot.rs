//! Parses `source.postgres.previous_slot`, which `pgoutbox import` writes if the relay cannot adopt
//! a connector's slot.

use super::ConfigError;
use super::field::Field;
use super::postgres::parse_slot_name;

/// The slot of the client, such as Debezium, that a new relay replaces without adopting that slot.
/// It matters only until the relay has stored state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousSlot {
    pub name: String,
    pub backlog: BacklogHandling,
}

/// How `init` keeps the *backlog* of a [`PreviousSlot`]: the events that its client has not
/// confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BacklogHandling {
    /// The relay's slot is a copy of the previous one, so the relay delivers the backlog.
    Copy,
    /// The relay's slot is new, and `init` waits until the previous client has delivered everything
    /// before it.
    Wait,
}

pub(super) fn parse_previous_slot(field: &Field<'_>) -> Result<PreviousSlot, ConfigError> {
    let fields = field.map_with_keys(&["name", "backlog"])?;
    let handlings = [("copy", BacklogHandling::Copy), ("wait", BacklogHandling::Wait)];
    Ok(PreviousSlot {
        name: fields.require("name", "previous", parse_slot_name)?,
        backlog: fields.require("backlog", "wait", |field| field.choice(&handlings))?,
    })
}
