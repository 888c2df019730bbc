//! Builds the dead letter for an event that its destination has permanently rejected. The router
//! calls this for routes that have a dead-letter topic or exchange.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{ConvertersConfig, TargetConfig};
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use super::event::{Headers, RouteIndex, RoutedEvent};
use super::row::Row;
use super::target::{NameCache, Target};

/// The header of a dead letter that names the event's original destination.
pub const ORIGINAL_TARGET_HEADER: &str = "pgoutbox-target";

/// The permanent rejection that a dead letter reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterCause {
    /// The failure's message.
    pub reason: String,
    /// The failure's error code, if it has one.
    pub code: Option<String>,
    /// How often the relay tried to deliver the event.
    pub attempts: u32,
}

impl DeadLetterCause {
    pub fn new(failure: &Failure, attempts: u32) -> Self {
        Self {
            reason: failure.to_string(),
            code: failure.error_code().map(str::to_owned),
            attempts,
        }
    }
}

/// Returns a copy of `event` for the dead-letter destination `config`. It has the same key and
/// value, and additional headers that describe `cause`.
/// `name_cache` has the destination names that were already validated, so that each is checked and
/// allocated only once.
///
/// Returns `None` if the destination's template gives no valid name for this row.
pub(super) fn dead_letter(
    event: &RoutedEvent,
    config: &TargetConfig,
    name_cache: &mut NameCache,
    cause: &DeadLetterCause,
) -> Option<RoutedEvent> {
    let row = Row::new(&event.event, &event.transaction);
    // Converters would only affect the key, which is copied from `event`, so none are configured.
    let target = Target::bind(config, &ConvertersConfig::default(), &event.event.shape)?;
    let destination = target.destination(&row, name_cache).ok()?;

    let cause_headers = [
        ("pgoutbox-reason", Some(cause.reason.clone())),
        ("pgoutbox-code", cause.code.clone()),
        (ORIGINAL_TARGET_HEADER, Some(event.destination.name().into_owned())),
        ("pgoutbox-lsn", Some(event.transaction.commit_lsn.to_string())),
        ("pgoutbox-attempts", Some(cause.attempts.to_string())),
    ];
    Some(RoutedEvent {
        destination,
        headers: override_headers(&event.headers, &cause_headers),
        // The dead-letter topic may have fewer partitions than the original one.
        partition: None,
        // A dead letter has no ordering key, so that the later events of the original key do not
        // wait for its delivery.
        ordering_key: None,
        route: RouteIndex::DEAD_LETTER,
        ..event.clone()
    })
}

/// Returns a copy of `headers` in which each name in `overrides` has the given value. `None`
/// removes the header.
pub(super) fn override_headers(headers: &Headers, overrides: &[(&str, Option<String>)]) -> Headers {
    let mut names = headers.names.to_vec();
    let mut values = headers.values.clone();
    values.retain(|(index, _)| {
        let Some(name) = headers.names.get(usize::from(*index)) else { return true };
        overrides.iter().all(|(overridden_name, _)| **name != **overridden_name)
    });

    for (name, value) in overrides {
        // The index is a `u8`, so no header can be added to an event that already has 256 names.
        if let Some(value) = value
            && let Ok(index) = u8::try_from(names.len())
        {
            names.push((*name).into());
            values.push((index, Some(Bytes::from(value.clone()))));
        }
    }
    Headers { names: Arc::from(names), values }
}
