//! Parses the settings that tell the relay what to do with an event that cannot be delivered: a
//! route's `refused`, `dead_letter` and `unroutable`, and the limits in the top-level `parking`
//! section.

use pgoutbox_primitives::failure::{Failure, FailureClass};

use super::field::{Field, Fields, MIB, PIB};
use super::target::parse_dead_letter_target;
use super::{ConfigError, TargetConfig};

/// The upper limit of `parking.max_events` with Cassandra.
const MAX_CASSANDRA_PARKED_EVENTS: usize = 25_000;

/// What a route does with an event that its destination rejects. This is the setting `refused`.
#[derive(Clone, Debug, Default)]
pub enum RejectionPolicy {
    /// The event and the later events of its ordering key are parked in the database until they can
    /// be delivered.
    #[default]
    Park,
    /// The event and the later events of its key are held in memory, and the confirmed position
    /// does not pass them.
    Halt,
    /// A poison event is discarded and counted. Any other rejected event is parked.
    Drop,
    /// A poison event is sent to this destination or, with `None`, kept as a dead letter in the
    /// table of parked events. Its key continues without it. Any other rejected event is
    /// parked.
    DeadLetter(Option<TargetConfig>),
}

impl RejectionPolicy {
    /// Whether an event that is rejected for `reason` is dropped or dead-lettered, so that its key
    /// continues without it. That applies only to poison events, never to failures that the
    /// event did not cause.
    pub fn drops_or_dead_letters(&self, reason: &Failure) -> bool {
        matches!(self, Self::Drop | Self::DeadLetter(_)) && reason.class() == FailureClass::Poison
    }
}

/// How much the table of parked events may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParkingConfig {
    pub max_events: usize,
    pub max_bytes: u64,
    /// The number of rejections after which an event becomes a dead letter. `None` is no limit.
    ///
    /// Only the rejections that the event itself has caused count, and none while its schema
    /// cannot be fetched.
    pub max_attempts: Option<u32>,
}

/// Parses `refused` and `dead_letter` from the `fields` of a route, whose normal destination is
/// `target`.
pub(super) fn parse_rejection_policy(
    fields: &Fields<'_>,
    sink_name: &str,
    target: &TargetConfig,
) -> Result<RejectionPolicy, ConfigError> {
    let dead_letter_field = fields.get("dead_letter");
    // Naming a dead-letter destination implies the policy `dead_letter`.
    let default = if dead_letter_field.is_some() { "dead_letter" } else { "park" };
    let policies = ["park", "halt", "drop", "dead_letter"].map(|policy| (policy, policy));
    let policy = fields.read_or("refused", default, |field| field.choice(&policies))?;
    match (policy, dead_letter_field) {
        ("dead_letter", dead_letter_field) => {
            let dead_letter_target = dead_letter_field
                .map(|field| parse_dead_letter_target(field, sink_name, target))
                .transpose()?;
            Ok(RejectionPolicy::DeadLetter(dead_letter_target))
        }
        (_, Some(field)) => {
            let message =
                format!("`dead_letter` conflicts with `refused: {policy}`: remove one of them");
            Err(ConfigError::invalid(field.key_location, message))
        }
        ("halt", None) => Ok(RejectionPolicy::Halt),
        ("drop", None) => Ok(RejectionPolicy::Drop),
        _ => Ok(RejectionPolicy::Park),
    }
}

/// Parses a route's `unroutable`, and returns whether to drop the events that no RabbitMQ queue is
/// bound to receive. The result is `false` for other sinks.
pub(super) fn parse_drops_unroutable(
    fields: &Fields<'_>,
    target: &TargetConfig,
) -> Result<bool, ConfigError> {
    if !matches!(target, TargetConfig::Exchange { .. }) {
        return Ok(false);
    }
    fields.read_or("unroutable", "keep", |field| field.choice(&[("keep", false), ("drop", true)]))
}

/// Parses the `parking` section.
///
/// The limits are lower for Cassandra, which keeps all parked events in one partition. Deleting
/// events there leaves range tombstones, which are deletion markers that reads must scan. There can
/// be a tombstone between any two remaining events, so limiting the events also limits the
/// tombstones.
pub(super) fn parse_parking(
    field: &Field<'_>,
    is_cassandra: bool,
) -> Result<ParkingConfig, ConfigError> {
    let fields = field.map_with_keys(&["max_events", "max_bytes", "max_attempts"])?;
    let default_events = if is_cassandra { "10000" } else { "200000" };
    let default_bytes = if is_cassandra { "64MiB" } else { "1GiB" };
    let max_bytes =
        fields.read_or("max_bytes", default_bytes, |field| field.bytes_between(MIB, PIB))?;
    let max_events = fields.read_or("max_events", default_events, |field| {
        let count = field.positive_integer()?;
        if is_cassandra && count > MAX_CASSANDRA_PARKED_EVENTS {
            return Err(field.invalid("must be at most 25000 with Cassandra"));
        }
        Ok(count)
    })?;
    let max_attempts = fields.read("max_attempts", Field::positive_integer)?;
    Ok(ParkingConfig {
        max_events,
        max_bytes: u64::try_from(max_bytes).unwrap_or(u64::MAX),
        max_attempts: max_attempts.map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
    })
}
