//! What becomes of an event that cannot be delivered: `refused`, `dead_letter` and `unroutable` of a route, and `parking`.

use super::field::{Field, Fields};
use super::target::dead_letter;
use super::{ConfigError, TargetConfig};
use crate::primitives::failure::{Class, Failure};

/// What a route has for events that their destination does not take.
#[derive(Clone, Debug, Default)]
pub enum Refused {
    /// The event and the later ones of its ordering key wait in the table, until they can be sent.
    #[default]
    Park,
    /// They wait in memory, and the confirmed position stands before them.
    Halt,
    /// An event that is refused for good is given up, and counted. Any other is parked.
    Drop,
    /// An event that is refused for good goes there, or is kept in the table; its key goes on without it. Any
    /// other is parked.
    DeadLetter(Option<TargetConfig>),
}

impl Refused {
    /// Whether an event that is refused for this reason is given up, so that its ordering key goes on without it.
    /// What is not the event's own fault is no reason for that.
    pub fn gives_up(&self, reason: &Failure) -> bool {
        matches!(self, Self::Drop | Self::DeadLetter(_)) && reason.class() == Class::Poison
    }
}

/// How much the table of parked events may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParkingConfig {
    pub max_events: usize,
    pub max_bytes: u64,
    /// An event that is itself the cause of this many rejections becomes a dead letter.
    pub max_attempts: Option<u32>,
}

/// `refused` and `dead_letter` of a route to `target` in the sink `of`.
pub(super) fn refused(
    fields: &Fields<'_>,
    of: &str,
    target: &TargetConfig,
) -> Result<Refused, ConfigError> {
    let to = fields.get("dead_letter");
    // Who says where dead letters go wants them there.
    let default = if to.is_some() { "dead_letter" } else { "park" };
    let words = ["park", "halt", "drop", "dead_letter"].map(|word| (word, word));
    let word = fields.read_or("refused", default, |field| field.choice(&words))?;
    match (word, to) {
        ("dead_letter", to) => {
            let to = to.map(|field| dead_letter(field, of, target)).transpose()?;
            Ok(Refused::DeadLetter(to))
        }
        (_, Some(field)) => {
            let message =
                format!("`dead_letter` conflicts with `refused: {word}`: remove one of them");
            Err(ConfigError::invalid(field.key_location, message))
        }
        ("halt", None) => Ok(Refused::Halt),
        ("drop", None) => Ok(Refused::Drop),
        _ => Ok(Refused::Park),
    }
}

/// `unroutable` of a route to `target`.
pub(super) fn drops_unroutable(
    fields: &Fields<'_>,
    target: &TargetConfig,
) -> Result<bool, ConfigError> {
    if !matches!(target, TargetConfig::Exchange { .. }) {
        return Ok(false);
    }
    fields.read_or("unroutable", "keep", |field| field.choice(&[("keep", false), ("drop", true)]))
}

/// Cassandra keeps parked events in one partition, with a range tombstone between any two.
pub(super) fn parking(field: &Field<'_>, is_cassandra: bool) -> Result<ParkingConfig, ConfigError> {
    let fields = field.fields(&["max_events", "max_bytes", "max_attempts"])?;
    let (events, bytes) = if is_cassandra { ("10000", "64MiB") } else { ("200000", "1GiB") };
    let max_bytes = fields.read_or("max_bytes", bytes, |field| field.size(1 << 20, 1 << 50))?;
    let max_events = fields.read_or("max_events", events, |field| match field.count()? {
        25_001.. if is_cassandra => Err(field.invalid("must be at most 25000 with Cassandra")),
        count => Ok(count),
    })?;
    let max_attempts = fields.read("max_attempts", Field::count)?;
    Ok(ParkingConfig {
        max_events,
        max_bytes: u64::try_from(max_bytes).unwrap_or(u64::MAX),
        max_attempts: max_attempts.map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
    })
}
